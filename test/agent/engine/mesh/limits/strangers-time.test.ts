/** What strangers send costs them time, and nobody else: against libp2p's own streams and muxer. */
import { randomBytes } from 'node:crypto'
import { setMaxListeners } from 'node:events'
import type { Socket } from 'node:net'
import { setImmediate as nextTurn } from 'node:timers/promises'
import type { Connection, Stream, StreamMuxer } from '@libp2p/interface'
import type { AbstractMessageStream } from '@libp2p/utils'
import { multiaddr } from '@multiformats/multiaddr'
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { TimeSlice } from '../../../../../agent/base/slices.ts'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import type { Host } from '../../../../../agent/engine/mesh/host.ts'
import { LEFT_HANDLERS_MIN } from '../../../../../agent/engine/mesh/limits/served-streams.ts'
import { StrangersTime, WAITING_MAX } from '../../../../../agent/engine/mesh/limits/strangers-time.ts'
import { KAD_PROTOCOL } from '../../../../../agent/engine/mesh/limits/stream-input.ts'
import type { QuicMuxer } from '../../../../../agent/engine/mesh/transports/quic-muxer.ts'
import { encodeFrame, Frames } from '../../../../../protocols/frame.ts'
import { openGate } from '../../../../support/open-gate.ts'
import { join, pubsubOf, startHost, until } from '../nodes.ts'

const WORK_MS = 5
const never = new AbortController().signal

function work(): void {
  const cpuMs = () => (process.threadCpuUsage().user + process.threadCpuUsage().system) / 1_000
  const endMs = cpuMs() + WORK_MS
  while (cpuMs() < endMs);
}

/** A stranger's connection. */
function from(host: string): Connection {
  return {
    remoteAddr: multiaddr(`/ip${host.includes(':') ? 6 : 4}/${host}/tcp/1`),
    remotePeer: 'stranger',
  } as unknown as Connection
}

describe('strangers', () => {
  it('rest for as long as they work, after the first second of it', async () => {
    const time = new StrangersTime({ isMember: () => false })
    const startedMs = performance.now()
    for (let nth = 0; nth < 300; nth++) {
      await time.turn(from('192.0.2.1'))
      work()
    }
    const restedMs = performance.now() - startedMs - 300 * WORK_MS
    expect(restedMs).toBeGreaterThan(0.9 * (300 * WORK_MS - 1_000))
  })

  it('that have proven nothing leave turns to others, however many ranges they have', async () => {
    const time = new StrangersTime({ isMember: () => false })
    const never = new AbortController().signal
    setMaxListeners(0, never)
    let served = 0
    const flood = Array.from({ length: 500 }, (_, at) => time.rangeTurn(`range ${at}`, never).then(() => served++))
    for (let nth = 0; nth < 3; nth++)
      await Promise.all([time.turn(from('192.0.2.1')), time.rangeTurn('mine', never, true)])
    expect(served).toBeLessThan(250)
    await Promise.all(flood)
  })

  it('pay for handshakes, which wait once their time is used up', async () => {
    const time = new StrangersTime({ isMember: () => false })
    const startedMs = performance.now()
    const cancelled = vi.fn()
    time.handshake(cancelled)
    time.handshake(cancelled)()
    for (let nth = 0; nth < 350; nth++) await new Promise<void>((resolve) => time.handshake(resolve))
    expect(performance.now() - startedMs).toBeGreaterThan(300)
    expect(cancelled).toHaveBeenCalledOnce()
  })

  it('still get turns while work outside them takes all of their time', async () => {
    const time = new StrangersTime({ isMember: () => false })
    for (let nth = 0; nth < 20; nth++) {
      await nextTurn()
      time.charge(60_000)
      await time.turn(from('192.0.2.1'))
    }
  })

  it('have urgent work done one piece per turn of the event loop', async () => {
    const time = new StrangersTime({ isMember: () => false })
    let done = 0
    for (let nth = 0; nth < 20; nth++) void time.urgentTurn().then(() => done++)
    for (let turns = 0; done < 20; turns++) {
      expect(done).toBeLessThanOrEqual(turns)
      await nextTurn()
    }
  })

  it.each(['192.0.2.%', '2001:db8:0:%00::1'])(
    'of another address range do not wait behind a flood from %s',
    async (form) => {
      const time = new StrangersTime({ isMember: () => false })
      const order: string[] = []
      const ask = (host: string) => time.turn(from(host)).then(() => void order.push(host))
      const many = Array.from({ length: 50 }, (_, nth) => ask(form.replace('%', String(nth))))
      await Promise.all([ask('198.51.100.1'), ask('198.51.100.1')])
      expect(order.length).toBeLessThan(8)
      await Promise.all(many)
      expect(order).toHaveLength(52)
    },
  )

  it('with expensive requests get fewer turns, so that each address range has the same time', async () => {
    const time = new StrangersTime({ isMember: () => false })
    let expensive = 0
    const many = Array.from({ length: 60 }, async () => {
      await time.turn(from('192.0.2.1'))
      work()
      expensive++
    })
    for (let nth = 0; nth < 50; nth++) await time.turn(from('198.51.100.1'))
    expect(expensive).toBeLessThan(25)
    await Promise.all(many)
  })
})

