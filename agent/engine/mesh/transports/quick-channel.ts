/**
 * Reduces the cost per message on TCP connections. Unpatched, libp2p writes a Noise message in four parts (three of them tiny, each in its own packet),
 * copies ciphertext once too often, wakes every stream after each write, and sends a window update for every 64 KiB. Here a message is one write, and
 * wake-ups and updates happen only when needed. The wire format is unchanged. bench/tricks.ts measures the gain.
 *
 * This replaces private methods of EncryptedMessageStream (@chainsafe/libp2p-noise 17), the connection of @libp2p/tcp 11 and YamuxStream
 * (@chainsafe/libp2p-yamux 8). Objects of another shape are left alone; quick-channel.test.ts fails if an upgrade disables a patch.
 */
import type { Socket } from 'node:net'
import type { yamux } from '@chainsafe/libp2p-yamux'
import type { ConnectionEncrypter, MessageStream, SecureConnectionOptions, Stream } from '@libp2p/interface'

/** Yamux's initial window. */
export const WINDOW_BYTES_MIN = 256 * 1024
/** At 100 ms that is 80 MB/s; yamux's own 16 MiB is also what a peer can make us hold per stream. */
export const WINDOW_BYTES_MAX = 8 * 1024 * 1024
/** Senders wait once this much is queued on the socket. A few messages, so that the kernel never runs dry. */
const UNSENT_BYTES_MAX = 256 * 1024
/** The share of a window that is worth an update. The sender still has the rest ... */
const UPDATE_SHARE = 1 / 4
/** ... and gets an update after this long even on a slow link, because liveness.ts waits only a second. */
const UPDATE_MS_MAX = 500
/**
 * A window grows while its share is used within four round trips. On a LAN these measure as zero, yet on a busy machine each window costs an event loop
 * turn at both ends: with a lower value, a stream carried only 20 MB/s there.
 */
const ROUND_TRIP_MS_MIN = 20
/** StreamState.Established. In other states a window update carries flags, or none is due. */
const ESTABLISHED = 3
/** A read that takes this long ends the socket's turn. 64 KiB of ordinary data takes a fiftieth of it. */
const READ_MS_MAX = 5
/** Once all sockets together have read for this long in one turn, each gets only one more read. */
const ALL_READS_MS_MAX = 50

type Bytes = Parameters<MessageStream['send']>[0]
/** Private in their types. */
type Secured = { decrypt(sealed: Bytes): Bytes; handshake?: { decrypt(sealed: Bytes): Bytes } }
type Raw = {
  socket?: Socket
  readStatus: Stream['readStatus']
  writableNeedsDrain: boolean
  sendData(data: Iterable<Uint8Array> & { byteLength: number }): { sentBytes: number; canSendMore: boolean }
  safeDispatchEvent(name: 'drain'): void
}
type Windowed = {
  state: number
  recvWindow: number
  recvWindowCapacity: number
  maxStreamWindowSize: number
  /** When the last update was sent, in Unix time. */
  epochStart: number
  sendWindowUpdate(): void
}
type Making = { _newStream?(...args: unknown[]): Windowed; getRTT(): number }

type MakeEncrypter<Components> = (components: Components) => ConnectionEncrypter
type MakeYamux = ReturnType<typeof yamux>

/** Time spent on reads in this turn of the event loop, if there were any. */
let allReadsMs: number | undefined

/** Wraps an encrypter to patch its connections. */
export function quick<Components>(make: MakeEncrypter<Components>): MakeEncrypter<Components> {
  return (components) => {
    const inner = make(components)
    const quicken = <T extends { connection: MessageStream }>(raw: MessageStream, secured: T): T => {
      openAtOnce(secured.connection)
      writeAtOnce(raw)
      readInTurns(raw)
      destroyWhenClosed(raw)
      return secured
    }
    return {
      protocol: inner.protocol,
      secureInbound: async (raw: MessageStream, options?: SecureConnectionOptions) =>
        quicken(raw, await inner.secureInbound(raw, options)),
      secureOutbound: async (raw: MessageStream, options?: SecureConnectionOptions) =>
        quicken(raw, await inner.secureOutbound(raw, options)),
    }
  }
}

