/**
 * Tells for which peers the link is the limit, so that compressing pieces pays.
 *
 * Only time in which this thread is idle counts as waiting for the link. A machine that is short of CPU time therefore
 * does not compress, and one that becomes so by compressing sends some pieces as they are.
 */
import { performance } from 'node:perf_hooks'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'

/** 200 Mbit/s. Above that, compressing takes about as long as it saves. */
const FAST_BYTES_PER_MS = 25_000
/** A link is slow once it is `slow` behind that rate. The `max` is made up by a few megabytes on a fast link. */
const BEHIND_MS = { slow: 30, max: 200 }
const PEERS_MAX = 1_024

type Link = { writes: number; sinceMs: number; behindMs: number }

export class SlowLinks {
  readonly #links = new BoundedMap<string, Link>(PEERS_MAX)
  readonly #idleMs: () => number

  constructor(idleMs = () => performance.nodeTiming.idleTime) {
    this.#idleMs = idleMs
  }

  isSlow(peerId: string): boolean {
    return (this.#links.get(peerId)?.behindMs ?? 0) >= BEHIND_MS.slow
  }

  /** Times a write that waits for the link. Concurrent writes to a peer count their waiting once. */
  async measure(peerId: string, sizeBytes: number, write: () => Promise<void>): Promise<void> {
    const link = this.#links.get(peerId) ?? { writes: 0, sinceMs: 0, behindMs: 0 }
    this.#links.set(peerId, link)
    if (link.writes++ === 0) link.sinceMs = this.#idleMs()
    try {
      await write()
    } finally {
      const nowMs = this.#idleMs()
      const behindMs = link.behindMs + nowMs - link.sinceMs - sizeBytes / FAST_BYTES_PER_MS
      link.behindMs = Math.min(BEHIND_MS.max, Math.max(0, behindMs))
      link.sinceMs = nowMs
      link.writes--
    }
  }
}
