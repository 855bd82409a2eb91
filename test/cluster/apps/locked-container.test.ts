/** An app whose /etc/passwd is a FIFO makes Podman hang on its container. See agent/features/apps/host/locked.ts. */
import { readFileSync } from 'node:fs'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { needs } from '../../support/needs.ts'
import { SOON_MS_MAX } from '../../support/waiting.ts'
import { says } from '../members.ts'
import { deployGated, openRunLab, type RunLab } from './run-lab.ts'

describe('an app that locks its container', needs('rootless podman'), () => {
  let net: RunLab
  const warnings = async (code: string) => (await net.nas.status()).warnings.filter((one) => one.code === code)

  beforeAll(async () => {
    net = await openRunLab()
    await says(net.laptop, 'run', '--image', 'team/app:1', '--node', 'nas', '--name', 'web', '--offer', '80:8080')
    await says(net.laptop, 'run', '--image', 'team/app:1', '--node', 'nas', '--name', 'user', '--use', 'web')
    const health = { command: ['true'], intervalMs: 1_000, timeoutMs: 1_000, retries: 3, startMs: 10_000 }
    await deployGated(net.laptop, 'fifo', { image: 'team/app:1', health, stopSeconds: 1 })
    // Whether this command ends depends on the next health check.
    void net.laptop.run('exec', 'fifo', '--', 'sh', '-c', 'rm -f /etc/group; mkfifo /etc/group').catch(() => undefined)
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('is the only one that the warning names', async () => {
    await expect.poll(() => warnings('instance.locked')).not.toEqual([])
    expect(await warnings('instance.locked')).toMatchObject([{ message: expect.stringContaining('fifo in home') }])
  })

  test('does not keep other services offline after the agent restarts', async () => {
    net.nas = await net.lab.restart(net.nas)
    await expect.poll(() => says(net.nas, 'service', 'ls')).toMatch(/web.*healthy/)
    const get = ['exec', 'user', '--', 'sh', '-c', 'printf "GET / HTTP/1.0\\r\\n\\r\\n" | nc -w 2 web 80']
    await expect.poll(async () => (await net.nas.run(...get)).stdout).toContain('home/team/app:1')
    // The first sweep has not timed out yet.
    expect(await warnings('podman.unreachable')).toEqual([])
  })

  test('is removed by following the advice, while other apps run on', async () => {
    expect(await net.nas.run('rm', 'fifo')).toMatchObject({
      code: 1,
      stderr: expect.stringContaining('restart the `podman system service`'),
    })
    net.engines.nas.signalService('SIGTERM')
    await expect.poll(() => net.engines.nas.containers()).toBeDefined()
    await says(net.nas, 'rm', 'fifo')
    const left = (await net.engines.nas.containers()).map(({ Names, State }) => `${Names[0]} ${State}`).join('\n')
    expect(left).toMatch(/-web\.\S+ running/)
    expect(left).not.toContain('-fifo.')
    expect(await warnings('instance.locked')).toEqual([])
  })
})

describe('an app that locks its container before it is healthy', needs('rootless podman'), () => {
  let net: RunLab
  const command = ['sh', '-c', 'rm -f /etc/group; mkfifo /etc/group; sleep 9999']
  const warnings = async (name: string) =>
    (await net.nas.status()).warnings.filter(({ message }) => message.includes(`${name} in home`))

  async function expectClearedByOneRestart(name: string): Promise<void> {
    const next = expect.stringContaining('restart the `podman system service`')
    await expect.poll(() => warnings(name)).toMatchObject([{ code: 'instance.abandoned', next }])
    net.engines.nas.signalService('SIGTERM')
    await expect.poll(() => warnings(name)).toEqual([])
    expect(await net.engines.nas.containers()).toEqual([])
  }

  beforeAll(async () => {
    net = await openRunLab()
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  // First, since a machine that has run nothing yet has no other reason to look at its containers.
  test('is removed by following the advice, when its own machine deploys it', async () => {
    const interrupt = new AbortController()
    const outcome = deployGated(net.nas, 'own', { image: 'team/app:1', command }, interrupt.signal).catch(String)
    await expect.poll(() => warnings('own')).toMatchObject([{ code: 'instance.locked' }])
    const next = (await warnings('own'))[0]?.next
    expect(next).toContain('interrupt the command')
    // Neither would work: the app has no record yet, and a machine needs no grant from itself.
    expect(next).not.toMatch(/agent (rm|deny)/)
    interrupt.abort()
    await outcome
    await expectClearedByOneRestart('own')
  })

  test('fails at its deadline, and is named until one restart of Podman’s service has cleared it', async () => {
    const health = { command: ['false'], intervalMs: 1_000, timeoutMs: 1_000, retries: 3, startMs: 5_000 }
    const outcome = await deployGated(net.laptop, 'late', { image: 'team/app:1', command, health }).catch(String)
    expect(outcome).toContain('late did not become healthy')
    await expectClearedByOneRestart('late')
  })

  test('is removed by following the advice, when another member deploys it', async () => {
    const outcome = deployGated(net.pi, 'denied', { image: 'team/app:1', command }).catch(String)
    const next = expect.stringContaining(`agent deny pi 'run:start denied'`)
    await expect.poll(() => warnings('denied')).toMatchObject([{ code: 'instance.locked', next }])
    await says(net.laptop, 'deny', 'pi', 'run:start denied', '--yes')
    expect(await outcome).toContain('run:start denied')
    await expectClearedByOneRestart('denied')
  })

  test('keeps the previous version away from its volume until it is gone, also if the agent restarts', async () => {
    const writing = (letter: string) => `trap exit TERM; while :; do printf ${letter} >> /data/log; sleep 0.2; done`
    const health = { command: ['true'], intervalMs: 1_000, timeoutMs: 1_000, retries: 3, startMs: 5_000 }
    const app = { image: 'team/app:1', volumes: [{ name: 'db', path: '/data' }], health }
    await deployGated(net.laptop, 'db', { ...app, command: ['sh', '-c', writing('a')] })
    const [{ Mountpoint = '' } = {}] = await net.engines.nas.api.call<{ Mountpoint?: string }[]>('GET', '/volumes/json')
    const log = () => readFileSync(`${Mountpoint}/log`, 'utf8')
    const hanging = ['sh', '-c', `rm -f /etc/group; mkfifo /etc/group; ${writing('b')}`]
    const update = deployGated(net.laptop, 'db', {
      ...app,
      command: hanging,
      health: { ...health, command: ['false'] },
    })
    await expect(update).rejects.toThrow('did not become healthy')
    // The failed version goes on writing for long enough that the previous one could have started.
    const { length } = log()
    await expect.poll(() => log().length).toBeGreaterThan(length + 25)
    net.nas = await net.lab.restart(net.nas)
    // The agent starts no app until its first sweep has timed out, after two minutes.
    const codes = async () => (await net.nas.status()).warnings.map(({ code }) => code)
    await expect.poll(codes, { timeout: 2 * SOON_MS_MAX }).toContain('podman.unreachable')
    const { length: later } = log()
    await expect.poll(() => log().length).toBeGreaterThan(later + 25)
    expect(await codes()).toContain('instance.abandoned')
    net.engines.nas.signalService('SIGTERM')
    await expect.poll(log).toMatch(/a{5}$/)
    expect(log()).toMatch(/^a+b+a+$/)
  })
})
