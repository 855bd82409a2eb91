/** Measures the event loop's time that a connection takes before it is open: for Noise, the hello and the choice of a muxer. */
import type { MessageStream } from '@libp2p/interface'
import { cpuMs } from './cpu-budget.ts'

/** One callback may deliver the input of several connections. Its time is counted once, for the first. */
let isMeasuring = false

export class SetupTime {
  readonly #done: (workedMs: number) => void
  #workedMs = 0
  #isOver = false

  /** Calls `done` when the connection has closed or `end` was called, unless it was waived. */
  constructor(raw: MessageStream, done: (workedMs: number) => void) {
    this.#done = done
    // A listener would consume input that is meant for the next one.
    const dispatch = raw.dispatchEvent.bind(raw)
    raw.dispatchEvent = (event) => {
      this.#measure()
      return dispatch(event)
    }
    raw.addEventListener('close', () => this.end(), { once: true })
    this.#measure()
  }

  end(): void {
    if (this.#isOver) return
    this.#isOver = true
    afterMicrotasks(() => this.#done(this.#workedMs))
  }

  waive(): void {
    this.#isOver = true
  }

  /** From now until the work that this event starts has to wait. */
  #measure(): void {
    if (this.#isOver || isMeasuring) return
    isMeasuring = true
    const startedMs = cpuMs()
    afterMicrotasks(() => {
      isMeasuring = false
      this.#workedMs += cpuMs() - startedMs
    })
  }
}

/** Node runs a tick that a microtask has queued only when no microtask is left. */
function afterMicrotasks(work: () => void): void {
  queueMicrotask(() => process.nextTick(work))
}
