/**
 * What others' records in the open network may write to the disk, indexes included. Keys are free and gossip hides who sent a record first, so
 * all publishers share one large budget. A flood can spend that, so the publishers that come first (bounds.ts) also have reserves.
 *
 * Expiry and eviction cannot be refused. They overdraw the shared budget, which then stays spent for longer.
 */
import { hexOf } from '../../../protocols/hex.ts'
import type { Log } from '../../base/log.ts'
import { bytesWritten, UNMEASURED_BYTES, WriteBudget } from '../state/write-budget.ts'

const MIB = 1024 * 1024
/** Bytes per day. A record that arrives alone writes about 100 KB, and one in a sync far less. */
export const WRITTEN_MAX = { shared: 8_192 * MIB, reserve: 32 * MIB, allReserves: 2_048 * MIB } as const
/** Forgetting a reserve refills it, but `allReserves` still holds. */
const RESERVES_MAX = 4_096
const WARNING_MS_MIN = 3_600_000

type Init = {
  /** This node, and the members of a closed network. */
  isExempt: (publisher: Uint8Array) => boolean
  /** Whether it is a member or was of use. Those have a reserve each. */
  isKnown: (publisher: Uint8Array) => boolean
  /** The address range of a connected publisher. Each has a reserve. */
  groupOf: (publisher: Uint8Array) => string | undefined
  now: () => number
  log: Log
}

export class StrangersWrites {
  readonly #init: Init
  readonly #shared: WriteBudget
  /** Apart, so that strangers cannot spend what the known ones need. */
  readonly #allReserves: Record<'known' | 'connected', WriteBudget>
  readonly #reserves = new Map<string, WriteBudget>()
  /** Those that pay for the work under way. */
  readonly #paying = new Set<WriteBudget>()
  #warnedMs = Number.NEGATIVE_INFINITY

  constructor(init: Init) {
    this.#init = init
    this.#shared = new WriteBudget(WRITTEN_MAX.shared, init.now)
    const half = () => new WriteBudget(WRITTEN_MAX.allReserves / 2, init.now)
    this.#allReserves = { known: half(), connected: half() }
  }

  get usesReserves(): boolean {
    return this.#shared.isSpent
  }

  /** Whether a reserve pays for the transaction under way. */
  get isReservePaying(): boolean {
    return this.#paying.size > 0 && !this.#paying.has(this.#shared)
  }

  /** Whether more may be written for this publisher. Logs a warning now and then if not. */
  allows(publisher: Uint8Array): boolean {
    if (!this.#budgetsOf(publisher).some(({ isSpent }) => isSpent)) return true
    const { now, log } = this.#init
    if (Math.abs(now() - this.#warnedMs) >= WARNING_MS_MIN) {
      this.#warnedMs = now()
      log.warn({}, 'records.write_budget_spent')
    }
    return false
  }

  /** Call within `charge`, for each publisher on whose account it writes, once the signature has been checked. */
  involve(publisher: Uint8Array): void {
    for (const budget of this.#budgetsOf(publisher)) this.#paying.add(budget)
  }

  /** Runs a transaction. The shared budget pays for it unless a reserve was involved. */
  charge(commit: () => void): void {
    this.#paying.clear()
    const bytes = bytesWritten(commit) ?? (this.#paying.size > 0 ? UNMEASURED_BYTES : 0)
    for (const budget of this.#paying.size > 0 ? this.#paying : [this.#shared]) budget.spend(bytes)
    this.#paying.clear()
  }

  /** Runs a transaction on one publisher's account, if that is allowed. */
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

  #budgetsOf(publisher: Uint8Array): WriteBudget[] {
    if (this.#init.isExempt(publisher)) return []
    if (!this.#shared.isSpent) return [this.#shared]
    const isKnown = this.#init.isKnown(publisher)
    const name = isKnown ? hexOf(publisher) : this.#init.groupOf(publisher)
    if (name === undefined) return [this.#shared]
    if (this.#reserves.size >= RESERVES_MAX) this.#reserves.clear()
    const reserve = this.#reserves.get(name) ?? new WriteBudget(WRITTEN_MAX.reserve, this.#init.now)
    this.#reserves.set(name, reserve)
    return [reserve, this.#allReserves[isKnown ? 'known' : 'connected']]
  }
}
