/** Cuts work into slices, so that whoever decides how much there is cannot block the event loop. */
import { setImmediate as nextTurn } from 'node:timers/promises'

/** No step begins after this much time. Short, because another request needs several turns. */
const SLICE_MS = 5

export async function eachInSlices<T>(
  items: Iterable<T>,
  step: (item: T) => void,
  signal?: AbortSignal,
): Promise<void> {
  let endMs = performance.now() + SLICE_MS
  for (const item of items) {
    if (performance.now() >= endMs) {
      await nextTurn()
      signal?.throwIfAborted()
      endMs = performance.now() + SLICE_MS
    }
    step(item)
  }
}

/**
 * One party's slice of each turn of the event loop. Its work starts at once while the slice lasts, and otherwise waits in order for a later turn.
 * Nothing rests, so a party that is alone gets all the time there is. Callers bound the queue: each stream or connection waits for one thing at a time.
 */
export class TimeSlice {
  readonly #waiting: (() => void)[] = []
  #endMs: number | undefined
  #isServing = false

  /** Whether work must wait. The first call in a turn starts the slice. */
  isSpent(): boolean {
    if (this.#endMs === undefined) void this.#serve()
    return performance.now() >= (this.#endMs ?? 0) || (this.#waiting.length > 0 && !this.#isServing)
  }

  /** Queues work, which must not throw. */
  later(work: () => void): void {
    if (this.#endMs === undefined) void this.#serve()
    this.#waiting.push(work)
  }

  /** Resolves when work may start; undefined if it may start now. */
  turn(): Promise<void> | undefined {
    return this.isSpent() ? new Promise((resolve) => this.later(resolve)) : undefined
  }

  async #serve(): Promise<void> {
    this.#endMs = performance.now() + SLICE_MS
    do {
      await nextTurn()
      this.#endMs = performance.now() + SLICE_MS
      this.#isServing = true
      for (let left = this.#waiting.length; left > 0 && performance.now() < this.#endMs; left--) {
        this.#waiting.shift()?.()
        // A tick comes after all pending promises, so the clock then shows what the work has cost.
        await new Promise((resolve) => process.nextTick(resolve))
      }
      this.#isServing = false
    } while (this.#waiting.length > 0)
    this.#endMs = undefined
  }
}

/** The event loop's CPU time. On a busy machine, elapsed time would also charge peers for whatever other programs did meanwhile. */
export function cpuMs(): number {
  // Linux updates a thread's time only every few milliseconds, which misses most of a short burst. Asking for the process's time updates it.
  process.cpuUsage()
  const { user, system } = process.threadCpuUsage()
  return (user + system) / 1_000
}
