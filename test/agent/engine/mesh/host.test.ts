/** Real hosts on loopback: streams, pings, errors for people, one connection per peer, and strangers at the door. */
import { randomBytes } from 'node:crypto'
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { connect, createServer } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import type { Stream } from '@libp2p/interface'
import { multiaddr } from '@multiformats/multiaddr'
import { describe, expect, onTestFinished, test, vi } from 'vitest'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import type { Host } from '../../../../agent/engine/mesh/host.ts'
import { Liveness } from '../../../../agent/engine/mesh/liveness.ts'
import { TakenPorts } from '../../../../agent/linux/sockets/taken-ports.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { isCollected } from '../../../support/garbage.ts'
import { openGate } from '../../../support/open-gate.ts'
import { soon } from '../../../support/waiting.ts'
import { addressesOf, join, LOOPBACK, lay, quiet, startHost, until } from './nodes.ts'

function portOf(host: Host): number {
  return Number(addressesOf(host)[0]?.toString().split('/')[4])
}

describe('Host', () => {
  test('of the service warns if its port for QUIC is taken', async () => {
    await using other = createSocket('udp4')
    await once(other.bind(0, '127.0.0.1'), 'listening')
    const [{ port }, taken] = [other.address(), new TakenPorts(true, quiet)]
    await startHost({ listen: [LOOPBACK, `/ip4/127.0.0.1/udp/${port}/quic-v1`], taken })
    expect(taken.warnings[0]?.next).toContain(`:${port}`)
  })

  test('two hosts report each other once, with the direction, and who went', async () => {
    const [a, b] = await Promise.all([startHost(), startHost()])
    const seen: string[] = []
    a.onPeer((peerId, direction) => seen.push(`a ${peerId === b.peerId} ${direction}`))
    b.onPeer((peerId, direction) => seen.push(`b ${peerId === a.peerId} ${direction}`))
    b.onPeerGone((peerId) => seen.push(`b gone ${peerId === a.peerId}`))
    await join(a, b)
    await until('both report', () => seen.length === 2)
    expect(seen.toSorted()).toEqual(['a true outbound', 'b true inbound'])
    expect(a.connected()).toEqual([b.peerId])
    expect(b.isConnected(a.peerId)).toBe(true)
    await a.hangUp(b.peerId)
    await until('b notices', () => seen.includes('b gone true'))
    expect(b.connected()).toEqual([])
  })

  test('a stream carries frames both ways; a handler that throws resets its stream only', async () => {
    const [a, b] = await Promise.all([startHost(), startHost()])
    await b.handle(
      '/test/echo/1',
      async (stream, peerId) => {
        expect(peerId).toBe(a.peerId)
        const frames = new Frames(stream)
        const frame = await frames.read(soon())
        if (frame?.byteLength === 0) throw new Error('I do not like it')
        await frames.write(frame ?? new Uint8Array(0), soon())
        await frames.close(soon())
      },
      { maxInboundStreams: 4 },
    )
    await join(a, b)
    const echo = async (bytes: Uint8Array) => {
      const frames = new Frames(await a.openStream(b.peerId, '/test/echo/1', soon()))
      await frames.write(bytes, soon())
      return frames.read(soon())
    }
    await expect(echo(new Uint8Array(0))).rejects.toThrow()
    expect(await echo(Uint8Array.of(1, 2, 3))).toEqual(Uint8Array.of(1, 2, 3))
    await b.unhandle('/test/echo/1')
    await expect(echo(Uint8Array.of(1))).rejects.toThrow()
  })

  test('opening a stream to a peer that was connected before dials it again, and one nobody knows is refused', async () => {
    const [a, b] = await Promise.all([startHost(), startHost()])
    await b.handle('/test/nothing/1', (stream) => stream.close(), { maxInboundStreams: 4 })
    const known = Promise.withResolvers<void>()
    a.onPeer(() => known.resolve())
    await join(a, b)
    await known.promise
    await a.hangUp(b.peerId)
    const stream = await a.openStream(b.peerId, '/test/nothing/1', soon())
    stream.abort(new Error('done'))
    await expect(a.openStream(ephemeralNodeKey().peerId, '/test/nothing/1', soon())).rejects.toThrow(
      expect.objectContaining({ name: 'AgentError', code: 'failed' }),
    )
  })

  test('a stream whose connection goes while it is being opened is opened on another', async () => {
    const [a, b] = await Promise.all([startHost(), startHost()])
    await b.handle('/test/nothing/1', (stream) => stream.close(), { maxInboundStreams: 4 })
    const known = Promise.withResolvers<void>()
    a.onPeer(() => known.resolve())
    await join(a, b)
    await known.promise
    const opening = a.openStream(b.peerId, '/test/nothing/1', soon())
    await a.hangUp(b.peerId)
    const stream = await opening
    stream.abort(new Error('done'))
  })

  test('pings by peer id and by address', async () => {
    const [a, b] = await Promise.all([startHost(), startHost()])
    expect((await a.ping(addressesOf(b)[0]?.toString() ?? '', soon())).rttMs).toBeLessThan(1_000)
    expect((await a.ping(b.peerId, soon())).rttMs).toBeLessThan(1_000)
  })

  test('a port that is in use is named, with what to do', async () => {
    const taken = createServer().listen(0, '127.0.0.1')
    onTestFinished(() => void taken.close())
    await once(taken, 'listening')
    const { port } = taken.address() as { port: number }
    await expect(startHost({ listen: [`/ip4/127.0.0.1/tcp/${port}`] })).rejects.toThrow(
      expect.objectContaining({ code: 'taken', message: expect.stringContaining(`port ${port} `) }),
    )
  })

  test('an address that is not ours and one that is none are refused', async () => {
    await expect(startHost({ listen: ['/ip4/192.0.2.1/tcp/7477'] })).rejects.toThrow(
      expect.objectContaining({ code: 'usage', message: expect.stringContaining('192.0.2.1') }),
    )
    await expect(startHost({ listen: ['0.0.0.0:7477'] })).rejects.toThrow(expect.objectContaining({ code: 'usage' }))
  })

  test('listens on all addresses at once, IPv4 and IPv6, and tells others none of loopback if there is another', async () => {
    const host = await startHost({ listen: ['/ip4/0.0.0.0/tcp/0', '/ip6/::/tcp/0'] })
    const told = host.addresses()
    expect(told.length).toBeGreaterThan(0)
    expect(told.every((address) => address.endsWith(`/p2p/${host.peerId}`))).toBe(true)
    if (told.some((address) => !address.includes('/127.') && !address.includes('/::1/'))) {
      expect(told.filter((address) => address.includes('/127.'))).toEqual([])
    }
  })
})

