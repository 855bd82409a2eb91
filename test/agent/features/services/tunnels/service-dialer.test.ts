/** Tunnels between members, opened and taken: grants, moving on, datagrams, and what ends them. */

import { createSocket, Socket as UdpSocket } from 'node:dgram'
import { once } from 'node:events'
import { type AddressInfo, createServer, type Socket } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { AgentError } from '../../../../../agent/base/error.ts'
import { CreditStream } from '../../../../../agent/engine/tunnels/credit-stream.ts'
import { TunnelStream } from '../../../../../agent/engine/tunnels/tunnel-stream.ts'
import type { Offer } from '../../../../../agent/features/services/offers/offers.ts'
import { FLOWS_MAX } from '../../../../../agent/features/services/tunnels/flows.ts'
import { TunnelLimit } from '../../../../../agent/features/services/tunnels/tunnel-limit.ts'
import { until } from '../../../../support/agents.ts'
import { instanceOf } from '../instance.ts'
import { FakeMesh } from '../mesh.ts'

const WEB = { network: 'home', service: 'web' }
const { signal } = new AbortController()
const wait = (what: string, look: () => boolean) => until(async () => look(), { what })

/** An application that greets, and sends back what comes. */
async function application(greeting = ''): Promise<{ port: number; sockets: Socket[] }> {
  const sockets: Socket[] = []
  const server = createServer({ allowHalfOpen: true }, (socket) => {
    sockets.push(socket)
    socket.on('error', () => undefined)
    socket.write(greeting)
    socket.pipe(socket)
  })
  server.listen(0, '127.0.0.1')
  await once(server, 'listening')
  onTestFinished(() => {
    server.close()
    for (const socket of sockets) socket.destroy()
  })
  return { port: (server.address() as AddressInfo).port, sockets }
}

async function said(tunnel: NodeJS.ReadableStream & { end(text: string): unknown }, text: string): Promise<string> {
  tunnel.end(text)
  let all = ''
  for await (const chunk of tunnel) all += String(chunk)
  return all
}

