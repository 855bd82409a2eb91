/** A change that waits for another is judged by the app that it finds when its turn comes. */
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { type Outcome, until } from '../agents.ts'
import { needs } from '../needs.ts'
import { pushBusybox } from '../podman.ts'
import { SOON_MS_MAX, says } from './members.ts'
import { openRunLab, type RunLab } from './run-lab.ts'

const GATED = ['--health', 'test -e /tmp/up', '--', 'sh', '-c', 'trap exit TERM; sleep 600 & wait']

describe('a member without volume:use', needs('rootless podman'), () => {
  let net: RunLab
  const deploy = (name: string, ...flags: string[]) => ['run', '--name', name, '--node', 'nas', ...flags]
  const running = async (name: string) =>
    (await net.engines.nas.containers())
      .filter(({ State }) => State === 'running')
      .flatMap(({ Names }) => Names.filter((one) => one.includes(`-${name}.`)))

  /** Keeps the owner's new container from becoming healthy until pi's request has arrived. Returns that request's outcome. */
  async function behind(name: string, owners: string[], op: string, pis: string[]): Promise<Outcome> {
    const before = await running(name)
    const started = async () => (await running(name)).find((one) => !before.includes(one))
    const change = says(net.laptop, ...owners)
    await expect.poll(started).toBeDefined()
    const request = net.pi.run(...pis)
    await expect.poll(() => says(net.nas, 'audit')).toMatch(new RegExp(`requested +pi .*${op} ${name}`))
    await net.engines.nas.run('exec', (await started()) ?? '', 'touch', '/tmp/up')
    await change
    return await request
  }

  beforeAll(async () => {
    net = await openRunLab()
    await pushBusybox(net.laptop, 'home/team/db:1', { config: { Volumes: { '/data': {} } } })
    await says(net.laptop, 'deny', 'pi', 'volume:use *', '--yes')
    const policy = await says(net.laptop, 'policy', 'show')
    const hasIt = async () => (await says(net.nas, 'policy', 'show')) === policy
    await until(hasIt, { what: 'nas has the policy', ms: SOON_MS_MAX })
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('does not inherit the image’s volume from an app that has filled the slot meanwhile', async () => {
    const db = deploy('db', '--image', 'team/db:1')
    expect(await behind('db', [...db, ...GATED], 'run', [...db, '--', 'touch', '/data/planted'])).toMatchObject({
      code: 4,
      stderr: expect.stringContaining('volume:use db-data'),
    })
    expect(await says(net.laptop, 'exec', 'db', 'ls', '/data')).toBe('')
  })

  test('does not delete the volumes of a version that has come meanwhile', async () => {
    const pay = deploy('pay', '--image', 'team/app:1')
    await says(net.laptop, ...pay)
    const removal = ['rm', 'pay', '--volumes', '--yes']
    expect(await behind('pay', [...pay, '-v', 'payroll:/v', ...GATED], 'remove', removal)).toMatchObject({
      code: 4,
      stderr: expect.stringContaining('volume:use payroll'),
    })
    expect(await says(net.laptop, 'volume', 'ls')).toContain('payroll')
  })
})
