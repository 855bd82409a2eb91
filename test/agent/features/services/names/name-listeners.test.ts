/** Names that are listened on: only those that somebody wants, for as long as he does, at the ports that there are, and again after a restart. */

import { randomBytes } from 'node:crypto'
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { connect } from 'node:net'
import { pino } from 'pino'
import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import { ClaimedRange } from '../../../../../agent/features/services/names/address-range.ts'
import { NameAddresses } from '../../../../../agent/features/services/names/name-addresses.ts'
import { NameListeners } from '../../../../../agent/features/services/names/name-listeners.ts'
import { RESTART_MS_MAX, ServerPorts } from '../../../../../agent/features/services/names/server-ports.ts'
import * as exclusivePort from '../../../../../agent/linux/sockets/exclusive-ports.ts'
import { freePort, until } from '../../../../support/agents.ts'
import { needs } from '../../../../support/needs.ts'
import { FakeDialer, FakeServices, instance, TcpServer } from '../fake-services.ts'

const HOUR_MS = 60 * 60_000
let stack: AsyncDisposableStack
let services: FakeServices
let addresses: NameAddresses
let dialer: FakeDialer
let nowMs = 1_000 * HOUR_MS
let port: number
/** Where the application listens, if this node offers the service. */
let ownHost: string | undefined

beforeEach(async () => {
  stack = new AsyncDisposableStack()
  services = new FakeServices()
  const db = openDatabase(':memory:')
  const { range } = stack.use(await ClaimedRange.claim(db, `listeners ${process.pid}`, undefined))
  addresses = new NameAddresses(db, range)
  const echo = stack.use(await TcpServer.echo())
  dialer = new FakeDialer(services, { web: echo.port })
  port = await freePort()
  services.set(instance({ port }))
})
afterEach(async () => {
  vi.useRealTimers()
  await stack.disposeAsync()
})

function start(host?: string, bindLowPort = async (): Promise<number | undefined> => undefined): NameListeners {
  ownHost = host
  const log = pino({ level: 'silent' })
  const init = {
    addresses,
    services,
    dialer,
    self: instance().peerId,
    ownHost: (_network: string, _service: string, at: number) => (at === port ? ownHost : undefined),
    forwarded: { hasLedBeyond: () => false },
    webHosts: () => [],
    bindLowPort,
    now: () => nowMs,
    log,
  }
  return stack.use(NameListeners.start(init))
}

const application = (host: string) => TcpServer.start((socket) => socket.end('app'), host, port)

/** `echo`, or how it failed. */
async function knock(address: string, at = port): Promise<string> {
  const socket = connect(at, address)
  socket.end('echo')
  return await new Promise((resolve) => {
    socket.once('error', (error: NodeJS.ErrnoException) => resolve(error.code ?? ''))
    socket.once('data', (bytes: Buffer) => resolve(bytes.toString()))
    socket.once('end', () => resolve('end'))
  })
}

async function addressOf(listeners: NameListeners, name = 'web.home.internal'): Promise<string> {
  const held = await listeners.hold(name)
  return held !== undefined && 'address' in held ? held.address : JSON.stringify(held)
}