/** Replacing takes a round trip and some 20 ms, on a machine that may be busy. */
const STAYS_MS = 300

describe('one connection per peer', () => {
  test('of two that dial each other at the same moment, one connection stays on both ends', async () => {
    for (let round = 0; round < 10; round++) {
      const [a, b] = await Promise.all([startHost(), startHost()])
      await Promise.allSettled([join(a, b), join(b, a)])
      // A connection that was first may be replaced by the one that both prefer: it is the last that counts.
      let sinceMs = 0
      await until('one connection, the same on both ends, and it stays', () => {
        const [one, other] = [a.links(), b.links()]
        const isOne = one.length === 1 && other.length === 1 && one[0]?.direction !== other[0]?.direction
        sinceMs = isOne ? sinceMs || performance.now() : 0
        return isOne && performance.now() - sinceMs > STAYS_MS
      })
    }
  })

  test('a peer that restarted, unnoticed, is let in again at once', async () => {
    const key = ephemeralNodeKey()
    const a = await startHost()
    const cable = await lay(portOf(a))
    const before = await startHost({ key })
    await before.dial([multiaddr(`/ip4/127.0.0.1/tcp/${cable.port}`)], soon())
    await until('connected', () => a.connected().length === 1)
    const old = a.links()[0]
    cable.cut()
    const after = await startHost({ key })
    await join(after, a)
    await until('the new connection took the place of the old one', () => {
      const [link, second] = a.links()
      return second === undefined && link !== undefined && link.address !== old?.address
    })
    expect((await after.ping(a.peerId, soon())).rttMs).toBeLessThan(1_000)
  })

  test('a live peer is not displaced by another that dials with its key', async () => {
    const key = ephemeralNodeKey()
    const a = await startHost()
    const first = await startHost({ key })
    await join(first, a)
    await until('connected', () => a.connected().length === 1)
    const second = await startHost({ key })
    await join(second, a).catch(() => undefined)
    await until('the second is gone', () => second.links().length === 0)
    expect(first.connected()).toEqual([a.peerId])
    expect((await first.ping(a.peerId, soon())).rttMs).toBeLessThan(1_000)
  })

  test('duplicates that wait for a slow probe are few, and do not wait for long', async () => {
    const [key, own] = [ephemeralNodeKey(), ephemeralNodeKey()]
    const gate = openGate(own)
    const hooks = gate.gater()
    const ends: string[] = []
    gate.gater = () => ({
      ...hooks,
      denyInboundEncryptedConnection: (peer, raw) => {
        raw.addEventListener('close', ({ error }) => ends.push(String(error?.message)))
        return hooks.denyInboundEncryptedConnection(peer, raw)
      },
    })
    const a = await startHost({ key: own, gate, open: false })
    const start = () => startHost({ key, open: false, listen: [] })
    const [first, twins] = [await start(), await Promise.all(Array.from({ length: 12 }, start))]
    await join(first, a)
    await until('connected', () => a.links()[0]?.rttMs !== undefined)
    const probe = Promise.withResolvers<boolean>()
    using _slow = vi.spyOn(Liveness.prototype, 'isAlive').mockReturnValue(probe.promise)
    await Promise.allSettled(twins.map((twin) => join(twin, a)))
    await until('all are gone', () => ends.length === twins.length)
    expect(ends.filter((why) => why.includes('waited too long'))).toHaveLength(8)
    probe.resolve(true)
    expect((await first.ping(a.peerId, soon())).peerId).toBe(a.peerId)
  })

  test('a waiting duplicate gets no answer from yamux', async () => {
    const key = ephemeralNodeKey()
    const [a, first, twin] = [await startHost(), await startHost({ key }), await startHost({ key })]
    await join(first, a)
    await until('connected', () => a.connected().length === 1)
    using _slow = vi.spyOn(Liveness.prototype, 'isAlive').mockReturnValue(new Promise(() => undefined))
    await join(twin, a)
    await until('its first ping is answered, or it is gone', () =>
      twin.links().every(({ rttMs }) => rttMs !== undefined),
    )
    expect(twin.links()).toEqual([])
  })

  test('whoever cannot sign the hello for a key does not even trigger a probe of its connection', async () => {
    const key = ephemeralNodeKey()
    const [a, first] = [await startHost(), await startHost({ key })]
    await join(first, a)
    await until('connected', () => a.connected().length === 1)
    using probe = vi.spyOn(Liveness.prototype, 'isAlive').mockResolvedValue(false)
    const gate = openGate({ publicKey: key.publicKey, sign: () => new Uint8Array(64) })
    const pretender = await startHost({ key, gate })
    await join(pretender, a).catch(() => undefined)
    await until('it is gone', () => pretender.links().length === 0)
    expect([probe.mock.calls, first.connected()]).toEqual([[], [a.peerId]])
  })

  test('dialling an address with no peer id, of a peer that is connected, gives its id and no second connection', async () => {
    const [a, b] = await Promise.all([startHost(), startHost()])
    await join(a, b)
    const bare = multiaddr(addressesOf(b)[0]?.toString().split('/p2p/')[0])
    expect(await a.dial([bare], soon())).toBe(b.peerId)
    expect(a.links()).toHaveLength(1)
  })
})

