/** A change that waits is judged by the app that it finds when its turn comes, and by the grants of that moment. */
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { type Outcome, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { pushBusybox } from '../../support/podman.ts'
import { SOON_MS_MAX, says } from '../members.ts'
import { deployGated, openRunLab, type RunLab } from './run-lab.ts'

describe('a member without volume:use', needs('rootless podman'), () => {
  let net: RunLab
  const deploy = (name: string, ...flags: string[]) => ['run', '--name', name, '--node', 'nas', ...flags]
  const running = async (name: string) =>
    (await net.engines.nas.containers())
      .filter(({ State }) => State === 'running')
      .flatMap(({ Names }) => Names.filter((one) => one.includes(`-${name}.`)))

  /** Keeps the owner's new container from becoming healthy until pi's request has arrived. Returns that request's outcome. */
  async function behind(name: string, owners: object, op: string, pis: string[]): Promise<Outcome> {
    const before = await running(name)
    const started = async () => (await running(name)).find((one) => !before.includes(one))
    const change = deployGated(net.laptop, name, owners)
    await expect.poll(started).toBeDefined()
    const request = net.pi.run(...pis)
    await expect.poll(() => says(net.nas, 'audit')).toMatch(new RegExp(`requested +pi .*${op} ${name}`))
    await net.engines.nas.run('exec', (await started()) ?? '', 'touch', '/tmp/up')
    await change
    return await request
  }

  async function hasPolicy(): Promise<void> {
    const policy = await says(net.laptop, 'policy', 'show')
    const hasIt = async () => (await says(net.nas, 'policy', 'show')) === policy
    await until(hasIt, { what: 'nas has the policy', ms: SOON_MS_MAX })
  }

  beforeAll(async () => {
    net = await openRunLab()
    await pushBusybox(net.laptop, 'home/team/db:1', { config: { Volumes: { '/data': {} } } })
    await says(net.laptop, 'deny', 'pi', 'volume:use *', '--yes')
    await hasPolicy()
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('does not inherit the image’s volume from an app that has filled the slot meanwhile', async () => {
    const db = deploy('db', '--image', 'team/db:1')
    expect(await behind('db', { image: 'team/db:1' }, 'run', [...db, '--', 'touch', '/data/planted'])).toMatchObject({
      code: 4,
      stderr: expect.stringContaining('volume:use db-data'),
    })
    expect(await says(net.laptop, 'exec', 'db', 'ls', '/data')).toBe('')
  })

  test('does not delete the volumes of a version that has come meanwhile', async () => {
    await says(net.laptop, ...deploy('pay', '--image', 'team/app:1'))
    const removal = ['rm', 'pay', '--volumes', '--yes']
    expect(
      await behind('pay', { image: 'team/app:1', volumes: [{ name: 'payroll', path: '/v' }] }, 'remove', removal),
    ).toMatchObject({
      code: 4,
      stderr: expect.stringContaining('volume:use payroll'),
    })
    expect(await says(net.laptop, 'volume', 'ls')).toContain('payroll')
  })

  test('loses a starting container with any grant that it needs', async () => {
    const app = { image: 'team/app:1', offers: [{ port: 80, target: 8080, proto: 'tcp' }] }
    const outcome = deployGated(net.pi, 'slow', app).catch(String)
    await expect.poll(() => running('slow')).toHaveLength(1)
    await says(net.laptop, 'deny', 'pi', 'service:offer slow', '--yes')
    expect(await outcome).toContain('service:offer slow')
    expect(await running('slow')).toEqual([])
  })

  test('loses a starting container that got its image’s volume under a grant that has ended', async () => {
    await says(net.laptop, 'allow', 'pi', 'volume:use *', '--yes')
    await hasPolicy()
    const outcome = deployGated(net.pi, 'own', { image: 'team/db:1' }).catch(String)
    await expect.poll(() => running('own')).toHaveLength(1)
    await says(net.laptop, 'policy', 'undo', '--yes')
    expect(await outcome).toContain('volume:use own-data')
    expect(await running('own')).toEqual([])
  })
})
