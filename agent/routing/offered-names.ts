/**
 * The names of services that members have offered lately. A member's name hides another's service of that name, so a new member must not choose
 * one, even while the service's machine is off or this agent has just started.
 */
import { fromHex, hexOf } from '../../protocols/hex.ts'
import { SERVICE_KIND } from '../../protocols/service/service.ts'
import type { Records } from '../catalog/records.ts'
import { reasonOf } from '../error.ts'
import type { Log } from '../log.ts'
import { type Database, migrate } from '../state/database.ts'

const DAY_MS = 24 * 3_600_000
const KEPT_DAYS_MAX = 90
/** Per network. The member that has offered the most names loses its oldest. */
export const OFFERED_NAMES_MAX = 4_096

const STEPS = [
  `CREATE TABLE offered_names (name TEXT NOT NULL, key TEXT NOT NULL, day INTEGER NOT NULL, UNIQUE (name, key)) STRICT;
   CREATE INDEX offered_names_by_key ON offered_names (key);`,
]

type Options = { db: Database; records: Pick<Records, 'list' | 'onChange' | 'now'>; log: Log }

export class OfferedNames implements Disposable {
  readonly [Symbol.dispose]: () => void
  readonly #options: Options

  constructor(options: Options) {
    this.#options = options
    migrate(options.db, 'offered-names', STEPS)
    for (const { name, publisher, deleted } of options.records.list(SERVICE_KIND))
      if (!deleted) this.#note(name, publisher)
    this[Symbol.dispose] = options.records.onChange((changes) => {
      for (const { kind, name, publisher, record } of changes)
        if (kind === SERVICE_KIND && record !== undefined && !record.deleted) this.#note(name, publisher)
    })
  }

  /** The keys that have offered the service, whatever the policy says. */
  offerersOf(name: string): Uint8Array[] {
    return this.#options.db
      .prepare('SELECT key FROM offered_names WHERE name = ? AND day >= ?')
      .all(name, this.#today() - KEPT_DAYS_MAX)
      .map(({ key }) => fromHex(key as string))
  }

  #note(name: string, publisher: Uint8Array): void {
    const { db, log } = this.#options
    const [key, day] = [hexOf(publisher), this.#today()]
    try {
      if (db.prepare('SELECT day FROM offered_names WHERE name = ? AND key = ?').get(name, key)?.day === day) return
      db.prepare('REPLACE INTO offered_names VALUES (?, ?, ?)').run(name, key, day)
      if (Number(db.prepare('SELECT count(*) AS rows FROM offered_names').get()?.rows) <= OFFERED_NAMES_MAX) return
      db.prepare(
        `DELETE FROM offered_names WHERE rowid =
           (SELECT min(rowid) FROM offered_names GROUP BY key ORDER BY count(*) DESC, min(rowid) LIMIT 1)`,
      ).run()
    } catch (error) {
      // A full disk must not stop a service.
      log.warn({ reason: reasonOf(error) }, 'service.name_not_saved')
    }
  }

  #today(): number {
    return Math.floor(this.#options.records.now() / DAY_MS)
  }
}
