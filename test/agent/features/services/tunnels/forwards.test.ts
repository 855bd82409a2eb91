/** Ports of this machine that lead to services. */
import { createSocket, Socket as UdpSocket } from 'node:dgram'
import { once } from 'node:events'
import { type AddressInfo, connect, createServer } from 'node:net'
import { hostname, networkInterfaces, userInfo } from 'node:os'
import { Duplex, PassThrough } from 'node:stream'
import pino from 'pino'
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { AgentError } from '../../../../../agent/base/error.ts'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import type { Target, Tunnel } from '../../../../../agent/features/services/tunnels/dialer.ts'
import { ForwardedPorts } from '../../../../../agent/features/services/tunnels/forwarded-ports.ts'
import { Forward, type ForwardOptions } from '../../../../../agent/features/services/tunnels/forwards.ts'
import { forwardWarnings } from '../../../../../agent/features/services/warnings.ts'
import { freePort, until } from '../../../../support/agents.ts'
import { SOON_MS_MAX } from '../../../../support/waiting.ts'
import { instanceOf } from '../instance.ts'

const SERVICE = { isService: true, hasIdle: () => false }

/** Every service sends back what it is sent. */
async function start(more: Partial<ForwardOptions> = {}) {
  const targets: Target[] = []
  const refused: string[] = []
  const forward = await Forward.start({
    name: 'web.home',
    host: '127.0.0.1',
    port: 0,
    isSticky: false,
    webHosts: [],
    forwarded: new ForwardedPorts(openDatabase(':memory:'), pino({ level: 'silent' })),
    defaultNetwork: () => 'home',
    self: 'me',
    services: { resolve: () => ({ network: 'home', service: 'web', instances: [instanceOf()] }) },
    dialer: {
      open: async (target) => {
        targets.push(target)
        return Object.assign(new PassThrough(), { instance: instanceOf(), path: 'direct' }) as Duplex as Tunnel
      },
      openDatagrams: () => Promise.reject(new Error('no datagrams')),
    },
    onRefused: ({ message }) => refused.push(message),
    log: pino({ level: 'silent' }),
    ...more,
  })
  onTestFinished(() => forward[Symbol.asyncDispose]())
  return { forward, targets, refused }
}

