/**
 * Stores the latest certificate that this node issued to each member. A certificate is owed until the member is seen using it, so a member
 * that was offline when its labels changed receives them on its return.
 */

import { WireError } from '../../../../protocols/error.ts'
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import { type Chain, decodeChain, type Member } from '../../../../protocols/membership/certificate.ts'
import { invitedAs } from '../../../../protocols/membership/name-origin.ts'
import { type Database, durably, migrate } from '../../state/database.ts'

/** Retention after expiry, so that the member can return under its name. Equals the usual certificate lifetime. */
const KEPT_MS = 90 * 24 * 3_600_000

/** Runs after the Networks migrations. */
const SCHEMA = [
  `CREATE TABLE issued_certificates (
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     subject TEXT NOT NULL,
     name TEXT NOT NULL,
     not_after_ms INTEGER NOT NULL,
     lifetime_ms INTEGER,
     is_owed INTEGER NOT NULL,
     chain BLOB NOT NULL,
     PRIMARY KEY (network, subject)
   ) STRICT;
   CREATE INDEX issued_certificates_by_name ON issued_certificates (network, name);`,
  // The last certificate without `renews`, if `chain` has that field.
  'ALTER TABLE issued_certificates ADD COLUMN independent BLOB;',
  // The certificate that the member has while `chain` is owed, if that depends on a delegate.
  'ALTER TABLE issued_certificates ADD COLUMN replaced BLOB;',
  // The delegate on whose certificate this node first renewed the member.
  `ALTER TABLE issued_certificates ADD COLUMN introducer TEXT;
   CREATE INDEX issued_certificates_by_introducer ON issued_certificates (network, introducer);`,
]

/** A node whose clock is far ahead renews its own certificate at once, so the time must also fit another member's certificate. */
const FORGET = `DELETE FROM issued_certificates WHERE not_after_ms + ${KEPT_MS} <
  min($now, (SELECT max(not_after_ms) - ${KEPT_MS} FROM issued_certificates WHERE subject != $subject))`

type Row = { lifetime_ms: number | null; is_owed: number; chain: Uint8Array }
/** A certificate's claims and issue time. */
export type Dated = Pick<Member, 'name' | 'labels' | 'issued'>
/** Claims to compare with a certificate's. A name counts as the same only if its bearer chose as much of it. */
export type Given = Pick<Dated, 'labels'> & ({ name?: never } | { name: string; invitedAs: string | undefined })
export type Issued = {
  readonly chain: Chain
  readonly isOwed: boolean
  readonly lifetimeMs: number | undefined
}

type Stored = Pick<Issued, 'lifetimeMs' | 'isOwed'> & {
  /** The certificate that the member was last seen with. */
  readonly replaces?: Chain | undefined
  /** The delegate that certified a member which is new here. */
  readonly introducer?: Uint8Array | undefined
}

export class IssuedCertificates {
  readonly #db: Database
  readonly #now: () => number
  /** Prepared once: ending a delegate runs it for every label of every member. */
  readonly #find

  constructor(db: Database, now: () => number) {
    migrate(db, 'issuing', SCHEMA)
    this.#db = db
    this.#now = now
    this.#find = db.prepare('SELECT * FROM issued_certificates WHERE network = ? AND subject = ?')
  }

  /** `id` is the network's id. */
  get(id: string, key: Uint8Array): Issued | undefined {
    const row = this.#find.get(id, hexOf(key)) as Row | undefined
    const chain = row && readable(row.chain)
    if (row === undefined || chain === undefined) return undefined
    return { chain, isOwed: row.is_owed === 1, lifetimeMs: row.lifetime_ms ?? undefined }
  }

