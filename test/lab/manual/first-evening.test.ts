/** The usual layout: a network created behind a NAT, then a public server, then a laptop behind another NAT. */
import { expect, test } from 'vitest'
import { allSee, invite, joinWith, Lab, refusalOf, refuses, says } from '../../cluster/members.ts'
import type { RealAgent } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { NatLab } from '../nat-lab.ts'

test.for([
  { openNetwork: 'on', flags: [], isUnattended: false },
  { openNetwork: 'off', flags: ['--no-open'], isUnattended: false },
  { openNetwork: 'off, from a file', flags: ['--no-open'], isUnattended: true },
])(
  'a server joins a machine behind a NAT with the open network $openNetwork',
  needs('namespaces'),
  async ({ flags, isUnattended }) => {
    using nat = NatLab.make()
    await using lab = await Lab.open()
    const start = (name: string, namespace: string, ...more: string[]) =>
      lab.start({ name, namespace, flags: [...flags, ...more], listen: '/ip4/0.0.0.0/tcp/7477' })
    const nas = await start('nas', nat.host(1))
    await says(nas, 'network', 'create', 'home')
    const first = await invite(nas, '--uses', '5')
    const vps = await start('vps', nat.relay, ...(isUnattended ? ['--join-file', lab.file('token', first)] : []))

    const advice = async () => (await vps.status()).warnings.find(({ code }) => code.startsWith('join.'))?.next ?? ''
    if (!isUnattended)
      expect(await refusalOf(vps, first)).toMatch(
        /^ *agent invite dial \w+ \/ip4\/45\.10\.0\.10\/tcp\/7477\/p2p\/\w+$/m,
      )
    await expect.poll(advice).toContain('agent invite dial')
    const [, ...command] = (/agent invite dial .*/.exec(await advice())?.[0] ?? '').split(' ')
    expect(await says(nas, ...command)).toBe('vps has joined home.')
    await allSee([nas, vps], ['nas', 'vps'])
    expect(await advice()).toBe('')
    if (flags.length > 0) return

    expect(await refuses(nas, ...command.with(2, 'ffff'))).toContain('no invitation ffff')
    const laptop = await start('laptop', nat.host(2))
    await joinWith(laptop, await invite(nas))
    const all = [nas, vps, laptop]
    await allSee(all, ['nas', 'vps', 'laptop'])

    for (const agent of all) await lab.end(agent)
    const again: RealAgent[] = []
    for (const agent of [nas, laptop, vps]) again.push(await lab.restart(agent))
    await allSee(again, ['nas', 'vps', 'laptop'])
    await expect.poll(async () => (await again[1]?.run('ping', '-c', '1', 'nas'))?.code).toBe(0)
  },
)
