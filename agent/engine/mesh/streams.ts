/** Streams to and from peers, by protocol. The host offers them for all peers, and a network's scope for its members only. */
import type { Stream } from '@libp2p/interface'
import type { HandleOptions } from './limits/served-streams.ts'

export type StreamHandler = (stream: Stream, peerId: string) => Promise<void> | void

export type Streams = {
  /** Peer ids of the peers that are connected now. */
  connected(): string[]
  openStream(peerId: string, protocol: string, signal: AbortSignal): Promise<Stream>
  handle(protocol: string, handler: StreamHandler, options: HandleOptions): Promise<void>
  unhandle(protocol: string): Promise<void>
}
