/**
 * The first seconds of a closed network after a start or a join, when this node may lack what the members have published. systemd queues clients
 * during a restart, so they ask just then, and they take "not found" as final.
 */

/** How long clients wait if no member connects. Resolvers give up after five seconds. */
const ALONE_MS_MAX = 4_000
/** How long they wait for the first sync with a member that has connected. */
const SYNC_MS_MAX = 10_000
/** The first sync may be with a member that lacks the others' offers, which then arrive within this time. */
const OFFERS_MS = 3_000
/** How often to look again for something that may yet be announced. */
const RECHECK_MS = 100
/** For all waiters together each time, or thousands of them would starve the sync that they wait for. */
const RECHECKING_MS_MAX = 5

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

/** Each says whether it goes on waiting. The one that has not been asked for longest comes first. */
const waiters = new Set<() => boolean>()

/** The condition must end by itself, as those above do. Rejects when the signal fires, so that clients that have left hold nothing. */
export async function waitWhile(holds: () => boolean | undefined, signal?: AbortSignal): Promise<void> {
  if (!holds()) return
  if (waiters.size === 0) setTimeout(recheck, RECHECK_MS).unref()
  await new Promise<void>((resolve, reject) => {
    waiters.add(() => {
      try {
        signal?.throwIfAborted()
        if (holds()) return true
        resolve()
      } catch (error) {
        reject(error)
      }
      return false
    })
  })
}

function recheck(): void {
  const untilMs = performance.now() + RECHECKING_MS_MAX
  for (const waiter of waiters.values().take(waiters.size)) {
    waiters.delete(waiter)
    if (waiter()) waiters.add(waiter)
    if (performance.now() >= untilMs) break
  }
  if (waiters.size > 0) setTimeout(recheck, RECHECK_MS).unref()
}
