/** A delegate that joined after a member was revoked still does not give that member's name to whoever asks. */
import { DatabaseSync } from 'node:sqlite'
import { expect, it } from 'vitest'
import type { NetworkDetail } from '../../agent/members/api.ts'
import { until } from '../agents.ts'
import { invite, joinWith, Lab, says } from './members.ts'

it('gives a revoked member’s name only to the machine that is invited under it', async () => {
  await using lab = await Lab.open()
  const start = (name: string) => lab.start({ name, flags: ['--no-open'] })
  const [nas, old, gate, asker] = await Promise.all([start('nas'), start('builder'), start('gate'), start('builder')])
  await says(nas, 'network', 'create', 'home')
  await joinWith(old, await invite(nas))
  await says(nas, 'member', 'revoke', 'builder', '--yes')
  await old.end()
  const { id } = await joinWith(gate, await invite(nas))
  await says(nas, 'network', 'delegate', 'home', 'gate', '--yes')
  const isReady = async () => {
    using db = new DatabaseSync(`${gate.state}/networks/${id}.db`, { readOnly: true })
    const isListed = db.prepare("SELECT 1 FROM records WHERE kind = 'used-names'").get() !== undefined
    return isListed && (await gate.client.get<NetworkDetail>('networks/home')).issues
  }
  await until(isReady, { what: 'gate has its delegation and the list' })

  expect((await joinWith(asker, await invite(gate))).member?.name).toMatch(/^builder-\w{5}$/)
  const invited = await start('spare')
  expect((await joinWith(invited, await invite(gate, '--name', 'builder'))).member?.name).toBe('builder')
})
