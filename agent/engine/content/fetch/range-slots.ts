/**
 * A semaphore that address ranges share fairly. One range may use all slots while nobody else wants any. A free slot goes to the range that holds the
 * fewest, and a range that holds at least two more than a waiting one loses its newest.
 */
import { onAbort } from '../../../base/abort.ts'

type Claim = { range: string; onEvict: () => void; grant: () => void }

export class RangeSlots {
  readonly #count: number
  readonly #holders = new Set<Claim>()
  readonly #waiting = new Set<Claim>()

  constructor(count: number) {
    this.#count = count
  }

  /** Resolves with an idempotent release function. `onEvict` must stop the holder, whose slot has gone to another range. */
  async take(range: string, onEvict: () => void, signal: AbortSignal): Promise<() => void> {
    signal.throwIfAborted()
    const { promise, resolve, reject } = Promise.withResolvers<void>()
    const claim = { range, onEvict, grant: resolve }
    using _listening = onAbort(signal, () => this.#waiting.delete(claim) && reject(signal.reason))
    this.#waiting.add(claim)
    this.#share()
    await promise
    return () => {
      if (this.#holders.delete(claim)) this.#share()
    }
  }

  #share(): void {
    while (this.#waiting.size > 0) {
      const holders = [...this.#holders]
      const byRange = Map.groupBy(holders, ({ range }) => range)
      const held = ({ range }: Claim) => byRange.get(range)?.length ?? 0
      const next = this.#waiting.values().reduce((best, one) => (held(one) < held(best) ? one : best))
      if (holders.length >= this.#count) {
        const victim = holders.reduce((worst, one) => (held(one) >= held(worst) ? one : worst))
        if (held(victim) < held(next) + 2) return
        this.#holders.delete(victim)
        queueMicrotask(victim.onEvict)
      }
      this.#waiting.delete(next)
      this.#holders.add(next)
      next.grant()
    }
  }
}
