/** Bounds what a peer can make yamux hold: frames that are still arriving, and frames that the peer does not read. */
import type { yamux } from '@chainsafe/libp2p-yamux'
import type { MessageStream } from '@libp2p/interface'
import { unpinned } from '../../../base/chunks.ts'
import { type ChunkList, mergeInListsLike } from './chunk-lists.ts'

const HEADER_BYTES = 12
const LENGTH_OFFSET = 8
const FLAGS_OFFSET = 2
/** SYN and ACK apply before a frame's data, FIN and RST after it. */
const OPENING_FLAGS = 0b11
/** The most input that is handled in one step: as much as one read from a socket. */
export const PIECE_BYTES = 64 * 1024
/** Of data. With its header, such a frame fills one Noise message. */
const CONGESTED_FRAME_BYTES_MAX = 65_519 - HEADER_BYTES
const FRAME_BYTES_MAX = 4 * PIECE_BYTES
/** Frames without data (3 MiB) queued on a congested connection. With every tunnel active, window updates take a minute to reach this. */
export const UNSENT_HEADERS_MAX = 256 * 1024

type MakeYamux = ReturnType<typeof yamux>
type Output = { byteLength: number; sublist(from: number, to: number): Output }
/** Private to yamux. */
type Internals = {
  decoder: {
    buffer: ChunkList & {
      byteLength: number
      getUint8(offset: number): number
      getUint32(offset: number): number
      subarray(from: number, to: number): Uint8Array
      sublist(from: number, to: number): ChunkList
      consume(bytes: number): void
      prepend(...chunks: (Uint8Array | ChunkList)[]): void
    }
    /** Returns undefined while the next frame is incomplete. */
    readFrame(): { data?: ChunkList } | undefined
  }
  remoteGoAway?: number
  streams: readonly unknown[]
  send(frame: { byteLength: number }): boolean
  _newStream(...args: unknown[]): {
    maxMessageSize: number
    handleWindowUpdate(frame: unknown): void
    onMuxerNeedsDrain(): void
    sendData(data: Output): { sentBytes: number; canSendMore: boolean }
  }
}

/** `bytesMax` is the largest window that we grant, since a single frame may fill it. As much again may wait to be sent. */
export function withBufferLimits(bytesMax: number, make: MakeYamux): MakeYamux {
  return () => {
    const factory = make()
    const create = factory.createStreamMuxer.bind(factory)
    factory.createStreamMuxer = (channel) => {
      const muxer = create(channel)
      limitInput(muxer as unknown as Internals, bytesMax)
      limitOutput(muxer as unknown as Internals, channel, bytesMax)
      channel.addEventListener('close', () => setImmediate(dropBuffers, muxer as unknown as Internals, channel))
      return muxer
    }
    return factory
  }
}

/** No total counts a closed connection, but timers here and in libp2p keep it in memory for seconds. */
function dropBuffers({ decoder }: Internals, channel: MessageStream): void {
  const { writeBuffer } = channel as unknown as { writeBuffer: typeof decoder.buffer }
  for (const buffer of [decoder.buffer, writeBuffer]) buffer.consume(buffer.byteLength)
}

/** Yamux buffers a whole data frame, of up to 4 GiB, before it compares the length with the stream's window. This aborts the connection at the header. */
function limitInput({ decoder }: Internals, bytesMax: number): void {
  const { buffer } = decoder
  // Yamux has its own copy of the class.
  mergeInListsLike(buffer)
  const read = decoder.readFrame.bind(decoder)
  decoder.readFrame = () => {
    splitFrame(buffer)
    const frame = read()
    if (frame === undefined && buffer.byteLength >= HEADER_BYTES && buffer.getUint32(LENGTH_OFFSET) > bytesMax)
      throw new RangeError(`a yamux frame of more than ${bytesMax} bytes`)
    if (frame?.data) frame.data.bufs = frame.data.bufs.map((chunk) => unpinned(chunk))
    return frame
  }
}

/** Cuts a piece off a large data frame that has arrived in full, so that the connection can wait for its turn in between (held-connection.ts). */
function splitFrame(buffer: Internals['decoder']['buffer']): void {
  if (buffer.byteLength <= HEADER_BYTES + PIECE_BYTES) return
  const [isData, length] = [buffer.getUint8(1) === 0, buffer.getUint32(LENGTH_OFFSET)]
  if (!isData || length <= PIECE_BYTES || buffer.byteLength < HEADER_BYTES + length) return
  const headerWith = (flags: number, bytes: number) => {
    const header = Buffer.from(buffer.subarray(0, HEADER_BYTES))
    header.writeUInt16BE(header.readUInt16BE(FLAGS_OFFSET) & flags, FLAGS_OFFSET)
    header.writeUInt32BE(bytes, LENGTH_OFFSET)
    return header
  }
  const piece = buffer.sublist(HEADER_BYTES, HEADER_BYTES + PIECE_BYTES)
  const parts = [headerWith(OPENING_FLAGS, PIECE_BYTES), piece, headerWith(~OPENING_FLAGS, length - PIECE_BYTES)]
  buffer.consume(HEADER_BYTES + PIECE_BYTES)
  buffer.prepend(...parts)
}

/**
 * However congested the connection is, yamux answers every ping and new stream, and sends more data after every window update. Data can wait in its
 * stream. Replies cannot, so too many abort the connection; pausing our input instead could deadlock two honest peers.
 *
 * Each stream gets one frame into a congested connection's queue at a time. On a slow link, one download's window would otherwise delay all else by many seconds.
 * Those frames are small enough for all streams to fit, since the oldest always wake first.
 */
function limitOutput(muxer: Internals, channel: MessageStream, bytesMax: number): void {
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
  const makeStream = muxer._newStream.bind(muxer)
  muxer._newStream = (...args) => {
    // Yamux considers itself closed by then, and would no longer abort the stream.
    if (muxer.remoteGoAway !== undefined) throw new Error('a yamux stream after go-away')
    const stream = makeStream(...args)
    const sendData = stream.sendData.bind(stream)
    /** Where its last frame ends in the connection's output. */
    let endBytes = 0
    stream.sendData = (data) => {
      const isQueued = channel.writableNeedsDrain && endBytes > totalBytes - channel.writeBufferLength
      if (isQueued || channel.writeBufferLength > bytesMax) return { sentBytes: 0, canSendMore: false }
      const shareBytes = Math.min(CONGESTED_FRAME_BYTES_MAX, Math.ceil(bytesMax / 2 / muxer.streams.length))
      const frameBytes = channel.writableNeedsDrain ? shareBytes : FRAME_BYTES_MAX
      const result = sendData(data.sublist(0, Math.min(data.byteLength, frameBytes)))
      if (result.sentBytes > 0) endBytes = totalBytes
      return result
    }
    // Yamux would pause all streams, and the oldest would fill the connection again before the others woke.
    stream.onMuxerNeedsDrain = () => undefined
    const update = stream.handleWindowUpdate.bind(stream)
    // Yamux cuts its output to the window less a header, so a window of 13 bytes would make 13 frames.
    stream.handleWindowUpdate = (frame) => {
      update(frame)
      stream.maxMessageSize = Math.max(stream.maxMessageSize, PIECE_BYTES)
    }
    return stream
  }
}
