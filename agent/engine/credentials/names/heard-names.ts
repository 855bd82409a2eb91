/** The names of former members, as other issuers have listed them. That is hearsay, so it gives nobody a name: it keeps a newcomer from choosing one, and tells the root key whom to take one from. */
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import { type Database, durably, migrate } from '../../state/database.ts'
import type { Named } from './given-names.ts'

/** From each issuer. One that invents names evicts only its own, oldest first. */
const NAMES_MAX = 4_096
/** The root key signs a statement for each. */
const BEARERS_MAX = 8

/** Runs after the Networks migrations. */
const SCHEMA = [
  `CREATE TABLE heard_names (
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     name TEXT NOT NULL,
     key TEXT NOT NULL,
     issuer TEXT NOT NULL,
     UNIQUE (network, name, key)
   ) STRICT;
   CREATE INDEX heard_names_by_issuer ON heard_names (network, issuer);`,
]

export class HeardNames {
  readonly #db: Database

  constructor(db: Database) {
    migrate(db, 'heard-names', SCHEMA)
    this.#db = db
  }

  /** Takes an issuer's list, latest first. Writes only what is new. */
  note(network: string, issuer: Uint8Array, listed: readonly Named[]): void {
    const find = this.#db.prepare('SELECT 1 FROM heard_names WHERE network = ? AND name = ? AND key = ?')
    const fresh = listed.filter(({ name, key }) => find.get(network, name, hexOf(key)) === undefined)
    if (fresh.length === 0) return
    durably(this.#db, () => {
      const put = this.#db.prepare('INSERT OR IGNORE INTO heard_names VALUES (?, ?, ?, ?)')
      for (const { name, key } of fresh.toReversed()) put.run(network, name, hexOf(key), hexOf(issuer))
      this.#db
        .prepare(
          `DELETE FROM heard_names WHERE network = $network AND issuer = $issuer AND rowid <=
             (SELECT rowid FROM heard_names WHERE network = $network AND issuer = $issuer ORDER BY rowid DESC LIMIT 1 OFFSET ${NAMES_MAX})`,
        )
        .run({ network, issuer: hexOf(issuer) })
    })
  }

  /** Whether another key is said to have had the name. */
  has(network: string, { key, name }: Named): boolean {
    const found = this.#db.prepare('SELECT 1 FROM heard_names WHERE network = ? AND name = ? AND key != ?')
    return found.get(network, name, hexOf(key)) !== undefined
  }

  /** The latest keys that are said to have had the name, with issuers taking turns. */
  bearersOf(network: string, name: string): Uint8Array[] {
    const sql = `SELECT key FROM heard_names WHERE network = ? AND name = ?
      ORDER BY row_number() OVER (PARTITION BY issuer ORDER BY rowid DESC), rowid DESC LIMIT ${BEARERS_MAX}`
    return this.#db
      .prepare(sql)
      .all(network, name)
      .map(({ key }) => Uint8Array.from(fromHex(key as string)))
  }

  /** Latest first, with issuers taking turns, so that none can crowd out the others. */
  list(network: string): Named[] {
    const rows = this.#db
      .prepare(
        `SELECT key, name FROM heard_names WHERE network = ?
         ORDER BY row_number() OVER (PARTITION BY issuer ORDER BY rowid DESC), rowid DESC`,
      )
      .all(network) as { key: string; name: string }[]
    return rows.map(({ key, name }) => ({ key: fromHex(key), name }))
  }
}