describe('what a peer leaves behind', () => {
  it('waits in a bounded queue, which a signal leaves', async () => {
    const time = new StrangersTime({ isMember: () => false })
    const left = new AbortController()
    setMaxListeners(0, left.signal)
    const waiting = Array.from({ length: WAITING_MAX + 1 }, () => time.chargedTurn(undefined, left.signal))
    await expect(time.turn(undefined)).rejects.toThrow('too much work is waiting')
    left.abort(new Error('left'))
    await expect(Promise.any(waiting)).rejects.toThrow()
    await time.turn(undefined)
  })

  it.each(['resets its stream', 'hangs up'])('gets no more turns once a stranger %s', async (how) => {
    const [host, stranger] = await Promise.all([startHost(), startHost()])
    let state = 'idle'
    const answer = async (stream: Stream) => {
      const frames = new Frames(stream)
      state = 'working'
      try {
        for (;;) await frames.turn()
      } finally {
        state = 'ended'
      }
    }
    await host.handle('/test/endless/1', answer, { maxInboundStreams: 1 })
    await join(stranger, host)
    const stream = await stranger.openStream(host.peerId, '/test/endless/1', never)
    await until('it works', () => state === 'working')
    if (how === 'hangs up') await stranger.hangUp(host.peerId)
    else stream.abort(new Error('enough'))
    await until('the work has ended', () => state === 'ended')
  })

  it('is dropped when the stream closes, although nothing reads it', async () => {
    const [host, stranger] = await Promise.all([startHost(), startHost()])
    const [accepted, over] = [Promise.withResolvers<Stream>(), Promise.withResolvers<void>()]
    const ignore = (stream: Stream) => {
      accepted.resolve(stream)
      return over.promise
    }
    await host.handle('/test/unread/1', ignore, { maxInboundStreams: 1 })
    onTestFinished(() => over.resolve())
    await join(stranger, host)
    const theirs = await stranger.openStream(host.peerId, '/test/unread/1', never)
    const ours = await accepted.promise
    theirs.send(new Uint8Array(10_000))
    await until('it has arrived', () => ours.readBufferLength === 10_000)
    theirs.abort(new Error('enough'))
    await until('it is dropped', () => ours.readBufferLength === 0)
  })

  it('keeps it from starting more handlers, until they end', async () => {
    const [host, peer] = await Promise.all([startHost(), startHost()])
    const { promise, resolve } = Promise.withResolvers<void>()
    let started = 0
    const answer = () => {
      started++
      return promise
    }
    await host.handle('/test/slow/1', answer, { maxInboundStreams: 4 })
    await join(peer, host)
    const ask = async () => {
      const stream = await peer.openStream(host.peerId, '/test/slow/1', never).catch(() => undefined)
      await peer.ping(host.peerId, never)
      stream?.abort(new Error('enough'))
    }
    for (let nth = 0; nth < LEFT_HANDLERS_MIN + 4; nth++) await ask()
    expect(started).toBe(LEFT_HANDLERS_MIN)
    resolve()
    await ask()
    expect(started).toBe(LEFT_HANDLERS_MIN + 1)
  })
})

describe('requests to this node', () => {
  it.each([
    ['a stranger', false, 40],
    ['a member', true, 0],
  ])('from %s take a turn each, or none, even when they were buffered', async (_who, isMember, turns) => {
    const key = ephemeralNodeKey()
    const gate = Object.assign(openGate(key), { isMember: () => isMember })
    const [host, peer] = await Promise.all([startHost({ key, gate }), startHost()])
    const accepted = Promise.withResolvers<Frames>()
    await host.handle('/test/ahead/1', (stream) => accepted.resolve(new Frames(stream)), { maxInboundStreams: 1 })
    const identified = Promise.all([host, peer].map((one) => new Promise((resolve) => one.onPeer(resolve))))
    await join(peer, host)
    await identified
    const stream = await peer.openStream(host.peerId, '/test/ahead/1', never)
    stream.send(Buffer.concat(Array(40).fill(encodeFrame(Uint8Array.of(1)))))
    const frames = await accepted.promise
    using turn = vi.spyOn(StrangersTime.prototype, 'turn')
    for (let nth = 0; nth < 40; nth++) await frames.read(never)
    expect(turn.mock.calls.filter(([from]) => from?.remotePeer.toString() === peer.peerId)).toHaveLength(turns)
  })
})