  /** Whether this node assigned the name and labels itself, without relying on another issuer, in a certificate that is still valid. */
  gave(id: string, key: Uint8Array, what: Given, hasEnded: (chain: Chain) => boolean): boolean {
    const chain = this.get(id, key)?.chain
    const given = chain && !hasEnded(chain) ? chain.statement : undefined
    if (given === undefined || given.notAfter <= this.#now() || given.renews !== undefined) return false
    const isNamed = what.name === undefined || (what.name === given.name && what.invitedAs === invitedAs(given))
    return isNamed && hasLabels(given.labels, what.labels)
  }

  /** The latest certificate that relies on no other issuer, unless it has expired. */
  independent(id: string, key: Uint8Array): Chain | undefined {
    const row = this.#db
      .prepare(
        'SELECT coalesce(independent, chain) AS bytes FROM issued_certificates WHERE network = ? AND subject = ?',
      )
      .get(id, hexOf(key))
    const chain = row && readable(row.bytes as Uint8Array)
    return chain && chain.statement.renews === undefined && chain.statement.notAfter > this.#now() ? chain : undefined
  }

  /** The unexpired certificate that the member had when it came to be owed another, if that depends on a delegate. */
  replaced(id: string, key: Uint8Array): Chain | undefined {
    const row = this.#db
      .prepare('SELECT replaced FROM issued_certificates WHERE network = ? AND subject = ? AND is_owed')
      .get(id, hexOf(key))
    const chain = row?.replaced instanceof Uint8Array ? readable(row.replaced) : undefined
    return chain && chain.statement.notAfter > this.#now() ? chain : undefined
  }

  put(id: string, chain: Chain, { lifetimeMs, isOwed, replaces, introducer }: Stored): void {
    const { subject, name, notAfter, renews } = chain.statement
    const independent = renews && this.independent(id, subject)
    const replaced = isOwed && (replaces?.delegation || replaces?.statement.renews) ? replaces : undefined
    durably(this.#db, () => {
      this.#db.prepare(FORGET).run({ now: this.#now(), subject: hexOf(subject) })
      this.#db
        .prepare(
          `INSERT OR REPLACE INTO issued_certificates VALUES (?1, ?2, ?, ?, ?, ?, ?, ?, ?,
             coalesce(?, (SELECT introducer FROM issued_certificates WHERE network = ?1 AND subject = ?2)))`,
        )
        .run(
          id,
          hexOf(subject),
          name,
          notAfter,
          lifetimeMs ?? null,
          isOwed ? 1 : 0,
          chain.bytes,
          independent?.bytes ?? null,
          replaced?.bytes ?? null,
          introducer ? hexOf(introducer) : null,
        )
    })
  }

  /** Returns what was issued to this certificate's holder, and marks it as delivered if this one has the same claims, or is later and only adds labels. */
  seen(id: string, { statement }: Chain): Issued | undefined {
    const issued = this.get(id, statement.subject)
    if (!issued?.isOwed) return issued
    const owed = issued.chain.statement
    if (invitedAs(statement) !== invitedAs(owed)) return issued
    const isIncluded = statement.issued > owed.issued && hasLabels(statement.labels, owed.labels)
    if (!isSame(statement, owed) && !(isIncluded && statement.name === owed.name)) return issued
    durably(this.#db, () =>
      this.#db
        .prepare('UPDATE issued_certificates SET is_owed = 0 WHERE network = ? AND subject = ?')
        .run(id, hexOf(statement.subject)),
    )
    return { ...issued, isOwed: false }
  }

  /** How many of `subjects` first came here with a certificate from this delegate. */
  introducedBy(id: string, delegate: Uint8Array): number {
    const sql = 'SELECT count(*) AS count FROM issued_certificates WHERE network = ? AND introducer = ?'
    return Number(this.#db.prepare(sql).get(id, hexOf(delegate))?.count)
  }

  /** The keys that have a certificate from this node, expired or not. */
  subjects(id: string): Uint8Array[] {
    const rows = this.#db.prepare('SELECT subject FROM issued_certificates WHERE network = ?').all(id)
    return (rows as { subject: string }[]).map(({ subject }) => fromHex(subject))
  }

  /** The keys that hold the name under an unexpired certificate. */
  holdersOf(id: string, name: string): Uint8Array[] {
    const rows = this.#db
      .prepare('SELECT subject FROM issued_certificates WHERE network = ? AND name = ? AND not_after_ms > ?')
      .all(id, name, this.#now()) as { subject: string }[]
    return rows.map(({ subject }) => fromHex(subject))
  }
}

/** Returns undefined for data written by a newer or faulty version. */
function readable(bytes: Uint8Array): Chain | undefined {
  try {
    return decodeChain(bytes)
  } catch (error) {
    if (error instanceof WireError) return undefined
    throw error
  }
}

export function claimsOf({ statement }: Chain): Given {
  return { name: statement.name, invitedAs: invitedAs(statement), labels: statement.labels }
}

export function isSame(a: Omit<Dated, 'issued'>, b: Omit<Dated, 'issued'>): boolean {
  return a.name === b.name && isSameLabels(a.labels, b.labels)
}

function isSameLabels(a: Dated['labels'], b: Dated['labels']): boolean {
  return hasLabels(a, b) && hasLabels(b, a)
}

export function hasLabels(all: Dated['labels'], some: Dated['labels']): boolean {
  return Object.entries(some).every(([label, value]) => all[label] === value)
}
