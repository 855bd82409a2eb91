/**
 * Patches of @chainsafe/libp2p-yamux. The wire format is unchanged. Unpatched, yamux
 *
 * - reads frames before the connection is open, when nothing limits their time or their buffers yet;
 * - buffers a frame of up to 4 GiB before it checks the frame's length;
 * - queues output without limit for a peer that does not read, and lets one download delay all other streams;
 * - throws when a connection is aborted after its channel has closed, which would crash the agent;
 * - has one limit for tunnels and all other streams;
 * - sends a window update for every read, and keeps its windows small on a LAN.
 */
import { yamux } from '@chainsafe/libp2p-yamux'
import type {
  Libp2pEvents,
  MessageStream,
  Stream,
  StreamMuxer,
  StreamMuxerFactory,
  TypedEventTarget,
} from '@libp2p/interface'
import { unpinned } from '../../../base/chunks.ts'
import { privateMembers } from '../../../base/private-members.ts'
import { hasRoomForStream } from '../limits/stream-counts.ts'
import { Prelude } from '../transports/prelude.ts'
import { type ChunkList, checkChunkList, mergeInListsLike } from './chunk-lists.ts'
import { muxerOf } from './connection.ts'
import { discardOutput, interceptWrites } from './message-streams.ts'

const LIBRARY = '@chainsafe/libp2p-yamux'
/** Yamux's initial window. */
export const WINDOW_BYTES_MIN = 256 * 1024
/** At 100 ms that is 80 MB/s. A window is also what a peer can make the agent hold for a stream. */
export const WINDOW_BYTES_MAX = 8 * 1024 * 1024
const HEADER_BYTES = 12
const LENGTH_OFFSET = 8
/** Of data. With its header, such a frame fills one Noise message. */
const CONGESTED_FRAME_BYTES_MAX = 65_519 - HEADER_BYTES
const FRAME_BYTES_MAX = 256 * 1024
/** Output is never cut into smaller messages than this. */
const MESSAGE_BYTES_MIN = 64 * 1024
/** Frames without data (3 MiB) queued on a congested connection. Honest window updates take a minute to reach this. */
export const UNSENT_HEADERS_MAX = 256 * 1024
/** The share of a window that is worth an update. The sender still has the rest. */
const UPDATE_SHARE = 1 / 4
/** A sender gets an update after this long even on a slow link, because liveness.ts waits only a second. */
const UPDATE_MS_MAX = 500
/**
 * A window grows while its share is used within four round trips. On a LAN these measure as zero, yet on a busy machine
 * each window costs a turn of the event loop at both ends. With a lower value, a stream carried only 20 MB/s there.
 */
const ROUND_TRIP_MS_MIN = 20
/** StreamState.Established. In other states a window update carries flags, or none is due. */
const ESTABLISHED = 3

type MuxerInternals = {
  maConn: MessageStream
  decoder: {
    buffer: ChunkList & {
      byteLength: number
      getUint32(offset: number): number
      consume(bytes: number): void
    }
    /** Returns undefined while the next frame is incomplete. */
    readFrame(): { data?: ChunkList } | undefined
  }
  remoteGoAway?: number
  ping(): Promise<number>
  getRTT(): number
  send(frame: { byteLength: number }): boolean
  sendFrame(header: object): void
  _newStream(...args: unknown[]): YamuxStream
  onRemoteStream(stream: Stream): void
}
type StreamInternals = {
  state: number
  recvWindow: number
  recvWindowCapacity: number
  maxStreamWindowSize: number
  maxMessageSize: number
  /** When the last window update was sent, in Unix time. */
  epochStart: number
  sendWindowUpdate(): void
  handleWindowUpdate(frame: unknown): void
  onMuxerNeedsDrain(): void
}
type YamuxMuxer = StreamMuxer & MuxerInternals
type YamuxStream = Stream & StreamInternals

export type YamuxLimits = {
  /** In each direction. */
  streamsMax: number
  /** The largest window of a stream, which a single frame may fill. As much again may wait to be sent. */
  windowBytesMax: number
}

