/**
 * Remembers every key that this node has seen under each name, and which of them it gave the name to. Users, grants and DNS still associate a
 * name with its previous bearer, so it is not handed to anyone who asks, and an issuer cannot quietly make it mean another key.
 *
 * Known gap: a node that never saw a name's earlier key notices nothing, and DNS always follows a name to its present
 * bearer.
 */

import { isDeepStrictEqual } from 'node:util'
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import type { Chain } from '../../../../protocols/membership/certificate.ts'
import { invitedAs, isNamedByRoot } from '../../../../protocols/membership/name-origin.ts'
import type { Revocations } from '../../../../protocols/membership/revocation.ts'
import { fitsName } from '../../../../protocols/membership/statement.ts'
import { Listeners } from '../../../base/listeners.ts'
import { type Database, durably, migrate } from '../../state/database.ts'
import { peerIdOf } from '../keys/peer-id.ts'

/** Per network. An issuer that invents members evicts old names instead of filling the disk, but none that this node or the root key assigned. */
const NAMES_MAX = 100_000
/** For each key and name. */
const DELEGATES_MAX = 8
/** Earlier bearers that are remembered each time a name is assigned. A delegate can invent thousands. */
const REPLACED_MAX = 16

/** Runs after the Networks and Issuer migrations, and imports the names of members already certified here. */
const SCHEMA = [
  `CREATE TABLE given_names (
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     name TEXT NOT NULL,
     key TEXT NOT NULL,
     UNIQUE (network, name)
   ) STRICT;
   INSERT OR REPLACE INTO given_names SELECT network, name, subject FROM issued_certificates ORDER BY not_after_ms;`,
  `ALTER TABLE given_names RENAME TO last_names;
   CREATE TABLE given_names (
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     name TEXT NOT NULL,
     key TEXT NOT NULL,
     is_assigned INTEGER NOT NULL,
     UNIQUE (network, name, key)
   ) STRICT;
   CREATE INDEX given_names_by_key ON given_names (network, key);
   INSERT INTO given_names SELECT network, name, key, 0 FROM last_names ORDER BY rowid;
   INSERT OR REPLACE INTO given_names SELECT network, name, subject, 1 FROM issued_certificates
     WHERE not_after_ms > unixepoch() * 1000 ORDER BY not_after_ms;
   DROP TABLE last_names;`,
  'ALTER TABLE given_names ADD COLUMN by_root INTEGER NOT NULL DEFAULT 0;',
  // A delegate can give one name to thousands of keys, and these are looked up for each of them.
  `CREATE INDEX given_names_assigned ON given_names (network, name) WHERE is_assigned;
   CREATE INDEX given_names_by_root ON given_names (network, name) WHERE by_root;`,
  'ALTER TABLE given_names ADD COLUMN delegate TEXT;',
  `ALTER TABLE given_names DROP COLUMN delegate;
   ALTER TABLE given_names ADD COLUMN delegates TEXT NOT NULL DEFAULT '';`,
  `ALTER TABLE given_names ADD COLUMN by_rename INTEGER NOT NULL DEFAULT 0;
   UPDATE given_names SET by_root = 2 WHERE by_root;`,
  'ALTER TABLE given_names ADD COLUMN invited_as TEXT;',
  `CREATE TABLE replaced_members (
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     key TEXT NOT NULL,
     name TEXT NOT NULL,
     UNIQUE (network, key)
   ) STRICT;`,
  'ALTER TABLE given_names ADD COLUMN signed_ms INTEGER NOT NULL DEFAULT 0;',
  'ALTER TABLE given_names DROP COLUMN signed_ms;',
  'ALTER TABLE given_names ADD COLUMN until_ms INTEGER NOT NULL DEFAULT 0;',
  `CREATE TABLE first_names (
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     key TEXT NOT NULL,
     name TEXT NOT NULL,
     UNIQUE (network, key)
   ) STRICT;`,
]

