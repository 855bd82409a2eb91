/** Below the protocols, neither tiny chunks, unread replies nor endless negotiation cost more than their bytes. */
import { randomBytes } from 'node:crypto'
import { findPackageJSON } from 'node:module'
import { connect, type Socket } from 'node:net'
import { PassThrough } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import {
  type Connection,
  type MessageStream,
  type Stream,
  StreamMessageEvent,
  type StreamMuxer,
} from '@libp2p/interface'
import { multiaddr } from '@multiformats/multiaddr'
import { describe, expect, test, vi } from 'vitest'
import { pushMerged } from '../../../../../agent/base/chunks.ts'
import { Topic } from '../../../../../agent/engine/mesh/gossip.ts'
import { Identifying } from '../../../../../agent/engine/mesh/identifying.ts'
import {
  BufferTotals,
  countBuffer,
  MEMBERS_BYTES_MAX,
  STRANGERS_BYTES_MAX,
} from '../../../../../agent/engine/mesh/limits/buffer-totals.ts'
import type { ChunkList } from '../../../../../agent/engine/mesh/patches/chunk-lists.ts'
import { UNSENT_HEADERS_MAX, WINDOW_BYTES_MAX } from '../../../../../agent/engine/mesh/patches/yamux.ts'
import { RelayTransport } from '../../../../../agent/engine/mesh/relay/relay-transport.ts'
import type { QuicMuxer } from '../../../../../agent/engine/mesh/transports/quic-muxer.ts'
import { STREAM_WINDOW_BYTES } from '../../../../../agent/engine/mesh/transports/quic-stream.ts'
import { TunnelStream } from '../../../../../agent/engine/tunnels/tunnel-stream.ts'
import { soon } from '../../../../support/waiting.ts'
import { join, LOOPBACK, pubsubOf, quiet, startHost, until } from '../nodes.ts'

const [DATA, WINDOW_UPDATE, PING] = [0, 1, 2]
const [SYN, FIN] = [1, 4]
const BYTES = randomBytes(6_000)
const CHUNKS_MAX = 32
const MIB = 2 ** 20
const QUIC = '/ip4/127.0.0.1/udp/0/quic-v1'

type Muxer = StreamMuxer & {
  maConn: MessageStream & { handshake: { encrypt(bytes: Uint8Array): Uint8Array } }
  decoder: { buffer: ChunkList }
}
type End = Connection & { muxer: Muxer; maConn: MessageStream }

/** Both ends of a connection, and a stream on it that `feed` can reach as if the peer were sending. */
async function connected(listen = LOOPBACK) {
  using watch = vi.spyOn(Identifying.prototype, 'watch')
  await join(await startHost(), await startHost({ listen: [listen] }))
  await until('both have the connection', () => watch.mock.calls.length === 2)
  const [near, far] = watch.mock.calls.map(([connection]) => connection) as [End, End]
  const stream = (await near.muxer.createStream()) as Stream & { readBuffer: ChunkList }
  // The prototype's method is not throttled for strangers.
  const feed = (bytes: Uint8Array): void => Object.getPrototypeOf(near.muxer).onData.call(near.muxer, bytes)
  return { near, far, stream, feed }
}

function header(type: number, streamId: string, length: number, flags = type === PING ? SYN : 0): Buffer {
  const bytes = Buffer.alloc(12)
  bytes.set([0, type, 0, flags])
  bytes.writeUInt32BE(Number(streamId), 4)
  bytes.writeUInt32BE(length, 8)
  return bytes
}

test('single bytes are merged in an incomplete frame and in an unread stream', async () => {
  const { near, stream, feed } = await connected()
  feed(header(DATA, stream.id, BYTES.byteLength))
  for (const byte of BYTES.subarray(0, -1)) feed(Uint8Array.of(byte))
  expect(near.muxer.decoder.buffer.bufs.length).toBeLessThan(CHUNKS_MAX)
  feed(BYTES.subarray(-1))
  for (const byte of BYTES) feed(Uint8Array.of(...header(DATA, stream.id, 1), byte))
  expect(stream.readBuffer.bufs.length).toBeLessThan(2 * CHUNKS_MAX)
  expect(Buffer.concat(stream.readBuffer.bufs).equals(Buffer.concat([BYTES, BYTES]))).toBe(true)
})

test("single bytes are merged for a tunnel's slow reader", async () => {
  const readable = new PassThrough()
  const read: Buffer[] = []
  for (const byte of BYTES) {
    pushMerged(readable, Uint8Array.of(byte))
    if (byte < 8) read.push(readable.read(1))
  }
  expect(Reflect.get(readable, 'readableBuffer').filter(Boolean).length).toBeLessThan(CHUNKS_MAX)
  expect(Buffer.concat([...read, await buffer(readable.end())]).equals(BYTES)).toBe(true)
})

