/**
 * What reading a connection costs of the strangers' time (strangers-time.ts), and how QUIC is charged for it. TCP and
 * relayed connections are charged in patches/yamux-throttle.ts.
 */
import type { Stream } from '@libp2p/interface'
import { PIECES_PROTOCOL } from '../../../../protocols/pieces/exchange.ts'
import type { TimeSlice } from '../../../base/slices.ts'
import type { QuicMuxer } from '../transports/quic-muxer.ts'

/** Reading yields after this long: for one connection in its turn, and for all strangers together outside theirs. */
export const SLICE_MS_MAX = 5
/** Charged for each new stream, for what cannot be measured when it opens: its timers, its end and its garbage. */
export const STREAM_MS = 0.5
/** This much downloaded content makes a millisecond free. Reading it takes a tenth to half of that. */
export const REQUESTED_BYTES_PER_MS = 64 * 1024
/** Charged for each read of a QUIC stream, however small: a round trip through a native thread. */
const QUIC_READ_MS = 0.1

/** A connection's access to the strangers' time. */
export type Account = {
  isMember(): boolean
  /** Replaces the budget while the peer is a member. */
  own: TimeSlice
  /** Whether strangers have used up their budget, or their slice of this turn of the event loop. */
  isSpent(): boolean
  /** Charges `costMs` for work that has just taken `workedMs`. */
  spend(costMs: number, workedMs: number): void
  inTurn(work: () => void): void
}

/** Takes one new stream per turn, and charges for every read. The native code limits the input that waits. */
export function throttleQuic(muxer: QuicMuxer, account: Account): void {
  muxer.beforeDelivery = () => (account.isMember() ? account.own.turn() : undefined)
  muxer.afterRead = (sizeBytes, stream) => {
    if (account.isMember()) return undefined
    const bytesMs = sizeBytes / REQUESTED_BYTES_PER_MS
    account.spend(isDownload(stream) ? Math.max(0, QUIC_READ_MS - bytesMs) : QUIC_READ_MS + bytesMs / 2, 0)
    return account.isSpent() ? new Promise((resolve) => account.inTurn(resolve)) : undefined
  }
  muxer.turn = () => {
    if (account.isMember()) return account.own.turn()
    return new Promise((resolve) =>
      account.inTurn(() => {
        account.spend(STREAM_MS, 0)
        resolve()
      }),
    )
  }
}

/** A stranger can make this node open streams of other protocols, and then fill them with anything. */
export function isDownload({ direction, protocol }: Pick<Stream, 'direction' | 'protocol'>): boolean {
  return direction === 'outbound' && protocol === PIECES_PROTOCOL
}
