/** A share of the event loop's CPU time, for input from strangers that does not arrive on their own streams (see strangers-time.ts for those). */

import { cpuMs } from '../../../base/slices.ts'
import { TokenBucket } from '../../../base/token-bucket.ts'

/** Honest input comes in bursts, as when many nodes start. */
const BURST_MS = 300

export class CpuBudget {
  /** A token is a millisecond of CPU time. */
  readonly #bucket: TokenBucket

  /** @param share from 0 to 1 */
  constructor(share: number) {
    this.#bucket = new TokenBucket({ burst: BURST_MS, everyMs: 1 / share })
  }

  /** How long until more work is allowed; 0 if it is allowed now. */
  get waitMs(): number {
    return this.#bucket.waitMs()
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
    this.#bucket.take(ms)
  }
}
