/** A stolen delegate reaches a member before its own revocation does, and turns that member against the honest ones. */
import { expect, test } from 'vitest'
import type { RealAgent } from '../../support/agents.ts'
import { allSee, invite, joinWith, Lab, membersOf, says } from '../members.ts'

test('status warns of the misled member, and the command that it shows brings the member back', async () => {
  await using lab = await Lab.open()
  const start = (name: string) => lab.start({ name })
  let [nas, admin, thief, pi] = await Promise.all([start('nas'), start('admin'), start('thief'), start('pi')])
  await says(nas, 'network', 'create', 'home')
  for (const one of [admin, thief, pi]) await joinWith(one, await invite(nas, '--name', one.name))
  await allSee([nas, admin, thief, pi], ['nas', 'admin', 'thief', 'pi'])
  for (const delegate of [admin, thief]) {
    await says(nas, 'network', 'delegate', 'home', delegate.name, '--may', 'revoke')
    await expect.poll(() => says(delegate, 'network', 'show')).toMatch(/Rights +revoke/)
  }

  await Promise.all([lab.end(nas), lab.end(admin)])
  for (const name of ['nas', 'admin']) await says(thief, 'member', 'revoke', name, '--yes')
  await expect.poll(() => namesAt(pi)).toEqual(['pi', 'thief'])
  await Promise.all([lab.end(thief), lab.end(pi)])
  ;[nas, admin] = await Promise.all([lab.restart(nas), lab.restart(admin)])
  await says(admin, 'member', 'revoke', 'thief', '--yes')
  await expect.poll(() => namesAt(nas)).toEqual(['admin', 'nas', 'pi'])
  pi = await lab.restart(pi)

  await expect.poll(async () => (await misledAt(nas))?.message).toMatch(/^pi refuses this machine in "home"/)
  const [, command = ''] = /`agent (.*)`/.exec((await misledAt(nas))?.next ?? '') ?? []
  await says(nas, ...command.split(' '), '--yes')
  await allSee([nas, admin, pi], ['nas', 'admin', 'pi'])
  expect(await namesAt(pi)).toEqual(['admin', 'nas', 'pi'])
  for (const one of [nas, admin]) expect(await misledAt(one)).toBeUndefined()
})

async function namesAt(agent: RealAgent): Promise<string[]> {
  return (await membersOf(agent)).map(({ name }) => name).toSorted()
}

async function misledAt(agent: RealAgent) {
  return (await agent.status()).warnings.find(({ code }) => code === 'member.misled')
}
