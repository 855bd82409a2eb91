/**
 * Limits what strangers can make this node write to a database, to spare SD cards. Changing one small row rewrites a page of its table
 * and of each index, hundreds of times its size, so the pages are counted and not the rows.
 *
 * A budget starts with a day's worth, and refills steadily up to that. Work is charged afterwards, so it can overdraw the budget, which
 * then stays spent until the debt is repaid.
 */
import { closeSync, openSync, readSync } from 'node:fs'
import type { Database } from './database.ts'

const DAY_MS = 24 * 3_600_000
/** A page is written to the log with a header, and at most once more by a checkpoint. */
const PAGE_WRITTEN_BYTES = 2 * 4_096 + 24
/** Charged for a commit that cannot be measured: about what a batch of records takes. */
const UNMEASURED_BYTES = 1024 * 1024
/** In the header of the log. */
const SALT_AT = 16

export class WriteBudget {
  readonly #bytesPerDay: number
  readonly #now: () => number
  #leftBytes: number
  #refilledMs: number

  constructor(bytesPerDay: number, now: () => number = Date.now) {
    this.#bytesPerDay = bytesPerDay
    this.#now = now
    this.#leftBytes = bytesPerDay
    this.#refilledMs = now()
  }

  get isSpent(): boolean {
    this.#refill()
    return this.#leftBytes <= 0
  }

  spend(bytes: number): void {
    this.#refill()
    this.#leftBytes -= bytes
  }

  /** Runs `work` and charges for it, or skips it if the budget is spent. */
  attempt(db: Database, work: () => void): void {
    if (!this.isSpent) this.spend(bytesWritten(db, work))
  }

  #refill(): void {
    const nowMs = this.#now()
    const days = Math.max(0, nowMs - this.#refilledMs) / DAY_MS
    this.#leftBytes = Math.min(this.#bytesPerDay, this.#leftBytes + days * this.#bytesPerDay)
    this.#refilledMs = nowMs
  }
}

/** Runs `work`, which must commit at most once, and returns how much that writes to the disk. Call it outside a transaction. */
export function bytesWritten(db: Database, work: () => void): number {
  const before = endOfLog(db)
  work()
  const after = endOfLog(db)
  if (!before || !after) return UNMEASURED_BYTES
  return PAGE_WRITTEN_BYTES * (after.pages - (after.salt === before.salt ? before.pages : 0))
}

/** The salt changes whenever the log starts again: https://sqlite.org/fileformat.html#wal_file_format. Undefined if it cannot be read now. */
function endOfLog(db: Database): { pages: number; salt: bigint } | undefined {
  const path = db.location()
  if (path === null) return { pages: 0, salt: 0n }
  let fd: number | undefined
  try {
    // NOOP only reports the length of the log.
    const { log } = db.prepare('PRAGMA main.wal_checkpoint(NOOP)').get() as { log: number }
    const salt = Buffer.alloc(8)
    fd = openSync(`${path}-wal`, 'r')
    readSync(fd, salt, { position: SALT_AT })
    return log < 0 ? undefined : { pages: log, salt: salt.readBigUInt64BE() }
  } catch {
    // A query is still being iterated, or no file can be opened. Neither is a reason to fail the write.
    return undefined
  } finally {
    if (fd !== undefined) closeSync(fd)
  }
}
