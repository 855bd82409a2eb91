/**
 * Limits the gossip that is still processed after its stream has closed. A peer that publishes and leaves at once
 * should be heard, but the limits on streams, connections and buffers count only what is open.
 */
import type { Stream } from '@libp2p/interface'
import { onClosed } from './closed-streams.ts'

/**
 * For all closed streams together: two of the largest RPCs. Above either limit the fullest is dropped, so a few records
 * outlast a flood.
 */
export const BACKLOG_BYTES_MAX = 8 * 1024 * 1024
export const BACKLOGS_MAX = 64
/** Enough for a few records on a busy node, and for thousands on an idle one. */
export const BACKLOG_MS_MAX = 10_000

type Backlog = { sizeBytes(): number; drop(): void }

export class GossipBacklogs {
  readonly #all = new Set<Backlog>()

  /**
   * The signal fires when the rest of the stream's input must be dropped. Dispose of the result when the work has
   * ended.
   */
  watch(stream: Stream, sizeBytes: () => number): Disposable & { signal: AbortSignal } {
    const dropped = new AbortController()
    let timer: NodeJS.Timeout | undefined
    const drop = () => {
      clearTimeout(timer)
      this.#all.delete(backlog)
      dropped.abort(new Error('the stream has closed'))
    }
    const backlog = { sizeBytes, drop }
    onClosed(stream, () => {
      if (dropped.signal.aborted) return
      timer = setTimeout(drop, BACKLOG_MS_MAX).unref()
      this.#all.add(backlog)
      this.#makeRoom()
    })
    return { signal: dropped.signal, [Symbol.dispose]: drop }
  }

  #makeRoom(): void {
    const fullestFirst = [...this.#all].sort((a, b) => b.sizeBytes() - a.sizeBytes())
    let totalBytes = fullestFirst.reduce((total, one) => total + one.sizeBytes(), 0)
    for (const one of fullestFirst) {
      if (totalBytes <= BACKLOG_BYTES_MAX && this.#all.size <= BACKLOGS_MAX) return
      totalBytes -= one.sizeBytes()
      one.drop()
    }
  }
}
