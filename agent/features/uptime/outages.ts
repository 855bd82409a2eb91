/** When services and members went down and came back, as seen from this node. Each change is written at once, since an outage may end in a crash. */
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { type Database, migrate, transaction } from '../../engine/state/database.ts'

/** Per network. Beyond this, the oldest changes of whatever has changed most often go. */
const CHANGES_MAX = 200
/** What was down and no longer exists is remembered up to this number, since it may only be starting. */
const GONE_MAX = 1_000

const STEPS = [
  `CREATE TABLE uptime_changes (
     network TEXT NOT NULL, kind TEXT NOT NULL, key TEXT NOT NULL, name TEXT NOT NULL, up INTEGER NOT NULL, at INTEGER NOT NULL) STRICT`,
]
const TRIM = `DELETE FROM uptime_changes WHERE rowid IN (
  SELECT rowid FROM uptime_changes WHERE network = ?
  ORDER BY row_number() OVER (PARTITION BY kind, key ORDER BY rowid DESC), rowid DESC LIMIT -1 OFFSET ${CHANGES_MAX})`

/** `network` is a hex id, and `key` a member's peer id or a service's name. `atMs` is since 1970. */
export type Observed = {
  network: string
  kind: 'service' | 'member'
  key: string
  name: string
  isUp: boolean
  atMs: number
}

export class Outages {
  readonly #db: Database
  readonly #log: Log
  /** What was down when it was last observed. */
  #down = new Set<string>()

  constructor(db: Database, log: Log) {
    this.#db = db
    this.#log = log
    migrate(db, 'uptime-events', STEPS)
    for (const one of this.list().reverse())
      if (one.isUp) this.#down.delete(idOf(one))
      else this.#down.add(idOf(one))
  }

  /** Newest first. */
  list(): Observed[] {
    const rows = this.#db.prepare(
      'SELECT network, kind, key, name, up, at AS atMs FROM uptime_changes ORDER BY rowid DESC',
    )
    return rows.all().map(({ up, ...rest }) => ({ ...rest, isUp: up === 1 }) as Observed)
  }

  /** Notes those that have changed. Returns whether any has. */
  observe(all: readonly Observed[]): boolean {
    const changes = all.filter((one) => one.isUp === this.#down.has(idOf(one)))
    if (this.#down.size > all.length + GONE_MAX) this.#down = this.#down.intersection(new Set(all.map(idOf)))
    if (changes.length === 0) return false
    for (const one of changes)
      if (one.isUp) this.#down.delete(idOf(one))
      else this.#down.add(idOf(one))
    try {
      transaction(this.#db, () => {
        const add = this.#db.prepare('INSERT INTO uptime_changes VALUES (?, ?, ?, ?, ?, ?)')
        for (const { network, kind, key, name, isUp, atMs } of changes)
          add.run(network, kind, key, name, Number(isUp), atMs)
        for (const network of new Set(changes.map((one) => one.network))) this.#db.prepare(TRIM).run(network)
      })
    } catch (error) {
      this.#log.warn({ reason: reasonOf(error) }, 'uptime.save_failed')
    }
    return true
  }

  forget(network: string): void {
    this.#db.prepare('DELETE FROM uptime_changes WHERE network = ?').run(network)
  }
}

function idOf({ network, kind, key }: Observed): string {
  return `${network} ${kind} ${key}`
}
