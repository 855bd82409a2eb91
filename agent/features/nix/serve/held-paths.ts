/**
 * Metadata of store paths whose NARs are local blobs, either pushed here or fetched from an upstream cache. A row
 * records that a path was accepted; only the blob store knows whether its NAR still exists. Signatures are rechecked
 * whenever a path is served, because trusted keys change.
 *
 * A path is private if it was fetched with a login. Pushing it, or fetching it without one, ends that.
 *
 * Any local user can have a path cached, so a cached one never displaces a pushed one.
 */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { type Database, migrate, transaction } from '../../../engine/state/database.ts'
import type { PathInfo } from '../store/nix-store.ts'

/** A row takes about a kilobyte. The oldest cached ones are deleted first, as their NARs have most likely been evicted. */
const ROWS_MAX = 200_000
/** Inserts between checks of the row count. */
const COUNTED_EVERY = 1_000

const SCHEMA = [
  `CREATE TABLE nix_held (
     path TEXT PRIMARY KEY, digest TEXT NOT NULL, size_bytes INTEGER NOT NULL, refs TEXT NOT NULL, sigs TEXT NOT NULL,
     ca TEXT, deriver TEXT, since_ms INTEGER NOT NULL
   ) STRICT, WITHOUT ROWID;
   CREATE INDEX nix_held_since ON nix_held (since_ms);
   CREATE TABLE nix_pushed (
     network TEXT NOT NULL, path TEXT NOT NULL, PRIMARY KEY (network, path)
   ) STRICT, WITHOUT ROWID;`,
  `ALTER TABLE nix_held ADD COLUMN ultimate INTEGER NOT NULL DEFAULT 0;`,
  `ALTER TABLE nix_held ADD COLUMN shared_in TEXT;`,
  `ALTER TABLE nix_held ADD COLUMN private INTEGER;
   CREATE INDEX nix_held_private ON nix_held (private, digest);`,
  // An older row that was cached without a login and is not shared looks the same as a pushed one.
  `ALTER TABLE nix_held ADD COLUMN pushed INTEGER NOT NULL DEFAULT 0;
   UPDATE nix_held SET pushed = 1 WHERE shared_in IS NULL AND private IS NOT 1;
   DROP INDEX nix_held_since;
   CREATE INDEX nix_held_since ON nix_held (pushed, since_ms);`,
]

type Row = {
  path: string
  digest: Digest
  size_bytes: number
  refs: string
  sigs: string
  ca: string | null
  deriver: string | null
  ultimate: number
  shared_in: string | null
  /** Null until `classifyOld` has run. */
  private: number | null
}

export class HeldPaths {
  readonly #db: Database
  readonly #directory: string
  #puts = 0

  /** `directory` is the Nix store directory. */
  constructor(db: Database, directory: string) {
    migrate(db, 'nix-held', SCHEMA)
    this.#db = db
    this.#directory = directory
  }

