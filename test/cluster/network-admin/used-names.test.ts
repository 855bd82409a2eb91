/** A delegate that joined after a member was revoked still does not give that member's name to whoever asks. */
import { DatabaseSync } from 'node:sqlite'
import { expect, it } from 'vitest'
import type { NetworkDetail } from '../../../agent/features/network-admin/schemas.ts'
import { until } from '../../support/agents.ts'
import { invite, joinWith, Lab, says } from '../members.ts'

it('gives a revoked member’s name only to the machine that is invited under it', async () => {
  await using lab = await Lab.open()
  const start = (name: string) => lab.start({ name, flags: ['--no-open'] })
  const [nas, old, gate, asker] = await Promise.all([start('nas'), start('builder'), start('gate'), start('builder')])
  await says(nas, 'network', 'create', 'home')
  await joinWith(old, await invite(nas))
  await says(nas, 'member', 'revoke', 'builder', '--yes')
  await old.end()
  await joinWith(gate, await invite(nas))
  const hasHeard = () => {
    using db = new DatabaseSync(`${gate.state}/state.db`, { readOnly: true })
    return db.prepare("SELECT 1 FROM heard_names WHERE name = 'builder'").get() !== undefined
  }
  await until(hasHeard, { what: 'gate has the list, before it is a delegate' })
  await says(nas, 'network', 'delegate', 'home', 'gate', '--yes')
  await until(async () => (await gate.client.get<NetworkDetail>('networks/home')).issues, { what: 'gate issues' })

  expect((await joinWith(asker, await invite(gate))).member?.name).toMatch(/^builder-\w{5}$/)
  const invited = await start('spare')
  expect((await joinWith(invited, await invite(gate, '--name', 'builder'))).member?.name).toBe('builder')
})
