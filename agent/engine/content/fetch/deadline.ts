/** An idle timeout: a signal that fires after a period without activity, or with its parent. Resetting it only refreshes a timer. */

import { WireError } from '../../../../protocols/error.ts'
import { onAbort } from '../../../base/abort.ts'

/** Ends a request that is stuck while its peer serves others. At the minimum rate, a piece for each of a peer's streams takes less. */
const GRACE_MS_MAX = 5 * 60_000

/** Called when time is up. Returns how many milliseconds to wait before it is called again, or 0 to time out. */
export type Grace = () => number

export class Deadline implements Disposable {
  readonly #controller = new AbortController()
  readonly #listening: Disposable
  readonly #grace: Grace | undefined
  #timer: NodeJS.Timeout
  #overtime: NodeJS.Timeout | undefined
  #held = 0
  #isLate = false

  constructor(quietMs: number, parent: AbortSignal, grace?: Grace) {
    this.#grace = grace
    this.#timer = this.#timerOf(quietMs)
    this.#listening = onAbort(parent, () => this.#controller.abort(parent.reason))
  }

  get signal(): AbortSignal {
    return this.#controller.signal
  }

  /** Whether it timed out. */
  get isLate(): boolean {
    return this.#isLate
  }

  /** Resets the timer after activity. */
  wind(): void {
    clearTimeout(this.#overtime)
    this.#timer.refresh()
  }

  /** Fires the signal now. */
  abort(reason: Error): void {
    this.#controller.abort(reason)
  }

  /** Restarts with a new timeout. */
  allow(quietMs: number): void {
    clearTimeout(this.#overtime)
    clearTimeout(this.#timer)
    this.#timer = this.#timerOf(quietMs)
  }

  /** Suspends the timeout during local work, which is not the peer's delay. */
  async hold<T>(work: Promise<T>): Promise<T> {
    this.#held++
    try {
      return await work
    } finally {
      this.#held--
      this.wind()
    }
  }

  [Symbol.dispose](): void {
    clearTimeout(this.#overtime)
    clearTimeout(this.#timer)
    this.#listening[Symbol.dispose]()
  }

  #timerOf(quietMs: number): NodeJS.Timeout {
    return setTimeout(() => this.#expire(quietMs, 0), quietMs)
  }

  #expire(quietMs: number, overMs: number): void {
    if (this.#held > 0) {
      this.wind()
      return
    }
    const moreMs = Math.min(Math.floor(this.#grace?.() ?? 0), GRACE_MS_MAX - overMs)
    if (moreMs > 0) {
      this.#overtime = setTimeout(() => this.#expire(quietMs, overMs + moreMs), moreMs)
      return
    }
    this.#isLate = true
    this.#controller.abort(new WireError('timeout', `no data received for ${Math.ceil((quietMs + overMs) / 1000)} s`))
  }
}