describe('a forward', () => {
  it('is the service on a port of loopback, until it is over', async () => {
    const { forward, targets } = await start({ isSticky: true })
    const { host, port, proto } = forward.address
    expect([host, proto]).toEqual(['127.0.0.1', 'tcp'])
    const socket = connect({ host, port, allowHalfOpen: true })
    socket.end('hello')
    expect(Buffer.concat((await socket.toArray()) as Buffer[]).toString()).toBe('hello')
    expect(targets).toEqual([{ network: 'home', service: 'web', sticky: 'me' }])
    const open = connect({ host, port })
    open.on('error', () => undefined)
    await until(async () => targets.length === 2, { what: 'it is taken' })
    const closed = once(open, 'close')
    await forward[Symbol.asyncDispose]()
    await closed
    await expect(once(connect({ host, port }), 'connect')).rejects.toMatchObject({ code: 'ECONNREFUSED' })
  })

  it('opens no tunnel for a datagram that claims to come from another forward', async () => {
    const { forward, refused } = await start({ proto: 'udp' })
    const [target, other] = [forward.address.port, await freePort()]
    // Node cannot forge a sender, so the other forward's own socket sends it.
    using binds = vi.spyOn(UdpSocket.prototype, 'bind')
    await start({ proto: 'udp', port: other })
    const [ofOther] = binds.mock.contexts as UdpSocket[]
    ofOther?.send('ping', target, '127.0.0.1')
    await expect.poll(() => refused).toEqual([`a datagram claims to come from the agent's own port ${other}`])
  })

  it('on all addresses does not answer at those of service names', async () => {
    const { forward, targets, refused } = await start({ host: '0.0.0.0' })
    await once(connect(forward.address.port, '127.77.0.1').resume(), 'error')
    expect([targets, refused]).toEqual([[], [expect.stringContaining('use 127.0.0.1')]])
  })

  it.each([
    ['tcp', 'udp'],
    ['udp', 'tcp'],
  ] as const)('stays on %s as configured when a member offers %s', async (proto, offered) => {
    const resolve = () => ({ network: 'home', service: 'web', instances: [instanceOf({ proto: offered })] })
    expect((await start({ proto, services: { resolve } })).forward.address.proto).toBe(proto)
    expect((await start({ services: { resolve } })).forward.address.proto).toBe(offered)
  })

  it('answers on a borrowed server, and leaves it open', async () => {
    await using server = createServer({ allowHalfOpen: true, pauseOnConnect: true })
    const port = await freePort()
    await once(server.listen(port, '127.0.0.1'), 'listening')
    const { forward } = await start({ port, borrow: ({ host }) => (host === '::1' ? undefined : server) })
    for (const host of ['127.0.0.1', '::1'])
      expect(String(await connect({ host, port, allowHalfOpen: true }).end('hello').toArray())).toBe('hello')
    expect(forwardWarnings(`web=${port}`, forward, SERVICE)).toEqual([])
    await forward[Symbol.asyncDispose]()
    expect([server.listening, server.listenerCount('connection')]).toEqual([true, 0])
  })

  it('notices a rival at ::1 that no table lists as listening', async () => {
    const port = await freePort()
    await using rival = createSocket('udp6')
    await once(rival.bind(port, '::1'), 'listening')
    rival.connect(9, '::1')
    await once(rival, 'connect')
    const { forward } = await start({ port, proto: 'udp' })
    expect(forward.rival).toBe('another program')
  })

  it('of the service says how to have systemd hold it, and who has its port', async () => {
    const port = await freePort()
    await using rival = createServer()
    await once(rival.listen(port, '::1'), 'listening')
    const { forward } = await start({ port })
    const user = `a program of user ${userInfo().username}`
    expect(forwardWarnings(`web=${port}`, forward, SERVICE)).toMatchObject([
      { code: 'ports.localhost-taken', message: expect.stringContaining(user) },
      { code: 'forward.not-reserved', next: expect.stringContaining('systemctl daemon-reload') },
    ])
    const error = await start({ host: '0.0.0.0', port }).then(String, (thrown: unknown) => thrown)
    expect(forwardWarnings(`web=0.0.0.0:${port}`, error as Error, SERVICE)).toMatchObject([
      { message: expect.stringContaining(user), next: expect.stringContaining(`sport = :${port}`) },
    ])
  })

  it.each(['127.0.0.1', '0.0.0.0'])('on %s is at ::1 too, and counts as a port of the agent there', async (host) => {
    const { forward } = await start({ host })
    const place = { host: '::1', port: forward.address.port }
    const socket = connect({ ...place, allowHalfOpen: true }).end('hello')
    expect(Buffer.concat((await socket.toArray()) as Buffer[]).toString()).toBe('hello')
    expect(Forward.listensAt(place)).toBe(true)
    await forward[Symbol.asyncDispose]()
    await expect(once(connect(place), 'connect')).rejects.toMatchObject({ code: 'ECONNREFUSED' })
  })

  it('answers to its own names, those of this machine and those that its user allows; a web page with another gets 421', async () => {
    const { forward } = await start({ webHosts: ['Wiki.example.org'] })
    const ask = async (host: string) => {
      const socket = connect(forward.address.port, '127.0.0.1')
      socket.write(`GET / HTTP/1.1\r\nHost: ${host}\r\n\r\n`)
      const [answer] = (await once(socket, 'data')) as [Buffer]
      socket.destroy()
      return answer.toString()
    }
    const [own = ''] = hostname().split('.')
    const ours = ['localhost:8000', 'web.home.localhost', 'ip6-localhost', hostname(), own, `${own}.local:8000`]
    for (const host of [...ours, 'host.containers.internal:8000', 'wiki.example.org'])
      expect(await ask(host)).toContain(`Host: ${host}`)
    for (const host of [
      'evil.example',
      'work.localhost',
      'other.example.org',
      `${own}.evil.example`,
      'evil.example.wiki.example.org',
    ])
      expect(await ask(`${host}:8000`)).toMatch(/^HTTP\/1.1 421 /)
    expect(await ask('other.example.org')).toContain('again with --host other.example.org added')
  })

  it('sends browsers to its own name if it leads to another network than the default one', async () => {
    const ask = async (webHosts: string[], mode: string) => {
      const { forward } = await start({ webHosts, defaultNetwork: () => 'work' })
      const socket = connect(forward.address.port, '127.0.0.1')
      socket.end(`GET /a HTTP/1.1\r\nHost: localhost:81\r\nSec-Fetch-Site: none\r\nSec-Fetch-Mode: ${mode}\r\n\r\n`)
      return Buffer.concat((await socket.toArray()) as Buffer[]).toString()
    }
    expect(await ask([], 'navigate')).toContain('location: http://web.home.localhost:81/a')
    expect(await ask([], 'cors')).toMatch(/^HTTP\/1.1 307 /)
    expect(await ask(['wiki.example.org'], 'navigate')).toMatch(/^GET /)
  })

  it.each([
    [['HTTP/1.1 200 OK\r\n\r\n'], ''],
    [['\r\nht', 'tp/1.1 200 OK\r\n\r\n'], '\r\nht'],
    [['+OK\r\n'], '+OK\r\n'],
    [['220 mail.example.org speaks no HTTP\r\n'], '220 mail.example.org speaks no HTTP\r\n'],
    [['220 httpd01.example ESMTP\r\n'], '220 httpd01.example ESMTP\r\n'],
    [['220-HTTPD\r\n', '220 ready\r\n'], '220-HTTPD\r\n220 ready\r\n'],
    [['httpd01 login: '], 'httpd01 login: '],
    [['220 httpd01.example ESMTP\r\n', '220 x\r\n', 'Refresh: 0\r\n'], '220 httpd01.example ESMTP\r\n220 x\r\n'],
    [['220 httpd01.example ESMTP\r', 'Refresh: 0'], '220 httpd01.example ESMTP\r'],
    [['220 httpd\n\n<script>'], ''],
    [['220 httpd', 'a'.repeat(5_000)], '220 httpd'],
    [['icy=1'], ''],
  ])('passes %j, sent unasked, as far as %j until a request has passed', async (chunks, early) => {
    const ask = async (host: string) => {
      const tunnel = new Duplex({ read() {}, write: (_chunk, _encoding, done) => done() })
      const open = async () => tunnel
      const { forward } = await start({ dialer: { open, openDatagrams: () => Promise.reject(new Error('none')) } })
      const socket = connect(forward.address.port, '127.0.0.1')
      const all = socket.toArray()
      for (const chunk of chunks) {
        await until(() => tunnel.listenerCount('data') > 0, { what: 'it reads', ms: SOON_MS_MAX })
        const seen = once(tunnel, 'data')
        tunnel.push(chunk)
        await seen
      }
      tunnel.on('finish', () => tunnel.push(null))
      socket.end(`GET / HTTP/1.1\r\nHost: ${host}\r\n\r\n`)
      return Buffer.concat((await all) as Buffer[]).toString()
    }
    expect(await ask('localhost')).toBe(chunks.join(''))
    expect((await ask('web.work.localhost')).split('HTTP/1.1 421 ')[0]).toBe(early)
  })

  it('closes an idle connection on which the service has sent a response', async () => {
    const open = async () => new PassThrough().end('HTTP/1.1 408 Request Timeout\r\n\r\n')
    const { forward, refused } = await start({
      dialer: { open, openDatagrams: () => Promise.reject(new Error('none')) },
    })
    expect(await connect(forward.address.port, '127.0.0.1').toArray()).toEqual([])
    expect(refused).toEqual([expect.stringContaining('before any request')])
  })

  it('is not opened for a browser on a port that another program has on ::1', async () => {
    await using squatter = createServer().listen(0, '::1')
    await once(squatter, 'listening')
    const { port } = squatter.address() as AddressInfo
    await expect(start({ port, isIsolated: true })).rejects.toMatchObject({ code: 'taken' })
  })

  it('takes datagrams on ::1 too, or names the user who does', async () => {
    const resolve = () => ({ network: 'home', service: 'web', instances: [instanceOf({ proto: 'udp' })] })
    await using squatter = createSocket('udp6')
    await once(squatter.bind(0, '::1'), 'listening')
    const taken = await start({ port: squatter.address().port, services: { resolve } })
    expect(taken.forward.rival).toBe(`a program of user ${userInfo().username}`)
    const { forward, refused } = await start({ services: { resolve } })
    squatter.send('x', forward.address.port, '::1')
    await expect.poll(() => refused).toEqual(['no datagrams'])
    expect(forward.rival).toBeUndefined()
  })

  const lan = Object.values(networkInterfaces())
    .flatMap((all) => all ?? [])
    .find(({ internal, family }) => !internal && family === 'IPv4')?.address
  it.runIf(lan)('checks the Host at the machine’s LAN address too, where an IP address is fine', async () => {
    const { forward } = await start({ host: '0.0.0.0' })
    const ask = async (host: string) => {
      const socket = connect(forward.address.port, lan).end(`GET / HTTP/1.1\r\nHost: ${host}:8000\r\n\r\n`)
      return Buffer.concat((await socket.toArray()) as Buffer[]).toString()
    }
    expect(await ask('evil.example')).toMatch(/^HTTP\/1.1 421 /)
    for (const host of [`${lan}`, '[fd00::7]']) expect(await ask(host)).toContain(`Host: ${host}`)
  })

  it('counts as a port of the agent while it listens, whoever started it', async () => {
    const { forward } = await start()
    const place = { host: 'localhost', port: forward.address.port }
    expect(Forward.listensAt(place)).toBe(true)
    await forward[Symbol.asyncDispose]()
    expect(Forward.listensAt(place)).toBe(false)
  })

  it('resets what cannot be carried, and says why', async () => {
    const nobody = await start({ services: { resolve: () => undefined } })
    const denied = await start({
      dialer: {
        open: () => Promise.reject(new AgentError('not-allowed', 'no grant')),
        openDatagrams: () => Promise.reject(new Error('no')),
      },
    })
    for (const [one, why] of [
      [nobody, 'no member currently offers web.home'],
      [denied, 'no grant'],
    ] as const) {
      const socket = connect(one.forward.address.port, '127.0.0.1')
      await expect(once(socket, 'close')).rejects.toMatchObject({ code: 'ECONNRESET' })
      expect(one.refused).toEqual([why])
    }
  })

  it('says what is wrong with a port that cannot be had', async () => {
    const port = await freePort()
    const other = createServer().listen(port, '127.0.0.1')
    onTestFinished(() => void other.close())
    await once(other, 'listening')
    await expect(start({ port })).rejects.toMatchObject({ code: 'taken' })
    await expect(start({ host: '192.0.2.1' })).rejects.toMatchObject({ code: 'usage' })
  })
})

it("remembers across restarts, for a month, that a port has served another network's pages", async () => {
  const db = openDatabase(':memory:')
  const restarted = () => new ForwardedPorts(db, pino({ level: 'silent' }))
  const { forward } = await start({ forwarded: restarted() })
  const { port } = forward.address
  const client = connect(port, '127.0.0.1')
  onTestFinished(() => void client.destroy())
  client.write('ping\r\n')
  await once(client, 'data')
  const seen = (ports: ForwardedPorts) => [
    ports.hasLedBeyond('work', port),
    ports.hasLedBeyond('work'),
    ports.hasLedBeyond('work', port + 1),
    ports.hasLedBeyond('work', 'lan'),
    ports.hasLedBeyond('home', port),
  ]
  expect(seen(restarted())).toEqual([true, true, false, false, false])
  db.exec('UPDATE forwarded_ports SET day = day - 31')
  expect(seen(restarted())).toEqual([false, false, false, false, false])
  restarted().note(port, 'home', '192.168.1.5')
  expect(seen(restarted())).toEqual([true, true, false, true, false])
})
