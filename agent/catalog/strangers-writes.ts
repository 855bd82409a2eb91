/**
 * What others' records in the open network may write to the disk, including their indexes and their removal. Keys are free, so publishers
 * share three budgets: those whose content this node has fetched, those that are connected, and the rest. A flood that others
 * pass on thus spends only the last.
 */
import type { Log } from '../log.ts'
import type { Database } from '../state/database.ts'
import { bytesWritten, WriteBudget } from '../state/write-budget.ts'

/** For each budget: about 10,000 records that arrive one by one, and several times as many in a sync. */
const RECORDS_WRITTEN_BYTES_PER_DAY_MAX = 1024 * 1024 * 1024
const WARNING_MS_MIN = 3_600_000

type Standing = 'used' | 'connected' | 'other'
type Init = {
  db: Database
  /** Undefined for publishers that have no limit: this node, and members. */
  standingOf: (publisher: Uint8Array) => Standing | undefined
  now: () => number
  log: Log
}

export class StrangersWrites {
  readonly #init: Init
  readonly #budgets: Record<Standing, WriteBudget>
  readonly #involved = new Set<Standing>()
  #warnedMs = Number.NEGATIVE_INFINITY

  constructor(init: Init) {
    this.#init = init
    const budget = () => new WriteBudget(RECORDS_WRITTEN_BYTES_PER_DAY_MAX, init.now)
    this.#budgets = { used: budget(), connected: budget(), other: budget() }
  }

  /** Whether more may be written for this publisher. Logs a warning now and then if not. */
  allows(publisher: Uint8Array): boolean {
    const { standingOf, now, log } = this.#init
    const standing = standingOf(publisher)
    if (standing === undefined || !this.#budgets[standing].isSpent) return true
    if (Math.abs(now() - this.#warnedMs) >= WARNING_MS_MIN) {
      this.#warnedMs = now()
      log.warn({ publishers: standing }, 'records.write_budget_spent')
    }
    return false
  }

  /** Call within `charge`, for each publisher on whose account the transaction writes. */
  involve(publisher: Uint8Array): void {
    const standing = this.#init.standingOf(publisher)
    if (standing !== undefined) this.#involved.add(standing)
  }

  /** Runs one transaction. Each budget that is involved pays in full, or a sender could shift the cost to one that is spent anyway. */
  charge(commit: () => void): void {
    this.#involved.clear()
    const bytes = bytesWritten(this.#init.db, commit)
    for (const standing of this.#involved) this.#budgets[standing].spend(bytes)
  }
}
