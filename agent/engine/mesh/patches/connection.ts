/**
 * The layers below a libp2p connection: its transport and its muxer.
 *
 * The public interface shows only streams whose protocol has been negotiated. Liveness needs the muxer's ping, and the
 * limits on time and buffers must see all of a peer's input.
 */
import type { Connection, MessageStream, MultiaddrConnection, Stream, StreamMuxer } from '@libp2p/interface'
import { privateMembers } from '../../../base/private-members.ts'

/** Yamux, whose members yamux.ts checks, or the agent's own muxer for QUIC. */
export type Muxer = StreamMuxer & {
  ping(): Promise<number>
  /** 0 if the peer has closed the connection gracefully. */
  readonly remoteGoAway?: number | undefined
  /** QUIC only. */
  readonly rttMs?: number
  /** Yamux only, like the rest: the encrypted channel. */
  readonly maConn?: MessageStream
  readonly decoder?: { buffer: { byteLength: number } }
  sendFrame?(header: { type: number; flag: number; streamID: number; length: number }): void
}

type Internals = { maConn: MultiaddrConnection; muxer: Muxer; inboundStreamProtocolNegotiationTimeout: number }

export function checkConnection(sample: Connection): void {
  privateMembers<Internals>('libp2p', sample, {
    maConn: 'object',
    muxer: 'object',
    inboundStreamProtocolNegotiationTimeout: 'number',
  })
}

/** The connection as its transport made it, below the encryption. */
export function transportOf(connection: Connection): MultiaddrConnection {
  return internalsOf(connection).maConn
}

export function muxerOf(connection: Connection): Muxer {
  return internalsOf(connection).muxer
}

/** Reports each stream of the connection once, in both directions, before its protocol is negotiated. */
export function onEveryStream(connection: Connection, listener: (stream: Stream) => void): void {
  const muxer = muxerOf(connection)
  // An early stream is both listed and announced.
  const reported = new WeakSet<Stream>()
  const report = (stream: Stream) => {
    if (!reported.has(stream)) listener(stream)
    reported.add(stream)
    return stream
  }
  for (const stream of muxer.streams) report(stream)
  muxer.addEventListener('stream', ({ detail }) => report(detail))
  const create = muxer.createStream.bind(muxer)
  muxer.createStream = async (options) => report(await create(options))
}

/** Gives inbound streams `longMs` for their negotiation while `isSlow`. libp2p has one timeout for all peers. */
export function extendNegotiation(connection: Connection, longMs: number, isSlow: () => boolean): void {
  const usualMs = internalsOf(connection).inboundStreamProtocolNegotiationTimeout
  const get = () => (isSlow() ? longMs : usualMs)
  Object.defineProperty(connection, 'inboundStreamProtocolNegotiationTimeout', { get })
}

function internalsOf(connection: Connection): Internals {
  return connection as unknown as Internals
}