describe('responses to this node', () => {
  it.each([
    ['a stranger', false, 40],
    ['a member', true, 0],
  ])('from %s take a turn each, or none, even when pipelined', async (_who, isMember, turns) => {
    const key = ephemeralNodeKey()
    const gate = Object.assign(openGate(key), { isMember: () => isMember })
    const [host, peer] = await Promise.all([startHost({ key, gate }), startHost()])
    const answer = (stream: Stream) => void stream.send(Buffer.concat(Array(40).fill(encodeFrame(Uint8Array.of(1)))))
    await peer.handle('/test/ahead/1', answer, { maxInboundStreams: 1 })
    const identified = Promise.all([host, peer].map((one) => new Promise((resolve) => one.onPeer(resolve))))
    await join(host, peer)
    await identified
    const frames = new Frames(await host.openStream(peer.peerId, '/test/ahead/1', never))
    using turn = vi.spyOn(StrangersTime.prototype, 'turn')
    for (let nth = 0; nth < 40; nth++) await frames.read(never)
    expect(turn.mock.calls.filter(([from]) => from?.remotePeer.toString() === peer.peerId)).toHaveLength(turns)
  })
})

it('the DHT answers a request, and reads a response, only in a turn of the other peer', async () => {
  const [host, peer, other] = await Promise.all([startHost(), startHost(), startHost({ open: false })])
  await Promise.all([join(host, peer), join(other, host)])
  const turnsOf = ({ peerId }: Host) =>
    turn.mock.calls.filter(([from]) => from?.remotePeer.toString() === peerId).length
  const frames = new Frames(await other.openStream(host.peerId, KAD_PROTOCOL, never))
  using turn = vi.spyOn(StrangersTime.prototype, 'turn')
  await frames.write(Uint8Array.of(0x08, 4, 0x12, 1, 0), never)
  await frames.read(never)
  expect(turnsOf(other)).toBeGreaterThan(0)
  const third = await startHost()
  await join(third, peer)
  const found: string[] = []
  host.onFound(({ peerId }) => found.push(peerId))
  await until('the DHT names the third', async () => {
    turn.mockClear()
    await host.askPeers(never)
    return found.includes(third.peerId)
  })
  expect(turnsOf(peer)).toBeGreaterThan(0)
})

describe.each(['stranger', 'member'])('the event loop goes on turning while a %s', (who) => {
  function startBoth() {
    const key = ephemeralNodeKey()
    const gate = Object.assign(openGate(key), { isMember: () => who === 'member' })
    return Promise.all([startHost({ key, gate }), startHost()])
  }

  /** The most steps that one turn of the event loop took until `isOver`. Time would not do: one garbage collection can be a quarter of it. */
  async function mostInOneTurn(steps: () => number, isOver: () => boolean): Promise<number> {
    let most = 0
    for (let before = 0; !isOver(); before = steps()) {
      await nextTurn()
      most = Math.max(most, steps() - before)
    }
    return most
  }

  it('has sent many requests that are slow to answer', async () => {
    const [host, peer] = await startBoth()
    let answered = 0
    const answer = async (stream: Stream) => {
      const frames = new Frames(stream)
      while (await frames.read(never)) {
        work()
        answered++
      }
    }
    await host.handle('/test/slow/1', answer, { maxInboundStreams: 1 })
    await join(peer, host)
    const stream = await peer.openStream(host.peerId, '/test/slow/1', never)
    const request = encodeFrame(new Uint8Array(4_000))
    stream.send(Buffer.concat(Array.from({ length: 40 }, () => request)))
    const isOver = () => answered === 40
    expect(await mostInOneTurn(() => answered, isOver)).toBeLessThan(10)
  })

  it('opens and resets streams as fast as it can', async () => {
    const [host, peer] = await startBoth()
    await join(peer, host)
    await until('both know of the connection', () => host.isConnected(peer.peerId))
    const muxer = muxerOf(peer)
    let received = 0
    const receiving = muxerOf(host)
    const take = receiving.handleFrame.bind(receiving)
    receiving.handleFrame = (frame) => {
      received++
      take(frame)
    }
    const count = 1_000
    muxer.maConn.send(Buffer.concat(Array.from({ length: count }, (_, nth) => [opened(nth), reset(nth)]).flat()))
    // On a busy machine its pings wait so long behind them that the connection is given up.
    const isOver = () => received >= 2 * count || !host.isConnected(peer.peerId)
    expect(await mostInOneTurn(() => received, isOver)).toBeLessThan(count / 2)
  })
})

