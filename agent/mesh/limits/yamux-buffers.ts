/** Bounds what a peer can make yamux hold: frames that are still arriving, and frames that the peer does not read. */
import type { yamux } from '@chainsafe/libp2p-yamux'
import type { MessageStream } from '@libp2p/interface'
import { unpinned } from '../../chunks.ts'
import { type ChunkList, mergeInListsLike } from './chunk-lists.ts'

const HEADER_BYTES = 12
const LENGTH_OFFSET = 8
/** Frames without data (3 MiB) queued on a congested connection. With every tunnel active, window updates take a minute to reach this. */
export const UNSENT_HEADERS_MAX = 256 * 1024

type MakeYamux = ReturnType<typeof yamux>
/** Private to yamux. */
type Internals = {
  decoder: {
    buffer: ChunkList & { byteLength: number; getUint32(offset: number): number }
    /** Returns undefined while the next frame is incomplete. */
    readFrame(): { data?: ChunkList } | undefined
  }
  send(frame: { byteLength: number }): boolean
  _newStream(...args: unknown[]): { sendData(data: unknown): { sentBytes: number; canSendMore: boolean } }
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
      return muxer
    }
    return factory
  }
}

/** Yamux buffers a whole data frame, of up to 4 GiB, before it compares the length with the stream's window. This aborts the connection at the header. */
function limitInput({ decoder }: Internals, bytesMax: number): void {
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

/**
 * However congested the connection is, yamux answers every ping and new stream, and sends more data after every window update. Data can wait in its
 * stream. Replies cannot, so too many abort the connection; pausing our input instead could deadlock two honest peers.
 */
function limitOutput(muxer: Internals, channel: MessageStream, bytesMax: number): void {
  const send = muxer.send.bind(muxer)
  let unsentHeaders = 0
  muxer.send = (frame) => {
    if (channel.writeBufferLength === 0) unsentHeaders = 0
    if (frame.byteLength === HEADER_BYTES && ++unsentHeaders === UNSENT_HEADERS_MAX)
      queueMicrotask(() => channel.abort(new RangeError('the peer keeps sending but does not read')))
    return send(frame)
  }
  const makeStream = muxer._newStream.bind(muxer)
  muxer._newStream = (...args) => {
    const stream = makeStream(...args)
    const sendData = stream.sendData.bind(stream)
    stream.sendData = (data) =>
      channel.writeBufferLength > bytesMax ? { sentBytes: 0, canSendMore: false } : sendData(data)
    return stream
  }
}