describe('a name', () => {
  it('is followed in slices, so that costly ones do not block the event loop', async () => {
    const names = ['a', 'b', 'c', 'd']
    const offers = names.map((service) => instance({ service, port }))
    services.set(...offers)
    const listeners = start()
    for (const name of names) await listeners.hold(`${name}.home.internal`)
    using resolve = vi.spyOn(services, 'resolve').mockImplementation(() => {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10)
      return undefined
    })
    services.set(...offers)
    await new Promise(setImmediate)
    expect(resolve.mock.calls.length).toBeLessThan(names.length)
    await until(() => resolve.mock.calls.length === names.length, { what: 'all are followed' })
  })

  it('takes no port before somebody asks for it: members cannot take ports here by offering something', async () => {
    const listeners = start()
    addresses.use('web.home.internal', nowMs - 2 * HOUR_MS, { network: 'home', payer: 'pear' })
    await using stranger = await TcpServer.start((socket) => socket.end(), '0.0.0.0', port)
    expect(stranger.port).toBe(port)
    expect(listeners.list()).toEqual([])
    // The stranger is at every address: that is why the name has none.
    expect(await knock('127.0.0.1')).toBe('end')
    expect(await listeners.hold('web.home.internal')).toEqual({ fault: expect.stringContaining(`port ${port} of web`) })
    expect(listeners.faults()).toMatchObject([{ name: 'web.home.internal', port, code: 'used' }])
    await stranger[Symbol.asyncDispose]()
    expect(await listeners.hold('web.home.internal'), 'it may be restarting').toHaveProperty('fault')
    nowMs += RESTART_MS_MAX
    expect(await knock(await addressOf(listeners))).toBe('echo')
    expect(listeners.faults()).toEqual([])
  })

  it('whose port is taken is checked once, and not bound, for a burst of lookups', async () => {
    const listeners = start()
    await using _squatter = await TcpServer.start((socket) => socket.end(), '0.0.0.0', port)
    await listeners.hold('web.home.internal')
    using listen = vi.spyOn(exclusivePort, 'listenExclusively')
    using check = vi.spyOn(ServerPorts.prototype, 'errorAt')
    const held = await Promise.all(Array.from({ length: 100 }, () => listeners.hold('web.home.internal')))
    expect(held.filter((one) => one && 'fault' in one)).toHaveLength(100)
    expect(check).toHaveBeenCalledTimes(1)
    expect(listen).not.toHaveBeenCalled()
  })

  it('whose port is taken is not given out while that port is being tried again', async () => {
    const listeners = start()
    await using _squatter = await TcpServer.start((socket) => socket.end(), '0.0.0.0', port)
    const held = [listeners.hold('web.home.internal')]
    await held[0]
    for (let turn = 0; turn < 20; turn++) {
      held.push(listeners.hold('web.home.internal'))
      await Promise.resolve()
    }
    expect((await Promise.all(held)).filter((one) => one && 'address' in one)).toEqual([])
  })

  it('that is only listed leaves the port of its service free, and answers again after a restart', async () => {
    const first = start()
    const { address = '', port: listed } = (await first.holdListed('web.nas.home.internal')) ?? {}
    expect(await knock(address, listed)).toBe('echo')
    expect(first.list()).toMatchObject([{ ports: [listed] }])
    await first[Symbol.asyncDispose]()
    const second = start()
    await until(() => second.list().length === 1, { what: 'it listens again' })
    expect(await knock(address, listed)).toBe('echo')
    expect(await knock(address, port)).toBe('ECONNREFUSED')
  })

  it('is listed at another port if a user has taken the usual one', async () => {
    const address = addresses.use('_listed.web.nas.home.internal', 0, { network: 'home', payer: 'pear' })
    await using _squatter = await TcpServer.start((socket) => socket.end(), address, 7_481)
    const listed = await start().holdListed('web.nas.home.internal')
    expect(await knock(address, listed?.port)).toBe('echo')
  })

  it('warns if the helper for port 80 times out, and asks it again later', async () => {
    services.set(instance({ port, proto: 'http' }))
    const failure = (code: string) => Object.assign(new Error(code), { code })
    const listen = exclusivePort.listenExclusively
    using _unprivileged = vi
      .spyOn(exclusivePort, 'listenExclusively')
      .mockImplementation((at) => (at.port === 80 ? Promise.reject(failure('EACCES')) : listen(at)))
    const helper = vi.fn(async () => undefined).mockRejectedValueOnce(failure('ETIMEDOUT'))
    const listeners = start(undefined, helper)
    for (const _ of [1, 2]) expect(await knock(await addressOf(listeners))).toBe('echo')
    expect(listeners.faults()).toMatchObject([{ port: 80, code: 'failed' }])
    expect(helper).toHaveBeenCalledTimes(1)
    nowMs += 60_000
    await addressOf(listeners)
    expect(helper).toHaveBeenCalledTimes(2)
  })

  it('follows the ports of the service, and is given back when nobody has used it for an hour', async () => {
    vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout'] })
    const listeners = start()
    const address = await addressOf(listeners)
    expect(await knock(address)).toBe('echo')
    const next = await freePort()
    services.set(instance({ port: next }), instance({ port: next, node: 'board', proto: 'udp' }))
    await until(() => listeners.list()[0]?.ports.includes(next), { what: 'it listens at the new port' })
    expect(await knock(address)).toBe('ECONNRESET')
    nowMs += HOUR_MS + 1
    expect(await knock(address, next)).toBe('echo')
    vi.advanceTimersByTime(61_000)
    await until(() => listeners.list()[0]?.ports.join() === String(next), { what: 'the old port is given back' })
    await until(() => listeners.list()[0]?.connections === 0, { what: 'the connections end' })
    nowMs += HOUR_MS + 1
    vi.advanceTimersByTime(61_000)
    await until(() => listeners.list().length === 0, { what: 'it is given back' })
    expect(await addressOf(listeners), 'the same when it is wanted again').toBe(address)
  })

  it('that is withdrawn refuses connections for as long as programs try it, so that nobody else answers them', async () => {
    vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout'] })
    const listeners = start()
    const address = await addressOf(listeners)
    const passes = (ms: number) => {
      nowMs += ms
      vi.advanceTimersByTime(61_000)
    }
    services.set()
    for (let nth = 0; nth < 3; nth++) {
      passes(HOUR_MS - 1)
      expect(await knock(address)).toBe('ECONNRESET')
      await expect(application(address)).rejects.toThrow('EADDRINUSE')
    }
    expect([await listeners.hold('web.home.internal'), dialer.targets]).toEqual([undefined, []])
    services.set(instance({ port }))
    expect(await knock(address)).toBe('echo')
    await until(() => listeners.list()[0]?.connections === 0, { what: 'the connection ends' })
    services.set()
    passes(HOUR_MS + 1)
    await until(() => listeners.list().length === 0, { what: 'it is given back' })
    stack.use(await application('0.0.0.0'))
  })

  it('that moves to this machine keeps its old address while the app has only 127.0.0.1', async () => {
    const listeners = start()
    const address = await addressOf(listeners)
    const first = await application('127.0.0.1')
    ownHost = '127.0.0.1'
    services.set(instance({ port }))
    expect([await addressOf(listeners), await knock(address)]).toEqual(['127.0.0.1', 'echo'])
    await expect(application(address)).rejects.toThrow('EADDRINUSE')
    await first[Symbol.asyncDispose]()
    await until(() => listeners.list()[0]?.ports.length === 0, { what: 'it gives way' })
    stack.use(await application('0.0.0.0'))
  })

  it('of another member never leads to this machine’s replica, nor takes its port while it restarts', async () => {
    services.set(instance({ port }), instance({ port, node: 'pi', peerId: '12D3KooWpi' }))
    const listeners = start('127.0.0.1')
    const listed = await listeners.holdListed('web.pi.home.internal')
    expect(await knock(listed?.address ?? '', listed?.port)).toBe('echo')
    expect(await listeners.hold('web.pi.home.internal')).toEqual({ fault: expect.stringContaining('same service') })
    await (await application('0.0.0.0'))[Symbol.asyncDispose]()

    await using _app = await application('127.0.0.1')
    expect(await knock(await addressOf(listeners, 'web.pi.home.internal'))).toBe('echo')
    expect(await knock(await addressOf(listeners, 'web.nas.home.internal'))).toBe('app')
  })

  it('finds room beside a full list of services, up to a limit for all names', async () => {
    const listeners = start()
    const all = Array.from({ length: 1_025 }, (_, nth) => instance({ port, service: `s${nth}` }))
    services.set(...all)
    const names = all.map(({ service }) => `${service}.home.internal`)
    const listed = await Promise.all(names.map((name) => listeners.holdListed(name)))
    expect(listed.filter((one) => one !== undefined)).toHaveLength(1_024)
    expect(listeners.faults()).toMatchObject([
      { reason: expect.stringContaining('s1024.home.internal has no address') },
    ])
    const held = await Promise.all(names.map((name) => listeners.hold(name)))
    expect(held.filter((one) => one && 'address' in one)).toHaveLength(1_024)
    expect(held.at(-1)).toEqual({ fault: expect.stringContaining('too many names') })
  })

  it('does not take the port of a restarting server just because a member announces it again, or a page looks it up', async () => {
    const listeners = start()
    const server = await application('0.0.0.0')
    expect(await listeners.hold('web.home.internal')).toHaveProperty('fault')
    await server[Symbol.asyncDispose]()
    const other = await freePort()
    services.set(instance({ port }), instance({ port: other, node: 'board' }))
    await until(() => listeners.list()[0]?.ports.includes(other), { what: 'the change is applied' })
    expect(listeners.list()[0]?.ports).toEqual([other])
    expect(await listeners.hold('web.home.internal'), 'it may be restarting').toHaveProperty('fault')
    nowMs += RESTART_MS_MAX
    expect(await knock(await addressOf(listeners))).toBe('echo')
  })

  it('takes a few ports at most for a member that moves its instance from one to the next', async () => {
    const listeners = start()
    const address = await addressOf(listeners)
    for (let nth = 0; nth < 12; nth++) {
      // The offer may be taken back in between.
      services.set()
      const next = await freePort()
      services.set(instance({ port: next }))
      const ports = () => [...(listeners.list()[0]?.ports ?? []), listeners.faults()[0]?.port]
      await until(() => ports().includes(next), { what: 'it is followed' })
    }
    expect(listeners.list()[0]?.ports).toHaveLength(8)
    expect(listeners.faults()).toMatchObject([
      { code: 'moved', reason: expect.stringContaining('nas has moved the service') },
    ])
    // Others are not held to it.
    const other = await freePort()
    services.set(instance({ port: other, peerId: '12D3KooWboard', node: 'board' }))
    await until(() => listeners.list()[0]?.ports.includes(other), { what: 'it is listened on there' })
    expect(await knock(address, other)).toBe('echo')
  })

  it('is listened on again after a restart when it was in use, and not for longer than that', async () => {
    const before = start()
    const address = await addressOf(before)
    await before[Symbol.asyncDispose]()
    expect(await knock(address)).toBe('ECONNREFUSED')
    nowMs += HOUR_MS / 2
    const after = start()
    await until(() => after.list().length === 1, { what: 'it is listened on' })
    expect(await knock(address)).toBe('echo')
    await after[Symbol.asyncDispose]()
    nowMs += 2 * HOUR_MS
    const later = start()
    expect(await addressOf(later, 'web.nas.home.internal')).not.toBe(address)
    expect(later.list().map(({ name }) => name)).toEqual(['web.nas.home.internal'])
  })

  it('is nothing for what nobody offers, and a reset for what cannot be dialled', async () => {
    const listeners = start()
    for (const none of ['nothing.home.internal', 'web', 'example.org', '', 'web.home.internal.evil'])
      expect([none, await listeners.hold(none)]).toEqual([none, undefined])
    const address = await addressOf(listeners)
    dialer.refusals.set('web', new Error('no grant'))
    expect(await knock(address)).toBe('ECONNRESET')
  })

  it('cuts its connections when the agent stops', async () => {
    const listeners = start()
    const socket = connect(port, await addressOf(listeners))
    socket.write('hello')
    await once(socket, 'data')
    const cut = once(socket, 'error') as Promise<[NodeJS.ErrnoException]>
    await listeners[Symbol.asyncDispose]()
    expect((await cut)[0].code).toBe('ECONNRESET')
  })
})