/** Wraps the muxer to send fewer window updates. */
export function thrifty(make: MakeYamux): MakeYamux {
  return () => {
    const factory = make()
    const create = factory.createStreamMuxer.bind(factory)
    factory.createStreamMuxer = (channel) => {
      const muxer = create(channel)
      const making = muxer as unknown as Making
      const makeStream = making._newStream?.bind(muxer)
      const measured = making.getRTT.bind(muxer)
      making.getRTT = () => (measured() < 0 ? measured() : Math.max(measured(), ROUND_TRIP_MS_MIN))
      if (makeStream !== undefined) making._newStream = (...args) => saveUpdates(makeStream(...args))
      return muxer
    }
    return factory
  }
}

/**
 * Limits how far the peer may send ahead; call it as data arrives. A larger window shrinks by half of what arrived, so that the sender still gets the
 * updates that liveness.ts counts on. QUIC streams have fixed windows and are left alone.
 */
export function limitWindow(stream: Pick<Stream, 'status'>, bytesMax: number, arrivedBytes: number): void {
  if (!('recvWindow' in stream)) return
  const windowed = stream as unknown as Windowed
  const wanted = Math.max(bytesMax, WINDOW_BYTES_MIN, windowed.recvWindow - arrivedBytes / 2)
  windowed.maxStreamWindowSize = Math.floor(Math.min(wanted, WINDOW_BYTES_MAX))
  windowed.recvWindow = Math.min(windowed.recvWindow, windowed.maxStreamWindowSize)
}

/** Skips the library's copy of the ciphertext into an output buffer that is never used. */
function openAtOnce(connection: MessageStream): void {
  const secured = connection as unknown as Secured
  const { handshake } = secured
  if (handshake === undefined || typeof secured.decrypt !== 'function') return
  secured.decrypt = (sealed) => handshake.decrypt(sealed)
}

/** Node reads up to 2 MiB from a socket in one event loop turn, which takes seconds if it consists of tiny messages or a hundred sockets are full. */
function readInTurns(connection: MessageStream): void {
  const raw = connection as unknown as Raw
  const { socket } = raw
  if (socket === undefined) return
  let startedMs = 0
  socket.prependListener('data', () => {
    startedMs = performance.now()
  })
  socket.on('data', () => {
    const readMs = performance.now() - startedMs
    if (allReadsMs === undefined)
      setImmediate(() => {
        allReadsMs = undefined
      })
    allReadsMs = (allReadsMs ?? 0) + readMs
    if (readMs < READ_MS_MAX && allReadsMs < ALL_READS_MS_MAX) return
    socket.pause()
    setImmediate(() => raw.readStatus === 'paused' || socket.resume())
  })
}

/** When the peer ends its side, libp2p forgets the connection, but Node keeps the socket until the peer has read everything, which may be never. */
function destroyWhenClosed(connection: MessageStream): void {
  connection.addEventListener('close', () => (connection as unknown as Raw).socket?.destroy(), { once: true })
}

function writeAtOnce(connection: MessageStream): void {
  const raw = connection as unknown as Raw
  const { socket } = raw
  if (socket === undefined || typeof raw.sendData !== 'function') return
  raw.sendData = (data) => {
    socket.cork()
    for (const part of data) socket.write(part)
    socket.uncork()
    return { sentBytes: data.byteLength, canSendMore: socket.writableLength < UNSENT_BYTES_MAX }
  }
  socket.removeAllListeners('drain')
  socket.on('drain', () => {
    if (raw.writableNeedsDrain) raw.safeDispatchEvent('drain')
  })
}

function saveUpdates(stream: Windowed): Windowed {
  const update = stream.sendWindowUpdate.bind(stream)
  stream.sendWindowUpdate = () => {
    const { state, recvWindow, recvWindowCapacity, epochStart } = stream
    const isWorth = recvWindow - recvWindowCapacity >= recvWindow * UPDATE_SHARE
    if (isWorth || state !== ESTABLISHED || Date.now() - epochStart >= UPDATE_MS_MAX) update()
  }
  return stream
}
