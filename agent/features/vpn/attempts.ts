/** Something that is tried again, one attempt at a time, with pauses that double until it has succeeded. */
export class Attempts {
  readonly #pauses: { firstMs: number; longestMs: number }
  #count = 0
  #isRunning = false
  #endedMs = Number.NEGATIVE_INFINITY

  constructor(pauses: { firstMs: number; longestMs: number }) {
    this.#pauses = pauses
  }

  /** Does nothing unless an attempt is due. `attempt` handles its own errors. */
  start(attempt: () => Promise<void>): void {
    const { firstMs, longestMs } = this.#pauses
    const pauseMs = Math.min(firstMs * 2 ** Math.max(0, this.#count - 1), longestMs)
    if (this.#isRunning || performance.now() - this.#endedMs < pauseMs) return
    this.#isRunning = true
    this.#count++
    void attempt().finally(() => {
      this.#isRunning = false
      this.#endedMs = performance.now()
    })
  }

  succeeded(): void {
    this.#count = 0
  }
}