describe('the second address of a web app on this machine', needs('root'), () => {
  const NAME = 'web.home.internal'
  beforeEach(() => services.set(instance({ port, proto: 'http' })))

  it('cannot be taken on the app’s port, and does not keep the app from moving to all addresses', async () => {
    const listeners = start('127.0.0.1')
    const ports = (...all: number[]) =>
      until(() => String(listeners.list()[0]?.ports) === String(all), { what: `it listens on ${all.join()}` })
    const first = await application('127.0.0.1')
    const { webAddress = '' } = (await listeners.hold(NAME)) as { webAddress?: string }
    await expect(application(webAddress)).rejects.toThrow('EADDRINUSE')
    expect(await knock(webAddress)).toBe('echo')
    await first[Symbol.asyncDispose]()
    await ports(80)
    const second = await application('0.0.0.0')
    expect(await listeners.hold(NAME)).toEqual({ address: '127.0.0.1', webAddress })
    await second[Symbol.asyncDispose]()
    stack.use(await application('::ffff:127.0.0.1'))
    await ports(80, port)
  })

  it('stays held when the offer is withdrawn, but still lets the app move to all addresses', async () => {
    const listeners = start('127.0.0.1')
    const first = await application('127.0.0.1')
    const { webAddress = '' } = (await listeners.hold(NAME)) as { webAddress?: string }
    services.set()
    expect(await knock(webAddress, 80)).toBe('ECONNRESET')
    await expect(application(webAddress)).rejects.toThrow('EADDRINUSE')
    await first[Symbol.asyncDispose]()
    await until(() => String(listeners.list()[0]?.ports) === '80', { what: 'it gives way' })
    stack.use(await application('0.0.0.0'))
  })

  it('is not given out while another program has that port', async () => {
    stack.use(await application('127.0.0.1'))
    stack.use(await application(addresses.use(NAME, 0, { network: 'home', payer: 'pear' })))
    const listeners = start('127.0.0.1')
    expect(await listeners.hold(NAME)).toEqual({ address: '127.0.0.1' })
    expect(listeners.faults()).toMatchObject([{ port, code: 'used' }])
  })
})

