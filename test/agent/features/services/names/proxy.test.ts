/** The proxy on loopback, with real clients: who is led where, who is refused and how he is told, and what hostile ones cannot do. */

import { spawnSync } from 'node:child_process'
import { createHash, randomBytes } from 'node:crypto'
import { createSocket } from 'node:dgram'
import { subscribe, unsubscribe } from 'node:diagnostics_channel'
import { once } from 'node:events'
import { mkdtempSync, readdirSync, rmSync, writeFileSync } from 'node:fs'
import { createServer as createHttpServer } from 'node:http'
import { connect, type Socket } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { promisify } from 'node:util'
import * as fc from 'fast-check'
import { pino } from 'pino'
import { afterAll, beforeAll, beforeEach, describe, expect, it, vi } from 'vitest'
import { AgentError } from '../../../../../agent/base/error.ts'
import { absoluteOf, authorityOf } from '../../../../../agent/features/services/names/http-proxy.ts'
import { ServiceProxy } from '../../../../../agent/features/services/names/proxy.ts'
import { writeDatagram } from '../../../../../agent/features/services/names/socks-messages.ts'
import type { TunnelDialer } from '../../../../../agent/features/services/tunnels/dialer.ts'
import { SocketBuffers } from '../../../../../agent/linux/sockets/socket-buffers.ts'
import { run } from '../../../../support/agents.ts'
import { needs } from '../../../../support/needs.ts'
import { FakeDialer, FakeServices, instance, TcpServer } from '../fake-services.ts'

const logged: string[] = []
const log = pino({ level: 'info' }, { write: (line: string) => void logged.push(line) })
const services = new FakeServices()
const stack = new AsyncDisposableStack()
const directory = mkdtempSync(join(tmpdir(), 'undernet-proxy-'))
stack.defer(() => rmSync(directory, { recursive: true }))
let dialer: FakeDialer
let proxy: ServiceProxy
let port: number
/** Answers requests for `/raw`. */
let onRaw: (socket: Socket) => void
/** What the application received after it refused an upgrade. */
const afterRefusal = Promise.withResolvers<string>()

/** Says what it was asked; `/big` is some megabytes; upgrades and says back. */
async function webServer(): Promise<number> {
  const server = createHttpServer((request, response) => {
    if (request.url === '/early') return response.end('early')
    if (request.url === '/raw') return onRaw(request.socket)
    const chunks: Buffer[] = []
    request.on('data', (chunk: Buffer) => chunks.push(chunk))
    request.on('end', () => {
      const { method, url, headers, trailers } = request
      if (url?.startsWith('/status/'))
        return request.socket.end(`HTTP/1.1 ${decodeURIComponent(url.slice(8))}\r\nContent-Length: 5\r\n\r\nhi`)
      if (url === '/big') return response.end(Buffer.alloc(3_000_000, 'x'))
      const hash = createHash('sha256').update(Buffer.concat(chunks)).digest('hex')
      response.setHeader('x-service', 'web').end(JSON.stringify({ method, url, headers, trailers, hash }))
    })
  })
  server.on('checkContinue', (request, response) => {
    if (request.url === '/refused') return response.writeHead(413).end()
    response.writeContinue()
    return server.emit('request', request, response)
  })
  server.on('upgrade', (request, socket) => {
    socket.on('error', () => undefined)
    if (request.url === '/refused') {
      socket.write('HTTP/1.1 426 No\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nno\r\n0\r\n\r\n')
      socket.on('data', (chunk: Buffer) => afterRefusal.resolve(chunk.toString()))
      socket.on('end', () => socket.end()).on('close', () => afterRefusal.resolve(''))
      return
    }
    socket.write('HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n')
    socket.pipe(socket)
  })
  server.listen(0, '127.0.0.1')
  await once(server, 'listening')
  stack.defer(() => {
    server.closeAllConnections()
    server.close()
  })
  return (server.address() as { port: number }).port
}

let isStarting = false