describe('a member that has used up its slice', () => {
  async function sending() {
    const key = ephemeralNodeKey()
    const gate = Object.assign(openGate(key), { isMember: () => true })
    const [host, peer] = await Promise.all([startHost({ key, gate }), startHost()])
    const chunks: Uint8Array[] = []
    const note = (stream: Stream) => stream.addEventListener('message', ({ data }) => chunks.push(data.slice()))
    await host.handle('/test/chunks/1', note, { maxInboundStreams: 1 })
    await join(peer, host)
    const stream = await peer.openStream(host.peerId, '/test/chunks/1', never)
    const spent = vi.spyOn(TimeSlice.prototype, 'isSpent').mockReturnValue(true)
    onTestFinished(() => spent.mockRestore())
    return { host, peer, stream, chunks }
  }

  it('loses nothing that it sent before it closed the connection', async () => {
    const { host, peer, stream, chunks } = await sending()
    for (let nth = 0; nth < 300; nth++) stream.send(Uint8Array.of(1))
    await nextTurn()
    const { socket } = muxerOf(peer).maConn.stream
    socket.pause().end()
    // The peer's other protocols may still write, which would turn the close into a reset.
    socket.write = () => true
    await until('it is gone', () => !host.isConnected(peer.peerId))
    expect(Buffer.concat(chunks)).toHaveLength(300)
  })

  it('has a large read, as from a relay, decrypted in steps', async () => {
    const { host, peer, stream, chunks } = await sending()
    const [ours, theirs] = [muxerOf(host), muxerOf(peer)]
    await until('it reads', () => hasReadAll(theirs, ours))
    const sent = randomBytes(200_000)
    const header = Buffer.alloc(12)
    header.writeUInt32BE(Number(stream.id), 4)
    header.writeUInt32BE(sent.byteLength, 8)
    deliver(theirs, ours, [header, sent])
    expect(ours.maConn.stream.readBufferLength).toBeGreaterThan(sent.byteLength)
    await until('all has arrived', () => sent.equals(Buffer.concat(chunks)))
  })
})

describe('new streams', () => {
  /** Counts the streams that a stranger opens from now on. */
  async function counted(listen: string, isMember = false) {
    const key = ephemeralNodeKey()
    const gate = Object.assign(openGate(key), { isMember: () => isMember })
    const [host, stranger] = await Promise.all([startHost({ key, gate, listen: [listen] }), startHost()])
    await join(stranger, host)
    await until('both know of the connection', () => host.isConnected(stranger.peerId))
    const count = { streams: 0 }
    muxerOf(host).addEventListener('stream', () => count.streams++)
    return { count, ours: muxerOf(host), theirs: muxerOf(stranger) }
  }

  it('are charged over TCP, however few arrive in one read', async () => {
    const { count, ours, theirs } = await counted('/ip4/127.0.0.1/tcp/0')
    await until('it reads', () => hasReadAll(theirs, ours))
    // Only the fee counts.
    using _clock = vi.spyOn(process, 'threadCpuUsage').mockReturnValue({ user: 0, system: 0 })
    const before = count.streams
    for (let nth = 0; nth < 50; nth++) deliver(theirs, ours, [opened(nth), reset(nth)])
    expect(count.streams - before).toBeLessThan(15)
    await until('the rest follow in turns', () => count.streams - before >= 50)
  })

  it.each([
    ['wait', 'a stranger', false],
    ['do not wait', 'a member', true],
  ])('%s for their turn over QUIC when %s opens them', async (_what, _who, isMember) => {
    const { count, ours, theirs } = await counted('/ip4/127.0.0.1/udp/0/quic-v1', isMember)
    const turn = vi.spyOn(ours as unknown as QuicMuxer, 'turn')
    for (let nth = 0; nth < 20; nth++) (await theirs.createStream()).abort(new Error('enough'))
    await until('they have arrived', () => count.streams >= 20)
    expect(turn.mock.results.filter(({ value }) => value !== undefined).length >= 20).toBe(!isMember)
  })

  it.each([
    ['a stranger', false],
    ['a member', true],
  ])('of %s over QUIC are charged for each read, or not', async (_who, isMember) => {
    const { ours, theirs } = await counted('/ip4/127.0.0.1/udp/0/quic-v1', isMember)
    const muxer = ours as unknown as QuicMuxer
    const waits = Array.from({ length: 100 }, () => muxer.afterRead(1, { direction: 'inbound', protocol: '' }))
    expect(waits.at(-1) !== undefined).toBe(!isMember)
    const afterRead = vi.spyOn(muxer, 'afterRead')
    ;(await theirs.createStream()).send(Uint8Array.of(1))
    await until('a read is reported', () =>
      afterRead.mock.calls.some(([bytes, { direction }]) => bytes === 1 && direction === 'inbound'),
    )
  })
})

