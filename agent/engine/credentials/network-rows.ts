/**
 * Database storage for closed networks: each one's secret, this node's certificate, and received statements. Statements are stored verbatim
 * so that they can be forwarded, and re-verified by later versions.
 *
 * Data that cannot be recovered automatically survives a power failure. Statements from members only need to survive kill -9: they arrive
 * by the thousand and can be fetched again.
 */
import { hash } from 'node:crypto'
import { type Database, durably, migrate } from '../state/database.ts'
import { emptiedMsOf } from '../state/repair.ts'

const SCHEMA = [
  `CREATE TABLE networks (
     id TEXT PRIMARY KEY,
     name TEXT NOT NULL UNIQUE,
     secret BLOB NOT NULL,
     chain BLOB NOT NULL,
     root_exported_ms INTEGER
   ) STRICT;
   CREATE TABLE network_statements (
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     kind TEXT NOT NULL,
     key TEXT NOT NULL,
     bytes BLOB NOT NULL,
     PRIMARY KEY (network, kind, key)
   ) STRICT;`,
  'ALTER TABLE networks ADD COLUMN awaited TEXT;',
  `CREATE TABLE left_networks (name TEXT PRIMARY KEY, id_hash TEXT NOT NULL) STRICT;
   ALTER TABLE networks ADD COLUMN was_first INTEGER NOT NULL DEFAULT 0;
   UPDATE networks SET was_first = 1 WHERE rowid = (SELECT min(rowid) FROM networks);`,
  'CREATE TABLE left_revocations (id_hash TEXT NOT NULL, sealed BLOB NOT NULL) STRICT;',
  'CREATE TABLE left_secrets (id_hash TEXT PRIMARY KEY, secret_hash TEXT NOT NULL) STRICT;',
]

/** One network. Its id is hexadecimal, as everywhere outside the wire format. */
export type NetworkRow = {
  readonly id: string
  readonly name: string
  readonly secret: Uint8Array
  readonly chain: Uint8Array
  /** When the local root key was exported. */
  readonly rootExportedMs: number | undefined
  /** The peer id of the inviter, until it has sent its statements. */
  readonly awaited: string | undefined
  /** Whether this node was in no other network when it entered this one. */
  readonly wasFirst: boolean
}

/** What stays of a network that this node leaves. */
export type Leaving = {
  readonly reservesName: boolean
  /** See left-revocations.ts. */
  readonly sealedRevocations: readonly Uint8Array[]
  readonly secret: Uint8Array
}

/** `certificate` is an earlier one of this node. */
export type StatementKind = 'revocation' | 'policy' | 'delegation' | 'certificate' | 'former-certificate'
export type StatementRow = { readonly kind: StatementKind; readonly key: string; readonly bytes: Uint8Array }

export class NetworkRows {
  readonly #db: Database

  constructor(db: Database) {
    migrate(db, 'networks', SCHEMA)
    this.#db = db
  }

