/**
 * The strangers' budget of disk writes: what their records in the open network may write, indexes included. Keys are
 * free and gossip hides who sent a record first, so all strangers share one budget. Members are never refused.
 *
 * Expiry and eviction cannot be refused either. They overdraw the budget, which then stays spent for longer.
 */
import type { Log } from '../../base/log.ts'
import { bytesWritten, UNMEASURED_BYTES, WriteBudget } from '../state/write-budget.ts'

/** A record that arrives alone writes about 100 KB, and one in a sync far less. */
export const WRITTEN_MAX = { bytesPerDay: 8 * 1024 ** 3 }
const WARNING_MS_MIN = 3_600_000

type Init = {
  /** This node, and the members of its closed networks. */
  isExempt: (publisher: Uint8Array) => boolean
  now: () => number
  log: Log
}

export class StrangersWrites {
  readonly #init: Init
  readonly #budget: WriteBudget
  /** Whether the transaction under way writes for a stranger. */
  #isInvolved = false
  #warnedMs = Number.NEGATIVE_INFINITY

  constructor(init: Init) {
    this.#init = init
    this.#budget = new WriteBudget(WRITTEN_MAX.bytesPerDay, init.now)
  }

  /** Whether more may be written for this publisher. Logs a warning now and then if not. */
  allows(publisher: Uint8Array): boolean {
    const { isExempt, now, log } = this.#init
    if (!this.#budget.isSpent || isExempt(publisher)) return true
    if (Math.abs(now() - this.#warnedMs) >= WARNING_MS_MIN) {
      this.#warnedMs = now()
      log.warn({}, 'records.write_budget_spent')
    }
    return false
  }

  /** Call within `charge` before writing for a publisher. It matters only where the kernel counts no writes. */
  involve(publisher: Uint8Array): void {
    this.#isInvolved ||= !this.#init.isExempt(publisher)
  }

  /** Runs a transaction, and charges for what it writes. */
  charge(commit: () => void): void {
    this.#isInvolved = false
    this.#budget.spend(bytesWritten(commit) ?? (this.#isInvolved ? UNMEASURED_BYTES : 0))
  }

  /** Runs a transaction for one publisher, if that is allowed. */
  attempt<Result>(publisher: Uint8Array, commit: () => Result): Result | undefined {
    if (this.#init.isExempt(publisher)) return commit()
    let result: Result | undefined
    if (this.allows(publisher))
      this.charge(() => {
        this.involve(publisher)
        result = commit()
      })
    return result
  }
}