describe('a tunnel', () => {
  it('is the application of another member, both ways, with half-closes, and is counted and noted', async () => {
    const mesh = new FakeMesh()
    const { port } = await application('hello ')
    const pear = await mesh.member('pear', { web: { port } })
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'pear' }))
    const tunnel = await apple.dialer.open(WEB, signal)
    expect([tunnel.path, tunnel.instance.node]).toEqual(['direct', 'pear'])
    expect(pear.flows.list()).toMatchObject([{ direction: 'in', peerId: 'apple', rule: '* -> *: service:connect *' }])
    expect(await said(tunnel, 'world')).toBe('hello world')
    await wait('both have noted it', () => pear.audit.length === 1 && apple.audit.length === 1)
    expect(pear.audit).toMatchObject([{ event: 'flow.served', name: 'apple', sentBytes: 11, receivedBytes: 5 }])
    expect(apple.audit).toMatchObject([{ event: 'flow.used', name: 'pear', sentBytes: 5, receivedBytes: 11 }])
  })

  it('says how many were being opened at once, if it does not open in time', async () => {
    const mesh = new FakeMesh()
    await mesh.member('pear', { web: { port: (await application()).port } })
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'pear' }))
    const late = new AbortController()
    const [first, ...rest] = Array.from({ length: 40 }, () => apple.dialer.open(WEB, late.signal).catch(String))
    late.abort(new DOMException('too late', 'TimeoutError'))
    await Promise.all(rest)
    expect(await first).toMatch(/no tunnel to web\.home\.internal opened in time \(40 connections are being opened/)
  })

  it('is reset and refused by its opener once the policy forbids it, even if the other member ignores that', async () => {
    const mesh = new FakeMesh()
    mesh.lawless.add('pear')
    await mesh.member('pear', { web: { port: (await application()).port } })
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'pear' }))
    const tunnel = await apple.dialer.open(WEB, signal)
    mesh.change([{ from: '*', to: 'name:plum', allow: ['service:connect *'] }])
    await once(tunnel, 'error')
    await expect(apple.dialer.open(WEB, signal)).rejects.toMatchObject({
      code: 'not-allowed',
      message: expect.stringContaining('does not have service:connect web on pear'),
    })
  })

  it('uses credit at both ends where its connection needs that', async () => {
    using _quic = vi.spyOn(TunnelStream.prototype, 'needsCredit', 'get').mockReturnValue(true)
    const mesh = new FakeMesh()
    const pear = await mesh.member('pear', { web: { port: (await application('hello ')).port } })
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'pear' }))
    const tunnel = await apple.dialer.open(WEB, signal)
    expect(tunnel).toBeInstanceOf(CreditStream)
    expect(await said(tunnel, 'world')).toBe('hello world')
    await wait('it is audited', () => pear.audit.length === 1)
    expect(pear.audit).toMatchObject([{ sentBytes: 11, receivedBytes: 5 }])
  })

  it('never leads to the agent itself, for members and for its own users', async () => {
    const mesh = new FakeMesh()
    const { port, sockets } = await application()
    const host = 'localhost'
    const pear = await mesh.member('pear', { web: { port, host }, time: { port, host, proto: 'udp' } })
    const apple = await mesh.member('apple')
    for (const { dialer, instances } of [pear, apple]) {
      instances.push(instanceOf({ peerId: 'pear' }), instanceOf({ peerId: 'pear', service: 'time', proto: 'udp' }))
      expect(await said(await dialer.open(WEB, signal), 'while it is an application')).toContain('while')
      mesh.ownPorts = [port]
      sockets.length = 0
      await expect(dialer.open(WEB, signal)).rejects.toThrow('is a port of the agent itself')
      const datagrams = dialer.openDatagrams({ ...WEB, service: 'time' }, signal)
      await expect(datagrams).rejects.toThrow('is a port of the agent itself')
      expect(sockets.map(({ bytesRead }) => bytesRead)).toEqual([0])
      mesh.ownPorts = []
    }
  })

  it('needs no mesh on the own node, and says who calls there, too', async () => {
    const mesh = new FakeMesh()
    const { port } = await application()
    const pear = await mesh.member('pear', { web: { port, proxyProtocol: true } })
    pear.instances.push(instanceOf({ peerId: 'pear' }))
    const tunnel = await pear.dialer.open(WEB, signal)
    expect(tunnel.path).toBe('local')
    expect(await said(tunnel, 'x')).toMatch(/QUIT[\s\S]*pear[\s\S]*home[\s\S]*x$/)
    expect(mesh.opened).toEqual([])
  })

  it('is refused without a grant, with what is missing, whether the service is there or not', async () => {
    const mesh = new FakeMesh()
    mesh.grants = []
    const { port } = await application()
    const pear = await mesh.member('pear', { web: { port } })
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'pear' }), instanceOf({ peerId: 'pear', service: 'none' }))
    for (const service of ['web', 'none']) {
      await expect(apple.dialer.open({ ...WEB, service }, signal)).rejects.toMatchObject({
        code: 'not-allowed',
        message: expect.stringContaining(`no grant gives service:connect ${service} from apple to pear`),
        next: expect.stringContaining(`agent allow me ${service}`),
      })
    }
    expect(pear.audit).toMatchObject([{ event: 'access.refused' }, { event: 'access.refused' }])
    mesh.lapse = new AgentError('not-found', 'this machine was revoked from home')
    await expect(apple.dialer.open(WEB, signal)).rejects.toBe(mesh.lapse)
    mesh.lapse = undefined
    const stranger = await mesh.member('stranger')
    stranger.instances.push(instanceOf({ peerId: 'pear' }))
    await expect(stranger.dialer.open(WEB, signal)).rejects.toMatchObject({
      message: expect.stringContaining('not a member'),
    })
  })

  it.each([
    ['cannot be reached', undefined],
    ['offers it no more', {}],
    ['is drained', { web: { isDraining: true } }],
    ['has lost its application', { web: { port: 1 } }],
    ['offers it for datagrams', { web: { proto: 'udp' as const } }],
  ] as [string, Record<string, Partial<Offer>> | undefined][])(
    'goes to the next instance at once when one %s',
    async (_why, offers) => {
      const mesh = new FakeMesh()
      const { port } = await application()
      const bad = offers && (await mesh.member('bad', offers))
      await mesh.member('good', { web: { port } })
      const apple = await mesh.member('apple')
      apple.instances.push(instanceOf({ peerId: 'bad', rttMs: 1 }), instanceOf({ peerId: 'good', rttMs: 100 }))
      const tunnel = await apple.dialer.open(WEB, signal)
      expect(tunnel.instance.node).toBe('good')
      expect(await said(tunnel, 'x')).toBe('x')
      // And who asks next does not meet it.
      expect(apple.dialer.candidates(WEB).map(({ peerId }) => peerId)).toEqual(['good', 'bad'])
      if (offers?.web?.port !== undefined) expect(bad?.suspected).toEqual(['web'])
    },
  )

  it('tries the next beside one that does not answer, and closes what comes too late', async () => {
    const mesh = new FakeMesh()
    mesh.silent.add('dead')
    const { port, sockets } = await application()
    await mesh.member('good', { web: { port } })
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'dead', rttMs: 1 }), instanceOf({ peerId: 'good', rttMs: 100 }))
    expect((await apple.dialer.open(WEB, signal)).instance.node).toBe('good')
    expect(apple.flows.list()).toHaveLength(1)
    expect(sockets).toHaveLength(1)
    // And who asks next does not wait for it.
    expect(apple.dialer.candidates(WEB).map(({ peerId }) => peerId)).toEqual(['good', 'dead'])
  })

  it.each(['apple', 'pear'])('reaches an unhealthy instance from %s as soon as a fresh check passes', async (from) => {
    const mesh = new FakeMesh()
    const { port, sockets } = await application()
    const pear = await mesh.member('pear', { web: { port, state: 'ill', why: 'status 503' } })
    const { dialer, instances } = from === 'pear' ? pear : await mesh.member(from)
    instances.push(instanceOf({ peerId: 'pear', state: 'ill' }))
    await expect(dialer.open(WEB, signal)).rejects.toThrow('fails its health check: status 503')
    expect(sockets).toEqual([])
    pear.offers.web = { port, state: 'ill' }
    expect(await said(await dialer.open(WEB, signal), 'back')).toBe('back')
  })

  it('says why none opens, and which instances take none', async () => {
    const mesh = new FakeMesh()
    const apple = await mesh.member('apple')
    await expect(apple.dialer.open(WEB, signal)).rejects.toMatchObject({ code: 'not-found' })
    await expect(apple.dialer.open({ ...WEB, network: 'x' }, signal)).rejects.toMatchObject({ code: 'not-found' })
    apple.instances.push(instanceOf({ peerId: 'bad', state: 'draining' }))
    await expect(apple.dialer.open(WEB, signal)).rejects.toThrow('is not accepting connections: draining on bad')
    apple.instances.push(instanceOf({ peerId: 'gone' }))
    await expect(apple.dialer.open(WEB, signal)).rejects.toThrow('gone: gone cannot be reached')
  })

  it('is given up when whoever wanted it goes away', async () => {
    const mesh = new FakeMesh()
    mesh.silent.add('dead')
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'dead' }))
    const over = new AbortController()
    const opening = apple.dialer.open(WEB, over.signal)
    await delay(10)
    over.abort(new Error('gone away'))
    await expect(opening).rejects.toThrow('gone away')
  })

  it('is opened on a stream that was ready, and on another when that has gone', async () => {
    const mesh = new FakeMesh()
    const { port } = await application()
    const pear = await mesh.member('pear', { web: { port } })
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'pear' }))
    await apple.dialer.open(WEB, signal)
    await wait('the stream pool is full', () => mesh.opened.length === 5)
    await apple.dialer.open(WEB, signal)
    expect(mesh.opened.length).toBe(5)
    await pear.stop()
    await expect(apple.dialer.open(WEB, signal)).rejects.toThrow('cannot be reached')
  })
})