  /** In the order in which this node joined them. */
  all(): NetworkRow[] {
    const rows = this.#db.prepare('SELECT * FROM networks ORDER BY rowid').all() as {
      id: string
      name: string
      secret: Uint8Array
      chain: Uint8Array
      root_exported_ms: number | null
      awaited: string | null
      was_first: number
    }[]
    return rows.map(({ root_exported_ms, awaited, was_first, ...row }) => ({
      ...row,
      rootExportedMs: root_exported_ms ?? undefined,
      awaited: awaited ?? undefined,
      wasFirst: was_first === 1,
    }))
  }

  has(id: string): boolean {
    return this.#db.prepare('SELECT 1 FROM networks WHERE id = ?').get(id) !== undefined
  }

  /** Whether this node may have been in the network when its database was lost. */
  mayBeLost(id: string): boolean {
    const left = this.#db.prepare('SELECT 1 FROM left_secrets WHERE id_hash = ?')
    return emptiedMsOf(this.#db) !== undefined && left.get(hash('sha256', id)) === undefined
  }

  /** Whether a different network has the name. */
  isTaken(name: string, id = ''): boolean {
    return this.#db.prepare('SELECT 1 FROM networks WHERE name = ? AND id != ?').get(name, id) !== undefined
  }

  /** Whether a different network had the name until this node left it. Only a hash of its id is kept. */
  wasAnothers(name: string, id = ''): boolean {
    const other = this.#db.prepare('SELECT 1 FROM left_networks WHERE name = ? AND id_hash != ?')
    return other.get(name, hash('sha256', id)) !== undefined
  }

  hasLeftAnother(id: string): boolean {
    return this.#db.prepare('SELECT 1 FROM left_networks WHERE id_hash != ?').get(hash('sha256', id)) !== undefined
  }

  /** See left-revocations.ts. */
  sealedRevocations(id: string): Uint8Array[] {
    const rows = this.#db.prepare('SELECT sealed FROM left_revocations WHERE id_hash = ?').all(hash('sha256', id))
    return rows.map(({ sealed }) => sealed as Uint8Array)
  }

  /** Whether this node had a different secret for the network when it left, or has one in a row that it cannot use. */
  hadOtherSecret(id: string, secret: Uint8Array): boolean {
    const stored = this.#db.prepare('SELECT secret != ? AS differs FROM networks WHERE id = ?').get(secret, id)
    if (stored !== undefined) return stored.differs === 1
    const other = this.#db.prepare('SELECT 1 FROM left_secrets WHERE id_hash = ? AND secret_hash != ?')
    return other.get(hash('sha256', id), hash('sha256', secret)) !== undefined
  }

  /** Adds a network and its first statements. Replaces an unreadable row but keeps its statements and its place. */
  add(
    { id, name, secret, chain, awaited, wasFirst }: Omit<NetworkRow, 'rootExportedMs'>,
    statements: readonly StatementRow[],
  ): void {
    durably(this.#db, () => {
      this.#db
        .prepare(
          `INSERT INTO networks (id, name, secret, chain, awaited, was_first) VALUES (?, ?, ?, ?, ?, ?)
           ON CONFLICT (id) DO UPDATE SET name = excluded.name, secret = excluded.secret, chain = excluded.chain, awaited = excluded.awaited,
             was_first = excluded.was_first`,
        )
        .run(id, name, secret, chain, awaited ?? null, Number(wasFirst))
      for (const statement of statements) this.putStatement(id, statement, true)
    })
  }

  moveLast(id: string): void {
    durably(this.#db, () =>
      this.#db.prepare('UPDATE networks SET rowid = (SELECT max(rowid) + 1 FROM networks) WHERE id = ?').run(id),
    )
  }

  remove(id: string, { reservesName, sealedRevocations, secret }: Leaving): void {
    durably(this.#db, () => {
      this.#db.prepare('DELETE FROM left_revocations WHERE id_hash = ?').run(hash('sha256', id))
      const remember = this.#db.prepare('INSERT INTO left_revocations VALUES (?, ?)')
      for (const sealed of sealedRevocations) remember.run(hash('sha256', id), sealed)
      this.#db.prepare('REPLACE INTO left_secrets VALUES (?, ?)').run(hash('sha256', id), hash('sha256', secret))
      if (reservesName)
        this.#db
          .prepare('REPLACE INTO left_networks SELECT name, ? FROM networks WHERE id = ?')
          .run(hash('sha256', id), id)
      this.#db.prepare('DELETE FROM networks WHERE id = ?').run(id)
    })
  }

  rename(id: string, name: string): void {
    durably(this.#db, () => this.#db.prepare('UPDATE networks SET name = ? WHERE id = ?').run(name, id))
  }

  setChain(id: string, chain: Uint8Array): void {
    durably(this.#db, () => this.#db.prepare('UPDATE networks SET chain = ? WHERE id = ?').run(chain, id))
  }

  setAwaited(id: string, peerId: string | undefined): void {
    durably(this.#db, () => this.#db.prepare('UPDATE networks SET awaited = ? WHERE id = ?').run(peerId ?? null, id))
  }

  setRootExported(id: string, atMs: number | undefined): void {
    durably(this.#db, () =>
      this.#db.prepare('UPDATE networks SET root_exported_ms = ? WHERE id = ?').run(atMs ?? null, id),
    )
  }

  /** In order of arrival. */
  statements(id: string, kind: StatementKind): Uint8Array[] {
    const rows = this.#db
      .prepare('SELECT bytes FROM network_statements WHERE network = ? AND kind = ? ORDER BY rowid')
      .all(id, kind) as { bytes: Uint8Array }[]
    return rows.map(({ bytes }) => bytes)
  }

  /** Replaces any statement with the same key. */
  putStatement(id: string, { kind, key, bytes }: StatementRow, isOwn: boolean): void {
    const put = () =>
      this.#db
        .prepare(
          `INSERT INTO network_statements (network, kind, key, bytes) VALUES (?, ?, ?, ?)
           ON CONFLICT (network, kind, key) DO UPDATE SET bytes = excluded.bytes`,
        )
        .run(id, kind, key, bytes)
    if (isOwn) durably(this.#db, put)
    else put()
  }

  together<T>(work: () => T): T {
    return durably(this.#db, work)
  }

  dropStatement(id: string, kind: StatementKind, key: string): void {
    durably(this.#db, () =>
      this.#db.prepare('DELETE FROM network_statements WHERE network = ? AND kind = ? AND key = ?').run(id, kind, key),
    )
  }
}
