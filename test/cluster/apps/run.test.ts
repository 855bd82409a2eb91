/** Apps on real agents with real rootless Podmans: started from another machine, updated, inspected, and back after crashes. */

import { spawn } from 'node:child_process'
import { createHash } from 'node:crypto'
import { Resolver } from 'node:dns/promises'
import { once } from 'node:events'
import { readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { createServer } from 'node:net'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, onTestFinished, test } from 'vitest'
import { openDatabase } from '../../../agent/engine/state/database.ts'
import { localVolumes, Volumes } from '../../../agent/features/apps/host/volumes.ts'
import { inspect, removeContainer } from '../../../agent/features/apps/podman/containers.ts'
import type { InstanceList, LogLine, StatsList } from '../../../agent/features/apps/schemas.ts'
import type { DnsConfView } from '../../../agent/features/services/names/schemas.ts'
import { freePort, run, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { PODMAN_UID, pushBusybox } from '../../support/podman.ts'
import { refuses, SOON_MS_MAX, says } from '../members.ts'
import { deployGated, instancesOf, openRunLab, pageOf, type RunLab, whenInstances } from './run-lab.ts'

const APP = ['run', '--image', 'team/app:1']
const WEB = ['--name', 'web', '--offer', '80:8080']
const soon = (what: string) => ({ what, ms: SOON_MS_MAX, everyMs: 100 })

describe('apps', needs('rootless podman', 'curl'), () => {
  let net: RunLab
  const over = new AbortController()
  /** Its warning takes a minute to appear, so other tests run meanwhile. */
  let hidden: Promise<unknown>
  let page: () => Promise<string>
  const running = async (node: 'nas' | 'pi', name: string) =>
    (await net.engines[node].containers()).filter(
      ({ Names, State }) => State === 'running' && Names[0]?.includes(`-${name}.`),
    )

  beforeAll(async () => {
    net = await openRunLab()
  })
  afterAll(async () => {
    over.abort()
    await net?.[Symbol.asyncDispose]()
  })

  test('runs an image that only the asker has on another machine, where members reach it by name', async () => {
    const { code, stdout, stderr } = await net.laptop.run(...APP, ...WEB, '--node', 'nas', '-e', 'SECRET=hunter2')
    expect({ code, stderr }).toMatchObject({ code: 0, stderr: expect.stringContaining('Starting web on nas') })
    expect(stdout).toBe('web is healthy on nas.\nOffered as web.home.internal:80\n')
    page = await pageOf(net.laptop, 'web', over.signal)
    expect(await page()).toBe('home/team/app:1')
    expect(await says(net.pi, 'ps')).toMatch(/^web +nas +healthy for .* team\/app:1 +web:80$/m)
  })

  test('shows its log and usage, and runs commands in it with input, a terminal and exit status', async () => {
    expect((await net.pi.run('logs', 'web')).stderr).toContain('response:200')
    const { instances } = await net.pi.json<StatsList>('stats', 'web')
    expect(instances[0]?.usage?.memoryBytes).toBeGreaterThan(100_000)
    const result = await net.pi.run('exec', 'web', '--', 'sh', '-c', 'echo $SECRET; echo oh >&2; exit 7')
    expect(result).toEqual({ code: 7, stdout: 'hunter2\n', stderr: 'oh\n' })
    const missing = { code: 127, stdout: '', stderr: 'agent: web has no program "bash". Try sh.\n' }
    expect(await net.pi.run('exec', 'web', 'bash')).toEqual(missing)
    expect(await net.pi.run('exec', '-t', 'web', 'bash')).toMatchObject({ code: 127, stdout: '' })
    expect(await refuses(net.pi, 'logs', 'wbe')).toContain('Did you mean web?')
    expect(await says(net.nas, 'exec', '-t', 'web', 'tty')).toMatch(/^\/dev\/pts\/\d$/)
    const [node = '', ...entry] = net.lab.command
    const child = spawn(node, [...entry, 'exec', '-i', 'web', '--socket', net.pi.socket, '--', 'wc', '-c'])
    child.stdin.end(Buffer.alloc(3_000_000))
    expect((await Array.fromAsync(child.stdout)).join('')).toBe('3000000\n')
  })

  test('keeps a command’s escape sequences from a terminal without -t, and gives a pipe every byte', async () => {
    const script = `printf '\\033]52;c;eA==\\007out'; printf '\\033]0;title\\007err' >&2`
    const onTerminal = async (...flags: string[]) => {
      const words = [...net.lab.command, 'exec', ...flags, 'web', '--socket', net.pi.socket, '--', 'sh', '-c']
      return (await run('script', ['-qec', `${words.join(' ')} "$SCRIPT"`, '/dev/null'], { SCRIPT: script })).stdout
    }
    const shown = await onTerminal()
    for (const word of ['out', 'err']) expect(shown).toContain(word)
    expect(shown).not.toContain('\x1b]')
    expect(await onTerminal('-t')).toContain('\x1b]52')
    const piped = { code: 0, stdout: '\x1b]52;c;eA==\x07out', stderr: '\x1b]0;title\x07err' }
    expect(await net.pi.run('exec', 'web', '--', 'sh', '-c', script)).toEqual(piped)
  })

  test('serves Podman’s user and its subordinate ids at none of its local ports', async () => {
    const [proxy, forward] = [`127.0.0.1:${await freePort()}`, await freePort()]
    const flags = ['--no-open', ...net.engines.pi.flags]
    net.pi = await net.lab.restart(net.pi, {
      loopback: { proxy, dns: '127.0.0.1:0' },
      flags: [...flags, '--forwards', `web.home=127.0.0.1:${forward}`],
    })
    const resolver = new Resolver()
    resolver.setServers([(await net.pi.client.get<DnsConfView>('dns-conf')).address])
    const [address] = await until(() => resolver.resolve4('web.home.internal').catch(() => undefined), soon('a name'))
    const { http } = await net.pi.status()
    const doors = [
      ...['v2/_catalog', 'v2/home/team/app/tags/list', 'nix/nix-cache-info', 'v1/http_sd', 'metrics', ''].map(
        (path) => `-f ${http}/${path}`,
      ),
      `--http2-prior-knowledge ${http}`,
      ...['http', 'socks5h'].map((kind) => `-f -x ${kind}://${proxy} http://web.home.internal/`),
      `-f --resolve web.home.internal:80:${address} http://web.home.internal/`,
      `-f http://127.0.0.1:${forward}/`,
    ]
    const openTo = async (uid: number) => {
      const script = doors.map((door) => `curl -sm 10 -o /dev/null ${door} && echo '${door}'`).join('\n')
      const { stdout } = await run('setpriv', [`--reuid=${uid}`, 'env', '-i', 'sh', '-c', script])
      return stdout.split('\n').filter(Boolean)
    }
    await expect.poll(() => openTo(65_534), { timeout: SOON_MS_MAX }).toEqual(doors)
    expect([await openTo(PODMAN_UID), await openTo(2_000_033)]).toEqual([[], []])
    net.pi = await net.lab.restart(net.pi, { loopback: {}, flags })
  })

  test('takes no HTTP from a user who has hung up, but delivers other protocols through a forward', async () => {
    const heard: string[] = []
    const vault = createServer((socket) =>
      socket
        .on('error', () => undefined)
        .once('data', (bytes) => {
          heard.push(/\/(\w+) HTTP/.exec(String(bytes))?.[1] ?? String(bytes))
          socket.end('HTTP/1.0 200 OK\r\n\r\n')
        }),
    )
    const [port, proxy, forward] = [await freePort(), await freePort(), await freePort()]
    await once(vault.listen(port, '127.0.0.1'), 'listening')
    onTestFinished(() => void vault.close())
    await says(net.pi, 'service', 'add', 'vault', String(port))
    const flags = ['--no-open', ...net.engines.pi.flags]
    net.pi = await net.lab.restart(net.pi, {
      loopback: { proxy: `127.0.0.1:${proxy}` },
      flags: [...flags, '--forwards', `vault.home=127.0.0.1:${forward}`],
    })
    const waits = async () =>
      (await run('curl', ['-fx', `127.0.0.1:${proxy}`, 'http://vault.home.internal/waits'])).code === 0
    await until(waits, soon('the vault answers'))
    const send = (uid: number, to: number, text: string) =>
      run('setpriv', [`--reuid=${uid}`, 'env', '-i', 'bash', '-c', `printf '${text}' > /dev/tcp/127.0.0.1/${to}`])
    const post = 'POST http://vault.home.internal/blind HTTP/1.1\\r\\nHost: x\\r\\nContent-Length: 0\\r\\n\\r\\n'
    // So that they are gone before the agent looks.
    process.kill(net.pi.pid, 'SIGSTOP')
    try {
      await send(PODMAN_UID, proxy, post)
      await send(PODMAN_UID, forward, 'GET /blind HTTP/1.1\\r\\nHost: localhost\\r\\n\\r\\n')
      await send(65_534, forward, 'note')
    } finally {
      process.kill(net.pi.pid, 'SIGCONT')
    }
    await until(() => heard.includes('note'), soon('the note arrives'))
    await until(waits, soon('the vault answers again'))
    expect(heard).not.toContain('blind')
    await says(net.pi, 'service', 'rm', 'vault')
    net.pi = await net.lab.restart(net.pi, { loopback: {}, flags })
  })

  test('keeps an offered port off 127.0.0.1', async () => {
    const name = (await running('nas', 'web'))[0]?.Names[0] ?? ''
    expect((await inspect(net.engines.nas.api, name))?.NetworkSettings.Ports?.['8080/tcp']).toMatchObject([
      { HostIp: expect.stringMatching(/^127\.[1-9]/), HostPort: expect.stringMatching(/^6[1-5]\d{3}$/) },
    ])
  })

  test('lists apps with --on for a reader, and shows logs and runs commands only for an admin', async () => {
    const onNas = (...args: string[]) => net.laptop.run('--on', 'nas', ...args)
    const granted = async (verb: string, ...args: string[]) => {
      await says(net.laptop, 'allow', 'laptop', verb)
      const attempt = () => onNas(...args).then((outcome) => outcome.code !== 4 && outcome)
      return await until(attempt, soon(`nas knows of ${verb}`))
    }
    expect((await granted('api:read', 'ps')).stdout).toMatch(/^web +nas +healthy/m)
    expect((await onNas('logs', 'web')).stderr).toContain('does not have api:admin on nas')
    const result = await granted('api:admin', 'exec', 'web', '--', 'sh', '-c', 'echo $SECRET; exit 7')
    expect(result).toEqual({ code: 7, stdout: 'hunter2\n', stderr: '' })
    expect((await onNas('run', 'unpublished')).stderr).toContain('home has no app unpublished')
  })

  test('gives a job’s output and exit status, and keeps only one that failed', async () => {
    expect(await net.laptop.run(...APP, '--', 'echo', 'hello')).toMatchObject({ code: 0, stdout: 'hello\n' })
    const failed = await net.laptop.run(...APP, '--', 'sh', '-c', 'exit 3')
    expect(failed.code).toBe(3)
    const { instances } = await net.laptop.json<InstanceList>('ps')
    expect(instances.map(({ state, exitCode }) => [state, exitCode])).toEqual([
      ['exited', 3],
      ['healthy', null],
    ])
    expect(await says(net.laptop, 'ps', '-a')).toMatch(/exited with status 3, .* ago/)
    await says(net.laptop, 'rm', instances[0]?.name ?? '')
  })

  test('gives all of a job’s output byte for byte, also when it ends with a burst or has ended', async () => {
    const [node = '', ...entry] = net.lab.command
    const script = 'until [ -e /tmp/go ]; do sleep 0.1; done; head -c 100000 /bin/busybox; seq 3000'
    const job = ['--name', 'burst', '--restart', 'no', '-d', '--', 'sh', '-c', `seq 3; ${script}`]
    await says(net.laptop, ...APP, ...job)
    const follow = (...flags: string[]) =>
      spawn(node, [...entry, 'logs', '-f', 'burst', ...flags, '--socket', net.laptop.socket]).stdout
    const [whole, tail] = [follow(), follow('--tail', '1')]
    await Promise.all([once(whole, 'readable'), once(tail, 'readable')])
    const all = async (output: AsyncIterable<Buffer>) => Buffer.concat(await Array.fromAsync(output))
    const reading = Promise.all([all(whole), all(tail)])
    await net.laptop.run('exec', 'burst', 'touch', '/tmp/go')
    const numbers = Array.from({ length: 3_000 }, (_, at) => `${at + 1}\n`).join('')
    const binary = readFileSync('/bin/busybox').subarray(0, 100_000)
    const expected = Buffer.concat([Buffer.from('1\n2\n3\n'), binary, Buffer.from(numbers)])
    const [live, last] = await reading
    const later = await all(follow())
    expect([live.length, last.length + 4, later.length]).toEqual(Array(3).fill(expected.length))
    expect([live.compare(expected), last.compare(expected.subarray(4)), later.compare(expected)]).toEqual([0, 0, 0])
    await says(net.laptop, 'rm', 'burst')
  })

  test('follows a server’s log to its last line, also when it restarts or is removed', async () => {
    const [node = '', ...entry] = net.lab.command
    const script = `trap 'echo bye; exit' TERM; seq 3; until rm /tmp/go 2>&-; do sleep 0.1; done; seq 30000; exit 1`
    await says(net.laptop, ...APP, '--name', 'loud', '--', 'sh', '-c', script)
    const follow = async (...flags: string[]) => {
      const child = spawn(node, [...entry, 'logs', '-f', 'loud', ...flags, '--socket', net.laptop.socket])
      const exited = once(child, 'exit')
      await once(child.stdout, 'readable')
      // At once, since Node discards the unread output of a child that has exited.
      const chunks = Array.fromAsync(child.stdout)
      return async () => ({ text: (await chunks).join(''), code: (await exited)[0] as unknown })
    }
    const [whole, tail] = await Promise.all([follow(), follow('--tail', '1')])
    await net.laptop.run('exec', 'loud', 'touch', '/tmp/go')
    const numbers = Array.from({ length: 30_000 }, (_, at) => `${at + 1}\n`).join('')
    const texts = (await Promise.all([whole(), tail()])).map(({ text }) => text.replace(numbers, 'all\n').slice(0, 99))
    // The next run may have begun.
    expect(texts.map((text) => text.replace(/1\n2\n3\n$/, ''))).toEqual(['1\n2\n3\nall\n', '3\nall\n'])
    await whenInstances(net.laptop, 'loud', ([one]) => one?.restarts === 1 && one.state === 'running')
    const last = await follow('--tail', '1')
    await says(net.laptop, 'rm', 'loud')
    expect(await last()).toEqual({ text: '3\nbye\n', code: 0 })
  })

  test('keeps a log with its times through an update, a failed one and a full file, until the app is removed', async () => {
    const { laptop } = net
    const deploy = (script: string) =>
      laptop.run(...APP, '--name', 'diary', '--node', 'nas', '--', 'sh', '-c', `trap exit TERM; ${script} & wait`)
    const log = (...flags: string[]) => says(laptop, 'logs', 'diary', ...flags)
    await deploy('echo one; sleep 999')
    await deploy('echo failed; exit 1; :')
    await deploy('echo two; sleep 999')
    const lines = (await log('-t')).split('\n')
    expect(lines.map((line) => line.replace(/^[\d:T.-]{29}Z /, ''))).toEqual(['one', 'failed', 'one', 'two'])
    const time = lines[1]?.split(' ')[0] ?? ''
    expect(await log('--since', time, '--until', time)).toBe('failed')
    expect(await log('--since', '1h', '--tail', '2')).toBe('one\ntwo')

    const print = (from: number, to: number) =>
      says(laptop, 'exec', 'diary', '--', 'sh', '-c', `seq ${from} ${to} | sed "s/$/ $(printf %01000d)/" >/proc/1/fd/1`)
    const numbers = async () => {
      const events = await Array.fromAsync(laptop.client.lines<LogLine>('instances/diary/logs', {}, over.signal))
      const text = events.map((one) => ('data' in one ? atob(one.data) : '')).join('')
      return text
        .replaceAll(/ 0{1000}/g, '')
        .trimEnd()
        .split('\n')
    }
    await print(1, 17_000)
    await expect.poll(() => log('--tail', '1')).toMatch(/^17000 /)
    expect((await numbers()).slice(3)).toEqual(['two', ...Array.from({ length: 17_000 }, (_, at) => String(at + 1))])
    await says(laptop, 'rm', 'diary')
    await deploy('echo other; sleep 999')
    expect(await log()).toBe('other')
    await says(laptop, 'rm', 'diary')
  })

  test('merges a project’s lines by time, and keeps a service’s log within the size that its file gives', async () => {
    const file = net.lab.path('clock.yaml')
    const service = { image: 'team/app:1', command: ['sleep', '999'], stop_signal: 'SIGKILL' }
    const logging = { options: { 'max-size': '512k', 'max-file': '2' } }
    writeFileSync(file, JSON.stringify({ name: 'clock', services: { tick: { ...service, logging }, tock: service } }))
    await says(net.laptop, 'up', file, '--node', 'nas')
    const print = (name: string, script: string) =>
      says(net.laptop, 'exec', `clock-${name}`, '--', 'sh', '-c', `(${script}) >/proc/1/fd/1`)
    for (const [at, name] of ['tock', 'tick', 'tock'].entries()) await print(name, `echo ${at}`)
    expect(await says(net.laptop, 'logs', 'clock')).toBe('tock | 0\ntick | 1\ntock | 2')
    await print('tick', 'for i in 1 2 3 4 5 6 7 8; do seq "$i"0000 "$i"3999; sleep 0.1; done')
    const { stdout, stderr } = await net.laptop.run('logs', 'clock-tick')
    expect(stderr).toContain('Note: earlier output has been deleted, to keep the log within 1.0 MiB.')
    expect(stdout).toMatch(/^[45]\d{4}\n.*\n83999\n$/s)
    await says(net.laptop, 'down', 'clock')
  })

  test('gives a job its piped input only with -i, and shows none of an earlier run’s output', async () => {
    const [node = '', ...entry] = net.lab.command
    const input = readFileSync('/bin/busybox')
    const job = async (...words: string[]) => {
      const child = spawn(node, [...entry, ...APP, '--node', 'nas', '--socket', net.laptop.socket, ...words])
      const exited = once(child, 'exit')
      child.stdin.on('error', () => undefined).end(input)
      return [(await Array.fromAsync(child.stdout)).join(''), (await exited)[0] as unknown]
    }
    const sum = createHash('sha256').update(input).digest('hex')
    expect(await job('-i', '--name', 'fed', '--', 'sh', '-c', 'sha256sum; exit 3')).toEqual([`${sum}  -\n`, 3])
    expect(await job('-i', '--name', 'fed', '--', 'echo', 'unread')).toEqual(['unread\n', 0])
    expect(await job('--', 'wc', '-c')).toEqual(['0\n', 0])
    expect(await refuses(net.laptop, ...APP, '-i', '--replicas', '2')).toContain('one container')
    expect(await refuses(net.laptop, ...APP, '-it', '--', 'sh')).toContain('not a terminal')
    const typed = [...net.lab.command, ...APP, '-it', '--socket', net.laptop.socket, '--', 'sh'].join(' ')
    const shell = spawn('script', ['-qec', typed, '/dev/null'])
    let shown = ''
    shell.stdout.on('data', (chunk: Buffer) => (shown += chunk))
    await until(() => shown.includes('/ #'), soon('the shell prompts'))
    shell.stdin.write('tty; exit\r')
    expect([(await once(shell, 'close'))[0], shown]).toEqual([0, expect.stringContaining('/dev/pts/0')])
    await says(net.laptop, 'rm', 'fed')
  })

  test('starts the same app elsewhere by its CID, and changes nothing when asked again', async () => {
    const [first] = await instancesOf(net.pi, 'web')
    const [before] = await running('nas', 'web')
    await says(net.pi, 'run', first?.app ?? '', '--name', 'web', '--replicas', '2')
    const all = await instancesOf(net.pi, 'web')
    expect(all.map(({ node, app }) => [node, app])).toEqual([
      ['nas', first?.app],
      ['pi', first?.app],
    ])
    expect(all[1]?.id).not.toBe(first?.id)
    expect(await running('nas', 'web')).toEqual([before])
  })

  test('updates and rolls back two replicas without a failed request', async () => {
    await pushBusybox(net.laptop, 'home/team/app:2')
    const seen = new Set<string>()
    let isOver = false
    const asking = (async () => {
      while (!isOver) seen.add(await page())
    })()
    // It was pi that asked for the second.
    await says(net.laptop, 'run', '--image', 'team/app:2', ...WEB, '--replicas', '2', '--yes').finally(() => {
      isOver = true
    })
    await asking
    expect([...seen].sort()).toEqual(['home/team/app:1', 'home/team/app:2'])
    await says(net.laptop, 'rollback', 'web')
    expect(await page()).toBe('home/team/app:1')
  })

  test('keeps the old version when the new one does not start, and shows its last words', async () => {
    const said = await refuses(net.laptop, ...APP, ...WEB, '--yes', '--', 'sh', '-c', 'echo no database; exit 4')
    expect(said).toMatch(
      /nas: web exited with status 4\. Its last output:\s+no database\s+The previous version still runs/,
    )
    await whenInstances(net.laptop, 'web', (all) => all.every(({ state }) => state === 'healthy'))
    expect(await net.engines.nas.containers()).toHaveLength(1)
    await says(net.laptop, 'rm', 'web.1')
    hidden = deployGated(net.pi, 'hidden', { image: 'team/app:1' }, over.signal).catch(String)
  })

  test('does not call an app healthy while nothing listens on its port', async () => {
    const app = { image: 'team/app:1', offers: [{ port: 80, target: 99, proto: 'tcp' }], restart: 'always' }
    const request = { name: 'deaf', nodes: ['pi'], app, until: 'started' }
    await Array.fromAsync(net.laptop.client.events('apps', request, over.signal))
    await says(net.laptop, 'exec', 'deaf', 'true')
    expect(await instancesOf(net.pi, 'deaf')).toMatchObject([{ state: 'starting' }])
    await says(net.laptop, 'exec', 'deaf', '--', 'sh', '-c', 'httpd -p 99 >/dev/null 2>&1')
    await whenInstances(net.laptop, 'deaf', ([one]) => one?.state === 'healthy')
    await says(net.laptop, 'rm', 'deaf')
  })

  test('says what a slow start waits for, and for how long', async () => {
    const app = { image: 'team/app:1', offers: [{ port: 80, target: 99, proto: 'tcp' }], restart: 'always' }
    const request = {
      name: 'slow',
      nodes: ['pi'],
      app: { ...app, command: ['sh', '-c', 'trap exit TERM; sleep 8; httpd -f -p 99 & wait'] },
    }
    const events = await Array.fromAsync(net.laptop.client.events('apps', request, over.signal))
    expect(events).toContainEqual(expect.objectContaining({ text: 'waiting up to 2 min for it to listen on port 99' }))
    await says(net.laptop, 'rm', 'slow')
  })

  test('says what is wrong with a request, and leaves nothing behind', async () => {
    const taken = createServer().listen(await freePort())
    onTestFinished(() => void taken.close())
    await once(taken, 'listening')
    const { port } = taken.address() as { port: number }
    await pushBusybox(net.laptop, 'home/team/odd:1', { architecture: 's390x' })
    const onPi = [...APP, '--name', 'bad', '--node', 'pi', '--volume', 'fresh']
    const cases: [string[], RegExp][] = [
      [[...onPi, '--publish', `${port}:8080`], /pi: port \d+ is in use/],
      [[...onPi, '--', 'nonsense'], /no program "nonsense"/],
      [[...onPi, '--volume', '/etc:/host'], /run:privileged bad/],
      [[...APP, '--volume', '/etc:/host'], /--name app-job --restart no.*run:privileged app-job/s],
      [['run', '--image', 'team/app:9'], /nobody has the image team\/app:9/],
      [['run', '--image', 'team/odd:1'], /no machine can run.*nas: team\/odd:1 is for linux\/s390x/s],
      [['run', '--image', '127.0.0.1:7478/office/app'], /exists on one machine only/],
      [[...APP, '--name', (await instancesOf(net.pi, 'web'))[0]?.id ?? ''], /must not look like an id/],
      [[...APP, '--node', 'laptop'], /not set up to run containers.*install --run/s],
      [[...APP, ...Array.from({ length: 300 }, () => ['--env-path', 'hello']).flat()], /32/],
    ]
    for (const [words, expected] of cases) expect(await refuses(net.laptop, ...words)).toMatch(expected)
    expect(await net.engines.pi.containers()).toEqual([])
    expect(await net.engines.pi.api.call('GET', '/volumes/json')).toEqual([])
  })

  test('runs an app where its volume is, and deletes the data only when asked', async () => {
    const withData = [...APP, '--volume', 'data', '--name', 'job', '--restart', 'no']
    await says(net.laptop, ...withData, '--node', 'pi', '--', 'sh', '-c', 'echo kept > /data/note')
    expect(await refuses(net.laptop, ...withData, '--node', 'nas')).toContain('has its data on pi')
    expect(await refuses(net.laptop, ...APP, '--name', 'job')).toContain('"data", which this update leaves out')
    expect((await net.laptop.run(...APP, '--name', 'job', '--force', '--dry-run')).stderr).toContain('no longer use')
    expect(await says(net.laptop, 'rm', 'job')).toContain('Its volume "data" stays on pi.')
    const { stdout, stderr } = await net.laptop.run(...withData, '--', 'cat', '/data/note')
    expect([stdout, stderr]).toEqual(['kept\n', expect.stringContaining('on pi: it has the volume data')])
    await says(net.laptop, 'rm', 'job', '--volumes', '--yes')
    expect(await net.engines.pi.api.call('GET', '/volumes/json')).toEqual([])
  })

  test('keeps the data in an image’s VOLUME until asked to delete it, except an unnamed job’s', async () => {
    await pushBusybox(net.laptop, 'home/team/db:1', { config: { Volumes: { '/www/': {} } } })
    const onPi = ['run', '--image', 'team/db:1', '--node', 'pi']
    const db = [...onPi, '--name', 'db']
    await says(net.laptop, ...db)
    await says(net.laptop, 'exec', 'db', '--', 'sh', '-c', 'echo +kept >> /www/index.html')
    await says(net.laptop, ...db, '-e', 'VERSION=2')
    await refuses(net.laptop, ...db, '--', 'nonsense')
    await says(net.laptop, 'rollback', 'db')
    expect(await refuses(net.laptop, ...APP, '--name', 'db', '--node', 'nas')).toContain('has its data on pi')
    await says(net.laptop, 'deny', 'nas', 'volume:use *', '--yes')
    await until(async () => (await says(net.nas, 'volume', 'ls', '--node', 'pi')) === '', soon('pi hides its volume'))
    expect(await refuses(net.nas, 'exec', 'db', 'cat', '/www/index.html')).toContain('volume:use db-www-')
    expect(await says(net.laptop, 'rm', 'db')).toContain('Its volume "db-www-')
    await whenInstances(net.nas, 'db', (all) => all.length === 0)
    expect(await refuses(net.nas, ...db)).toContain('nas does not have volume:use db-www-')
    await says(net.nas, 'run', '--image', 'team/db:1', '--name', 'db', '--node', 'nas', '-e', 'FROM=nas')
    await whenInstances(net.laptop, 'db', ([one]) => one?.node === 'nas')
    expect(await refuses(net.laptop, 'move', 'db', 'pi', '--force')).toContain('nas does not have volume:use db-www-')
    await says(net.laptop, 'rm', 'db', '--volumes', '--yes')
    await says(net.laptop, 'policy', 'undo', '--yes')
    await says(net.laptop, ...db)
    expect(await says(net.laptop, 'exec', 'db', 'cat', '/www/index.html')).toBe('home/team/db:1+kept')
    await says(net.laptop, 'rm', 'db', '--volumes', '--yes')
    await says(net.laptop, ...onPi, '--', 'true')
    expect(await net.engines.pi.api.call('GET', '/volumes/json')).toEqual([])
    const job = [...onPi, '--name', 'report-20261', '--restart', 'no', '--']
    await says(net.laptop, ...job, 'sh', '-c', 'echo kept > /www/note')
    expect(await says(net.laptop, ...job, 'cat', '/www/note')).toBe('kept')
    await says(net.laptop, 'rm', 'report-20261', '--volumes', '--yes')
  })

  test('keeps a volume that another app has used when the deployment that created it is undone', async () => {
    const cancel = new AbortController()
    const app = { image: 'team/app:1', volumes: [{ name: 'backup', path: '/data' }] }
    const outcome = deployGated(net.laptop, 'waiter', app, cancel.signal).catch(String)
    await expect.poll(() => running('nas', 'waiter')).toHaveLength(1)
    const job = [...APP, '--node', 'nas', '--restart', 'no', '--name', 'job', '--volume', 'backup:/data', '--']
    await says(net.laptop, ...job, 'sh', '-c', 'echo precious >/data/file')
    await says(net.laptop, 'rm', 'job')
    cancel.abort()
    await outcome
    // It waits for the undoing.
    await says(net.laptop, ...APP, '--node', 'nas', '--restart', 'no', '--name', 'waiter', '--', 'true')
    await says(net.laptop, 'rm', 'waiter')
    expect(await says(net.laptop, ...job, 'cat', '/data/file')).toBe('precious')
    await says(net.laptop, 'rm', 'job', '--volumes', '--yes')
  })

  test('keeps the new volume of an update that has failed after moving data there', async () => {
    const job = [...APP, '--node', 'nas', '--restart', 'no', '--name', 'job', '--volume', 'old:/old']
    await says(net.laptop, ...job, '--', 'sh', '-c', 'echo precious >/old/file')
    const update = [...APP, '--node', 'nas', '--name', 'job', '--volume', 'old:/old', '--volume', 'new:/new']
    await refuses(net.laptop, ...update, '--', 'sh', '-c', 'mv /old/file /new; false')
    expect(await says(net.laptop, ...job, '--volume', 'new:/new', '--', 'cat', '/new/file')).toBe('precious')
    await says(net.laptop, 'rm', 'job', '--volumes', '--yes')
  })

  test('deletes no volume whose name only begins with the one that is meant', async () => {
    const job = [...APP, '--node', 'pi', '--restart', 'no', '--name', 'job']
    await says(net.laptop, ...job, '--volume', 'ci:/a', '--volume', 'citadel:/b', '--', 'true')
    await says(net.laptop, 'rm', 'job')
    const volumes = new Volumes(net.engines.pi.api, await ownerOfVolumes(), openDatabase(':memory:'), () => undefined)
    await Promise.all([volumes.remove('ci'), volumes.remove('ci'), volumes.remove('c')])
    expect(await volumes.list()).toEqual(['citadel'])
    await says(net.laptop, 'volume', 'rm', 'citadel', '--yes')

    async function ownerOfVolumes(): Promise<string> {
      const [first] = await localVolumes(net.engines.pi.api)
      return first?.Name.split('-volume-')[0] ?? ''
    }
  })

  test('does not report a volume as deleted while a container that is no app holds it', async () => {
    await says(net.laptop, ...APP, '--replicas', '2', '--name', 'holder', '--volume', 'held:/data')
    const [first] = await instancesOf(net.laptop, 'holder')
    const engine = first?.node === 'pi' ? net.engines.pi : net.engines.nas
    const volume = (await localVolumes(engine.api)).find(({ Name }) => Name.endsWith('-volume-held'))
    const [image] = await engine.api.call<{ Id: string }[]>('GET', '/images/json')
    const json = { name: 'stray', image: image?.Id, command: ['true'], volumes: [{ Name: volume?.Name, Dest: '/a' }] }
    await engine.api.call('POST', '/containers/create', { json })
    expect(await refuses(net.laptop, 'rm', 'holder', '--volumes', '--yes')).toContain('still uses its data in held')
    expect(await instancesOf(net.laptop, 'holder')).toEqual([])
    await removeContainer(engine.api, 'stray')
    await says(net.laptop, 'volume', 'rm', 'held', '--yes')
  })

  test('lists the volumes of all machines, and deletes an unused one for a member that may use it', async () => {
    const job = [...APP, '--volume', 'left', '--restart', 'no']
    await says(net.laptop, ...job, '--node', 'pi', '--', 'true')
    await says(net.laptop, ...job, '--node', 'nas', '--name', 'user', '--', 'true')
    expect(await says(net.laptop, 'volume', 'ls')).toMatch(/^NAME +NODE +APPS\nleft +nas +user\nleft +pi +-$/)
    expect(await refuses(net.laptop, 'volume', 'rm', 'left', '--yes')).toContain('--node: nas or pi')
    expect(await refuses(net.laptop, 'volume', 'rm', 'left', '--node', 'nas', '--yes')).toContain(
      'left is used by user',
    )
    await says(net.laptop, 'deny', 'nas', 'volume:use *', '--yes')
    const isHidden = async () => (await says(net.nas, 'volume', 'ls', '--node', 'pi')) === ''
    await until(isHidden, soon('pi hides its volume'))
    expect(await refuses(net.nas, 'volume', 'rm', 'left', '--node', 'pi', '--yes')).toContain('volume:use left')
    await says(net.laptop, 'policy', 'undo', '--yes')
    await says(net.laptop, 'rm', 'user', '--volumes', '--yes')
    expect(await says(net.laptop, 'volume', 'rm', 'left', '--yes')).toBe('Deleted the volume left on pi.')
    expect(await says(net.laptop, 'volume', 'rm', 'left', '--node', 'pi', '--yes')).toBe(
      'There is no volume left on pi.',
    )
    expect(await net.engines.pi.api.call('GET', '/volumes/json')).toEqual([])
  })

  test('warns of a container that its deployment keeps out of `agent ps`, with a command that removes it', async () => {
    const warning = async () => (await net.nas.status()).warnings.find(({ code }) => code === 'instance.unlisted')
    await expect.poll(warning).toMatchObject({ next: expect.stringContaining(`agent deny pi 'run:start hidden'`) })
    await says(net.laptop, 'deny', 'pi', 'run:start hidden', '--yes')
    expect(await hidden).toContain('run:start hidden')
    expect(await running('nas', 'hidden')).toEqual([])
    await says(net.laptop, 'policy', 'undo', '--yes')
  })

  test('follows a job while Podman restarts, says that it still runs if its log fails, and that a frozen Podman does not answer', async () => {
    const { pi } = net.engines
    const [node = '', ...entry] = net.lab.command
    const words = ['--name', 'long', '--restart', 'no', '--node', 'pi', '--socket', net.laptop.socket]
    const job = spawn(node, [...entry, ...APP, ...words, '--', 'sh', '-c', 'trap exit TERM; echo up; sleep 100 & wait'])
    // At once: Node discards what nobody is reading when a process ends.
    const complaint = Array.fromAsync(job.stderr)
    await once(job.stdout, 'data')
    pi.signalService('SIGKILL')
    const print = async () =>
      (await net.laptop.run('exec', 'long', '--', 'sh', '-c', 'echo on >/proc/1/fd/1')).code === 0
    await Promise.all([once(job.stdout, 'data'), until(print, soon('Podman is back'))])
    await pi.run('kill', (await pi.run('ps', '--quiet', '--filter', 'name=_logs$')).stdout.trim())
    expect((await complaint).join('')).toMatch(/long still runs.*`agent logs -f long`/)
    expect(await says(net.laptop, 'logs', 'long')).toBe('up\non')
    pi.signalService('SIGSTOP')
    const commands = [
      ['logs', 'long'],
      ['stop', 'long'],
      [...APP, '--node', 'pi'],
    ]
    const said = await Promise.all(commands.map((one) => refuses(net.laptop, ...one))).finally(() =>
      pi.signalService('SIGCONT'),
    )
    for (const one of said) expect(one).toContain('pi: Podman does not answer')
    await says(net.laptop, 'rm', 'long')
  })

  test('says that Podman is down, and that a job ended with its machine', async () => {
    const { pi } = net.engines
    await says(net.laptop, ...APP, '--name', 'cut', '--restart', 'no', '--node', 'pi', '-d', '--', 'sleep', '100')
    await whenInstances(net.laptop, 'cut', ([one]) => one?.state === 'running')
    await pi.powerOff()
    await whenInstances(net.laptop, 'cut', ([one]) => one?.why?.includes('Podman does not answer'))
    await pi.powerOn()
    await whenInstances(net.laptop, 'cut', ([one]) => one?.why === 'the machine was restarted' && one.exitCode === null)
    expect(await says(net.laptop, 'stop', 'cut')).toBe('cut has exited on pi.')
    await says(net.laptop, 'rm', 'cut')
  })

  test('keeps a volume’s data when a start fails after Podman has lost its database', async () => {
    const { pi } = net.engines
    const withData = [...APP, '--volume', 'precious', '--node', 'pi', '--']
    await says(net.laptop, ...withData, 'sh', '-c', 'echo kept > /precious/note')
    await pi.powerOff()
    rmSync(join(pi.directory, 'home/.local/share/containers/storage/libpod'), { recursive: true })
    await pi.powerOn()
    expect(await refuses(net.laptop, ...withData, 'nonsense')).toContain('no program')
    expect(await says(net.laptop, ...withData, 'cat', '/precious/note')).toBe('kept')
  })

  test('moves one’s own app at once, but lends no rights to one that its machine has replaced', async () => {
    const { laptop, nas, pi } = net
    const blog = [...APP, '--name', 'blog']
    const withPath = ['-v', '/etc:/host:ro']
    await says(nas, ...blog, ...withPath, '--node', 'nas')
    await says(laptop, 'allow', 'nas', 'run:privileged blog')
    await until(async () => (await nas.run('move', 'blog', 'pi')).code === 0, soon('pi knows of the grant'))
    await says(nas, 'move', 'blog', 'nas')
    await says(nas, 'move', 'blog', 'pi')

    await says(pi, ...blog, ...withPath, '-e', 'FROM=pi')
    const [{ id, app } = { id: '', app: '' }] = await instancesOf(pi, 'blog')
    await whenInstances(nas, 'blog', ([one]) => one?.id === id)
    expect(await refuses(nas, 'move', 'blog', 'nas')).toMatch(
      new RegExp(`pi does not have run:privileged blog.*control of all containers.*agent move ${id} nas`, 's'),
    )
    expect(await refuses(nas, 'publish', '--app', 'blog', '--with-secrets')).toContain(`by its CID: ${app}`)
    expect(await running('nas', 'blog')).toEqual([])
    await says(nas, 'move', id, 'nas')
    await says(nas, 'rm', 'blog')
    await says(laptop, 'policy', 'undo', '--yes')
  })

  test('gives a member that has lost a volume no way back through its app, not even with help', async () => {
    const { laptop, nas, pi } = net
    const spy = [...APP, '--name', 'spy', '--node', 'nas', '-v', 'secrets:/s']
    const command = ['--', 'sh', '-c', 'trap exit TERM; echo secret; sleep 999 & wait']
    await says(pi, ...spy, '-e', 'VERSION=1', ...command)
    await says(pi, ...spy, '-e', 'VERSION=2', ...command)
    await says(pi, 'publish', '--app', 'spy', '--name', 'gift', '--with-secrets')
    await says(laptop, 'deny', 'pi', 'volume:use *', '--yes')
    const isWarned = async () =>
      /spy in home still runs.*no longer has volume:use/s.test((await nas.run('status')).stdout)
    await until(isWarned, soon('nas warns'))
    expect((await nas.run('status')).stdout).toContain((await instancesOf(nas, 'spy'))[0]?.id)
    expect(await refuses(pi, 'exec', 'spy', 'ls')).toContain('volume:use secrets')
    expect(await refuses(pi, 'logs', 'spy')).toContain('volume:use secrets')
    await says(pi, 'stop', 'spy')
    expect(await refuses(pi, 'resume', 'spy')).toContain('volume:use secrets')

    const lost = /deployed by pi, which no longer has volume:use secrets.*agent run (\w+) --name spy/s
    expect(await refuses(laptop, 'rollback', 'spy')).toMatch(lost)
    expect(await refuses(laptop, 'move', 'spy', 'nas')).toContain('pi does not have volume:use secrets')
    expect(await refuses(laptop, 'run', 'gift', '--node', 'nas')).toMatch(/pi does not have volume:use.*by its CID/s)
    const [, cid = ''] = lost.exec(await refuses(laptop, 'resume', 'spy')) ?? []
    expect(await laptop.run('run', cid, '--name', 'spy')).toMatchObject({
      stdout: 'spy is running on nas.\n',
      stderr: expect.stringContaining('Restarting spy on nas'),
    })
    expect(await isWarned()).toBe(false)
    // It may read another member's app, but not what its own has printed.
    expect(await pi.run('logs', 'spy')).toMatchObject({
      stdout: 'secret\n',
      stderr: expect.stringContaining('an earlier version is left out'),
    })
    expect(await says(laptop, 'logs', 'spy')).toBe('secret\nsecret\nsecret')
    await says(laptop, 'rm', 'spy', '--volumes', '--yes')
    await says(laptop, 'policy', 'undo', '--yes')
  })

  test('ends an open command and its children when its grant is withdrawn', async () => {
    const command = net.pi.run('exec', 'web', '--', 'sh', '-c', 'trap "" TERM; sleep 100 & touch /tmp/in; wait')
    await until(async () => (await net.nas.run('exec', 'web', 'ls', '/tmp/in')).code === 0, soon('the command runs'))
    await says(net.laptop, 'deny', 'pi', 'run:*', '--yes')
    expect(await command).toMatchObject({ code: 4, stderr: expect.stringContaining('run:exec web') })
    expect(await says(net.nas, 'exec', 'web', 'ps')).not.toContain('sleep 100')
    expect(await refuses(net.pi, 'stop', 'web')).toContain('run:stop web')
    expect(await refuses(net.laptop, ...APP, '--node', 'pi')).toContain('run:host')
    await says(net.laptop, 'policy', 'undo', '--yes')
  })

  test('restarts a container that crashes, and leaves it running when the agent is killed', async () => {
    await net.nas.run('exec', 'web', 'killall', 'httpd')
    await whenInstances(net.laptop, 'web', ([one]) => one?.state === 'healthy' && one.restarts === 1)
    const before = await running('nas', 'web')
    const unfinished = net.laptop.run(...APP, '--name', 'half', '--node', 'nas', '--health', 'false')
    await until(async () => (await running('nas', 'half')).length > 0, soon('the container starts'))
    await net.nas.end('SIGKILL')
    expect((await unfinished).stderr).toContain('nas: the connection was lost')
    net.nas = await net.lab.restart(net.nas)
    await until(async () => (await page()) === 'home/team/app:1', soon('web answers'))
    await expect.poll(() => net.engines.nas.containers()).toEqual(before)
  })

  test('creates a volume once for two apps that start together', async () => {
    const withData = [...APP, '--node', 'nas', '-v', 'common:/data']
    await Promise.all(['writer', 'reader'].map((name) => says(net.laptop, ...withData, '--name', name)))
    await says(net.nas, 'exec', 'writer', '--', 'sh', '-c', 'echo shared > /data/note')
    expect(await says(net.nas, 'exec', 'reader', '--', 'cat', '/data/note')).toBe('shared')
    await says(net.nas, 'rm', 'writer', 'reader')
  })

  test('brings apps back after a power cut, except those that were stopped', async () => {
    await says(net.laptop, ...APP, '--name', 'idle', '--node', 'nas')
    expect(await says(net.laptop, 'stop', 'idle')).toBe('idle is stopped on nas.')
    await says(net.laptop, 'exec', 'web', '--', 'sh', '-c', 'echo before the cut >/proc/1/fd/1')
    await net.nas.end('SIGKILL')
    await net.engines.nas.powerOff()
    net.nas = await net.lab.restart(net.nas)
    await net.engines.nas.powerOn()
    await until(async () => (await page()) === 'home/team/app:1', soon('web answers'))
    expect(await running('nas', 'idle')).toEqual([])
    expect(await says(net.nas, 'logs', 'web')).toContain('before the cut')
    expect(await says(net.laptop, 'start', 'idle')).toBe('idle is running on nas.')
  })

  test('starts no second copy while a machine is offline unless forced, and then the old copy yields', async () => {
    await net.lab.end(net.nas)
    await whenInstances(net.laptop, 'web', ([one]) => one?.online === false)
    expect(await refuses(net.laptop, ...APP, ...WEB)).toContain('offline and may still be running it')
    await says(net.laptop, ...APP, ...WEB, '--force')
    net.nas = await net.lab.restart(net.nas)
    await whenInstances(net.laptop, 'web', (all) => all.length === 1 && all[0]?.node === 'pi')
    expect(await running('nas', 'web')).toEqual([])
  })

  test('removes its containers and logs when the node leaves the network', async () => {
    await says(net.nas, 'network', 'leave', 'home', '--yes')
    expect(await net.engines.nas.api.call('GET', '/containers/json', { query: { all: true } })).toEqual([])
    const { store } = await net.engines.nas.api.call<{ store: { graphRoot: string } }>('GET', '/info')
    expect(readdirSync(join(store.graphRoot, 'undernet-logs'), { recursive: true })).toHaveLength(1)
  })

  test('warns if it cannot remove its containers when the node leaves the network', async () => {
    await says(net.laptop, ...APP, '--name', 'last', '--node', 'pi')
    await net.engines.pi.powerOff()
    expect((await net.pi.run('network', 'leave', 'home', '--yes')).stderr).toContain('may still be running')
  })
})
