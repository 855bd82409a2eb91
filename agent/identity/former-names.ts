/** The names that members had before this node renamed them. A member can present its old certificate, and so its old name, until that expires. */
import { fromHex, hexOf } from '../../protocols/hex.ts'
import { type Database, durably, migrate } from '../state/database.ts'
import type { Named } from './given-names.ts'

/** Runs after the Networks migrations. Only local commands and the root key's certificates add rows. */
const SCHEMA = [
  `CREATE TABLE former_names (
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     key TEXT NOT NULL,
     name TEXT NOT NULL,
     until_ms INTEGER NOT NULL
   ) STRICT;`,
]

export type FormerName = Named & { readonly untilMs: number }

export class FormerNames {
  readonly #db: Database
  readonly #now: () => number

  constructor(db: Database, now: () => number) {
    migrate(db, 'former-names', SCHEMA)
    this.#db = db
    this.#now = now
  }

  add(network: string, { key, name, untilMs }: FormerName): void {
    durably(this.#db, () =>
      this.#db.prepare('INSERT INTO former_names VALUES (?, ?, ?, ?)').run(network, hexOf(key), name, untilMs),
    )
  }

  /** Whether this node ever took the name from the key. A delegate can renew the old certificate indefinitely. */
  has(network: string, { key, name }: Named): boolean {
    const found = this.#db.prepare('SELECT 1 FROM former_names WHERE network = ? AND key = ? AND name = ?')
    return found.get(network, hexOf(key), name) !== undefined
  }

  /** Those that are still usable. */
  list(network: string): FormerName[] {
    const rows = this.#db
      .prepare('SELECT key, name, until_ms FROM former_names WHERE network = ? AND until_ms > ?')
      .all(network, this.#now()) as { key: string; name: string; until_ms: number }[]
    return rows.map(({ key, name, until_ms }) => ({ key: fromHex(key), name, untilMs: until_ms }))
  }
}