export function checkYamux(sample: StreamMuxer): void {
  const muxer = privateMembers<MuxerInternals>(LIBRARY, sample, {
    maConn: 'object',
    decoder: { buffer: 'object', readFrame: 'function' },
    remoteGoAway: 'declared',
    ping: 'function',
    getRTT: 'function',
    send: 'function',
    sendFrame: 'function',
    _newStream: 'function',
    onRemoteStream: 'function',
  })
  checkChunkList(muxer.decoder.buffer)
  privateMembers<StreamInternals>(LIBRARY, muxer._newStream(1, ESTABLISHED, 'outbound'), {
    state: 'number',
    recvWindow: 'number',
    recvWindowCapacity: 'number',
    maxStreamWindowSize: 'number',
    maxMessageSize: 'number',
    epochStart: 'number',
    sendWindowUpdate: 'function',
    handleWindowUpdate: 'function',
    onMuxerNeedsDrain: 'function',
  })
}

/** For libp2p's `streamMuxers`. It sends no keep-alives: see liveness.ts. */
export function patchedYamux({
  streamsMax,
  windowBytesMax,
}: YamuxLimits): (components: { events: TypedEventTarget<Libp2pEvents> }) => StreamMuxerFactory {
  return ({ events }) => {
    const earlyInput = new WeakMap<StreamMuxer, Prelude>()
    events.addEventListener('connection:open', ({ detail }) => {
      // After the other listeners, which set up the limits.
      queueMicrotask(() => {
        earlyInput.get(muxerOf(detail))?.release()
        earlyInput.delete(muxerOf(detail))
      })
    })
    const factory = yamux({
      enableKeepAlive: false,
      maxInboundStreams: streamsMax,
      maxOutboundStreams: streamsMax,
      streamOptions: { maxStreamWindowSize: windowBytesMax },
    })()
    const create = factory.createStreamMuxer.bind(factory)
    factory.createStreamMuxer = (channel) => {
      const input = new Prelude(channel)
      const muxer = create(channel)
      patchMuxer(muxer, windowBytesMax)
      earlyInput.set(muxer, input)
      return muxer
    }
    return factory
  }
}

/** Applies all patches but the one for early input. */
export function patchMuxer(plain: StreamMuxer, windowBytesMax: number): void {
  const muxer = plain as YamuxMuxer
  limitInput(muxer, windowBytesMax)
  limitStreams(muxer)
  abortSafely(muxer)
  const limitOutput = outputLimiter(muxer, windowBytesMax)
  const makeStream = muxer._newStream.bind(muxer)
  muxer._newStream = (...args) => {
    // Yamux considers itself closed by then, and would no longer abort the stream.
    if (muxer.remoteGoAway !== undefined) throw new Error('a yamux stream after go-away')
    const stream = makeStream(...args)
    limitOutput(stream)
    saveWindowUpdates(stream)
    return stream
  }
  const measuredMs = muxer.getRTT.bind(muxer)
  muxer.getRTT = () => (measuredMs() < 0 ? measuredMs() : Math.max(measuredMs(), ROUND_TRIP_MS_MIN))
  muxer.maConn.addEventListener('close', () => setImmediate(dropBuffers, muxer))
}

/**
 * Limits how far the peer may send ahead; call it as data arrives. A larger window shrinks by half of what arrived, so
 * that the sender still gets the updates that liveness.ts counts on. QUIC streams have fixed windows.
 */
export function limitWindow(stream: Pick<Stream, 'status'>, bytesMax: number, arrivedBytes: number): void {
  if (!('recvWindow' in stream)) return
  const windowed = stream as YamuxStream
  const wanted = Math.max(bytesMax, WINDOW_BYTES_MIN, windowed.recvWindow - arrivedBytes / 2)
  windowed.maxStreamWindowSize = Math.floor(Math.min(wanted, WINDOW_BYTES_MAX))
  windowed.recvWindow = Math.min(windowed.recvWindow, windowed.maxStreamWindowSize)
}

/** Aborts the connection at the header of a frame that no window allows. */
function limitInput({ decoder }: YamuxMuxer, bytesMax: number): void {
  const { buffer } = decoder
  // Yamux has its own copy of the class.
  mergeInListsLike(buffer)
  const read = decoder.readFrame.bind(decoder)
  decoder.readFrame = () => {
    const frame = read()
    if (frame === undefined && buffer.byteLength >= HEADER_BYTES && buffer.getUint32(LENGTH_OFFSET) > bytesMax)
      throw new RangeError(`a yamux frame of more than ${bytesMax} bytes`)
    if (frame?.data) frame.data.bufs = frame.data.bufs.map((chunk) => unpinned(chunk))
    return frame
  }
}