  info(path: string): PathInfo | undefined {
    return infoOf(this.#db.prepare('SELECT * FROM nix_held WHERE path = ?').get(path) as Row | undefined)
  }

  /** Like `info`, but not for a path that is only cached. */
  pushed(path: string): PathInfo | undefined {
    return infoOf(this.#db.prepare('SELECT * FROM nix_held WHERE path = ? AND pushed').get(path) as Row | undefined)
  }

  byHashPart(hashPart: string, evenIfPrivate = false): PathInfo | undefined {
    const row = this.#rowOf(hashPart)
    return evenIfPrivate || row?.private === 0 ? infoOf(row) : undefined
  }

  /** `private` if only private paths have this NAR. An `unknown` one may be private too: its row comes after the blob, and can go before it. */
  accessTo(digest: Digest): 'public' | 'private' | 'unknown' {
    const rows = this.#db.prepare('SELECT 1 FROM nix_held WHERE private = ? AND digest = ?')
    if (rows.get(0, digest) !== undefined) return 'public'
    return rows.get(1, digest) === undefined ? 'unknown' : 'private'
  }

  /** A path from an upstream cache that is shared in the network. Never a private one: a member would serve it to all its users. */
  sharedIn(network: string, hashPart: string): PathInfo | undefined {
    const row = this.#rowOf(hashPart)
    return row?.shared_in === network && row.private === 0 ? infoOf(row) : undefined
  }

  /** Inserts or replaces a path from an upstream cache. `network` is where that cache is shared. */
  putCached(info: PathInfo, network: string | undefined, isPrivate: boolean): void {
    transaction(this.#db, () => this.#insert(info, { network, isPrivate }))
  }

  /** Decides once which paths are private, among those that older agents stored without their origin. */
  classifyOld(isPrivate: (digest: Digest) => boolean): void {
    const old = this.#db.prepare('SELECT digest FROM nix_held WHERE private IS NULL').all() as Pick<Row, 'digest'>[]
    if (old.length === 0) return
    const update = this.#db.prepare('UPDATE nix_held SET private = ? WHERE private IS NULL AND digest = ?')
    transaction(this.#db, () => {
      for (const { digest } of old) update.run(Number(isPrivate(digest)), digest)
    })
  }

  #rowOf(hashPart: string): Row | undefined {
    // A cache may give the same hash part another name. In ASCII, the dot follows the hyphen.
    const statement =
      "SELECT * FROM nix_held WHERE path >= $start || '-' AND path < $start || '.' ORDER BY +pushed DESC, since_ms DESC"
    return this.#db.prepare(statement).get({ start: `${this.#directory}/${hashPart}` }) as Row | undefined
  }

  /** Inserts or replaces a path. If `network` is given, also queues it for publication there. */
  put(info: PathInfo, network?: string): void {
    transaction(this.#db, () => {
      this.#insert(info)
      if (network !== undefined)
        this.#db.prepare('INSERT OR IGNORE INTO nix_pushed VALUES (?, ?)').run(network, info.path)
    })
  }

  #insert(info: PathInfo, cached?: { network: string | undefined; isPrivate: boolean }): void {
    this.#db
      .prepare('INSERT OR REPLACE INTO nix_held VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)')
      .run(
        info.path,
        info.narHash,
        info.narSize,
        info.references.join(' '),
        info.signatures.join(' '),
        info.ca ?? null,
        info.deriver ?? null,
        Date.now(),
        Number(info.ultimate),
        cached?.network ?? null,
        Number(cached?.isPrivate === true),
        Number(cached === undefined),
      )
    if (++this.#puts % COUNTED_EVERY !== 0) return
    const { rows } = this.#db.prepare('SELECT count(*) AS rows FROM nix_held').get() as { rows: number }
    if (rows <= ROWS_MAX) return
    this.#db
      .prepare('DELETE FROM nix_held WHERE path IN (SELECT path FROM nix_held ORDER BY pushed, since_ms LIMIT ?)')
      .run(rows - ROWS_MAX)
  }

  forget(path: string): void {
    this.#db.prepare('DELETE FROM nix_held WHERE path = ?').run(path)
  }

  /** Paths that were pushed for a network and are not published there yet. */
  waiting(network: string): string[] {
    const rows = this.#db.prepare('SELECT path FROM nix_pushed WHERE network = ?').all(network)
    return (rows as { path: string }[]).map(({ path }) => path)
  }

  isWaiting(network: string, path: string): boolean {
    return this.#db.prepare('SELECT 1 FROM nix_pushed WHERE network = ? AND path = ?').get(network, path) !== undefined
  }

  /** Networks with paths awaiting publication. */
  networks(): string[] {
    const rows = this.#db.prepare('SELECT DISTINCT network FROM nix_pushed').all() as { network: string }[]
    return rows.map(({ network }) => network)
  }

  /** Called when this node leaves the network. */
  forgetNetwork(network: string): void {
    this.#db.prepare('DELETE FROM nix_pushed WHERE network = ?').run(network)
  }

  /** Removes paths from the publication queue. */
  settle(network: string, paths: Iterable<string>): void {
    const settle = this.#db.prepare('DELETE FROM nix_pushed WHERE network = ? AND path = ?')
    transaction(this.#db, () => {
      for (const path of paths) settle.run(network, path)
    })
  }
}

function infoOf(row: Row | undefined): PathInfo | undefined {
  return (
    row && {
      path: row.path,
      narHash: row.digest,
      narSize: row.size_bytes,
      references: words(row.refs),
      signatures: words(row.sigs),
      ca: row.ca ?? undefined,
      deriver: row.deriver ?? undefined,
      ultimate: row.ultimate === 1,
    }
  )
}

function words(text: string): string[] {
  return text === '' ? [] : text.split(' ')
}