test('a closed connection does not keep an incomplete frame', async () => {
  const { near, far, stream, feed } = await connected()
  feed(Buffer.concat([header(DATA, stream.id, MIB), BYTES]))
  far.abort(new Error('hung up'))
  await until('it is dropped', () => near.muxer.decoder.buffer.bufs.length === 0)
})

test('a buffered byte does not keep its message alive', async () => {
  const { stream, feed } = await connected()
  feed(Buffer.concat([header(DATA, stream.id, 1), Buffer.of(7), header(DATA, '999', BYTES.byteLength), BYTES]))
  expect(stream.readBuffer.bufs.map((chunk) => chunk.buffer.byteLength)).toEqual([1])
})

test('on a congested connection data waits in its stream, and too many replies end it', async () => {
  const { near, stream, feed } = await connected()
  const channel = Object.assign(near.muxer.maConn, { writableNeedsDrain: true })
  const piece = new Uint8Array(WINDOW_BYTES_MAX / 8)
  for (let nth = 0; nth < 32; nth++) {
    stream.send(piece)
    feed(header(WINDOW_UPDATE, stream.id, piece.byteLength))
    await Promise.resolve()
  }
  expect(channel.writeBufferLength).toBeLessThan(2 * WINDOW_BYTES_MAX)
  expect(near.status).toBe('open')
  vi.spyOn(near.maConn, 'send').mockReturnValue(true)
  channel.dispatchEvent(new Event('drain'))
  await until('the rest is sent', () => stream.writeBufferLength === 0)
  channel.writableNeedsDrain = true
  channel.send(piece)
  feed(Buffer.alloc(12 * UNSENT_HEADERS_MAX, header(PING, '0', 1)))
  await Promise.resolve()
  expect(near.status).toBe('aborted')
})

test('hundreds of busy streams leave room for the newest on a congested connection', async () => {
  const { near } = await connected()
  near.muxer.maConn.writableNeedsDrain = true
  const busy = await Promise.all(Array.from({ length: 600 }, () => near.muxer.createStream()))
  const newest = await near.muxer.createStream()
  const piece = new Uint8Array(64 * 1024)
  for (const stream of busy) stream.send(piece)
  newest.send(Buffer.from('answer'))
  expect(newest.writeBufferLength).toBe(0)
  near.abort(new Error('the test is over'))
})

test('a flood of empty Noise messages ends the connection', async () => {
  const { near, far } = await connected()
  for (let nth = 0; nth < 100; nth++)
    near.maConn.send(Uint8Array.of(0, 16, ...near.muxer.maConn.handshake.encrypt(new Uint8Array())))
  await until('it is aborted', () => far.status === 'aborted')
})

test('a socket with unsent data is closed when the peer ends its side without reading', async () => {
  const { near, far } = await connected()
  const [ours, theirs] = [near, far].map(({ maConn }) => Reflect.get(maConn, 'socket')) as [Socket, Socket]
  theirs.removeAllListeners('data')
  theirs.on('readable', () => undefined)
  ours.write(Buffer.alloc(32 * MIB))
  theirs.end()
  await until('libp2p has forgotten it', () => near.status !== 'open')
  expect([near.status, ours.destroyed]).toEqual(['closed', true])
})

test('a relayed stream with unsent data is aborted when the peer ends its side without reading', async () => {
  const { stream, feed, far } = await connected()
  // Without a reader there, the window never opens again.
  far.maConn.pause()
  const transport = new RelayTransport()
  const upgradeInbound = async (carried: MessageStream) => void carried.send(Buffer.alloc(WINDOW_BYTES_MAX))
  const logger = { forComponent: () => stream.log }
  transport.factory({ upgrader: { upgradeInbound }, logger } as unknown as Parameters<typeof transport.factory>[0])
  const peer = far.remotePeer.toString()
  await transport.accept(stream, peer, peer, soon())
  feed(header(WINDOW_UPDATE, stream.id, 0, FIN))
  await until('it is aborted', () => stream.status === 'aborted', 5_000)
})

test("a stranger's input is throttled while its connection closes", async () => {
  const { near } = await connected()
  const raw = near.maConn as MessageStream & { readStatus: string }
  await until('it reads', () => raw.readStatus === 'readable')
  raw.status = 'closing'
  Reflect.get(near.muxer, 'onData')(Buffer.alloc(12 * 50_000, header(WINDOW_UPDATE, '1001', 0)))
  expect(raw.readStatus).toBe('paused')
  raw.status = 'open'
  near.abort(new Error('done'))
})

