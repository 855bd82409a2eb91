/** Something that is tried again, one attempt at a time, with pauses that double until it has succeeded. */
import { type Backoff, backoffMs } from '../../base/loop.ts'

export class Attempts {
  readonly #pauses: Backoff
  #count = 0
  #isRunning = false
  #endedMs = Number.NEGATIVE_INFINITY

  constructor(pauses: Backoff) {
    this.#pauses = pauses
  }

  /** Does nothing unless an attempt is due. `attempt` handles its own errors. */
  start(attempt: () => Promise<void>): void {
    if (this.#isRunning || performance.now() - this.#endedMs < backoffMs(this.#pauses, this.#count)) return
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