beforeAll(async () => {
  const echo = stack.use(await TcpServer.echo())
  const udp = createSocket('udp4')
  udp.on('message', (bytes, from) => udp.send(bytes, from.port, from.address))
  udp.bind(0, '127.0.0.1')
  await once(udp, 'listening')
  stack.defer(() => void udp.close())
  const logs = stack.use(await TcpServer.start((socket) => socket.end('<html>a greeting</html>')))
  const ports = { web: await webServer(), echo: echo.port, logs: logs.port, time: udp.address().port }
  dialer = new FakeDialer(services, ports)
  const destinations = {
    services,
    networks: () => ['home'],
    nameAt: (address: string) => (address === '127.77.0.9' ? 'web.home.internal' : undefined),
    isStarting: () => isStarting,
    forwarded: { hasLedBeyond: () => false },
    webHosts: () => [],
  }
  proxy = stack.use(await ServiceProxy.start({ host: '127.0.0.1', port: 0 }, { destinations, dialer, log }))
  port = Number(proxy.address.split(':')[1])
})
afterAll(() => stack.disposeAsync())
beforeEach(() => {
  isStarting = false
  dialer.targets.length = 0
  dialer.refusals.clear()
  services.set(
    instance(),
    instance({ service: 'echo', port: 7 }),
    instance({ service: 'logs', port: 514 }),
    instance({ service: 'time', proto: 'udp', port: 123 }),
  )
})

const curl = (...args: string[]) => run('curl', ['-sS', '--max-time', '20', '--noproxy', '', ...args])
const ways: [string, () => string[]][] = [
  ['SOCKS 5', () => ['--socks5-hostname', proxy.address]],
  ['HTTP', () => ['-x', `http://${proxy.address}`]],
  ['CONNECT', () => ['-p', '-x', `http://${proxy.address}`]],
]

/** Sends bytes, and gathers what comes until the other side ends. */
async function talk(...parts: (string | Uint8Array)[]): Promise<Buffer> {
  const socket = connect(port, '127.0.0.1')
  const chunks: Buffer[] = []
  socket.on('data', (chunk: Buffer) => chunks.push(chunk))
  socket.on('error', () => undefined)
  for (const part of parts) socket.write(part)
  await once(socket, 'close')
  return Buffer.concat(chunks)
}

it('logs no more of a refused target than a valid host and port', async () => {
  logged.length = 0
  for (const line of ['GET /hook/SECRET', 'GET http://x.org;SECRET', 'CONNECT /SECRET', 'GET http://x.org/SECRET'])
    await talk(`${line} HTTP/1.1\r\nHost: x.org\r\n\r\n`)
  expect(logged.join()).not.toContain('SECRET')
  expect(JSON.parse(logged.at(-1) ?? '')).toMatchObject({ msg: 'proxy.refused', host: 'x.org', port: 80 })
})

it('lets no service speak first on port 80, where a browser would take that for a page', async () => {
  const host = Buffer.from('logs.home.internal')
  const socks = (to: number) => Uint8Array.of(5, 1, 0, 5, 1, 0, 3, host.length, ...host, to >> 8, to & 255)
  const tunnel = (to: number) => `CONNECT logs.home.internal:${to} HTTP/1.1\r\nHost: logs.home.internal\r\n\r\n`
  for (const opening of [socks, tunnel]) {
    expect(String(await talk(opening(514)))).toContain('a greeting')
    expect(String(await talk(opening(80)))).not.toContain('a greeting')
  }
})

