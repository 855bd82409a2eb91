/**
 * Paces work whose amount others decide, such as removing records that expire together. It runs in short slices, and in the open
 * network within a share of the CPU. The owner keeps the timer that continues it.
 */

import { setImmediate as nextTurn } from 'node:timers/promises'
import { Loop } from '../../base/loop.ts'
import { cpuMs } from '../../base/slices.ts'
import { CpuBudget } from '../mesh/limits/cpu-budget.ts'

/**
 * A step ends once its records add up to this size. The search index writes an entry for each word and prefix of a record, both to
 * add and to remove it, which takes up to 1 ms per KiB.
 */
export const STEP_BYTES = 16 * 1024
/** No step begins after this much CPU time. */
const SLICE_MS = 10
const OPEN_SHARE = 0.2
/** What `gradually` does before it returns: all there is in a small network, and a third of a second for the worst records. */
const AT_ONCE_MAX = 128
/** About 30 MB. */
const BACKLOG_MAX = 50_000
/** Work counts as busy for this long after it last used up its share. */
const BUSY_MS = 1_000

/** The open network's busy jobs, and until when. They split one share, so that none starves another. */
const busy = new Map<PacedWork, number>()

export class PacedWork {
  readonly #budget: CpuBudget
  readonly #isClosed: boolean

  constructor(isClosed: boolean, share = isClosed ? 1 : OPEN_SHARE) {
    this.#budget = new CpuBudget(share)
    this.#isClosed = isClosed
  }

  /** How long to wait before the next slice. */
  get waitMs(): number {
    return Math.ceil(this.#budget.waitMs)
  }

  /** Runs one slice, if the share allows it. `step` returns whether work may be left, and so does this. */
  run(step: () => boolean): boolean {
    if (this.waitMs > 0) return true
    const startedMs = cpuMs()
    try {
      while (step()) if (cpuMs() >= startedMs + SLICE_MS) return true
      return false
    } finally {
      this.#charge(cpuMs() - startedMs)
    }
  }

  #charge(ms: number): void {
    const now = performance.now()
    for (const [paced, untilMs] of busy) if (untilMs <= now || paced === this) busy.delete(paced)
    this.#budget.charge(this.#isClosed ? ms : ms * (busy.size + 1))
    if (!this.#isClosed && this.waitMs > 0) busy.set(this, now + this.waitMs + BUSY_MS)
  }
}

/** Work that others' records call for, outside the turn that is charged to them. Repeats of waiting work are merged, and any beyond the limit is dropped. */
export class Backlog implements Disposable {
  readonly #paced: PacedWork
  readonly #waiting = new Map<string, () => void>()
  readonly #loop = new Loop(() => {
    if (this.#paced.run(() => this.#step())) this.#later()
  })

  constructor(isClosed: boolean) {
    this.#paced = new PacedWork(isClosed)
  }

  add(key: string, work: () => void): void {
    if (this.#waiting.size < BACKLOG_MAX) this.#waiting.set(key, work)
    this.#later()
  }

  [Symbol.dispose](): void {
    this.#loop[Symbol.dispose]()
    this.#waiting.clear()
  }

  #later(): void {
    this.#loop.wake(this.#paced.waitMs)
  }

  #step(): boolean {
    for (const [key, work] of this.#waiting.entries().take(1)) {
      this.#waiting.delete(key)
      work()
    }
    return this.#waiting.size > 0
  }
}

/** Reads a record for each item, a slice in each turn of the event loop. Leaves out those for which `read` returns undefined. */
export async function readInTurns<T, R>(
  items: readonly T[],
  read: (item: T) => R | undefined | Promise<R | undefined>,
  signal: AbortSignal,
): Promise<R[]> {
  const all: R[] = []
  let endMs = performance.now() + SLICE_MS
  for (const item of items) {
    if (performance.now() >= endMs) {
      await nextTurn()
      signal.throwIfAborted()
      endMs = performance.now() + SLICE_MS
    }
    const one = await read(item)
    if (one !== undefined) all.push(one)
  }
  return all
}

/** Applies the first items at once, and the rest in the background, so that no store can delay the start. Returns a function that stops it. */
export function gradually<T>(items: Iterator<T>, apply: (item: T) => void): () => void {
  // It runs once, and may be a closed network's, so it does not share with strangers' work.
  const paced = new PacedWork(true, OPEN_SHARE)
  const step = () => {
    const next = items.next()
    if (!next.done) apply(next.value)
    return !next.done
  }
  const loop: Loop = new Loop(() => paced.run(step) && loop.wake(paced.waitMs))
  let count = 0
  while (count < AT_ONCE_MAX && step()) count++
  if (count === AT_ONCE_MAX) loop.wake()
  return () => loop[Symbol.dispose]()
}
