/** A share of the event loop's CPU time, for input from strangers that does not arrive on their own streams (see strangers-time.ts for those). */

import { cpuMs } from '../../../base/slices.ts'

/** Honest input comes in bursts, as when many nodes start. */
const BURST_MS = 300

export class CpuBudget {
  readonly #share: number
  /** When all work so far will have been paid for. */
  #paidMs = 0

  /** @param share from 0 to 1 */
  constructor(share: number) {
    this.#share = share
  }

  /** How long until more work is allowed; 0 if it is allowed now. */
  get waitMs(): number {
    return Math.max(0, this.#paidMs - performance.now() - BURST_MS / this.#share)
  }

  /** Runs synchronous work and charges for it, even if it throws. */
  spend<T>(work: () => T): T {
    const startedMs = cpuMs()
    try {
      return work()
    } finally {
      this.charge(cpuMs() - startedMs)
    }
  }

  /** Charges CPU time, such as an estimate for asynchronous work. */
  charge(ms: number): void {
    this.#paidMs = Math.max(this.#paidMs, performance.now()) + ms / this.#share
  }
}