describe('a connection to a service whose node has gone away', () => {
  /** Longer than `signal`, so a connection that waits by mistake fails its test. */
  const LONG_MS = 60_000
  const AWAY = instanceOf({ peerId: 'pear', state: 'draining' })

  it('waits while the node is away, unreachable or not offering yet, and counts as a tunnel meanwhile', async () => {
    using reserve = vi.spyOn(TunnelLimit.prototype, 'reserve')
    using open = vi.spyOn(TunnelLimit.prototype, 'open')
    // Each attempt to open a tunnel reserves room too.
    const waits = (count: number) =>
      wait('it waits', () => reserve.mock.calls.length - open.mock.calls.length === count)
    const mesh = new FakeMesh()
    const apple = await mesh.member('apple', {}, LONG_MS)
    apple.away.push(AWAY)
    const opening = apple.dialer.open(WEB, signal)
    await waits(1)
    apple.away.pop()
    apple.instances.push(instanceOf({ peerId: 'pear' }))
    apple.hear()
    await waits(2)
    const pear = await mesh.member('pear')
    apple.hear()
    await waits(3)
    pear.offers.web = { port: (await application()).port }
    apple.hear()
    expect(await said(await opening, 'back')).toBe('back')
  })

  it('goes to another replica instead', async () => {
    const mesh = new FakeMesh()
    await mesh.member('good', { web: { port: (await application()).port } })
    const apple = await mesh.member('apple', {}, LONG_MS)
    apple.away.push(AWAY)
    apple.instances.push(instanceOf({ peerId: 'dead', rttMs: 1 }), instanceOf({ peerId: 'good', rttMs: 100 }))
    expect((await apple.dialer.open(WEB, signal)).instance.node).toBe('good')
  })

  it('fails when time is up, and as soon as the service is withdrawn', async () => {
    const mesh = new FakeMesh()
    const [hasty, patient] = [await mesh.member('hasty', {}, 20), await mesh.member('patient', {}, LONG_MS)]
    for (const { instances } of [hasty, patient]) instances.push(instanceOf({ peerId: 'pear' }))
    const opening = patient.dialer.open(WEB, signal)
    await expect(hasty.dialer.open(WEB, signal)).rejects.toThrow('pear cannot be reached')
    patient.instances.pop()
    patient.hear()
    await expect(opening).rejects.toMatchObject({ code: 'not-found' })
  })

  it('does not wait for a refusal, a dead application, another node, or with datagrams', async () => {
    const mesh = new FakeMesh()
    const pear = await mesh.member('pear', { web: { port: 1 } }, LONG_MS)
    const apple = await mesh.member('apple', {}, LONG_MS)
    for (const { instances, dialer } of [apple, pear]) {
      instances.push(instanceOf({ peerId: 'pear' }))
      await expect(dialer.open(WEB, signal)).rejects.toThrow('ECONNREFUSED')
    }
    apple.instances.pop()
    apple.away.push(AWAY)
    await expect(apple.dialer.open({ ...WEB, node: 'plum' }, signal)).rejects.toMatchObject({ code: 'not-found' })
    await expect(apple.dialer.openDatagrams(WEB, signal)).rejects.toMatchObject({ code: 'not-found' })
    mesh.change([])
    await expect(apple.dialer.open(WEB, signal)).rejects.toMatchObject({ code: 'not-found' })
  })
})

