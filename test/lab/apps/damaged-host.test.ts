/** A machine that runs an app with failover, on a replicated volume, loses its database. */
import { globSync, rmSync, truncateSync } from 'node:fs'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { whenInstances } from '../../cluster/apps/run-lab.ts'
import { invite, joinWith, says } from '../../cluster/members.ts'
import { until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { pushBusybox } from '../../support/podman.ts'
import { openVolumeAppLab, type VolumeAppLab } from '../volume-app-lab.ts'

const FAST = { NODE_OPTIONS: `--import=${new URL('../../support/fast-uptime.ts', import.meta.url).href}` }
const APP = ['run', '--image', 'team/app:1']

describe('a machine with apps', needs('rootless podman', 'btrfs'), () => {
  let net: VolumeAppLab
  const inApp = (name: string, script: string) => says(net.laptop, 'exec', name, '--', 'sh', '-c', script)
  const runs = (name: string, node: string) =>
    whenInstances(net.laptop, name, ([one]) => one?.node === node && one.state === 'running' && one.online)
  const remove = (state: string, pattern: string) => {
    for (const name of globSync(pattern, { cwd: state })) rmSync(join(state, name))
  }

  beforeAll(async () => {
    net = await openVolumeAppLab(FAST)
    await pushBusybox(net.laptop, 'home/team/app:1')
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('keeps its containers, volumes and seats when its database is damaged or deleted', async () => {
    const { nas, pi, laptop } = net
    await says(nas.agent, 'volume', 'create', 'db', '--size', '256MiB', '--copies', '1')
    await says(laptop, ...APP, '--name', 'web', '-v', 'db:/data', '--failover')
    await says(laptop, ...APP, '--name', 'plain', '-v', 'notes:/data', '--node', 'pi')
    await whenInstances(laptop, 'web', ([one]) => one?.failover?.standbys.includes('pi'))
    await inApp('plain', 'echo kept > /data/a')
    const containers = async () => (await pi.podman.containers()).map(({ Names, Pid }) => [Names, Pid])
    const before = await containers()

    await pi.agent.end('SIGKILL')
    remove(pi.agent.state, 'state.db*')
    await pi.restartAgent()
    await nas.agent.end()
    truncateSync(join(nas.agent.state, 'state.db'), 100_000)
    await nas.restartAgent()
    for (const name of ['nas', 'pi'])
      await until(async () => (await laptop.run('ping', name)).code === 0, { what: `${name} is connected again` })
    await runs('plain', 'pi')
    expect(await containers()).toEqual(expect.arrayContaining(before))
    // The restart may have taken longer than the lease.
    const [web] = await whenInstances(
      laptop,
      'web',
      ([one]) => one?.online && one.state === 'running' && one.failover?.standbys.length,
    )
    await inApp('web', 'echo saved > /data/a')
    const [holder, standby] = web?.node === 'nas' ? [nas, pi] : [pi, nas]
    await says(holder.agent, 'volume', 'save', 'db')
    await holder.powerOff()
    await runs('web', standby.agent.name)
    expect(await inApp('web', 'cat /data/a')).toBe('saved')
    await holder.powerOn()
    await runs('plain', 'pi')
  })

  test('stops its containers but deletes none when the spare is lost too', async () => {
    const { pi, laptop } = net
    await pi.agent.end()
    const names = (await pi.podman.containers()).map(({ Names }) => Names)
    remove(pi.agent.state, 'state.*')
    await pi.restartAgent()
    await joinWith(pi.agent, await invite(laptop, '--name', 'pi'))
    const states = async () => new Set((await pi.podman.containers()).map(({ State }) => State))
    await until(async () => (await states()).isSubsetOf(new Set(['exited', 'stopped'])), { what: 'they are stopped' })
    expect((await pi.podman.containers()).map(({ Names }) => Names)).toEqual(names)
    expect((await pi.agent.status()).warnings.map(({ code }) => code)).toContain('instance.forgotten')
    await whenInstances(laptop, 'plain', (all) => all.length === 0)
    await says(laptop, ...APP, '--name', 'plain', '-v', 'notes:/data', '--node', 'pi')
    expect(await inApp('plain', 'cat /data/a')).toBe('kept')
  })
})
