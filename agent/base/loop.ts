/**
 * Background work that repeats, retries and stops. Rounds never overlap, and none starts after disposal.
 *
 * A round that throws crashes the process unless the loop has `retry`: such an error is a bug.
 */

/** Pauses that double from `firstMs` up to `longestMs`. */
export type Backoff = { readonly firstMs: number; readonly longestMs: number }

/** The signal fires when the loop is disposed. If the round returns a promise, the loop waits for it. */
type Round = (signal: AbortSignal) => unknown

type LoopOptions = {
  /** The pause after a round. Without it, rounds run only after `wake`. */
  everyMs?: number
  /** Reports a failed round, and tries again after a growing pause instead of `everyMs`. */
  retry?: Backoff & { onError(error: unknown): void }
  /** Whether a waiting loop keeps the process running. */
  keepsAlive?: boolean
}

/** The pause after this many failures in a row, counted from 1. */
export function backoffMs({ firstMs, longestMs }: Backoff, failures: number): number {
  return Math.min(firstMs * 2 ** Math.max(0, failures - 1), longestMs)
}

/** Runs a round after each pause of `ms`, until the loop is disposed. */
export function every(ms: number, round: Round): Loop {
  return new Loop(round, { everyMs: ms })
}

export class Loop implements Disposable, AsyncDisposable {
  readonly #round: Round
  readonly #options: LoopOptions
  /** Made for the first round, since most loops that belong to a connection end before that. */
  #stopping: AbortController | undefined
  #timer: NodeJS.Timeout | undefined
  /** When the next round starts, by `performance.now()`. */
  #dueMs = Number.POSITIVE_INFINITY
  #isRunning = false
  #isStopped = false
  #running: Promise<void> | undefined
  #failures = 0

  constructor(round: Round, options: LoopOptions = {}) {
    this.#round = round
    this.#options = options
    if (options.everyMs !== undefined) this.wake(options.everyMs)
  }

  /** Starts the next round in `ms` at the latest, or after the round that is running. A round may call this. */
  wake(ms = 0): this {
    const dueMs = performance.now() + ms
    if (dueMs >= this.#dueMs) return this
    this.#dueMs = dueMs
    this.#arm(ms)
    return this
  }

  /** Forgets the planned round. A running round goes on. */
  cancel(): this {
    clearTimeout(this.#timer)
    this.#dueMs = Number.POSITIVE_INFINITY
    return this
  }

  [Symbol.dispose](): void {
    this.#isStopped = true
    this.cancel().#stopping?.abort()
  }

  /** Also waits for the running round. */
  async [Symbol.asyncDispose](): Promise<void> {
    this[Symbol.dispose]()
    await this.#running
  }

  #arm(ms: number): void {
    if (this.#isRunning || this.#isStopped) return
    clearTimeout(this.#timer)
    this.#timer = setTimeout(() => this.#run(), ms)
    if (!this.#options.keepsAlive) this.#timer.unref()
  }

  #run(): void {
    this.#dueMs = Number.POSITIVE_INFINITY
    this.#isRunning = true
    this.#stopping ??= new AbortController()
    let result: unknown
    try {
      result = this.#round(this.#stopping.signal)
    } catch (error) {
      this.#failed(error)
      return
    }
    if (result instanceof Promise)
      this.#running = result.then(
        () => this.#succeeded(),
        (error: unknown) => this.#failed(error),
      )
    else this.#succeeded()
  }

  #succeeded(): void {
    this.#failures = 0
    this.#ended(this.#options.everyMs)
  }

  #failed(error: unknown): void {
    if (this.#isStopped) return
    const { retry } = this.#options
    if (retry === undefined) throw error
    retry.onError(error)
    this.#ended(backoffMs(retry, ++this.#failures))
  }

  #ended(pauseMs = Number.POSITIVE_INFINITY): void {
    this.#isRunning = false
    const now = performance.now()
    const waitMs = Math.max(0, Math.min(pauseMs, this.#dueMs - now))
    this.#dueMs = now + waitMs
    if (Number.isFinite(waitMs)) this.#arm(waitMs)
  }
}