it("a stranger's read is not even decrypted while another has used up this turn of the event loop", async () => {
  const [host, first, second] = await Promise.all([startHost(), startHost(), startHost()])
  for (const stranger of [first, second]) await join(stranger, host)
  await until('both are connected', () => host.connected().length === 2)
  const rawOf = (stranger: Host) => muxerOf(host, stranger.peerId).maConn.stream
  await until('both are read', () =>
    [first, second].every((one) => hasReadAll(muxerOf(one), muxerOf(host, one.peerId))),
  )
  const frames = Array.from({ length: 100 }, (_, nth) => opened(nth))
  for (const stranger of [first, second]) deliver(muxerOf(stranger), muxerOf(host, stranger.peerId), frames)
  expect(rawOf(second).readBufferLength).toBeGreaterThan(1_000)
})

it("a stranger's read of tiny Noise messages is decrypted in steps, although they complete no frame", async () => {
  const [host, stranger] = await Promise.all([startHost(), startHost()])
  await join(stranger, host)
  await until('it is connected', () => host.isConnected(stranger.peerId))
  const [ours, theirs] = [muxerOf(host), muxerOf(stranger)]
  await until('it reads', () => hasReadAll(theirs, ours))
  const header = Buffer.alloc(12)
  header.writeUInt32BE(1_001, 4)
  header.writeUInt32BE(4_000, 8)
  deliver(theirs, ours, [header], ...Array.from({ length: 3_000 }, () => [Uint8Array.of(0)]))
  expect(ours.maConn.stream.readBufferLength).toBeGreaterThan(20_000)
  await until('the rest follows in turns', () => ours.maConn.stream.readBufferLength === 0)
})

/** Private in libp2p's types. */
type Muxer = StreamMuxer & {
  handleFrame(frame: unknown): void
  maConn: Stream & { stream: AbstractMessageStream & { socket: Socket } }
}
type Components = { connectionManager: { getConnections(): (Connection & { muxer: Muxer })[] } }

function muxerOf(host: Host, peerId?: string): Muxer {
  const { components } = pubsubOf(host) as unknown as { components: Components }
  const connection = components.connectionManager
    .getConnections()
    .find(({ remotePeer }) => peerId === undefined || remotePeer.toString() === peerId)
  if (connection === undefined) throw new Error('not connected')
  return connection.muxer
}

function hasReadAll({ maConn: { stream: from } }: Muxer, { maConn: { stream: to } }: Muxer): boolean {
  return to.readStatus === 'readable' && to.socket.bytesRead - to.socket.readableLength === from.socket.bytesWritten
}

/** Bypasses the socket, so that the frames arrive at once and in a read of their own. Nothing else may be on its way. */
function deliver(from: Muxer, to: Muxer, ...messages: Uint8Array[][]): void {
  using send = vi.spyOn(from.maConn.stream, 'send').mockReturnValue(true)
  for (const frames of messages) from.maConn.send(Buffer.concat(frames))
  to.maConn.stream.onData(Buffer.concat(send.mock.calls.map(([sealed]) => sealed.subarray())))
}

const [SYN, RST] = [1, 8]
const opened = (nth: number) => windowUpdate(SYN, nth)
const reset = (nth: number) => windowUpdate(RST, nth)

/** Of yamux, for a stream of the dialler. */
function windowUpdate(flag: number, nth: number): Uint8Array {
  const frame = Buffer.alloc(12)
  frame[1] = 1
  frame.writeUInt16BE(flag, 2)
  frame.writeUInt32BE(100_001 + 2 * nth, 4)
  return frame
}