test('sockets share the time for reading in one turn of the event loop', async () => {
  const { near, far } = await connected()
  const [busy, other] = [near, far].map(({ maConn }) => Reflect.get(maConn, 'socket')) as [Socket, Socket]
  await until('it reads', () => !other.isPaused())
  let nowMs = performance.now()
  const clock = vi.spyOn(performance, 'now').mockImplementation(() => nowMs++)
  for (let nth = 0; nth < 100; nth++) busy.emit('data', Buffer.alloc(0))
  other.emit('data', Buffer.alloc(0))
  clock.mockRestore()
  expect(other.isPaused()).toBe(true)
  await until('it reads again', () => !other.isPaused())
})

describe("the total of strangers' buffers", () => {
  test('includes unread streams and incomplete frames', async () => {
    const { near, far, stream, feed } = await connected()
    countBuffer(stream, () => STRANGERS_BYTES_MAX - 1.5 * BYTES.byteLength)
    feed(
      Buffer.concat([header(DATA, stream.id, BYTES.byteLength), BYTES, header(DATA, '999', WINDOW_BYTES_MAX), BYTES]),
    )
    const abort = vi.spyOn(near, 'abort')
    await until('it is aborted', () => {
      if (far.status === 'open') far.muxer.maConn.send(Uint8Array.of(0))
      return near.status === 'aborted'
    })
    expect(abort.mock.calls.join()).toContain('buffered for strangers')
  })

  test('is restored at the cost of the range that holds the most, and never of a member', () => {
    const memory = new BufferTotals({ isMember: (peerId) => peerId === 'member' }, quiet)
    const aborted: string[] = []
    const hold = (remotePeer: string, host: string, share: number) => {
      const maConn = Object.assign(new EventTarget(), {
        readBufferLength: 0,
        writeBufferLength: share * STRANGERS_BYTES_MAX,
      })
      const remoteAddr = multiaddr(`/ip6/2001:db8:${host}/tcp/1`)
      const abort = () => aborted.push(remotePeer)
      memory.watch({
        status: 'open',
        streams: [],
        remotePeer,
        remoteAddr,
        maConn,
        muxer: {},
        abort,
      } as unknown as Connection)
      return maConn
    }
    hold('member', '1::1', 1)
    hold('elsewhere', '2::1', 0.5)
    hold('larger', '1:100::1', 0.4)
    hold('smaller', '1:200::1', 0.3).dispatchEvent(new Event('message'))
    expect(aborted).toEqual(['larger'])
  })
})

describe('the total sees what libp2p holds', () => {
  /** Whether the connection holds this much, by the measure of a total that is nearly reached. */
  function holds(connection: End, bytes: number): boolean {
    const totals = new BufferTotals({ isMember: () => false }, quiet)
    using abort = vi.spyOn(connection, 'abort').mockReturnValue()
    const filler = Object.assign(new EventTarget(), {
      readBufferLength: STRANGERS_BYTES_MAX - bytes + 1,
      writeBufferLength: 0,
    })
    const other = {
      status: 'open',
      streams: [],
      remotePeer: '',
      remoteAddr: connection.remoteAddr,
      maConn: filler,
      muxer: {},
      abort,
    }
    // Only the filler's event starts a measurement.
    using _deaf = vi.spyOn(connection.maConn, 'addEventListener').mockReturnValue()
    for (const one of [connection, other as unknown as Connection]) totals.watch(one)
    filler.dispatchEvent(new Event('message'))
    return abort.mock.calls.length > 0
  }

  test.each(['below', 'above'])('unsent %s the encryption', async (where) => {
    const { near } = await connected()
    expect(holds(near, MIB)).toBe(false)
    Object.assign(where === 'below' ? near.maConn : near.muxer.maConn, { writableNeedsDrain: true }).send(
      new Uint8Array(MIB),
    )
    expect(holds(near, MIB)).toBe(true)
  })

  test('for a QUIC stream that is not read, in chunks that keep no more alive', async () => {
    const { near, far, stream } = await connected(QUIC)
    expect(holds(near, STREAM_WINDOW_BYTES)).toBe(false)
    far.muxer.addEventListener('stream', ({ detail }) => detail.send(new Uint8Array(MIB)))
    stream.send(Uint8Array.of(1))
    await until('it is counted', () => holds(near, STREAM_WINDOW_BYTES))
    for (const chunk of stream.readBuffer.bufs)
      expect(chunk.buffer.byteLength).toBeLessThanOrEqual(2 * chunk.byteLength)
  })

  test('for QUIC streams that wait for their turn', async () => {
    const { near, far } = await connected(QUIC)
    ;(far.muxer as unknown as QuicMuxer).turn = () => new Promise(() => undefined)
    ;(await near.muxer.createStream()).send(new Uint8Array(MIB))
    await until('it is counted', () => holds(far, MIB))
  })

  test('for gossip that is incomplete', async () => {
    using watch = vi.spyOn(Identifying.prototype, 'watch')
    const [a, b] = [await startHost(), await startHost()]
    const topics = [a, b].map((host) => Topic.join(pubsubOf(host), 't', quiet))
    await join(a, b)
    await until('they gossip', () => topics.every((topic) => topic.subscribers().length === 1))
    const end = watch.mock.calls[0]?.[0] as End
    const gossip = end.streams.find(
      ({ direction, protocol }) => direction === 'inbound' && protocol.includes('meshsub'),
    )
    // The first half of an RPC of 2 MiB.
    gossip?.dispatchEvent(new StreamMessageEvent(Buffer.concat([Buffer.of(0x80, 0x80, 0x80, 1), Buffer.alloc(MIB)])))
    expect(holds(end, MIB)).toBe(true)
  })
})

