/**
 * How many streams a peer may open on a connection. Tunnels, which only members can open, are counted separately, so
 * their high limit does not benefit strangers.
 */
import type { Stream } from '@libp2p/interface'
import { NETWORK_PROTOCOL } from '../../../../protocols/membership/streams.ts'
import { TUNNEL_PROTOCOL, TUNNELS_PER_PEER_MAX } from '../../../../protocols/tunnel/tunnel.ts'

/** Over all protocols but tunnels. Each stream may hold what its handler has not read yet. */
const OTHER_STREAMS_MAX = 256
/** For the muxers, in each direction. */
export const STREAMS_MAX = OTHER_STREAMS_MAX + TUNNELS_PER_PEER_MAX
/** The protocol name of a tunnel after a network's scope has accepted it. */
const TUNNEL = NETWORK_PROTOCOL + TUNNEL_PROTOCOL

/** Whether a connection with these streams may accept another. */
export function hasRoomForStream(streams: readonly Pick<Stream, 'direction' | 'protocol'>[]): boolean {
  if (streams.length < OTHER_STREAMS_MAX) return true
  const others = streams.filter(({ direction, protocol }) => direction === 'inbound' && protocol !== TUNNEL)
  return others.length < OTHER_STREAMS_MAX
}