describe.each(ways)('%s', needs('curl'), (_, way) => {
  it('waits for an offer that has not arrived while the agent is starting', async () => {
    isStarting = true
    using _resolve = vi.spyOn(services, 'resolve').mockReturnValueOnce(undefined).mockReturnValueOnce(undefined)
    await curl(...way(), 'http://web.home.internal/')
    expect(dialer.targets).toContainEqual({ network: 'home', service: 'web' })
  })

  it('leads curl to a service by its name, at its port and without one', async () => {
    for (const url of ['http://web.home.internal/a?b=c', 'http://WEB.home.internal.:8080/a?b=c']) {
      const { code, stdout, stderr } = await curl(...way(), url)
      expect(code, stderr).toBe(0)
      expect(JSON.parse(stdout)).toMatchObject({ method: 'GET', url: '/a?b=c' })
    }
    expect(dialer.targets[0]).toEqual({ network: 'home', service: 'web' })
    await curl(...way(), 'http://web.nas.home.internal:8080/')
    expect(dialer.targets.at(-1)).toEqual({ network: 'home', service: 'web', node: 'nas' })
  })

  it('leads to a name by the address that it has here', async () => {
    const { stdout, stderr } = await curl(...way(), 'http://127.77.0.9:8080/by-address')
    expect(stdout, stderr).toContain('"url":"/by-address"')
    expect(dialer.targets.at(-1)).toEqual({ network: 'home', service: 'web' })
  })

  it('passes on no request for a foreign host, as after DNS rebinding', async () => {
    const { stdout } = await curl(...way(), '-H', 'Host: evil.example', 'http://127.77.0.9:8080/')
    // A plain HTTP proxy replaces the Host.
    expect(stdout).toMatch(/does not answer to evil.example|"host":"127.77.0.9:8080"/)
  })

  it('carries megabytes both ways, and several requests', async () => {
    const sent = randomBytes(2_000_000)
    const child = await curl(...way(), '-o', '/dev/null', '-w', '%{size_download}', 'http://web.home.internal/big')
    expect(child.stdout).toBe('3000000')
    const file = join(directory, 'sent')
    writeFileSync(file, sent)
    const { stdout } = await curl(
      ...way(),
      '-T',
      file,
      'http://web.home.internal/up',
      '-:',
      '-sS',
      ...way(),
      'http://web.home.internal/next',
    )
    expect(stdout).toContain('"url":"/up"')
    expect(stdout).toContain(createHash('sha256').update(sent).digest('hex'))
    expect(stdout).toContain('"url":"/next"')
  })

  it('refuses what is no service of ours, and does not go there', async () => {
    for (const url of [
      'http://example.org/',
      'http://127.0.0.1:7478/',
      'http://web.work.internal/',
      'http://home.internal/',
      'http://[::1]/',
    ]) {
      const { code, stdout } = await curl(...way(), '-w', '%{http_code} %{http_connect}', url)
      expect([url, code === 0 ? stdout.includes('403') : true]).toEqual([url, true])
    }
    expect(dialer.targets).toEqual([])
  })
})

