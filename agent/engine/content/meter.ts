/** Counts bytes, and tells their recent rate. It has no timer: counting costs a look at the clock. */

/** The rate covers between one and two of these. */
const WINDOW_MS = 2_000
/** After this long without a byte, the rate is zero. */
const IDLE_MS = 5_000
/** The first piece arrives in no time, which is not its rate. */
const SPAN_MS_MIN = 1_000

type Mark = { atMs: number; bytes: number }

export class Meter {
  #bytes = 0
  #lastMs = Number.NEGATIVE_INFINITY
  #older: Mark = { atMs: 0, bytes: 0 }
  #newer: Mark = this.#older

  get bytes(): number {
    return this.#bytes
  }

  add(bytes: number, nowMs: number): void {
    if (nowMs - this.#lastMs > IDLE_MS) {
      this.#newer = { atMs: nowMs, bytes: this.#bytes }
      this.#older = this.#newer
    }
    this.#bytes += bytes
    this.#lastMs = nowMs
    if (nowMs - this.#newer.atMs < WINDOW_MS) return
    this.#older = this.#newer
    this.#newer = { atMs: nowMs, bytes: this.#bytes }
  }

  bytesPerSecond(nowMs: number): number {
    if (nowMs - this.#lastMs > IDLE_MS) return 0
    return Math.round(((this.#bytes - this.#older.bytes) * 1_000) / Math.max(SPAN_MS_MIN, nowMs - this.#older.atMs))
  }
}