describe('the limits on tunnels', () => {
  it('cover datagrams to a service of this node', async () => {
    using counted = vi.spyOn(TunnelLimit.prototype, 'open')
    const pear = await new FakeMesh().member('pear', { web: { proto: 'udp' } })
    pear.instances.push(instanceOf({ peerId: 'pear', proto: 'udp' }))
    const tunnel = await pear.dialer.openDatagrams(WEB, signal)
    expect(counted).toHaveBeenCalledOnce()
    const closed = new Promise<void>((resolve) => tunnel.onClose(resolve))
    expect(pear.flows.cut(() => true, 'evicted')).toBe(1)
    await closed
    tunnel.send(Uint8Array.of(1))
    expect(pear.flows.list()).toEqual([])
  })

  it('cover tunnels that are still connecting to the application', async () => {
    const mesh = new FakeMesh()
    const pear = await mesh.member('pear', { web: { port: (await application()).port } })
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'pear' }))
    for (let nth = 1; nth < FLOWS_MAX; nth++) pear.flows.reserve()
    const tries = await Promise.allSettled([1, 2, 3].map(() => apple.dialer.open(WEB, signal)))
    expect(tries.filter(({ status }) => status === 'fulfilled')).toHaveLength(1)
    pear.flows.cut(() => true, 'enough')
    await wait('there is room again', () => pear.flows.reserve() !== undefined)
  })

  it('tell an idle local tunnel from an older one that is in use', async () => {
    const { port, sockets } = await application()
    const pear = await new FakeMesh().member('pear', { web: { port } })
    pear.instances.push(instanceOf({ peerId: 'pear' }))
    const open = () => pear.dialer.open(WEB, signal)
    const [reading, writing] = [await open(), await open(), await open()]
    await wait('all are connected', () => sockets.length === 3)
    const sinceMs = performance.now()
    writing.write('up')
    sockets[0]?.write('down')
    await once(reading, 'data')
    expect(pear.flows.list().map(({ stream }) => stream.activeMs >= sinceMs)).toEqual([true, true, false])
  })
})

