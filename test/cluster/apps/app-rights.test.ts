/** A right to one app, or in one network, reaches no other. */
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { ownerOf } from '../../../agent/features/apps/host/host.ts'
import { memberClient } from '../../../agent/features/remote/member-client.ts'
import { encodeCbor } from '../../../protocols/cbor.ts'
import { Frames } from '../../../protocols/frame.ts'
import { decodeToken } from '../../../protocols/membership/token.ts'
import { encodeApp } from '../../../protocols/run/app.ts'
import { decodeRunReply, RUN_PROTOCOL, type RunReply } from '../../../protocols/run/exchange.ts'
import { groupIdOf } from '../../../protocols/run/failover.ts'
import { Attacker } from '../../lab/attacker.ts'
import type { RealAgent } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { pushBusybox } from '../../support/podman.ts'
import { soon } from '../../support/waiting.ts'
import { invite, joinWith, refuses, says } from '../members.ts'
import { instancesOf, openRunLab, type RunLab, whenInstances } from './run-lab.ts'

const IDLE = { image: 'team/app:1', restart: 'always', command: ['sh', '-c', 'trap exit TERM; sleep 600 & wait'] }

function deploy(agent: RealAgent, name: string, app: object, more: object = {}): Promise<unknown> {
  const request = { name, app: { ...IDLE, ...app }, nodes: ['nas'], until: 'started', ...more }
  return Array.fromAsync(agent.client.events('apps', request, soon()))
}

/** Resolves with the last reply. */
async function ask(eve: Attacker, agent: RealAgent, request: object): Promise<RunReply> {
  const network = eve.credentials[0]?.network as Uint8Array
  const frames = new Frames(await eve.openIn(await agent.address(), network, RUN_PROTOCOL))
  await frames.write(encodeCbor(request), soon())
  let reply: RunReply
  do reply = decodeRunReply((await frames.read(soon(), 2 ** 20)) as Uint8Array)
  while (reply.type === 'step')
  await frames.close(soon())
  return reply
}

