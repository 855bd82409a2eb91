/** HTTP connections on members' streams, for the API and for restic. */
import type { Stream } from '@libp2p/interface'
import { CreditStream } from '../../engine/tunnels/credit-stream.ts'
import { TunnelStream } from '../../engine/tunnels/tunnel-stream.ts'

/** What the other end may send ahead on one stream. */
const WINDOW_BYTES = 1024 * 1024

/** The HTTP connection that a stream of the protocol carries, at either end. */
export function connectionOn(stream: Stream): CreditStream {
  const tunnel = new TunnelStream(stream)
  tunnel.begin()
  const connection = new CreditStream(tunnel)
  connection.shareWindow(() => WINDOW_BYTES)
  return connection
}
