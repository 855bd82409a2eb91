/** An agent whose ports somebody else holds, as systemd does: a Python program that binds them and starts agents, since Node would accept on them itself. */
import { type ChildProcess, execFileSync, spawn } from 'node:child_process'
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { existsSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { connect, createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { portWarnings } from '../../../../agent/features/daemon/warnings.ts'
import { HeldSockets } from '../../../../agent/system/systemd/held-sockets.ts'
import { SOURCES, until } from '../../../support/agents.ts'
import { needs } from '../../../support/needs.ts'

/** Its sockets are the first files that it opens, 3 to 8. For each line it runs a program, and says its pid and how it ended. */
const HOLDER = `
import json, os, socket, sys
http, spare, dns = [socket.create_server(('127.0.0.1', 0), reuse_port=is_shared) for is_shared in (True, False, False)]
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.bind(dns.getsockname())
ipv6 = socket.create_server(('::1', http.getsockname()[1]), family=socket.AF_INET6)
twin = socket.create_server(http.getsockname(), reuse_port=True)
print(json.dumps([one.getsockname()[1] for one in (http, spare, dns)]), flush=True)
for line in sys.stdin:
    pid = os.fork()
    if pid == 0:
        for fd in range(3, 9): os.set_inheritable(fd, True)
        os.execve(json.loads(line)[0], json.loads(line), {**os.environ, 'LISTEN_PID': str(os.getpid()), 'LISTEN_FDS': '6', 'LISTEN_FDNAMES': 'undernet.socket:b:c:d:e:f'})
    print(pid, flush=True)
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
`

describe('HeldSockets', () => {
  it('leaves alone what was handed to another process, and takes the variables out of the environment', () => {
    const env = { LISTEN_PID: '1', LISTEN_FDS: '3', LISTEN_FDNAMES: 'a:b:c', HOME: '/' }
    const http = { host: '127.0.0.1', port: 7478 }
    const places = HeldSockets.fromEnvironment(env).take({ http, proxy: undefined, dns: undefined })
    expect(places).toEqual({ http: { ...http, fds: {} }, proxy: undefined, dns: undefined })
    expect(env).toEqual({ HOME: '/' })
  })

  it('knows the ports of a service that systemd does not hold', () => {
    const env = { NOTIFY_SOCKET: '/run/systemd/notify', RUNTIME_DIRECTORY: '/run/undernet' }
    const places = { http: { host: '127.0.0.1', port: 7478 }, proxy: undefined, dns: { host: '::1', port: 7453 } }
    const service = HeldSockets.fromEnvironment({ ...env })
    service.take(places)
    const [warning] = portWarnings(service.unreserved)
    expect(warning?.code).toBe('ports.not-reserved')
    expect(warning?.message).toContain('127.0.0.1:7478, ::1:7453')
    const person = HeldSockets.fromEnvironment({})
    person.take(places)
    expect(person.unreserved).toEqual([])
  })
})

describe('an agent whose ports are held', needs('python3'), () => {
  let state: string
  let holder: ChildProcess
  let lines: AsyncIterator<string>
  let [http, spare, dns] = [0, 0, 0]
  beforeAll(async () => {
    state = mkdtempSync(join(tmpdir(), 'undernet-held-'))
    const python = spawn('python3', ['-c', HOLDER], { stdio: ['pipe', 'pipe', 'inherit'] })
    holder = python
    lines = createInterface({ input: python.stdout })[Symbol.asyncIterator]()
    ;[http, spare, dns] = JSON.parse(await said()) as [number, number, number]
  })
  afterAll(() => {
    holder.kill()
    rmSync(state, { recursive: true, force: true })
  })

  const said = async () => (await lines.next()).value as string
  /** Resolves to its pid. */
  async function start(...more: string[]): Promise<number> {
    const places = ['--state', state, '--socket', join(state, 's'), '--listen', '/ip4/127.0.0.1/tcp/0', '--no-mdns']
    const ports = ['--http', `127.0.0.1:${http}`, '--proxy', 'off', '--dns', `127.0.0.1:${dns}`]
    const words = [process.execPath, SOURCES, 'start', ...places, ...ports, '--lanes', 'off', ...more]
    holder.stdin?.write(`${JSON.stringify(words)}\n`)
    return Number(await said())
  }
  const ask = async (host: string) => (await fetch(`http://${host}:${http}/nix/nix-cache-info`)).status
  async function bindFault(port: number): Promise<string | undefined> {
    const server = createServer()
    server.listen(port, '127.0.0.1')
    const fault = await Promise.race([once(server, 'listening').then(() => undefined), once(server, 'error')])
    server.close()
    return (fault?.[0] as NodeJS.ErrnoException | undefined)?.code
  }
  const closed = async (port: number) => {
    const client = connect(port, '127.0.0.1')
    client.on('error', () => undefined)
    await once(client, 'close')
  }

  it('answers clients that connected before it started; its ports are held when it has stopped', async () => {
    const early = Promise.all(['127.0.0.1', '[::1]'].map(ask))
    expect(await bindFault(http)).toBe('EADDRINUSE')
    const pid = await start()
    expect(await early).toEqual([200, 200])
    // Each connection arrives at one of two sockets for the same address.
    expect(new Set(await Promise.all(Array.from({ length: 20 }, () => ask('127.0.0.1'))))).toEqual(new Set([200]))
    // The agent has no use for this one, so its clients must not wait.
    await closed(spare)
    process.kill(pid)
    expect(await said()).toBe('0')
    await using rival = createSocket({ type: 'udp4', reuseAddr: true })
    await expect(once(rival.bind(dns, '127.0.0.1'), 'listening')).rejects.toThrow('EADDRINUSE')
    expect(await bindFault(http)).toBe('EADDRINUSE')
  })

  it('lends a port to one forward after another, and refuses its clients in between', async () => {
    const config = join(state, 'agent.toml')
    const agent = (...words: string[]) =>
      execFileSync(process.execPath, [SOURCES, ...words], {
        encoding: 'utf8',
        env: { ...process.env, UNDERNET_SOCKET: join(state, 's') },
      })
    const forward = (...texts: string[]) => writeFileSync(config, `forwards = ${JSON.stringify(texts)}`)
    forward(`web.home=${spare}`)
    const pid = await start('--config', config)
    await until(() => existsSync(join(state, 's')), { what: 'the agent has started' })
    expect(agent('status', '--json')).not.toContain('forward.failed')
    // The holder passes no undernet-guard.socket, as after an upgrade.
    expect(agent('status', '--json')).toMatch(new RegExp(`ports.not-guarded.*:${http}, 127.0.0.1:${dns}`, 's'))
    forward(`web.home=0.0.0.0:${spare}`)
    agent('config', 'reload')
    await closed(spare)
    expect(agent('status', '--json')).toContain('systemd still holds that port')
    forward(`wiki.home=localhost:${spare}`)
    agent('config', 'reload')
    expect(agent('status', '--json')).not.toContain('forward.failed')
    process.kill(pid)
    expect(await said()).toBe('0')
    expect(await bindFault(spare)).toBe('EADDRINUSE')
  })

  it('turns clients away when it cannot start, and shares no port then', async () => {
    const waiting = Promise.all([http, spare, dns].map(closed))
    await start('--max-peers', 'many')
    await waiting
    expect(await said()).toBe('2')
    await using rival = createSocket({ type: 'udp4', reuseAddr: true })
    await expect(once(rival.bind(dns, '127.0.0.1'), 'listening')).rejects.toThrow('EADDRINUSE')
  })
})
