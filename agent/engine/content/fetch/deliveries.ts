/**
 * Tracks whether members are still delivering. All streams to a member share one connection, so on a slow link a stream
 * can be silent for long while the others receive. The minimum rate therefore applies to a member's streams together.
 *
 * Only closed networks count: in the open network, each stream must keep its own deadlines.
 */
import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import { OPEN_NETWORK_ID } from '../publication-key.ts'

type Sender = { peerId: string; network: string }

export class Deliveries {
  readonly #pieceMs: number
  /** Peer id -> when the time that its bytes have earned runs out. */
  readonly #untilMs = new Map<string, number>()

  /** A piece's worth of bytes earns `pieceMs`, which is also the most that a member can save up. */
  constructor(pieceMs: number) {
    this.#pieceMs = pieceMs
  }

  received(sender: Sender, bytes: number): void {
    if (sender.network === OPEN_NETWORK_ID) return
    const now = performance.now()
    if (!this.#untilMs.has(sender.peerId))
      for (const [peerId, untilMs] of this.#untilMs) if (untilMs < now) this.#untilMs.delete(peerId)
    const earnedMs = this.graceMs(sender) + (this.#pieceMs * bytes) / PIECE_BYTES
    this.#untilMs.set(sender.peerId, now + Math.min(earnedMs, this.#pieceMs))
  }

  /** How much longer an overdue request to the peer may wait. */
  graceMs({ peerId, network }: Sender): number {
    return network === OPEN_NETWORK_ID ? 0 : Math.max(0, (this.#untilMs.get(peerId) ?? 0) - performance.now())
  }
}
