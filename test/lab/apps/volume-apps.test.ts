/** Replicated volumes under apps and under Podman's own commands, with real Podmans and root helpers. Failover is in test/soak/moves.ts. */
import { mkdirSync, writeFileSync } from 'node:fs'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import type { DeployEvent } from '../../../agent/features/apps/schemas.ts'
import type { VolumeSetEvent } from '../../../agent/features/volumes/list-schemas.ts'
import { instancesOf, whenInstances } from '../../cluster/apps/run-lab.ts'
import { allSee, refuses, says } from '../../cluster/members.ts'
import { until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { pushBusybox } from '../../support/podman.ts'
import { soon } from '../../support/waiting.ts'
import { openVolumeAppLab, type VolumeAppLab } from '../volume-app-lab.ts'

const APP = ['run', '--image', 'team/app:1']
const WEB = [...APP, '--name', 'web', '--offer', '8080', '-v', 'db:/www']
const SIZE = ['--size', '256MiB']

describe('apps with replicated volumes', needs('rootless podman', 'btrfs'), () => {
  let net: VolumeAppLab
  const inWeb = (script: string) => says(net.laptop, 'exec', 'web', '--', 'sh', '-c', script)
  const nodesOf = async (name: string) => (await instancesOf(net.laptop, name)).map(({ node, state }) => [node, state])

  beforeAll(async () => {
    net = await openVolumeAppLab()
    await pushBusybox(net.laptop, 'home/team/app:1')
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('runs where the volume is attached, which gets the image’s files', async () => {
    await says(net.nas.agent, 'volume', 'create', 'db', ...SIZE, '--copies', '1')
    // The next start after `touch /www/fail` fails, and only that one.
    const script = 'rm /www/fail && exit 1; trap exit TERM; httpd -f -p 8080 & wait'
    const { code, stderr } = await net.laptop.run(...WEB, '--', 'sh', '-c', script)
    expect({ code, stderr }).toMatchObject({ code: 0, stderr: expect.stringContaining('nas: it has the volume db') })
    expect(await inWeb('cat /www/index.html')).toBe('home/team/app:1')
  })

  test('refuses what would need two writers', async () => {
    expect(await refuses(net.laptop, ...WEB, '--replicas', '2')).toContain('only one machine at a time')
    expect(await refuses(net.laptop, ...APP, '-v', 'db:/d', '--node', 'pi')).toContain('in use on nas, by web')
    expect(await refuses(net.laptop, 'volume', 'move', 'db', 'pi')).toMatch(/the app web.*agent move/s)
  })

  test('moves an app with its data and owners, and shows the gap', async () => {
    await inWeb('echo one > /www/a; chown 70:71 /www /www/a; chmod 750 /www')
    const { code, stdout, stderr } = await net.laptop.run('move', 'web', 'pi')
    expect({ code, stdout, stderr }).toEqual({
      code: 0,
      stdout: 'web is healthy on pi.\nOffered as web.home.internal:8080\n',
      stderr: expect.stringMatching(/pi: up after a gap of \d/),
    })
    expect(await inWeb('cat /www/a; stat -c %u:%g:%a /www /www/a')).toBe('one\n70:71:750\n70:71:644')
    expect(await nodesOf('web')).toEqual([['pi', 'healthy']])
  })

  test('runs it again where it was, with its data, if it does not come up on the other machine', async () => {
    await inWeb('echo two >> /www/a; touch /www/fail')
    expect(await refuses(net.laptop, 'move', 'web', 'nas')).toMatch(/runs on pi again.*exited with status 1/s)
    expect(await inWeb('echo three >> /www/a; cat /www/a')).toBe('one\ntwo\nthree')
  })

  test('waits for an agent that dies in a move, and never takes the volume from it by force', async () => {
    const { laptop, nas, pi } = net
    const notes: string[] = []
    const move = async (victim: typeof nas, step: string) => {
      const signal = AbortSignal.timeout(120_000)
      for await (const event of laptop.client.events<DeployEvent>('instances/web/move', { node: 'nas' }, signal)) {
        if (event.type === 'step' && event.text === step) await victim.agent.end('SIGKILL')
        if (event.type !== 'note') continue
        if (notes.push(event.text) % 2 === 1) await victim.restartAgent()
      }
    }
    await expect(move(nas, 'starting')).rejects.toThrow('nas: ')
    await expect(move(pi, 'stopping')).rejects.toMatchObject({
      code: 'unavailable',
      message: expect.stringContaining('pi: '),
    })
    const waited = [expect.stringMatching(/^waiting/), 'web runs on pi again']
    expect(notes).toEqual([...waited, ...waited])
    expect(await laptop.json('volume', 'show', 'db')).toMatchObject({ branches: [], apps: ['web'] })
  })

  test('stops the app when its volume is taken over, and gets that back only when it is started by hand', async () => {
    await says(net.pi.agent, 'volume', 'save', 'db')
    await says(net.nas.agent, 'volume', 'attach', 'db', '--anyway')
    await whenInstances(net.laptop, 'web', ([one]) => one?.state === 'failed' && one.why?.includes('attached on nas'))
    expect(await says(net.laptop, 'start', 'web')).toContain('web is healthy on pi')
  })

  test('mounts the volume again after a reboot', async () => {
    await inWeb('sync')
    const [before] = await instancesOf(net.laptop, 'web')
    await net.pi.powerOff()
    await net.pi.powerOn()
    await whenInstances(
      net.laptop,
      'web',
      ([one]) => one?.online && one.state === 'healthy' && one.since !== before?.since,
    )
    expect(await inWeb('cat /www/a')).toBe('one\ntwo\nthree')
  })

  test('keeps the volume when its app or project goes, and brings it to the machine that is asked for', async () => {
    expect(await refuses(net.laptop, 'volume', 'rm', 'db', '--yes')).toContain('Run `agent rm web` first')
    expect(await says(net.laptop, 'rm', 'web', '--volumes')).toContain('The replicated volume db is kept')
    const file = net.lab.path('blog/compose.yaml')
    mkdirSync(net.lab.path('blog'))
    const service = { image: 'team/app:1', volumes: ['db:/www'], command: ['sleep', '999'], stop_signal: 'SIGKILL' }
    writeFileSync(
      file,
      JSON.stringify({ services: { web: service, cron: service }, volumes: { db: { external: true } } }),
    )
    await says(net.laptop, 'up', file, '--node', 'nas')
    expect(await refuses(net.laptop, 'move', 'blog-web', 'pi')).toMatch(/by blog-cron.*agent move blog pi/s)
    expect(await says(net.laptop, 'up', file, '--node', 'pi')).toMatch(/cron is running on pi/)
    expect(await says(net.laptop, 'exec', 'blog-web', '--', 'cat', '/www/a')).toBe('one\ntwo\nthree')
    expect(await says(net.laptop, 'down', file, '-v', '--yes')).toContain('The replicated volume db is kept')
  })

  test('does not claim to keep a volume that was deleted before its app', async () => {
    await says(
      net.laptop,
      ...APP,
      '--name',
      'last',
      '-v',
      'db:/www',
      '--node',
      'pi',
      '--',
      'sh',
      '-c',
      'trap exit TERM; sleep 999 & wait',
    )
    await says(net.laptop, 'stop', 'last')
    await says(net.laptop, 'volume', 'rm', 'db', '--anyway', '--yes')
    await until(async () => (await instancesOf(net.laptop, 'last'))[0]?.replicated[0]?.known === false, {
      what: 'db is gone',
    })
    expect(await says(net.laptop, 'rm', 'last')).not.toContain('kept')
  })

  test('neither moves nor hides a plain volume', async () => {
    const plain = [...APP, '--name', 'old', '-v', 'notes:/notes']
    await says(net.laptop, ...plain, '--node', 'nas')
    expect(await refuses(net.laptop, 'move', 'old', 'pi')).toMatch(/only replicated volumes move.*--force/s)
    expect(await refuses(net.nas.agent, 'volume', 'create', 'notes', ...SIZE)).toContain('nas has a plain volume notes')
    await net.nas.agent.client.post('volumes', { name: 'notes', sizeBytes: 2 ** 28, copies: 0 })
    expect(await refuses(net.laptop, 'volume', 'rm', 'notes')).toContain('means both')
    expect(await refuses(net.laptop, ...plain, '-e', 'A=1')).toContain('nas: it has a plain volume notes')
  })

  test('turns a plain volume into a replicated one, and loses nothing if its agent dies half-way', async () => {
    const { laptop, nas } = net
    const inApp = (script: string) => says(laptop, 'exec', 'diary', '--', 'sh', '-c', script)
    await says(laptop, ...APP, '--name', 'diary', '-v', 'pages:/d', '--node', 'nas')
    await inApp(
      'cd /d; mkdir empty own; echo one >own/a; ln own/a b; ln -s /etc c; mkfifo p; chown -hR 70:71 . ; chmod 700 own; chmod 4750 b .',
    )
    const listing = () => inApp('cd /d; find . | sort | xargs stat -c "%N %u:%g %a %F %Y"; stat -c %h b; cat b')
    const before = await listing()
    const interrupted = async () => {
      for await (const event of laptop.client.events<VolumeSetEvent>(
        'volumes/pages/set',
        { sizeBytes: 2 ** 28 },
        soon(),
      ))
        if (event.type === 'step' && event.text.includes('copying')) await nas.agent.end('SIGKILL')
    }
    await expect(interrupted()).rejects.toThrow('nas: ')
    await nas.restartAgent()
    await expect.poll(() => says(nas.agent, 'volume', 'ls', '--json')).not.toContain('"ref": "pages"')
    await expect.poll(() => listing().catch(String)).toBe(before)

    expect(await says(laptop, 'volume', 'set', 'pages', ...SIZE)).toBe(
      'Made a replicated volume of pages (256 MiB) on nas, with 1 copy.',
    )
    expect(await says(laptop, 'volume', 'set', 'pages', ...SIZE)).toContain('Nothing to change')
    expect(await laptop.client.get('plain-volumes')).toMatchObject({ volumes: [{ name: 'notes' }] })
    await says(laptop, 'move', 'diary', 'pi')
    expect(await listing()).toBe(before)
    await says(laptop, 'rm', 'diary')
  })

  test('creates a volume on another member only if it is asked to', async () => {
    const set = (more: object) =>
      Array.fromAsync(net.laptop.client.events('volumes/fresh/set', { sizeBytes: 2 ** 28, copies: 0, ...more }, soon()))
    await expect(set({ node: 'pi' })).rejects.toThrow('there is no volume fresh')
    for (const change of ['created', 'none'])
      expect(await set({ node: 'pi', create: true })).toMatchObject([{ change, volume: { writer: { node: 'pi' } } }])
  })

  test('serves Podman’s own commands, remembers their mounts, and lets them delete nothing', async () => {
    const { nas, pi } = net
    const image = (await nas.podman.run('images', '-q')).stdout.slice(0, 12)
    const create = ['volume', 'create', '--driver', 'undernet']
    const run = ['run', '--network=none', '-v', 'own:/data']
    const succeeds = async (host: typeof nas, ...args: string[]) => {
      const { code, stdout, stderr } = await host.podman.run(...args)
      expect(code, stderr).toBe(0)
      return stdout
    }
    expect((await nas.podman.run(...create, 'own')).stderr).toContain('add `-o size=')
    await succeeds(nas, ...create, '-o', 'size=256MiB', '-o', 'copies=1', 'own')
    await succeeds(nas, ...run, '-d', '--name=one', image, 'sh', '-c', 'echo hello > /data/a; sleep 999')
    await until(async () => (await pi.podman.run(...create, 'own')).code === 0, { what: 'pi knows it', everyMs: 200 })
    const refused = await pi.podman.run(...run, '--rm', image, 'true')
    expect(refused.code).not.toBe(0)
    expect(refused.stderr).toMatch(/attached on nas.*agent volume move/)

    await nas.restartAgent()
    expect(await refuses(nas.agent, 'volume', 'rm', 'own', '--yes')).toContain('a Podman container')
    await succeeds(nas, 'rm', '-f', '-t', '0', 'one')
    await succeeds(nas, 'volume', 'rm', 'own')
    await allSee([nas.agent, pi.agent], ['laptop', 'nas', 'pi'])
    await says(pi.agent, 'volume', 'move', 'own', 'pi')
    expect(await succeeds(pi, ...run, '--rm', image, 'cat', '/data/a')).toBe('hello\n')
  })

  test('brings no volume to another member’s app beyond the room that its machine offers', async () => {
    await says(net.pi.agent, 'volume', 'create', 'large', ...SIZE, '--copies', '0')
    await net.nas.restartAgent({ env: { UNDERNET_VOLUME_ROOM: '100MiB' } })
    const run = [...APP, '-v', 'large:/data', '--node', 'nas', '--', 'true']
    await expect.poll(() => says(net.nas.agent, 'volume', 'ls')).toMatch(/^large /m)
    await expect.poll(() => refuses(net.pi.agent, ...run)).toContain('no room within `volume_room`')
    await net.nas.restartAgent({ env: {} })
    await allSee([net.laptop, net.nas.agent, net.pi.agent], ['laptop', 'nas', 'pi'])
  })

  test('brings no volume to an app from a machine where its asker may not use it', async () => {
    const grants = [
      ['*', '*', '"run:start *", "run:host *", "image:pull *", "image:push *"'],
      ['name:nas', '*', '"volume:use *"'],
      ['name:pi', '*', '"volume:use *"'],
      ['name:laptop', 'name:nas', '"volume:use *"'],
    ].map(([from, to, verbs]) => `[[grants]]\nfrom = "${from}"\nto = "${to}"\nallow = [${verbs}]\n`)
    writeFileSync(net.lab.path('policy.toml'), grants.join(''))
    await says(net.laptop, 'policy', 'set', net.lab.path('policy.toml'), '--yes')
    expect(await refuses(net.laptop, ...APP, '-v', 'own:/data', '--node', 'nas', '--', 'true')).toContain(
      'laptop lacks the grant volume:use own on pi',
    )
  })
})
