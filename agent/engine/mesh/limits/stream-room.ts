/**
 * Limits the streams that a peer may open on a connection. Tunnels, which only members can open, are counted separately (services/tunnels/acceptor.ts), so their
 * high limit does not benefit strangers.
 */
import type { yamux } from '@chainsafe/libp2p-yamux'
import type { Stream } from '@libp2p/interface'
import { NETWORK_PROTOCOL } from '../../../../protocols/membership/streams.ts'
import { TUNNEL_PROTOCOL, TUNNELS_PER_PEER_MAX } from '../../../../protocols/tunnel/tunnel.ts'

/** Over all other protocols. Each may hold what a handler has not read yet. */
const OTHER_STREAMS_MAX = 256
/** For yamux, in each direction. */
export const STREAMS_MAX = OTHER_STREAMS_MAX + TUNNELS_PER_PEER_MAX
/** The protocol name of a tunnel after a network's scope has accepted it. */
const TUNNEL = NETWORK_PROTOCOL + TUNNEL_PROTOCOL

type Factory = ReturnType<ReturnType<typeof yamux>>
/** Yamux's private handling of inbound streams. */
type Opened = { streams: Stream[]; onRemoteStream(stream: Stream): void }

/** Wraps the muxer with these limits. */
export function roomed(make: ReturnType<typeof yamux>): ReturnType<typeof yamux> {
  return () => {
    const factory = make()
    const create = factory.createStreamMuxer.bind(factory)
    factory.createStreamMuxer = (channel): ReturnType<Factory['createStreamMuxer']> => {
      const muxer = create(channel)
      const opened = muxer as unknown as Opened
      const take = opened.onRemoteStream.bind(muxer)
      opened.onRemoteStream = (stream) => {
        const isTaken = isRoom(opened.streams)
        // The muxer must track refused streams too.
        take(stream)
        if (!isTaken) stream.abort(new Error('too many streams'))
      }
      return muxer
    }
    return factory
  }
}

export function isRoom(streams: readonly Stream[]): boolean {
  if (streams.length < OTHER_STREAMS_MAX) return true
  const others = streams.filter(({ direction, protocol }) => direction === 'inbound' && protocol !== TUNNEL)
  return others.length < OTHER_STREAMS_MAX
}
