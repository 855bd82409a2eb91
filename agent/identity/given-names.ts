/**
 * Remembers the last known key for each name in each network, so that a departed member's name is not handed to anyone who asks. Users,
 * grants and DNS still associate the name with its previous holder.
 */

import { hexOf } from '../../protocols/hex.ts'
import { namesIn } from '../../protocols/membership/policy.ts'
import { fitsName } from '../../protocols/membership/statement.ts'
import { type Database, durably, migrate } from '../state/database.ts'
import type { Membership } from './membership.ts'

/** Per network. An issuer that invents members evicts old names instead of filling the disk. */
const NAMES_MAX = 100_000

/** Runs after the Networks and Issuer migrations, and imports the names of members already certified here. */
const SCHEMA = [
  `CREATE TABLE given_names (
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     name TEXT NOT NULL,
     key TEXT NOT NULL,
     UNIQUE (network, name)
   ) STRICT;
   INSERT OR REPLACE INTO given_names SELECT network, name, subject FROM issued_certificates ORDER BY not_after_ms;`,
]

export type Named = { readonly key: Uint8Array; readonly name: string }

export class GivenNames {
  readonly #db: Database

  constructor(db: Database) {
    migrate(db, 'given-names', SCHEMA)
    this.#db = db
  }

  /** Records the names of certified or known members, writing only changes. */
  note(network: string, members: readonly Named[]): void {
    const fresh = members.filter(({ key, name }) => this.holderOf(network, name) !== hexOf(key))
    if (fresh.length === 0) return
    durably(this.#db, () => {
      const put = this.#db.prepare('INSERT OR REPLACE INTO given_names VALUES (?, ?, ?)')
      for (const { key, name } of fresh) put.run(network, name, hexOf(key))
      this.#db
        .prepare(
          `DELETE FROM given_names WHERE network = $network AND rowid <=
             (SELECT rowid FROM given_names WHERE network = $network ORDER BY rowid DESC LIMIT 1 OFFSET ${NAMES_MAX})`,
        )
        .run({ network })
    })
  }

  /**
   * Whether the name is reserved for invitations that specify it, because the policy matches it or another key had it. Selectors that match
   * every name of the `invited` pattern do not count: the inviter has granted those.
   */
  isKept({ id, policy }: Pick<Membership, 'id' | 'policy'>, key: Uint8Array, name: string, invited?: string): boolean {
    const holder = this.holderOf(id, name)
    if (holder !== undefined && holder !== hexOf(key)) return true
    return namesIn(policy?.statement.grants ?? []).some(
      (pattern) => fitsName(pattern, name) && !(invited !== undefined && fitsName(pattern, invited)),
    )
  }

  /** The most recent name of a key. */
  nameOf(network: string, key: Uint8Array): string | undefined {
    const row = this.#db
      .prepare('SELECT name FROM given_names WHERE network = ? AND key = ? ORDER BY rowid DESC')
      .get(network, hexOf(key))
    return row && (row as { name: string }).name
  }

  /** Maps each key, in hexadecimal, to its most recent name. */
  byKey(network: string): ReadonlyMap<string, string> {
    const rows = this.#db.prepare('SELECT key, name FROM given_names WHERE network = ? ORDER BY rowid').all(network)
    return new Map((rows as { key: string; name: string }[]).map(({ key, name }) => [key, name]))
  }

  /** Returns the key in hexadecimal. */
  holderOf(network: string, name: string): string | undefined {
    const row = this.#db.prepare('SELECT key FROM given_names WHERE network = ? AND name = ?').get(network, name)
    return row && (row as { key: string }).key
  }
}
