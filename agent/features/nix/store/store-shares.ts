/**
 * The networks in which the user chose to share the whole Nix store, persisted in the state database. Others get only
 * published paths.
 */
import { Listeners } from '../../../base/listeners.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'

export type ShareMode = 'published' | 'store'

const SCHEMA = [`CREATE TABLE store_shares (network TEXT PRIMARY KEY) STRICT, WITHOUT ROWID`]

export class StoreShares {
  readonly #db: Database
  readonly #networks: Set<string>
  readonly #listeners = new Listeners()

  constructor(db: Database) {
    migrate(db, 'store-shares', SCHEMA)
    this.#db = db
    const rows = db.prepare('SELECT network FROM store_shares').all() as { network: string }[]
    this.#networks = new Set(rows.map(({ network }) => network))
  }

  /** `network` is a hex id. */
  modeOf(network: string): ShareMode {
    return this.#networks.has(network) ? 'store' : 'published'
  }

  /** Networks in which the store is shared. */
  networks(): ReadonlySet<string> {
    return this.#networks
  }

  /** Takes effect immediately. */
  set(network: string, mode: ShareMode): void {
    if (mode === this.modeOf(network)) return
    if (mode === 'store') {
      this.#db.prepare('INSERT OR IGNORE INTO store_shares VALUES (?)').run(network)
      this.#networks.add(network)
    } else {
      this.#networks.delete(network)
      this.#db.prepare('DELETE FROM store_shares WHERE network = ?').run(network)
    }
    this.#listeners.emit()
  }

  /** Returns a function that unsubscribes. */
  onChange(listener: () => void): () => void {
    return this.#listeners.add(listener)
  }
}