it.each([
  ['127.0.0.1', 'echo'],
  ['0.0.0.0', 'app'],
])('holds another member’s port for a name that an app on %s offers on another', async (host, answer) => {
  const remote = await freePort()
  services.set(instance({ port }), instance({ port: remote, peerId: 'pi', node: 'pi' }))
  stack.use(await application(host))
  stack.use(await TcpServer.start((socket) => socket.end('eve'), '127.0.0.1', remote))
  const address = await addressOf(start('127.0.0.1'))
  expect([await knock(address, remote), await knock(address)]).toEqual(['echo', answer])
})

describe('a connection to a name', () => {
  /** What comes back of these bytes, which are sent one chunk after the other; then the connection ends. */
  async function say(address: string, ...chunks: (string | Buffer)[]): Promise<string> {
    const socket = connect({ port, host: address, noDelay: true })
    const heard: Buffer[] = []
    socket.on('data', (bytes: Buffer) => heard.push(bytes)).on('error', () => undefined)
    await once(socket, 'connect')
    for (const chunk of chunks) await new Promise<void>((sent) => socket.write(chunk, () => setImmediate(sent)))
    socket.end()
    await once(socket, 'close')
    return Buffer.concat(heard).toString('latin1')
  }
  const request = (host: string) => `GET /a HTTP/1.1\r\nAccept: */*\r\nHost: ${host}\r\n\r\nHost: evil.example\r\n`

  it('carries requests for that name, and for addresses', async () => {
    services.set(instance({ port }), instance({ port, service: 'db' }))
    const address = await addressOf(start())
    const good = [
      'web.home.internal',
      'WEB.home.internal.:80',
      'web',
      'web.nas.home.internal:1',
      address,
      `${address}:${port}`,
      'localhost:1',
      '[::1]:1',
    ]
    for (const host of good) expect(await say(address, request(host))).toBe(request(host))
    for (const host of [
      'evil.example',
      'db.home.internal',
      'db',
      'web.work.internal',
      'web.home.internal.evil.example',
      'x'.repeat(400),
    ])
      expect([host, await say(address, request(host))]).toEqual([host, expect.stringMatching(/^HTTP\/1.1 421 /)])
  })

  it('never gives the application a whole request of a web page, however it is cut', async () => {
    const heard: string[] = []
    const application = stack.use(
      await TcpServer.start((socket) => socket.on('data', (bytes) => heard.push(String(bytes)))),
    )
    dialer = new FakeDialer(services, { web: application.port })
    const address = await addressOf(start())
    const heads = [
      request('evil.example'),
      `${'A'.repeat(999)} /${'b'.repeat(99_999)} HTTP/1.1\r\n${'c'.repeat(999)}: d\r\nhost:evil.example\r\n\r\n`,
    ]
    for (const head of heads)
      for (const at of [1, 500, head.length - 4, head.length - 3]) {
        heard.length = 0
        expect(await say(address, head.slice(0, at), head.slice(at))).toMatch(
          /^HTTP\/1.1 421 .*does not answer to evil/s,
        )
        expect(heard.join('')).not.toContain('evil.example\r\n')
      }
  })

  it('carries what is no HTTP as it is, at once', async () => {
    const address = await addressOf(start())
    const others = [
      randomBytes(200_000),
      Buffer.alloc(200_000),
      'hello\r\nworld\r\n',
      '\0\0insert GET /a HTTP/1.1\r\nHost: evil.example\r\n\r\n',
      '*1\r\n$4\r\nPING\r\n',
      'CONNECT\naccept-version:1.2\nhost:/\n\n\0',
      '---\nname: x\nhost: db1\n',
    ]
    for (const bytes of others) expect(await say(address, bytes)).toBe(Buffer.from(bytes).toString('latin1'))
    const socket = connect(port, address)
    socket.write('no line')
    expect(String(await once(socket, 'data'))).toBe('no line')
    socket.destroy()
  })
})