test("the total of members' buffers is restored at the cost of the fullest member's fullest streams, never of an open tunnel", () => {
  const totals = new BufferTotals({ isMember: () => true }, quiet)
  const aborted: string[] = []
  const buffer = (name: string, share: number) =>
    Object.assign(new EventTarget(), {
      status: 'open',
      readBufferLength: share * MEMBERS_BYTES_MAX,
      writeBufferLength: 0,
      abort: () => aborted.push(name),
    })
  const hold = (remotePeer: string, ...streams: unknown[]) => {
    const maConn = buffer(remotePeer, 0)
    const remoteAddr = multiaddr('/ip4/192.0.2.1/tcp/1')
    totals.watch({
      status: 'open',
      streams,
      remotePeer,
      remoteAddr,
      maConn,
      muxer: {},
      abort: maConn.abort,
    } as unknown as Connection)
    return maConn
  }
  const [open, opening] = [buffer('tunnel', 1), buffer('opening tunnel', 0.19)]
  new TunnelStream(open as unknown as Stream).begin()
  new TunnelStream(opening as unknown as Stream)
  const early = new StreamMessageEvent(Buffer.alloc(0.02 * MEMBERS_BYTES_MAX))
  opening.dispatchEvent(early)
  hold('honest', buffer('transfer', 0.4), open)
  const streams = [0.1, 0.25, 0.15, 0.3, 0.2].map((share) => buffer(`stalled ${share}`, share))
  hold('greedy', opening, ...streams).dispatchEvent(new Event('message'))
  expect(aborted).toEqual(['stalled 0.3', 'stalled 0.25', 'opening tunnel'])
})

test('the decoders of Noise, gossip, identify and the DHT share the one copy of the list class that is patched', async () => {
  const { near } = await connected()
  const { buffer: list } = Reflect.get(near.muxer.maConn, 'decoder') as { buffer: ChunkList }
  for (const byte of BYTES) list.appendAll([Uint8Array.of(byte)])
  expect(list.bufs.length).toBeLessThan(CHUNKS_MAX)
  const find = (name: string, from: string) => findPackageJSON(name, from) ?? ''
  const listOf = (...names: string[]) =>
    [...names, 'uint8arraylist'].reduce((from, name) => find(name, from), import.meta.url)
  const users = [
    ['@libp2p/gossipsub', 'it-length-prefixed'],
    ['@libp2p/identify', '@libp2p/utils'],
    ['@libp2p/kad-dht', '@libp2p/utils'],
  ]
  for (const names of users) expect(listOf(...names), names.join()).toBe(listOf('@libp2p/utils'))
})

describe('negotiation', () => {
  const ENDLESS = Buffer.alloc(2_000, 0xff)
  const PROPOSALS = Buffer.alloc(2_000, '\x01\n')

  test('on a new connection answers only a few proposals', async () => {
    const port = Number((await startHost()).addresses()[0]?.split('/')[4])
    const socket = connect(port, '127.0.0.1').on('error', () => undefined)
    socket.resume().write(PROPOSALS)
    await until('it is closed', () => socket.closed)
    expect(socket.bytesRead).toBeLessThan(100)
  })

  test.each([
    ['too long', ENDLESS],
    ['too many', PROPOSALS],
  ])('on an inbound stream ends with "%s"', async (reason, bytes) => {
    const { far, stream } = await connected()
    const errors: unknown[] = []
    far.muxer.addEventListener('stream', ({ detail }) =>
      detail.addEventListener('close', ({ error }) => errors.push(error)),
    )
    stream.send(bytes)
    await until('it is reset', () => stream.status === 'reset')
    expect(errors.join()).toContain(reason)
  })

  test('on an outbound stream refuses an endless length', async () => {
    const { near, far } = await connected()
    far.muxer.addEventListener('stream', ({ detail }) => detail.send(ENDLESS))
    await expect(near.newStream('/test/1')).rejects.toThrow('too long')
  })
})