export type Named = { readonly key: Uint8Array; readonly name: string }
export type Seen = Named & { readonly chain?: Chain }
type Origin = {
  by_root: number
  /** Each of a key's certificates with a name depends on one of these hexadecimal words. If there are none, one may not. */
  delegates: string
  /** The pattern within which the member chose the name, when it joined here, or else in the first such certificate from the root key. */
  invited_as: string | null
  /** When the last certificate expires in which the root key gave it the name; 0 if none is known. */
  until_ms: number
}

export class GivenNames {
  readonly #db: Database
  readonly #now: () => number
  readonly #listeners = new Listeners()

  constructor(db: Database, now: () => number) {
    migrate(db, 'given-names', SCHEMA)
    this.#db = db
    this.#now = now
  }

  /** Calls the listener when a name is recorded, possibly inside a transaction. Returns a function that unsubscribes. */
  onChange(listener: () => void): () => void {
    return this.#listeners.add(listener)
  }

  /** Records the names of certified or known members, writing only changes. */
  note(network: string, members: readonly Seen[]): void {
    const find = this.#db.prepare(
      'SELECT by_root, delegates, invited_as, until_ms FROM given_names WHERE network = ? AND name = ? AND key = ?',
    )
    const changeOf = (one: Seen) => {
      const known = find.get(network, one.name, hexOf(one.key)) as Origin | undefined
      const origin = originOf(one, known)
      return known !== undefined && isDeepStrictEqual({ ...known }, origin) ? undefined : origin
    }
    const fresh = members.filter(changeOf)
    if (fresh.length === 0) return
    durably(this.#db, () => {
      const put = this.#db.prepare(
        `INSERT INTO given_names VALUES ($network, $name, $key, 0, $by_root, $delegates, 0, $invited_as, $until_ms)
         ON CONFLICT DO UPDATE SET by_root = $by_root, delegates = $delegates, invited_as = $invited_as, until_ms = $until_ms`,
      )
      for (const one of fresh) {
        const origin = changeOf(one)
        if (origin !== undefined) put.run({ network, name: one.name, key: hexOf(one.key), ...origin })
      }
      // A delegate must not evict its own.
      const delegates = fresh.flatMap(({ chain }) => (chain?.delegation ? hexOf(chain.statement.issuer) : []))
      this.#keepFirstNames(network, new Set(delegates))
      this.#db
        .prepare(
          `DELETE FROM given_names WHERE network = $network AND NOT is_assigned AND NOT by_root AND rowid <=
             (SELECT rowid FROM given_names WHERE network = $network ORDER BY rowid DESC LIMIT 1 OFFSET ${NAMES_MAX})`,
        )
        .run({ network })
    })
    this.#listeners.emit()
  }

  /** Records that this node chose the name for the key, rather than copying it from a certificate. Only `byKey` remembers the name's earlier bearers. */
  assign(network: string, { key, name, chain }: Seen, { isRename = false } = {}): void {
    durably(this.#db, () => {
      this.#noteReplaced(network, name)
      this.#db.prepare('DELETE FROM given_names WHERE network = ? AND name = ?').run(network, name)
      this.#db.prepare('UPDATE given_names SET is_assigned = 0 WHERE network = ? AND key = ?').run(network, hexOf(key))
      this.#db
        .prepare("INSERT INTO given_names VALUES (?, ?, ?, 1, 0, '', ?, ?, 0)")
        .run(network, name, hexOf(key), Number(isRename), (chain && invitedAs(chain.statement)) ?? null)
    })
    this.#listeners.emit()
  }

  /** Records a rename that was signed elsewhere. A later one may exist, so the name's other bearers are not forgotten. */
  adoptRename(network: string, { key, name }: Named): void {
    durably(this.#db, () => {
      this.#db.prepare('UPDATE given_names SET is_assigned = 0 WHERE network = ? AND key = ?').run(network, hexOf(key))
      this.#db
        .prepare("INSERT OR REPLACE INTO given_names VALUES (?, ?, ?, 1, 2, '', 1, NULL, 0)")
        .run(network, name, hexOf(key))
    })
    this.#listeners.emit()
  }

  /** Stops preferring the key under the name that this node gave it. */
  unassign(network: string, key: Uint8Array): void {
    durably(this.#db, () =>
      this.#db.prepare('UPDATE given_names SET is_assigned = 0 WHERE network = ? AND key = ?').run(network, hexOf(key)),
    )
    this.#listeners.emit()
  }

  /** Call before deleting rows of these keys, or a later name would pass for their first. */
  #keepFirstNames(network: string, keys: Iterable<string>): void {
    const keep = this.#db.prepare(
      'INSERT OR IGNORE INTO first_names SELECT network, key, name FROM given_names WHERE network = ? AND key = ? ORDER BY rowid LIMIT 1',
    )
    for (const key of keys) keep.run(network, key)
  }

  #noteReplaced(network: string, name: string): void {
    const copy = `INSERT OR REPLACE INTO replaced_members SELECT network, key, name FROM given_names WHERE network = ? AND name = ?
      ORDER BY is_assigned OR by_root DESC, rowid LIMIT ${REPLACED_MAX} RETURNING key`
    const keys = this.#db
      .prepare(copy)
      .all(network, name)
      .map(({ key }) => key as string)
    if (keys.length === 0) return
    this.#keepFirstNames(network, keys)
    const trim = `DELETE FROM replaced_members WHERE network = $network AND rowid <=
      (SELECT rowid FROM replaced_members WHERE network = $network ORDER BY rowid DESC LIMIT 1 OFFSET ${NAMES_MAX})`
    this.#db.prepare(trim).run({ network })
  }

  /** The key that this node gave the name to, unless it has renamed that key since. */
  assigneeOf(network: string, name: string): Uint8Array | undefined {
    const row = this.#db
      .prepare('SELECT key FROM given_names WHERE network = ? AND name = ? AND is_assigned ORDER BY rowid DESC')
      .get(network, name)
    return row && fromHex(row.key as string)
  }

  /** The name that this node last gave the key, unless it has given that to another since. */
  assignedTo(network: string, key: Uint8Array): string | undefined {
    const row = this.#db
      .prepare('SELECT name FROM given_names WHERE network = ? AND key = ? AND is_assigned ORDER BY rowid DESC')
      .get(network, hexOf(key))
    return row && (row.name as string)
  }

  /** Whether the name that this node last gave the key is this one, and by a rename. The certificate that says so may end with a delegate. */
  isRenamedTo(network: string, { key, name }: Named): boolean {
    const row = this.#db.prepare(
      'SELECT 1 FROM given_names WHERE network = ? AND name = ? AND key = ? AND is_assigned AND by_rename',
    )
    return row.get(network, name, hexOf(key)) !== undefined
  }

  /**
   * The root key's part in the key's name, by this certificate or an earlier one, since a delegate can replace that: 2 if it assigned the name, 1 if
   * it signed the member's own choice, and otherwise 0.
   */
  rankOf(network: string, { key, name, chain }: Seen): number {
    const row = this.#db
      .prepare('SELECT by_root FROM given_names WHERE network = ? AND name = ? AND key = ?')
      .get(network, name, hexOf(key))
    return Math.max(Number(row?.by_root ?? 0), rankIn({ name, chain }))
  }

  /** The `claimed` pattern, or the known one if that calls less of the name assigned. It is known from the root key, or from a join here. Undefined claims all of it. */
  credibleOrigin(network: string, { key, name }: Named, claimed: string | undefined): string | undefined {
    const row = this.#db
      .prepare(
        'SELECT invited_as FROM given_names WHERE network = ? AND name = ? AND key = ? AND (by_root = 1 OR (by_root = 0 AND invited_as IS NOT NULL))',
      )
      .get(network, name, hexOf(key)) as Pick<Origin, 'invited_as'> | undefined
    if (row === undefined) return claimed
    // Earlier versions did not record the pattern.
    const known = row.invited_as ?? claimed ?? '*'
    return claimed !== undefined && fitsName(claimed, known) ? claimed : known
  }

  /** The highest rank that any key has had with the name, since this node last assigned it. */
  bestRank(network: string, name: string): number {
    const row = this.#db
      .prepare('SELECT max(by_root) AS best FROM given_names WHERE network = ? AND name = ? AND by_root')
      .get(network, name)
    return Number(row?.best ?? 0)
  }

  /** Those of `bearersOf` that had the name from this node or the root key, so that no other delegate can have invented them. */
  trustedBearersOf(network: string, name: string): Uint8Array[] {
    const sql = 'SELECT key FROM given_names WHERE network = ? AND name = ? AND (is_assigned OR by_root)'
    const rows = this.#db.prepare(sql).all(network, name)
    return rows.map(({ key }) => Uint8Array.from(fromHex(key as string)))
  }

  /** The keys that have the name in a certificate from the root key that has not expired, whichever one they use. */
  unexpiredBearersOf(network: string, name: string): Uint8Array[] {
    const sql = 'SELECT key FROM given_names WHERE network = ? AND name = ? AND by_root AND until_ms > ?'
    const rows = this.#db.prepare(sql).all(network, name, this.#now())
    return rows.map(({ key }) => Uint8Array.from(fromHex(key as string)))
  }

  /** The names that the key has had from this node or the root key, latest first. */
  trustedNamesOf(network: string, key: Uint8Array): string[] {
    const sql =
      'SELECT name FROM given_names WHERE network = ? AND key = ? AND (is_assigned OR by_root) ORDER BY rowid DESC'
    const rows = this.#db.prepare(sql).all(network, hexOf(key))
    return rows.map(({ name }) => name as string)
  }

  /** Whether `bearersOf` has another key. */
  isShared(network: string, { key, name }: Named): boolean {
    const other = this.#db.prepare('SELECT 1 FROM given_names WHERE network = ? AND name = ? AND key != ?')
    return other.get(network, name, hexOf(key)) !== undefined
  }

  /** Every key seen under a name that continues this one with a hyphen. In ASCII, the dot follows the hyphen. */
  extending(network: string, name: string): Named[] {
    const sql = 'SELECT name, key FROM given_names WHERE network = ? AND name > ? AND name < ?'
    const rows = this.#db.prepare(sql).all(network, `${name}-`, `${name}.`)
    return rows.map((row) => ({ name: row.name as string, key: Uint8Array.from(fromHex(row.key as string)) }))
  }

  /** Every key seen under the name since this node last assigned it, earliest first. */
  bearersOf(network: string, name: string): Uint8Array[] {
    const rows = this.#db
      .prepare('SELECT key FROM given_names WHERE network = ? AND name = ? ORDER BY rowid')
      .all(network, name)
    return rows.map(({ key }) => Uint8Array.from(fromHex(key as string)))
  }

  /** The keys, in hexadecimal, that have had the name only by certificates that ended with their delegates. */
  orphansOf(network: string, name: string, revocations: Pick<Revocations, 'endsCertificates'>): ReadonlySet<string> {
    const rows = this.#db
      .prepare("SELECT key, delegates FROM given_names WHERE network = ? AND name = ? AND delegates != ''")
      .all(network, name) as { key: string; delegates: string }[]
    const orphans = rows.filter(({ key, delegates }) =>
      wordsOf(delegates).every((one) => revocations.endsCertificates(one, key)),
    )
    return new Set(orphans.map(({ key }) => key))
  }

  /**
   * Whether the name is reserved for invitations that specify it, because one of the `selected` patterns matches it or another key had it. Those that match
   * every name of the `invited` pattern do not count: the inviter has granted those.
   */
  isKept(network: string, { key, name }: Named, selected: readonly string[], invited?: string): boolean {
    if (this.isShared(network, { key, name })) return true
    return selected.some((pattern) => fitsName(pattern, name) && !(invited !== undefined && fitsName(pattern, invited)))
  }

  /** The name that a key got here, or else its most recent. A delegate can sign itself another's, so a shared one gives way, if need be to the peer id. */
  nameOf(network: string, key: Uint8Array): string | undefined {
    const sql = `SELECT name, NOT is_assigned AND EXISTS (
        SELECT 1 FROM given_names WHERE network = own.network AND name = own.name AND key != own.key) AS isShared
      FROM given_names AS own WHERE network = ? AND key = ? ORDER BY is_assigned DESC, isShared, rowid DESC`
    const row = this.#db.prepare(sql).get(network, hexOf(key))
    return row && (row.isShared ? peerIdOf(key) : (row.name as string))
  }

  /** The earliest name of a key, which no later theft of a delegate's key can change. */
  firstNameOf(network: string, key: Uint8Array): string | undefined {
    const firstIn = (table: string) =>
      this.#db
        .prepare(`SELECT name FROM ${table} WHERE network = ? AND key = ? ORDER BY rowid`)
        .get(network, hexOf(key))
    return (firstIn('first_names') ?? firstIn('given_names'))?.name as string | undefined
  }

  /** What to call a key without a valid certificate: the name that it got here, or else its first, unless that has meant another key too. */
  soleNameOf(network: string, key: Uint8Array): string | undefined {
    const assigned = this.assignedTo(network, key)
    const first = this.firstNameOf(network, key)
    if (assigned !== undefined || first === undefined) return assigned
    return this.isShared(network, { key, name: first }) ? undefined : first
  }

  /** Maps each key, in hexadecimal, to its most recent name, which may be another key's by now. */
  byKey(network: string): ReadonlyMap<string, string> {
    const rows = ['replaced_members', 'given_names'].flatMap((table) =>
      this.#db.prepare(`SELECT key, name FROM ${table} WHERE network = ? ORDER BY rowid`).all(network),
    )
    return new Map((rows as { key: string; name: string }[]).map(({ key, name }) => [key, name]))
  }

  /** All names with their keys, latest first. Those from this node or the root key come before the rest, which a delegate can invent. */
  ranked(network: string): Named[] {
    const rows = this.#db
      .prepare('SELECT key, name FROM given_names WHERE network = ? ORDER BY is_assigned OR by_root DESC, rowid DESC')
      .all(network) as { key: string; name: string }[]
    return rows.map(({ key, name }) => ({ key: fromHex(key), name }))
  }

  /** The name's latest bearer, in hexadecimal. */
  holderOf(network: string, name: string): string | undefined {
    const row = this.#db
      .prepare('SELECT key FROM given_names WHERE network = ? AND name = ? ORDER BY rowid DESC')
      .get(network, name)
    return row && (row as { key: string }).key
  }
}

