/** A guest takes the name `db` at a delegate and stays out of sight until a policy grants something to that name. */
import { writeFileSync } from 'node:fs'
import { expect, it } from 'vitest'
import type { NetworkDetail } from '../../../agent/features/network-admin/schemas.ts'
import { run } from '../../agent/tools/cli/capture.ts'
import { until } from '../../support/agents.ts'
import { invite, joinWith, Lab, refuses, says } from '../members.ts'

it('grants nothing to a name that its bearer chose, until the root key confirms it', async () => {
  await using lab = await Lab.open()
  const start = (name: string) => lab.start({ name, flags: ['--no-open'] })
  const [nas, gate, laptop, guest] = await Promise.all([start('nas'), start('gate'), start('laptop'), start('db')])
  await says(nas, 'network', 'create', 'home', '--strict')
  for (const one of [gate, laptop]) await joinWith(one, await invite(nas))
  await says(nas, 'network', 'delegate', 'home', 'gate', '--yes')
  await until(async () => (await gate.client.get<NetworkDetail>('networks/home')).issues, { what: 'gate issues' })
  await joinWith(guest, await invite(gate))
  await until(async () => (await nas.run('member', 'show', 'db')).code === 0, { what: 'nas knows db' })

  // The command would find the guest, so this stands for a policy that was set while it was hidden.
  const grantTo = (name: string) => `[[grants]]\nfrom = "name:${name}"\nto = "name:nas"\nallow = ["api:read"]\n`
  await nas.client.put('policy', { force: true, text: grantTo('db') })
  writeFileSync(`${nas.state}/policy.toml`, grantTo('db') + grantTo('laptop'))
  const words = ['policy', 'set', `${nas.state}/policy.toml`]
  const set = async () => (await run(words, { socket: nas.socket, answers: ['y'] })).out
  expect(await set()).toContain('name:laptop is saved as peer:12D3KooW')
  expect(await set()).toContain('No changes')
  const reads = async (who: typeof guest) => (await who.run('--on', 'nas', 'status')).code === 0
  await until(() => reads(laptop), { what: 'laptop has its grant' })
  expect(await reads(guest)).toBe(false)
  expect((await nas.run('policy', 'explain', 'db', 'nas', 'api:read')).stdout).toContain('db chose its own name')

  // A delegate can present a member under the name that it is about to get.
  const { peerId } = await guest.status()
  expect(await refuses(nas, 'member', 'rename', peerId, 'db')).toContain('is already called db')
  expect(await refuses(nas, 'member', 'confirm', peerId, 'web')).toContain('is called db, not web')
  expect(await refuses(nas, 'member', 'confirm', peerId)).toContain('the name to confirm is missing')
  expect(await says(nas, 'member', 'confirm', 'db')).toContain('The name db is confirmed')
  await until(() => reads(guest), { what: 'the confirmed name has its grant' })
})

it('asks for the peer id if two machines chose the same name', async () => {
  await using lab = await Lab.open()
  const start = (name: string) => lab.start({ name, flags: ['--no-open'] })
  const [nas, guest, laptop] = await Promise.all([start('nas'), start('laptop'), start('laptop')])
  await says(nas, 'network', 'create', 'home', '--strict')
  await joinWith(guest, await invite(nas))
  const { peerId } = await guest.status()
  expect((await nas.run('allow', 'laptop', 'content:fetch')).stderr).toContain(`laptop is ${peerId}`)
  await joinWith(laptop, await invite(nas))
  for (const command of [
    'allow laptop api:admin',
    'member label laptop a=b',
    'member revoke laptop --yes',
    'network delegate home laptop --yes',
  ])
    expect(await refuses(nas, ...command.split(' '))).toContain('two machines asked for the name laptop')
  await says(nas, 'member', 'confirm', peerId, 'laptop')
  await says(nas, 'allow', 'laptop', 'api:admin')
})
