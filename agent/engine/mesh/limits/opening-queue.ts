/**
 * Limits how many tunnels are opened to a peer at once, and queues the rest in order. libp2p refuses streams above a
 * per-protocol limit on both ends, and all streams of a network share one protocol until their header is read. Without
 * the queue, a third of a hundred simultaneous connections would fail.
 */
import { onAbort } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'

/**
 * Half of what both ends allow (network-streams.ts, HEADERS_MAX): other streams need room, and the other end may be
 * late in reading headers.
 */
const AT_ONCE_MAX = 32
/** Per peer; a member may not have more tunnels open anyway. */
const WAITING_MAX = 2_048

type Peer = { opening: number; waiting: Set<() => void> }

export class OpeningQueue {
  readonly #peers = new Map<string, Peer>()

  /** Runs `open` when it is its turn. @throws {AgentError} `limit`; the signal's reason; whatever `open` throws */
  async inTurn<T>(peerId: string, signal: AbortSignal, open: () => Promise<T>): Promise<T> {
    const peer = this.#peers.get(peerId) ?? { opening: 0, waiting: new Set() }
    this.#peers.set(peerId, peer)
    if (peer.opening < AT_ONCE_MAX) peer.opening++
    else await turnOf(peer, signal)
    try {
      return await open()
    } finally {
      const [next] = peer.waiting
      if (next !== undefined) {
        // Hand the slot to the longest waiter.
        peer.waiting.delete(next)
        next()
      } else if (--peer.opening === 0) this.#peers.delete(peerId)
    }
  }
}

/** Resolves when a slot is handed to the caller. */
async function turnOf({ waiting }: Peer, signal: AbortSignal): Promise<void> {
  if (waiting.size >= WAITING_MAX)
    throw new AgentError('limit', 'too many streams are waiting to be opened to one member')
  const { promise, resolve, reject } = Promise.withResolvers<void>()
  waiting.add(resolve)
  using _listening = onAbort(signal, () => {
    waiting.delete(resolve)
    reject(signal.reason)
  })
  await promise
}