describe('an open tunnel', () => {
  it('is reset when its grant goes, not by draining, and when the service goes', async () => {
    const mesh = new FakeMesh()
    const { port } = await application()
    const pear = await mesh.member('pear', { web: { port } })
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'pear' }))
    const first = await apple.dialer.open(WEB, signal)
    pear.offers.web = { port, isDraining: true }
    for (const listener of pear.changed) listener()
    expect(pear.flows.list()).toHaveLength(1)
    mesh.change([])
    await wait('it is reset', () => first.errored !== null)
    expect(first.errored).toMatchObject({ code: 'ECONNRESET' })

    mesh.change([{ from: 'name:apple', to: '*', allow: ['service:connect web'] }])
    pear.offers.web = { port }
    const second = await apple.dialer.open(WEB, signal)
    delete pear.offers.web
    for (const listener of pear.changed) listener()
    await wait('it is reset', () => second.errored !== null)
  })

  it('is reset when the application resets, and the other way round', async () => {
    const mesh = new FakeMesh()
    const { port, sockets } = await application()
    await mesh.member('pear', { web: { port } })
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'pear' }))
    const first = await apple.dialer.open(WEB, signal)
    sockets[0]?.resetAndDestroy()
    await wait('told here', () => first.errored !== null)
    const second = await apple.dialer.open(WEB, signal)
    await wait('connected', () => sockets.length === 2)
    const code = new Promise((resolve) =>
      sockets[1]?.once('error', (error: NodeJS.ErrnoException) => resolve(error.code)),
    )
    second.destroy(new Error('enough'))
    expect(await code).toBe('ECONNRESET')
  })
})

describe('datagrams', () => {
  it('go there and back, of every size', async () => {
    const mesh = new FakeMesh()
    const echo = createSocket('udp4')
    onTestFinished(() => void echo.close())
    echo.on('message', (bytes, { port, address }) => echo.send(bytes, port, address))
    echo.bind(0, '127.0.0.1')
    await once(echo, 'listening')
    const offer = { port: echo.address().port, proto: 'udp' as const }
    const pear = await mesh.member('pear', { web: offer })
    const apple = await mesh.member('apple')
    apple.instances.push(instanceOf({ peerId: 'pear', proto: 'udp' }))
    pear.instances.push(instanceOf({ peerId: 'pear', proto: 'udp' }))
    for (const member of [apple, pear]) {
      const tunnel = await member.dialer.openDatagrams(WEB, signal)
      const sizes: number[] = []
      tunnel.onDatagram((bytes) => sizes.push(bytes.byteLength))
      for (const size of [0, 1, 1_400, 60_000]) tunnel.send(new Uint8Array(size))
      tunnel.send(new Uint8Array(70_000))
      await wait('all came back', () => sizes.length === 4)
      expect(sizes.toSorted((a, b) => a - b)).toEqual([0, 1, 1_400, 60_000])
      expect(member.flows.list().filter(({ direction }) => direction === 'out')).toMatchObject([{ carrier: 'udp' }])
      const closed = new Promise<void>((resolve) => tunnel.onClose(resolve))
      tunnel.close()
      await closed
    }
    await wait('the other side has ended it', () => pear.flows.list().length === 0)
  })
})

it('closes a UDP socket that cannot connect, and says why', async () => {
  const pear = await new FakeMesh().member('pear', { web: { proto: 'udp', host: '255.255.255.255' } })
  using close = vi.spyOn(UdpSocket.prototype, 'close')
  await expect(pear.acceptor.connectLocalDatagrams('web')).rejects.toThrow(/EACCES|ENETUNREACH/)
  expect(close).toHaveBeenCalledOnce()
})
