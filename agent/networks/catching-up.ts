/**
 * The first seconds of a closed network after a start or a join, when this node may lack what the members have published. systemd queues clients
 * during a restart, so they ask just then, and they take "not found" as final.
 */
import { setTimeout as sleep } from 'node:timers/promises'

/** How long clients wait if no member connects. Resolvers give up after five seconds. */
const ALONE_MS_MAX = 4_000
/** How long they wait for the first sync with a member that has connected. */
const SYNC_MS_MAX = 10_000
/** The first sync may be with a member that lacks the others' offers, which then arrive within this time. */
const OFFERS_MS = 3_000
/** How often to look again for something that may yet be announced. */
export const RECHECK_MS = 100

type Progress = { hasSynced(): boolean; isConnected(): boolean }

export class CatchingUp {
  readonly #startedMs = performance.now()
  readonly #progress: Progress

  constructor(progress: Progress) {
    this.#progress = progress
  }

  get isUnderWay(): boolean {
    const elapsedMs = performance.now() - this.#startedMs
    if (elapsedMs >= SYNC_MS_MAX || this.#progress.hasSynced()) return false
    return elapsedMs < ALONE_MS_MAX || this.#progress.isConnected()
  }

  get expectsOffers(): boolean {
    return performance.now() - this.#startedMs < OFFERS_MS || this.isUnderWay
  }
}

/** The condition must end by itself, as those above do. Rejects when the signal fires, so that clients that have left hold nothing. */
export async function waitWhile(holds: () => boolean | undefined, signal: AbortSignal): Promise<void> {
  while (holds()) {
    await sleep(RECHECK_MS, undefined, { ref: false })
    signal.throwIfAborted()
  }
}