describe('refusals', () => {
  it('tell people by HTTP what is missing', needs('curl'), async () => {
    const via = ['-x', `http://${proxy.address}`, '-w', '%{http_code}']
    const told = async (url: string) => (await curl(...via, url)).stdout
    expect(await told('http://nothing.home.internal/')).toMatch(
      /no member of home offers nothing.home.internal.*\n502$/s,
    )
    expect(await told('http://example.org/')).toMatch(
      /only reaches services in your networks, and example.org is not one.*\n403$/s,
    )
    expect(await told('http://web.work.internal/')).toMatch(/in no network called work.*SERVICE.home.internal.*403$/s)
    expect(await told('http://web.home.internal:22/')).toMatch(/listens on port 8080, not 22\n502$/)
    expect(await told('http://time.home.internal:123/')).toMatch(/speaks UDP, not TCP\n502$/)
    dialer.refusals.set(
      'web',
      new AgentError('not-allowed', 'this node may not use web: it has no grant of service:connect web'),
    )
    expect(await told('http://web.home.internal/')).toMatch(/no grant of service:connect web\n403$/)
    dialer.refusals.set('web', new AgentError('failed', 'web.home.internal takes no connections: ill on nas'))
    const { stdout } = await curl(...via, '-i', 'http://web.home.internal/')
    expect(stdout).toMatch(/proxy-status: undernet; error=destination_unavailable; details="web.home.internal takes/i)
    expect(stdout).toMatch(/ill on nas\n503$/)
    // As in the refusal of a web page, which could otherwise tell which names exist.
    const absent = await curl(...via, '-i', 'http://nope.home.internal/')
    expect(absent.stdout).toContain('cross-origin-resource-policy: same-origin')
  })

  it('are numbers in SOCKS', async () => {
    const asked = (host: string, to: number, command = 1) =>
      talk(
        Uint8Array.of(5, 1, 0),
        Uint8Array.of(5, command, 0, 3, host.length, ...Buffer.from(host), to >> 8, to & 255),
      )
    expect((await asked('nothing.home.internal', 80))[3]).toBe(4)
    expect((await asked('example.org', 80))[3]).toBe(2)
    expect((await asked('web.home.internal', 22))[3]).toBe(5)
    expect((await asked('web.home.internal', 80, 2))[3]).toBe(7)
    expect([...(await talk(Uint8Array.of(5, 1, 2)))], 'only a password').toEqual([5, 0xff])
    expect([...(await talk(Buffer.from('0508000104f42112a442', 'hex')))], 'STUN').toEqual([5, 0xff])
    expect([...(await talk(Uint8Array.of(4, 1, 0, 80, 1, 2, 3, 4, 0)))].slice(0, 2), 'SOCKS 4').toEqual([0, 0x5b])
  })

  it('closes a refused connection that has sent more than was read', async () => {
    const open = () => readdirSync('/proc/self/fd').length
    const before = open()
    for (let nth = 0; nth < 20; nth++) await talk(Uint8Array.of(5, 1, 2, 9))
    await expect.poll(open).toBeLessThan(before + 5)
  })
})

describe('SOCKS 5 datagrams', () => {
  /** What a program that sends UDP through SOCKS does. */
  async function associated(): Promise<{ control: Socket; relay: number }> {
    const control = connect(port, '127.0.0.1')
    control.write(Uint8Array.of(5, 1, 0))
    await once(control, 'data')
    control.write(Uint8Array.of(5, 3, 0, 1, 0, 0, 0, 0, 0, 0))
    const [reply] = (await once(control, 'data')) as [Buffer]
    expect([...reply.subarray(0, 8)]).toEqual([5, 0, 0, 1, 127, 0, 0, 1])
    return { control, relay: reply.readUInt16BE(8) }
  }

  it('stay with the user who asked, although another sends first', needs('root'), async () => {
    const { control, relay } = await associated()
    await run('setpriv', ['--reuid=65534', 'bash', '-c', `echo > /dev/udp/127.0.0.1/${relay}`])
    await using client = createSocket('udp4')
    const heard: Buffer[] = []
    const datagram = writeDatagram({ host: 'time.home.internal', port: 123 }, Buffer.from('mine'))
    client.on('message', (bytes) => heard.push(bytes)).send(datagram, relay, '127.0.0.1')
    await expect.poll(() => heard).toEqual([datagram])
    control.destroy()
  })

  it('arrive from a program that has closed its socket already', async () => {
    const { control, relay } = await associated()
    const input = writeDatagram({ host: 'time.home.internal', port: 123 }, Buffer.from('once'))
    spawnSync('bash', ['-c', `cat > /dev/udp/127.0.0.1/${relay}`], { input })
    await expect.poll(() => dialer.targets.map(({ service }) => service)).toEqual(['time'])
    control.destroy()
  })

  it('go to a service and back, for the program that asked, for as long as it stays', async () => {
    const { control, relay } = await associated()
    expect(proxy.udpPlaces).toContainEqual({ host: '127.0.0.1', port: relay })
    const client = createSocket('udp4')
    const stranger = createSocket('udp4')
    const heard: string[] = []
    stranger.on('message', () => heard.push('stranger'))
    const to = { host: 'time.home.internal', port: 123 }
    for (const word of ['one', 'two']) {
      const answer = once(client, 'message')
      client.send(writeDatagram(to, Buffer.from(word)), relay, '127.0.0.1')
      const [bytes] = (await answer) as [Buffer]
      expect(bytes).toEqual(writeDatagram(to, Buffer.from(word)))
    }
    stranger.send(writeDatagram(to, Buffer.from('x')), relay, '127.0.0.1')
    client.send(writeDatagram({ host: 'web.home.internal', port: 8080 }, Buffer.from('x')), relay, '127.0.0.1')
    client.send(randomBytes(50), relay, '127.0.0.1')
    const answer = once(client, 'message')
    client.send(writeDatagram(to, Buffer.from('still')), relay, '127.0.0.1')
    await answer
    expect(heard).toEqual([])
    expect(dialer.targets.map(({ service }) => service)).toEqual(['time'])
    control.end()
    await once(control, 'close')
    client.close()
    stranger.close()
  })
})

describe('hostile clients', () => {
  it('get an answer or a closed connection for whatever they say', needs('curl'), async () => {
    const refused = async (text: string) => (await talk(text)).toString('latin1').split('\r\n')[0]
    expect(await refused('GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n')).toBe('HTTP/1.1 400 Bad Request')
    expect(String(await talk('GET / HTTP/1.1\r\nHost: evil.test\r\n\r\n'))).not.toContain('undernet')
    expect(await refused('CONNECT / HTTP/1.1\r\nHost: x\r\n\r\n')).toMatch(/^HTTP\/1.1 (400|502)/)
    expect(await refused('CONNECT web.home.internal:99999 HTTP/1.1\r\nHost: x\r\n\r\n')).toMatch(/^HTTP\/1.1 502/)
    expect(await refused('GET https://web.home.internal/ HTTP/1.1\r\nHost: x\r\n\r\n')).toMatch(/^HTTP\/1.1 400/)
    expect(await refused(`GET http://web.home.internal/ HTTP/1.1\r\nX: ${'y'.repeat(70_000)}\r\n\r\n`)).toMatch(/ 431 /)
    expect(await refused('\x16\x03\x01\x02\x00\x01\x00\r\n\r\n')).toMatch(/400|^$/)
    for (let nth = 0; nth < 20; nth += 1) {
      await talk(Uint8Array.of(5, ...randomBytes(nth + 1), 0), randomBytes(400), '\r\n\r\n')
    }
    expect((await curl('-x', `http://${proxy.address}`, 'http://web.home.internal/')).code).toBe(0)
  })

  it('that say nothing, or do not end what they say, are not waited for', async () => {
    const init = {
      destinations: {
        services,
        networks: () => [],
        nameAt: () => undefined,
        forwarded: { hasLedBeyond: () => false },
        webHosts: () => [],
      },
      dialer,
      handshakeMs: 100,
    }
    await using impatient = await ServiceProxy.start({ host: '127.0.0.1', port: 0 }, { ...init, log })
    const said = async (bytes: Uint8Array | string) => {
      const socket = connect(Number(impatient.address.split(':')[1]), '127.0.0.1')
      const chunks: Buffer[] = []
      socket.on('data', (chunk: Buffer) => chunks.push(chunk))
      socket.write(bytes)
      await once(socket, 'close')
      return Buffer.concat(chunks).toString('latin1')
    }
    expect(await said('')).toBe('')
    expect(await said('GET http://web.home.internal/ HTTP/1.1\r\nHost:')).toMatch(/^HTTP\/1.1 408 /)
    expect(Buffer.from(await said(Uint8Array.of(5, 2, 0)), 'latin1').subarray(0, 1)).toEqual(Buffer.of(5))
    expect(Buffer.from(await said(Uint8Array.of(5, 1, 0, 5, 1)), 'latin1').subarray(0, 2)).toEqual(Buffer.of(5, 0))
  })

  it('cannot put lines into what is sent on', async () => {
    const answer = await talk(
      'GET http://web.home.internal/ HTTP/1.1\r\nHost: evil.example\r\nConnection: close, X-Secret\r\nX-Secret: 1\r\nProxy-Authorization: Basic eA==\r\n\r\n',
    )
    const body = JSON.parse(answer.toString().split('\r\n\r\n')[1] ?? '') as { headers: Record<string, string> }
    expect(body.headers.host).toBe('web.home.internal')
    expect(body.headers).not.toHaveProperty('proxy-authorization')
    expect(body.headers).not.toHaveProperty('x-secret')
  })
})

it('goes on with bytes that came along with a CONNECT, and half-closes', async () => {
  const answer = await talkHalf('CONNECT echo.home.internal:7 HTTP/1.1\r\nHost: echo\r\n\r\nhello')
  expect(answer).toMatch(/^HTTP\/1.1 200 [^\r]*\r\n\r\nhello and more$/)
})

it('answers a CONNECT whose client sent everything and closed its side at once', async () => {
  const socket = connect(port, '127.0.0.1').end('CONNECT echo.home.internal:7 HTTP/1.1\r\nHost: echo\r\n\r\nhello')
  expect(Buffer.concat(await socket.toArray()).toString()).toMatch(/\r\n\r\nhello$/)
})

it('passes on the end of a client that sent nothing after its CONNECT', async () => {
  const open = dialer.open.bind(dialer)
  const accepted: Socket[] = []
  const note = (message: unknown) => accepted.push((message as { socket: Socket }).socket)
  subscribe('net.server.socket', note)
  using _noting = { [Symbol.dispose]: () => unsubscribe('net.server.socket', note) }
  using _slow = vi.spyOn(dialer as TunnelDialer, 'open').mockImplementation(async (...asked) => {
    await expect.poll(() => accepted[0]?.readableEnded).toBe(true)
    return await open(asked[0])
  })
  const socket = connect(port, '127.0.0.1').end('CONNECT echo.home.internal:7 HTTP/1.1\r\nHost: echo\r\n\r\n')
  expect(Buffer.concat(await socket.toArray()).toString()).toMatch(/^HTTP\/1.1 200/)
})

it('lets a plain request upgrade, as WebSockets do', async () => {
  const head = 'GET http://web.home.internal/ws HTTP/1.1\r\nHost: web\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n'
  expect(await talkHalf(head)).toMatch(/^HTTP\/1.1 101 .* and more$/s)
})

it.each([
  ['reuses the tunnel for the same host', 'web.home.internal', 'healthy', 1],
  ['opens a new tunnel for another host', 'web.nas.home.internal', 'healthy', 2],
  ['does not reuse the tunnel to a draining instance', 'web.home.internal', 'draining', 2],
] as const)('%s', async (_, host, state, tunnels) => {
  services.set(instance({ state }))
  const answer = await talk(
    'GET http://web.home.internal/first HTTP/1.1\r\nHost: web\r\n\r\n' +
      `GET http://${host}/second HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n`,
  )
  expect(answer.toString()).toMatch(/"\/first".*"\/second"/s)
  expect(new Set(dialer.targets).size).toBe(tunnels)
})

it('passes on a refused upgrade, and keeps the next request from that service', async () => {
  const answer = await talk(
    'GET http://web.home.internal/refused HTTP/1.1\r\nHost: web\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n' +
      'GET http://bank.home.internal/ HTTP/1.1\r\nHost: bank\r\nAuthorization: secret\r\n\r\n',
  )
  expect(answer.toString()).toMatch(/^HTTP\/1.1 426 .*connection: close.*\r\n\r\nno$/s)
  expect(await afterRefusal.promise).toBe('')
})

it.each([
  ['an upgrade to HTTP/2', 'Upgrade: h2c\r\n\r\n', ''],
  ['an upgrade with a body', 'Upgrade: echo\r\nContent-Length: 2\r\n\r\nhi', 'hi'],
  ['a GET with a chunked body', 'Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n', 'hi'],
])('forwards %s as one ordinary request', async (_, rest, body) => {
  const answer = await talk(
    `GET http://web.home.internal/ HTTP/1.1\r\nHost: web\r\nConnection: close, Upgrade\r\n${rest}`,
  )
  expect(answer.toString()).toContain(createHash('sha256').update(body).digest('hex'))
})

/** Sends, says more once there is an answer, ends its side, and reads to the end. */
async function talkHalf(text: string): Promise<string> {
  const socket = connect({ port, host: '127.0.0.1', allowHalfOpen: true })
  socket.write(text)
  let heard = ''
  socket.once('data', () => socket.end(' and more'))
  socket.on('data', (chunk: Buffer) => {
    heard += chunk.toString()
  })
  await once(socket, 'end')
  return heard
}

describe('what HTTP clients name', () => {
  it('is a host and a port, or nothing', async () => {
    await fc.assert(
      fc.property(fc.string(), (text) => {
        const place = authorityOf(text)
        if (place !== undefined) expect(`${text}`).toContain(place.host)
        absoluteOf(text)
        absoluteOf(`http://${text}`)
      }),
      { numRuns: 1_000 },
    )
    await fc.assert(
      fc.property(
        fc.stringMatching(/^[a-z0-9][a-z0-9._-]{0,30}$/),
        fc.integer({ min: 1, max: 65_535 }),
        fc.stringMatching(/^(\/[a-z0-9%?=.]{0,9}){0,3}$/),
        (host, to, path) => {
          expect(authorityOf(`${host}:${to}`)).toEqual({ host, port: to })
          expect(absoluteOf(`http://${host}:${to}${path}`)).toEqual({ host, port: to, path: path === '' ? '/' : path })
        },
      ),
    )
    for (const wrong of ['a:0', 'a:65536', 'a', ':80', 'a@b:80', '[::1]', 'a b:80', 'a:80x', '[fe80::1%lo]:80'])
      expect([wrong, authorityOf(wrong)]).toEqual([wrong, undefined])
    expect(absoluteOf('http://a?x')).toEqual({ host: 'a', port: 80, path: '/?x' })
    expect(absoluteOf('http://a/b#sha256=c')).toEqual({ host: 'a', port: 80, path: '/b' })
    expect(absoluteOf('http://user@a/')).toBeUndefined()
  })
})

it.each(['099 x', '000 x', '200 O\x01K', '101 x'])('answers 502 when a service sends the status %j', async (status) => {
  const socket = connect(port, '127.0.0.1')
  socket.write(`GET http://web.home.internal/status/${encodeURIComponent(status)} HTTP/1.1\r\nHost: web\r\n\r\n`)
  expect((await socket.toArray()).join('')).toMatch(/^HTTP\/1.1 502 /)
})

describe('a plain request', () => {
  const head = (path: string, length = 0) =>
    `POST http://web.home.internal${path} HTTP/1.1\r\nHost: web\r\nContent-Length: ${length}\r\n\r\n`

  function open(request: string) {
    const client = connect(port, '127.0.0.1')
    let text = ''
    client.on('data', (chunk: Buffer) => (text += chunk.toString())).write(request)
    stack.defer(() => void client.on('error', () => undefined).destroy())
    return { client, receives: (part: string) => expect.poll(() => text).toContain(part) }
  }

  it('gets the head before the body, with a file name in UTF-8', async () => {
    onRaw = (socket) => socket.write('HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Disposition: é日\r\n\r\n')
    await open(head('/raw')).receives('é日')
  })

  it.each([1, 30])('is answered when the client half-closes after sending %i at once', async (count) => {
    const chunks = await connect(port, '127.0.0.1').end(head('/').repeat(count)).toArray()
    expect(chunks.join('').match(/HTTP\/1.1 200/g)).toHaveLength(count)
  })

  it('ends at the application when the client leaves', async () => {
    const { client } = open(head('/raw'))
    const application = await new Promise<Socket>((resolve) => (onRaw = resolve))
    client.destroy()
    await once(application, 'close')
  })

  it('carries trailers in both directions, but no early hints, which some clients take for the response', async () => {
    const chunked = 'Transfer-Encoding: chunked\r\nTrailer: sum\r\n\r\n1\r\nx\r\n0\r\nsum: 1\r\n\r\n'
    const hints = 'HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\n'
    onRaw = (socket) => socket.write(`${hints}HTTP/1.1 200 OK\r\n${chunked}`)
    const { client, receives } = open(head('/raw'))
    expect(String(await once(client, 'data'))).toMatch(/^HTTP\/1.1 200 /)
    for (const part of ['trailer: sum', '0\r\nsum: 1\r\n\r\n']) await receives(part)
    await open(head('/').replace(/Content-Length.*/s, chunked)).receives('"trailers":{"sum":"1"}')
    expect(String(await talk(head('/raw').replace('1.1', '1.0')))).toMatch(/^HTTP\/1.1 200 .*\r\n\r\nx$/s)
  })

  it.each([
    ['heads', head(`/${'x'.repeat(60_000)}`)],
    ['bodies', head('/', 60_000) + 'x'.repeat(60_000)],
    [
      'bodies whose length hides behind other headers',
      head('/', 60_000).replace('Content', `${'a: b\r\n'.repeat(230)}$&`) + 'x'.repeat(60_000),
    ],
  ])('cannot have megabytes of %s waiting behind it on each connection', async (_, large) => {
    onRaw = () => undefined
    const clients = Array.from({ length: 20 }, () =>
      open(head('/raw') + large.repeat(32)).client.on('error', () => undefined),
    )
    await expect.poll(() => clients.filter(({ closed }) => !closed).length).toBe(0)
    for (const client of clients) client.resetAndDestroy()
  })

  it('fails if the application sends interim responses without end', async () => {
    onRaw = (socket) => socket.write('HTTP/1.1 102 Processing\r\n\r\n'.repeat(2_000))
    await open(head('/raw')).receives('too many interim responses')
  })

  it('gets the tiny chunks of a response merged, in order and before the trailers', async () => {
    const body = `${'ghijklmnop'.repeat(5_000)}${'z'.repeat(5_000)}`
    const chunks = body.replace(/z+|./g, (part) => `${part.length.toString(16)}\r\n${part}\r\n`)
    onRaw = (socket) =>
      socket.write(`HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n${chunks}0\r\nsum: 1\r\n\r\n`)
    const { stdout } = await curl('--raw', '-x', `http://${proxy.address}`, 'http://web.home.internal/raw')
    expect(stdout.length).toBeLessThan(body.length + 1_000)
    expect(stdout.replace(/[^g-z]/g, '')).toBe(`${body}sum`)
  })

  it('leaves the answer to Expect to the application', async () => {
    const expecting = (path: string) => head(path, 1).replace('Host:', 'Expect: 100-continue\r\nHost:')
    expect(String(await talk(expecting('/refused')))).toMatch(/^HTTP\/1.1 413 /)
    const { client, receives } = open(expecting('/wanted'))
    await receives('100 Continue')
    client.write('x')
    await receives('/wanted')
  })

  it('can name an upload in UTF-8', async () => {
    const request = head('/', 1).replace('\r\n\r\n', '\r\nContent-Disposition: é日\r\n\r\nx')
    await open(request).receives(Buffer.from('é日').toString('latin1'))
  })

  it('is reset when the application resets within a body that has no length', async () => {
    const { client, receives } = open(head('/raw'))
    const application = await new Promise<Socket>((resolve) => (onRaw = resolve))
    application.write('HTTP/1.1 200 OK\r\n\r\npart')
    await receives('part')
    application.resetAndDestroy()
    await expect(once(client, 'end')).rejects.toThrow('ECONNRESET')
  })

  it('is reset if invalid input follows while its response is under way', async () => {
    onRaw = (socket) => socket.write('HTTP/1.1 200 OK\r\n\r\npart')
    const { client, receives } = open(head('/raw'))
    await receives('part')
    client.write('\0\0')
    await expect(once(client, 'end')).rejects.toThrow('ECONNRESET')
  })

  it('is refused readably to a client that first sends its whole upload', async () => {
    const sizeBytes = 32_000_000
    const client = connect(port, '127.0.0.1').on('error', () => undefined)
    client.write(head('/', sizeBytes).replace('web.', 'nobody.'))
    await promisify(client.write.bind(client))(Buffer.alloc(sizeBytes))
    expect((await client.toArray()).join('')).toMatch(/^HTTP\/1.1 502 /)
  })

  it('can be followed by another after the application answered before its upload ended', async () => {
    const { client, receives } = open(`${head('/early', 1_000_001)}x`)
    await receives('early')
    client.write('x'.repeat(1_000_000) + head('/next'))
    await receives('/next')
  })
})

it.each([
  ['close', 200, 'Connection: keep-alive\r\nAccept-Encoding: gzip\r\n'],
  ['close', 205, ''],
  ['keep-alive', 200, ''],
])('says %s after a %i for %j, so that one service cannot answer for another', async (connection, status, fields) => {
  onRaw = (socket) =>
    socket.write(`HTTP/1.1 ${status} OK\r\nContent-Length: 50\r\nProxy-Connection: keep-alive\r\n\r\n`)
  const client = connect(port, '127.0.0.1')
  client.write(`GET http://web.home.internal/raw HTTP/1.1\r\nHost: web.home.internal\r\n${fields}\r\n`)
  const head = String(await once(client, 'data'))
  client.destroy()
  expect(head.match(/connection: .*/gi)).toEqual([`Connection: ${connection}`])
})

it('counts a request that is being served against the limit on buffers', async () => {
  const warn = vi.fn()
  using _buffers = new SocketBuffers({ warn }, 8_000)
  onRaw = () => undefined
  const client = connect(port, '127.0.0.1').on('error', () => undefined)
  client.resume().write(`GET http://web.home.internal/raw HTTP/1.1\r\nHost: web\r\nX: ${'x'.repeat(12_000)}\r\n\r\n`)
  await new Promise((resolve) => client.once('close', resolve))
  expect(warn).toHaveBeenCalledWith(expect.objectContaining({ connections: 1 }), 'socket.buffers_full')
})