describe('strangers', () => {
  test('garbage, silence and floods on the listening port disturb nobody, and keep no newcomer out', async () => {
    const [a, b] = await Promise.all([startHost(), startHost()])
    await join(a, b)
    const sockets = Array.from({ length: 200 }, (_, index) => {
      const socket = connect(portOf(b), '127.0.0.1')
      socket.on('error', () => undefined)
      if (index % 4 === 0) socket.write(randomBytes(100_000))
      if (index % 4 === 1) socket.write('GET / HTTP/1.1\r\nHost: x\r\n\r\n')
      if (index % 4 === 2)
        socket.write('\x13/multistream/1.0.0\n\x07/noise\n'.repeat(2) + randomBytes(64).toString('latin1'))
      return socket
    })
    onTestFinished(() => sockets.forEach((socket) => void socket.destroy()))
    await delay(500)
    expect((await a.ping(b.peerId, soon())).rttMs).toBeLessThan(2_000)
    const late = await startHost()
    await join(late, b)
    expect(sockets.filter((socket) => !socket.closed).length, 'silent ones are still there').toBeGreaterThan(0)
    await until('every stranger is gone', () => sockets.every((socket) => socket.destroyed || socket.closed), 12_000)
    expect(b.connected().toSorted()).toEqual([a.peerId, late.peerId].toSorted())
  })

  test('a peer that opens a thousand streams gets what the limits allow, and others are served', async () => {
    const [a, b, c] = await Promise.all([startHost(), startHost(), startHost()])
    let open = 0
    let most = 0
    await b.handle(
      '/test/hold/1',
      async (stream) => {
        most = Math.max(most, ++open)
        await once(stream as unknown as EventTarget, 'close').catch(() => undefined)
        open--
      },
      { maxInboundStreams: 8 },
    )
    await Promise.all([join(a, b), join(c, b)])
    const streams: Stream[] = []
    await Promise.allSettled(
      Array.from({ length: 1_000 }, async () => {
        const stream = await a.openStream(b.peerId, '/test/hold/1', AbortSignal.timeout(3_000))
        streams.push(stream)
      }),
    )
    expect(most).toBeLessThanOrEqual(8)
    expect((await c.ping(b.peerId, soon())).rttMs).toBeLessThan(2_000)
    for (const stream of streams) stream.abort(new Error('done'))
    await until('all are let go', () => open === 0)
  })

  test('strangers that hold all streams of a protocol leave a member its own', async () => {
    const [stranger, member] = await Promise.all([startHost(), startHost()])
    const key = ephemeralNodeKey()
    const gate = Object.assign(openGate(key), { isMember: (peerId: string) => peerId === member.peerId })
    const host = await startHost({ key, gate })
    const hold = (stream: Stream) => void stream.send(Uint8Array.of(1))
    await host.handle('/test/hold/1', hold, { maxInboundStreams: 8, maxStreams: 2 })
    await Promise.all([join(stranger, host), join(member, host)])
    const isAnswered = async (peer: Host) => {
      const frames = new Frames(await peer.openStream(host.peerId, '/test/hold/1', soon()))
      return await frames.readBytes(1, soon()).then(
        () => true,
        () => false,
      )
    }
    expect([await isAnswered(stranger), await isAnswered(stranger), await isAnswered(stranger)]).toEqual([
      true,
      true,
      false,
    ])
    expect(await isAnswered(member)).toBe(true)
  })

  test('the DHT answers a question, and ends a stream on which more than any question comes', async () => {
    const [a, b] = await Promise.all([startHost(), startHost()])
    await join(a, b)
    const question = Buffer.concat([Buffer.from([0x08, 4, 0x12, 32]), randomBytes(32)])
    const ask = async (bytes: Uint8Array) => {
      const frames = new Frames(await a.openStream(b.peerId, '/undernet/kad/1', soon()))
      await frames.write(bytes, soon())
      return await frames.read(soon())
    }
    expect((await ask(question))?.byteLength).toBeGreaterThan(0)
    const peersWithoutName = Buffer.alloc(200_000, '4200', 'hex')
    await expect(ask(Buffer.concat([question, peersWithoutName]))).rejects.toMatchObject({ code: 'closed' })
  })

  test.each([
    ['/ipfs/ping/1.0.0', randomBytes(32)],
    ['/undernet/kad/1', Buffer.concat([Buffer.from([0x08, 4, 0x12, 32]), randomBytes(32)])],
  ])('no deadline keeps a finished stream of %s in memory', async (protocol, request) => {
    const [a, b] = await Promise.all([startHost(), startHost()])
    using watch = vi.spyOn(Liveness.prototype, 'watch')
    await join(a, b)
    await until('both have the connection', () => watch.mock.calls.length === 2)
    // These deadlines never pass, and the spy keeps them as their timers would.
    using _deadlines = vi.spyOn(AbortSignal, 'timeout').mockImplementation(() => new AbortController().signal)
    const frames = new Frames(await a.openStream(b.peerId, protocol, soon()))
    await frames.write(request, soon())
    expect((await frames.read(soon()))?.byteLength).toBeGreaterThan(0)
    const served = watch.mock.calls
      .flatMap(([{ streams }]) => streams)
      .flatMap((stream) => (stream.direction === 'inbound' && stream.protocol === protocol ? new WeakRef(stream) : []))
    await frames.close(soon())
    await expect.poll(() => served.map(isCollected)).toEqual([true])
  })

  test('a loopback address told by a stranger is not kept by a node that has a real one', async () => {
    const host = await startHost({ listen: ['/ip4/0.0.0.0/tcp/0'] })
    if (host.addresses().every((address) => address.includes('/127.'))) return
    const stranger = await startHost({ listen: [LOOPBACK] })
    const told = Promise.withResolvers<void>()
    host.onPeer(() => told.resolve())
    await join(stranger, host)
    await told.promise
    expect(await host.addressesOf(stranger.peerId)).toEqual([])
  })
})

describe('with the open network off', () => {
  test('there is neither a DHT nor gossip, and what would use them does nothing', async () => {
    const [a, b] = [await startHost({ open: false }), await startHost()]
    await join(a, b)
    expect([a.dht, a.pubsub]).toEqual([undefined, undefined])
    await a.askPeers(soon())
    await a.findNeighbours(soon())
    for (const protocol of ['/undernet/kad/1', '/meshsub/1.2.0'])
      await expect(b.openStream(a.peerId, protocol, soon())).rejects.toThrow()
    await expect(a.openStream(ephemeralNodeKey().peerId, '/undernet/kad/1', soon())).rejects.toMatchObject({
      code: 'failed',
    })
  })
})
