/**
 * Remembers which snapshot had a volume's writes at each recent moment, so that its writer can tell the other members what a copy must contain
 * before failover may use it. Times are on the writer's monotonic clock.
 */

/** Failover gives up this much of what was written, at most. A copy in stream files is up to 33 seconds old when all is well. */
const BEHIND_MS_MAX = 45_000

export class Progress {
  readonly #sinceMs: number
  /** Oldest first. Each snapshot has all that was written before `untilMs`. */
  #saved: { snapshot: string; untilMs: number }[] = []

  constructor(nowMs: number) {
    this.#sinceMs = nowMs
  }

  saved(snapshot: string, untilMs: number): void {
    this.#saved.push({ snapshot, untilMs })
  }

  /**
   * The first snapshot with all that is older than BEHIND_MS_MAX. If snapshots have failed for that long, it is `next`, which no copy can have.
   * Undefined until this writer has run for that long.
   */
  required(nowMs: number, next: () => string): string | undefined {
    const limitMs = nowMs - BEHIND_MS_MAX
    if (limitMs < this.#sinceMs) return undefined
    this.#saved = this.#saved.filter(({ untilMs }) => untilMs >= limitMs)
    return this.#saved[0]?.snapshot ?? next()
  }
}