/** The `by_root` that one certificate shows. */
function rankIn({ name, chain }: { name: string; chain: Chain | undefined }): number {
  if (chain === undefined || !isNamedByRoot(name, chain)) return 0
  return invitedAs(chain.statement) === undefined ? 2 : 1
}

/** Adds a certificate to what is known about how a key got a name. */
function originOf({ name, chain }: Seen, known: Origin | undefined): Origin {
  const rank = rankIn({ name, chain })
  const signed = chain && rank > 0 ? invitedAs(chain.statement) : undefined
  const roots = {
    by_root: Math.max(known?.by_root ?? 0, rank),
    invited_as: known?.invited_as ?? signed ?? null,
    until_ms: Math.max(known?.until_ms ?? 0, chain && rank > 0 ? chain.statement.notAfter : 0),
  }
  if (chain === undefined || known?.delegates === '') return { ...roots, delegates: '' }
  const { statement, delegation } = chain
  const seen = wordsOf(known?.delegates ?? '')
  // A delegate can invent the earlier issuers, so they count only if this node has seen them sign.
  const isRenewal = statement.renews?.some(({ issuer }) => seen.includes(hexOf(issuer)))
  const delegates = isRenewal ? seen : delegation ? [...new Set([...seen, hexOf(statement.issuer)])] : []
  return { ...roots, delegates: delegates.length > DELEGATES_MAX ? '' : delegates.join(' ') }
}

function wordsOf(text: string): string[] {
  return text === '' ? [] : text.split(' ')
}
