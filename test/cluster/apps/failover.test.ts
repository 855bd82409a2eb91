/** Failover on real agents with real Podmans, three times as fast as in life. test/soak/failover.ts cuts real links, in real time. */
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { type RealAgent, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { allSee, refuses, SOON_MS_MAX, says } from '../members.ts'
import { openRunLab, type RunLab, whenInstances } from './run-lab.ts'

const WEB = [
  'run',
  '--image',
  'team/app:1',
  '--name',
  'web',
  '--offer',
  '80:8080',
  '--health',
  'touch /tmp/checked',
  '--failover',
]
const FAST = { NODE_OPTIONS: `--import=${new URL('../../support/fast-uptime.ts', import.meta.url).href}` }
const soon = (what: string) => ({ what, ms: SOON_MS_MAX, everyMs: 200 })

describe('failover', needs('rootless podman'), () => {
  let net: RunLab
  const copiesOn = async (node: 'nas' | 'pi') =>
    (await net.engines[node].containers()).filter(({ State }) => State === 'running').length
  const shows = (agent: RealAgent, node: string, state: string) =>
    whenInstances(agent, 'web', ([one]) => one?.node === node && one.state === state)

  beforeAll(async () => {
    net = await openRunLab(FAST)
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('seats a standby, which follows an update and its rollback', async () => {
    const first = ['--node', 'nas', '-e', 'VERSION=1']
    expect((await net.laptop.run(...WEB.slice(0, -1), ...first)).stderr).toContain('Starting web on nas.')
    expect((await net.laptop.run(...WEB, ...first)).stderr).toContain('Keeping web on nas: turning on failover.')
    await says(net.laptop, ...WEB, '-e', 'VERSION=2')
    await says(net.laptop, 'rollback', 'web')
    await whenInstances(net.laptop, 'web', ([one]) => one?.failover?.standbys.includes('pi'))
    expect(await says(net.laptop, 'ps')).toContain('web: fails over to pi')
    expect(await net.engines.pi.containers()).toEqual([])
  })

  test('stops a holder that is cut off before the standby starts, and removes its copy when it is back', async () => {
    // Until the others wake, nas is alone. Then nas sleeps, so they stay without it.
    for (const one of [net.laptop, net.pi]) one.signal('SIGSTOP')
    await shows(net.nas, 'nas', 'waiting')
    net.nas.signal('SIGSTOP')
    for (const one of [net.laptop, net.pi]) one.signal('SIGCONT')
    expect(await copiesOn('nas')).toBe(0)
    await shows(net.laptop, 'pi', 'healthy')
    net.nas.signal('SIGCONT')
    await until(async () => (await net.engines.nas.containers()).length === 0, soon('nas removes its copy'))
    expect(await says(net.laptop, 'exec', 'web', '--', 'sh', '-c', 'echo $VERSION')).toBe('1')
    expect(await says(net.laptop, 'ps')).toContain('web: pi took over because nas fell silent')
  })

  test('runs the app’s health check on the standby too', async () => {
    expect(await says(net.laptop, 'exec', 'web', '--', 'ls', '/tmp')).toBe('checked')
  })

  test('says why nothing takes over, and stops and removes the app while a standby is off', async () => {
    await Promise.all([net.nas.end('SIGKILL'), net.pi.end('SIGKILL')])
    await whenInstances(net.laptop, 'web', ([one]) => one?.why?.includes('3 voters are online; nas, pi are not'))
    net.pi = await net.lab.restart(net.pi)
    await whenInstances(net.laptop, 'web', ([one]) => one?.online)
    expect(await says(net.laptop, 'stop', 'web')).toBe('web is stopped on pi.')
    await says(net.laptop, 'rm', 'web')
    expect(await copiesOn('pi')).toBe(0)
    net.nas = await net.lab.restart(net.nas)
    await allSee([net.laptop, net.nas, net.pi], ['laptop', 'nas', 'pi'])
  })

  test('starts no app whose asker has lost a grant or is revoked, until another member deploys it', async () => {
    const { laptop, nas, pi } = net
    await says(nas, ...WEB, '--node', 'nas')
    await whenInstances(laptop, 'web', ([one]) => one?.failover?.standbys.includes('pi'))
    await says(laptop, 'deny', 'nas', 'service:offer web', '--yes')
    await whenInstances(laptop, 'web', ([one]) => one?.failover?.standbys.length === 0)
    expect((await pi.run('status')).stdout).toMatch(/will not start web.*no longer has\s+service:offer web/s)

    await says(laptop, 'member', 'revoke', 'nas', '--yes')
    const [held] = await shows(laptop, 'pi', 'stopped')
    expect(held?.why).toMatch(/the former nas \(12D3\w+\), which is no longer a member/)
    expect(await net.engines.pi.containers()).toEqual([])
    expect(await refuses(laptop, 'resume', 'web')).toMatch(
      new RegExp(`the former nas.*agent run ${held?.app} --name web --failover`, 's'),
    )
    expect(await says(laptop, 'run', held?.app ?? '', '--name', 'web', '--yes')).toContain('web is healthy on pi.')
  })

  test('refuses failover with two members', async () => {
    expect(await refuses(net.laptop, ...WEB)).toMatch(/needs a third member.*agent invite.*need not run containers/s)
  })
})
