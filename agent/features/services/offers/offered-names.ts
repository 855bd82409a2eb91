/**
 * The names of services that members have offered lately. A member's name hides another's service of that name, so a new member must not choose
 * one, even while the service's machine is off or this agent has just started.
 */
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import { SERVICE_KIND } from '../../../../protocols/service/service.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import type { Change, Records } from '../../../engine/catalog/records.ts'
import { type Database, migrate, transaction } from '../../../engine/state/database.ts'

const DAY_MS = 24 * 3_600_000
const KEPT_DAYS_MAX = 90
/** Per network. The member that has offered the most names loses its oldest. */
export const OFFERED_NAMES_MAX = 4_096
/** Making room reads the whole table, so it makes more than is needed. */
const TRIMMED_AT_ONCE = 256

const STEPS = [
  `CREATE TABLE offered_names (name TEXT NOT NULL, key TEXT NOT NULL, day INTEGER NOT NULL, UNIQUE (name, key)) STRICT;
   CREATE INDEX offered_names_by_key ON offered_names (key);`,
  'ALTER TABLE offered_names ADD COLUMN allowed INTEGER NOT NULL DEFAULT 1',
]

const TRIM = `DELETE FROM offered_names WHERE rowid IN (
  SELECT rowid FROM offered_names ORDER BY row_number() OVER (PARTITION BY key ORDER BY rowid DESC) DESC, rowid LIMIT ?)`

type Offer = Pick<Change, 'name' | 'publisher'>
type Options = {
  db: Database
  records: Pick<Records, 'list' | 'onChange' | 'now'>
  /** Whether the policy lets the member offer that service to this node. */
  isAllowed: (key: Uint8Array, service: string) => boolean
  log: Log
}

export class OfferedNames implements Disposable {
  readonly #options: Options
  readonly #stop: () => void

  constructor(options: Options) {
    this.#options = options
    migrate(options.db, 'offered-names', STEPS)
    this.#note(Array.from(options.records.list(SERVICE_KIND), ({ name, publisher }) => ({ name, publisher })))
    this.#stop = options.records.onChange((changes) => {
      this.#note(changes.filter(({ kind, record }) => kind === SERVICE_KIND && record?.deleted === false))
    })
  }

  [Symbol.dispose](): void {
    this.#stop()
  }

  /** The keys that have offered the service, and whether the policy allowed that when each last did. */
  offerersOf(name: string): { key: Uint8Array; wasAllowed: boolean }[] {
    return this.#options.db
      .prepare('SELECT key, allowed FROM offered_names WHERE name = ? AND day >= ?')
      .all(name, this.#today() - KEPT_DAYS_MAX)
      .map(({ key, allowed }) => ({ key: fromHex(key as string), wasAllowed: allowed === 1 }))
  }

  #note(offers: readonly Offer[]): void {
    if (offers.length === 0) return
    const { db, isAllowed, log } = this.#options
    const day = this.#today()
    try {
      const noted = db.prepare('SELECT 1 FROM offered_names WHERE name = ? AND key = ? AND day = ? AND allowed = ?')
      const news = offers
        .map(({ name, publisher }) => [name, hexOf(publisher), day, Number(isAllowed(publisher, name))])
        .filter((row) => noted.get(...row) === undefined)
      if (news.length === 0) return
      transaction(db, () => {
        const note = db.prepare('REPLACE INTO offered_names VALUES (?, ?, ?, ?)')
        for (const row of news) note.run(...row)
        const rows = Number(db.prepare('SELECT count(*) AS rows FROM offered_names').get()?.rows)
        if (rows > OFFERED_NAMES_MAX) db.prepare(TRIM).run(rows - OFFERED_NAMES_MAX + TRIMMED_AT_ONCE)
      })
    } catch (error) {
      // A full disk must not stop a service.
      log.warn({ reason: reasonOf(error) }, 'service.name_not_saved')
    }
  }

  #today(): number {
    return Math.floor(this.#options.records.now() / DAY_MS)
  }
}