function limitStreams(muxer: YamuxMuxer): void {
  const accept = muxer.onRemoteStream.bind(muxer)
  muxer.onRemoteStream = (stream) => {
    const hasRoom = hasRoomForStream(muxer.streams)
    // The muxer must track refused streams too.
    accept(stream)
    if (!hasRoom) stream.abort(new Error('too many streams'))
  }
}

/** Yamux notifies the peer of an abort, and throws if it cannot write. */
function abortSafely(muxer: YamuxMuxer): void {
  const abort = muxer.abort.bind(muxer)
  muxer.abort = (error) => {
    try {
      abort(error)
    } catch (cause) {
      // The streams are aborted by now.
      if ((cause as Error).name !== 'StreamStateError') throw cause
    }
    // After a peer's go-away, nothing else would end the connection.
    setImmediate(() => muxer.maConn.status === 'open' && muxer.maConn.abort(error))
  }
}

/**
 * Bounds the connection's queue of output. Returns a function to call for each new stream.
 *
 * Data can wait in its stream. Replies to pings and new streams cannot, so too many of them abort the connection.
 * Pausing the input instead could deadlock two honest peers.
 *
 * Each stream gets one frame into a congested connection's queue at a time. Those frames are small enough for all
 * streams to fit, since the oldest streams always wake first.
 */
function outputLimiter(muxer: YamuxMuxer, bytesMax: number): (stream: YamuxStream) => void {
  const channel = muxer.maConn
  const send = muxer.send.bind(muxer)
  let unsentHeaders = 0
  let totalBytes = 0
  muxer.send = (frame) => {
    if (channel.writeBufferLength === 0) unsentHeaders = 0
    if (frame.byteLength === HEADER_BYTES && ++unsentHeaders === UNSENT_HEADERS_MAX)
      queueMicrotask(() => channel.abort(new RangeError('the peer keeps sending but does not read')))
    totalBytes += frame.byteLength
    return send(frame)
  }
  return (stream) => {
    /** Where the stream's last frame ends in the connection's output. */
    let endBytes = 0
    interceptWrites(stream, (data, write) => {
      const isQueued = channel.writableNeedsDrain && endBytes > totalBytes - channel.writeBufferLength
      if (isQueued || channel.writeBufferLength > bytesMax) return { sentBytes: 0, canSendMore: false }
      const shareBytes = Math.min(CONGESTED_FRAME_BYTES_MAX, Math.ceil(bytesMax / 2 / muxer.streams.length))
      const frameBytes = channel.writableNeedsDrain ? shareBytes : FRAME_BYTES_MAX
      const written = write(data.sublist(0, Math.min(data.byteLength, frameBytes)))
      if (written.sentBytes > 0) endBytes = totalBytes
      return written
    })
    // Yamux would pause all streams, and the oldest would fill the connection again before the others woke.
    stream.onMuxerNeedsDrain = () => undefined
    const update = stream.handleWindowUpdate.bind(stream)
    // Yamux cuts its output to the window less a header, so a window of 13 bytes would make 13 frames.
    stream.handleWindowUpdate = (frame) => {
      update(frame)
      stream.maxMessageSize = Math.max(stream.maxMessageSize, MESSAGE_BYTES_MIN)
    }
  }
}

function saveWindowUpdates(stream: YamuxStream): void {
  const update = stream.sendWindowUpdate.bind(stream)
  stream.sendWindowUpdate = () => {
    const { state, recvWindow, recvWindowCapacity, epochStart } = stream
    const isWorthwhile = recvWindow - recvWindowCapacity >= recvWindow * UPDATE_SHARE
    if (isWorthwhile || state !== ESTABLISHED || Date.now() - epochStart >= UPDATE_MS_MAX) update()
  }
}

/** No total counts a closed connection, but timers here and in libp2p keep it in memory for seconds. */
function dropBuffers({ decoder: { buffer }, maConn }: YamuxMuxer): void {
  buffer.consume(buffer.byteLength)
  discardOutput(maConn)
}