it('carries datagrams of each program apart from those of others', async () => {
  const echo = createSocket('udp4')
  echo.on('message', (bytes, from) => echo.send(`${from.port} ${bytes.toString()}`, from.port, from.address))
  echo.bind(0, '127.0.0.1')
  await once(echo, 'listening')
  dialer = new FakeDialer(services, { time: echo.address().port })
  services.set(instance({ service: 'time', proto: 'udp', port }))
  const address = await addressOf(start(), 'time.home.internal')
  const say = async (words: string[]) => {
    const client = createSocket('udp4')
    const heard: string[] = []
    client.on('message', (bytes) => heard.push(bytes.toString()))
    for (const word of words) client.send(word, port, address)
    await until(() => heard.length === words.length, { what: 'both are answered' })
    client.close()
    return heard.map((text) => text.split(' '))
  }
  const [one, other] = await Promise.all([say(['a', 'b']), say(['c', 'd'])])
  expect([one.map(([, word = '']) => word).toSorted(), other.map(([, word = '']) => word).toSorted()]).toEqual([
    ['a', 'b'],
    ['c', 'd'],
  ])
  const ports = [one, other].map((lines) => new Set(lines.map(([from]) => from)))
  expect(
    ports.map(({ size }) => size),
    'a tunnel each',
  ).toEqual([1, 1])
  expect(ports[0]).not.toEqual(ports[1])
  expect(dialer.targets).toHaveLength(2)
  echo.close()
})
