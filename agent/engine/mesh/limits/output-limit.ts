/**
 * Applies `upload_rate` to everything that a stranger's streams send. The limit sits below the protocols, since most of
 * them have a small request with a large response.
 */
import type { Connection, Stream } from '@libp2p/interface'
import { PIECES_PROTOCOL } from '../../../../protocols/pieces/exchange.ts'
import { RELAY_GUEST_PROTOCOL } from '../../../../protocols/relay/exchange.ts'
import { onEveryStream } from '../patches/connection.ts'
import { interceptWrites } from '../patches/message-streams.ts'
import { closedSignal } from './closed-streams.ts'

/** Sent in one turn. All other streams wait until it is paid off. */
export const TURN_BYTES_MAX = 4 * 1024
/** Charged for each turn: the headers of IP, TCP, Noise and yamux. */
const FRAMING_BYTES = 100

export type OutputLimit = {
  appliesTo(peerId: string): boolean
  /** Resolves when `bytes` may be sent. Rejects only with the signal's reason. */
  turn(peerId: string, bytes: number, signal: AbortSignal): Promise<void>
  /** Whether this much of the open network's gossip may be passed on now, to any peer. If so, it is counted. */
  mayRelay(bytes: number): boolean
}

export function limitOutput(connection: Connection, limitOf: () => OutputLimit | undefined): void {
  const peerId = connection.remotePeer.toString()
  onEveryStream(connection, (stream) => limitStream(stream, peerId, limitOf))
}

function limitStream(stream: Stream, peerId: string, limitOf: () => OutputLimit | undefined): void {
  let allowedBytes = 0
  let isWaiting = false
  let closed: AbortSignal | undefined
  const wait = async (limit: OutputLimit, bytes: number) => {
    isWaiting = true
    closed ??= closedSignal(stream)
    await limit.turn(peerId, bytes + FRAMING_BYTES, closed)
    isWaiting = false
    allowedBytes = bytes
    stream.dispatchEvent(new Event('drain'))
  }
  interceptWrites(stream, (data, write) => {
    if (isWaiting) return { sentBytes: 0, canSendMore: false }
    const limit = limitOf()
    if (!limit?.appliesTo(peerId) || isExempt(stream)) return write(data)
    if (allowedBytes === 0) {
      wait(limit, Math.min(data.byteLength, TURN_BYTES_MAX - FRAMING_BYTES)).catch(() => undefined)
      return { sentBytes: 0, canSendMore: false }
    }
    const sent = write(data.sublist(0, Math.min(data.byteLength, allowedBytes)))
    allowedBytes -= sent.sentBytes
    return sent
  })
}

/** The piece server takes its own turns, a guest is about to be a member, and a proposal is this node's own choice. */
function isExempt({ protocol, direction }: Stream): boolean {
  return protocol === '' ? direction === 'outbound' : protocol === PIECES_PROTOCOL || protocol === RELAY_GUEST_PROTOCOL
}