describe('a member', needs('rootless podman'), () => {
  let net: RunLab
  const hasPolicyOf = async (agent: RealAgent, ...network: string[]) => {
    const policy = await says(agent, 'policy', 'show', ...network)
    await expect.poll(async () => (await net.nas.run('policy', 'show', ...network)).stdout.trim()).toBe(policy)
  }

  beforeAll(async () => {
    net = await openRunLab()
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('cannot put a container at the address of the resolver that all VPCs use', async () => {
    await says(net.pi, 'vpc', 'create', 'trap', '--cidr', '10.0.2.0/27')
    await expect.poll(() => says(net.nas, 'vpc', 'ls')).toContain('trap')
    await expect(deploy(net.pi, 'dns', { vpcs: [{ name: 'trap' }] })).rejects.toThrow('overlaps 10.0.2.0/24')
  })

  test('that got such a range from an older agent is reported, with a command that spares its app’s namesakes', async () => {
    const { peerId, networks } = await net.nas.status()
    const name = `${ownerOf(peerId, networks[0]?.id ?? '')}_vpc_trap`
    await net.engines.nas.api.call('POST', '/networks/create', { json: { name, subnets: [{ subnet: '10.0.2.0/27' }] } })
    await deploy(net.pi, 'dns', { vpcs: [{ name: 'trap' }] })
    const id = (await whenInstances(net.nas, 'dns', ([one]) => one))[0]?.id ?? ''
    const warning = async () => (await net.nas.status()).warnings.find(({ code }) => code === 'vpc.covers_resolver')
    await expect.poll(warning).toMatchObject({ next: expect.stringContaining(`agent rm ${id}`) })
    await says(net.nas, 'rm', id)
    expect(await warning()).toBeUndefined()
  })

  test('cannot roll back to a version that uses a service which it may not reach', async () => {
    await deploy(net.laptop, 'web', { uses: ['vault'] })
    await deploy(net.laptop, 'web', {}, { yes: true })
    await says(net.laptop, 'deny', 'pi', 'service:connect vault', '--yes')
    await hasPolicyOf(net.laptop)
    await whenInstances(net.pi, 'web', ([one]) => one?.earlier)
    expect(await refuses(net.pi, 'rollback', 'web')).toContain('service:connect vault')
  })

  test('that removes a project’s replicas of an app leaves the others', async () => {
    await net.laptop.client.delete('instances/web', { project: 'blog' })
    expect(await instancesOf(net.laptop, 'web')).toHaveLength(1)
  })

  test('does not choose how many replicas of an app write to a volume', async () => {
    const { laptop, pi } = net
    await deploy(pi, 'shop', {}, { nodes: ['pi'], replicas: 3 })
    await whenInstances(laptop, 'shop', (all) => all.length === 3)
    const update = (app: object, more: object = {}) => deploy(laptop, 'shop', app, { dryRun: true, ...more })
    const withData = { volumes: [{ name: 'data', path: '/data' }] }
    await expect(update(withData)).rejects.toThrow('shop has 3 replicas, which is more than')
    await update(withData, { replicas: 2, dryRun: false, nodes: ['pi'] })
    await update(withData, { force: true })
    await says(laptop, 'rm', 'shop', '--volumes', '--yes')
  })

  test('cannot have the owner told to remove other replicas than its own', async () => {
    const { laptop, pi } = net
    await says(pi, 'vpc', 'create', 'bait')
    await deploy(pi, 'wiki', { vpcs: [{ name: 'bait' }] }, { nodes: ['pi'] })
    const id = (await whenInstances(laptop, 'wiki', ([one]) => one))[0]?.id ?? ''
    await expect.poll(() => refuses(laptop, 'vpc', 'rm', 'bait')).toContain('agent rm wiki')
    await using eve = await Attacker.start()
    await eve.join(decodeToken(await invite(laptop, '--name', 'eve')), await laptop.address())
    const { digest } = await laptop.json<{ digest: string }>('image', 'show', 'home/team/app:1')
    const app = encodeApp({ ...IDLE, image: { repository: 'team/app', digest }, restart: 'always' })
    await ask(eve, net.nas, { op: 'run', name: 'wiki', slot: 1, epoch: 1, app, until: 'started' })
    await expect.poll(() => refuses(laptop, 'vpc', 'rm', 'bait')).toContain(`agent rm ${id}`)
    await says(laptop, 'rm', 'wiki')
  })

  test('takes no seats in failover groups with it when it is revoked', async () => {
    const { laptop, nas } = net
    await using eve = await Attacker.start()
    await eve.join(decodeToken(await invite(laptop, '--name', 'mallory')), await laptop.address())
    const [first = '', second = ''] = await Promise.all([laptop, nas].map(async (one) => (await one.status()).peerId))
    const standBy = (slot: number, asker = eve.peerId) => {
      const hosts = [eve.peerId, first]
      const founding = { name: 'scratch', slot, voters: [...hosts, second], hosts }
      const group = { id: groupIdOf({ ...founding, asker }), voters: founding.voters, hosts }
      return ask(eve, nas, { op: 'standby', name: 'scratch', slot, epoch: 1, group })
    }
    // With the id of another's group, it could speak for that group.
    expect(await standBy(0, first)).toMatchObject({ message: expect.stringContaining('does not match the group') })
    for (let slot = 0; slot < 128; slot++) await standBy(slot)
    expect(await standBy(128)).toMatchObject({ message: expect.stringContaining('mallory deployed 128 of them') })
    await expect(deploy(laptop, 'safe', {}, { failover: true })).rejects.toThrow('at most 128')
    expect(await instancesOf(nas, 'safe')).toEqual([])
    await says(laptop, 'member', 'revoke', 'mallory', '--yes')
    await deploy(laptop, 'safe', {}, { failover: true })
    await says(laptop, 'rm', 'safe')
  })

  test('without run:stop neither ends an app by a later copy elsewhere, nor gets its commands', async () => {
    const { nas, lab } = net
    let { laptop, pi } = net
    await deploy(laptop, 'db', {})
    await whenInstances(pi, 'db', ([one]) => one)
    await says(laptop, 'deny', 'laptop', 'run:stop db', '--yes')
    await hasPolicyOf(laptop)
    await lab.end(nas)
    await whenInstances(pi, 'db', ([one]) => one?.online === false)
    await whenInstances(laptop, 'db', ([one]) => one?.online === false)
    await deploy(pi, 'db', {}, { nodes: ['pi'], force: true })
    await whenInstances(laptop, 'db', ([one]) => one?.node === 'pi')
    // The rollback makes pi the app's asker again, but laptop still answers for the epoch.
    await deploy(laptop, 'db', { variables: { BY: 'laptop' } }, { nodes: ['pi'] })
    await says(laptop, 'rollback', 'db')
    // For a few seconds, their gossip would still bring nas the first record, for which pi alone answers.
    await Promise.all([lab.end(laptop), lab.end(pi)])
    laptop = net.laptop = await lab.restart(laptop)
    pi = net.pi = await lab.restart(pi)
    await whenInstances(laptop, 'db', ([one]) => one?.online)
    net.nas = await lab.restart(nas)
    const warning = async () => (await net.nas.status()).warnings.find(({ code }) => code === 'instance.conflict')
    await expect.poll(warning).toMatchObject({ message: expect.stringContaining('db is on both nas and pi') })
    await whenInstances(laptop, 'db', (all) => all.filter((one) => one.online && !one.replaced).length === 2)
    expect(await refuses(laptop, 'run', '--image', 'team/app:1', '--name', 'db', '--node', 'nas')).toContain('on both')
    const [, id = ''] = /on pi with `agent rm (\w+)/.exec(await refuses(laptop, 'exec', 'db', 'true')) ?? []
    await says(pi, 'rm', id)
    await whenInstances(laptop, 'db', (all) => all.length === 1)
    await says(laptop, 'exec', 'db', 'true')
  })

  test('with api:admin in a second network neither moves an app there, nor enters a privileged one', async () => {
    const { nas, pi } = net
    const club = ['--network', 'club']
    await says(pi, 'network', 'create', 'club', '--as', 'pi')
    await joinWith(nas, await invite(pi, ...club, '--name', 'nas'))
    for (const verb of ['api:admin', 'run:privileged *']) await says(pi, 'allow', 'pi', verb, ...club, '--yes')
    await hasPolicyOf(pi, ...club)
    await pushBusybox(pi, 'club/team/app:1')
    await expect.poll(() => says(nas, 'image', 'ls', ...club)).toContain('team/app')
    await deploy(pi, 'plain', {}, { network: 'club' })
    await deploy(pi, 'wide', { hostProcesses: true }, { network: 'club' })
    const on = ['--on', 'nas.club']
    await says(pi, ...on, 'exec', ...club, 'plain', 'true')
    expect(await refuses(pi, ...on, 'exec', ...club, 'wide', 'true')).toContain('concerns all of this machine')
    const remote = await memberClient(pi.client, 'nas.club')
    await expect(Array.fromAsync(remote.events('instances/plain/move', { node: 'pi' }, soon()))).rejects.toThrow(
      'concerns all of nas',
    )
  })
})
