/**
 * Limits how many tunnels are opened to a peer at once, and queues the rest in order. libp2p refuses streams above a
 * per-protocol limit on both ends, and all streams of a network share one protocol until their header is read. Without
 * the queue, a third of a hundred simultaneous connections would fail.
 */

import { AgentError } from '../../../base/error.ts'
import { SlotsByPeer } from '../../../base/slots.ts'

/**
 * Half of what both ends allow (network-streams.ts, HEADERS_MAX): other streams need room, and the other end may be
 * late in reading headers.
 */
const AT_ONCE_MAX = 32
/** Per peer; a member may not have more tunnels open anyway. */
const WAITING_MAX = 2_048

export class OpeningQueue {
  readonly #slots = new SlotsByPeer(AT_ONCE_MAX)

  /** Runs `open` when it is its turn. @throws {AgentError} `limit`; the signal's reason; whatever `open` throws */
  async inTurn<T>(peerId: string, signal: AbortSignal, open: () => Promise<T>): Promise<T> {
    if (this.#slots.demand(peerId) >= AT_ONCE_MAX + WAITING_MAX)
      throw new AgentError('limit', 'too many streams are waiting to be opened to one member')
    using held = new DisposableStack()
    held.defer(await this.#slots.take(peerId, signal))
    return await open()
  }
}
