/**
 * A rate limit with a burst. Each key has its own tokens; a caller with one limit leaves the key out.
 *
 * Taking never fails and may run up a debt, so work whose cost is known only afterwards can be charged too. A key is
 * forgotten once its tokens are all back, which bounds the memory by the rate at which callers take.
 */

/** At most `burst` tokens are saved up, and one comes back after each `everyMs`. */
export type Rate = { readonly burst: number; readonly everyMs: number }

export class TokenBucket {
  readonly #rate: Rate
  readonly #now: () => number
  /** When each key has all its tokens back. */
  readonly #fullMs = new Map<string, number>()

  constructor(rate: Rate, now = () => performance.now()) {
    this.#rate = rate
    this.#now = now
  }

  /** Negative while the key is in debt. */
  tokens(key = ''): number {
    return this.#rate.burst - this.#untilFullMs(key) / this.#rate.everyMs
  }

  /** How long until the key is out of debt; 0 if it has none. */
  waitMs(key = ''): number {
    return Math.max(0, this.#untilFullMs(key) - this.#rate.burst * this.#rate.everyMs)
  }

  take(count: number, key = ''): void {
    const nowMs = this.#now()
    if (!this.#fullMs.has(key))
      for (const [other, fullMs] of this.#fullMs) if (fullMs <= nowMs) this.#fullMs.delete(other)
    this.#fullMs.set(key, Math.max(this.#fullMs.get(key) ?? nowMs, nowMs) + count * this.#rate.everyMs)
  }

  #untilFullMs(key: string): number {
    const fullMs = this.#fullMs.get(key)
    return fullMs === undefined ? 0 : Math.max(0, fullMs - this.#now())
  }
}
