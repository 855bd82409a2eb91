/**
 * The database rows for blobs: which are stored, pinned or partial, and where they may be served. `Blobs` manages the files. A
 * row is written after its file and deleted before it, so files without a row are garbage, except after a repair of the database. A blob with a row is durable unless
 * marked as unsynced.
 *
 * A blob may be served in the networks where this node published it (according to its pins) and in those it was fetched from.
 */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { eachInSlices } from '../../../base/slices.ts'
import { type Database, migrate, transaction } from '../../state/database.ts'
import { isJustRepaired } from '../../state/repair.ts'
import { WriteBudget } from '../../state/write-budget.ts'
import { TEMPORARY_PIN } from '../content.ts'
import { networkOfPin, OPEN_NETWORK_ID } from '../publication-key.ts'
import { BlobNotes, FOLDER_MARK } from './blob-notes.ts'
import { PinTotals } from './pin-totals.ts'

/** Strangers can read blobs of the open network at will. Beyond this, their last use is not recorded. */
const TOUCHED_BYTES_PER_DAY_MAX = 128 * 1024 * 1024

const SCHEMA = [
  `
  CREATE TABLE content_blobs (
    digest TEXT PRIMARY KEY, size_bytes INTEGER NOT NULL, used_ms INTEGER NOT NULL
  ) STRICT, WITHOUT ROWID;
  CREATE INDEX content_blobs_used ON content_blobs (used_ms);
  CREATE TABLE content_pins (
    digest TEXT NOT NULL, reason TEXT NOT NULL, PRIMARY KEY (digest, reason)
  ) STRICT, WITHOUT ROWID;
  CREATE TABLE content_partials (
    digest TEXT PRIMARY KEY, size_bytes INTEGER NOT NULL, used_ms INTEGER NOT NULL
  ) STRICT, WITHOUT ROWID;
  `,
  // Unpinned and partial blobs that predate closed networks came from the open one.
  `
  CREATE TABLE content_fetched (
    digest TEXT NOT NULL REFERENCES content_blobs (digest) ON DELETE CASCADE, network TEXT NOT NULL,
    PRIMARY KEY (digest, network)
  ) STRICT, WITHOUT ROWID;
  CREATE INDEX content_fetched_network ON content_fetched (network);
  INSERT INTO content_fetched
    SELECT digest, '${OPEN_NETWORK_ID}' FROM content_blobs WHERE digest NOT IN (SELECT digest FROM content_pins);
  ALTER TABLE content_partials ADD COLUMN network TEXT NOT NULL DEFAULT '${OPEN_NETWORK_ID}';
  `,
  // Blobs that may not be synced yet, with the boot id under which they arrived.
  `
  CREATE TABLE content_unsynced (
    digest TEXT PRIMARY KEY REFERENCES content_blobs (digest) ON DELETE CASCADE, boot TEXT NOT NULL
  ) STRICT, WITHOUT ROWID;
  `,
  'CREATE INDEX content_pins_reason ON content_pins (reason)',
  // Older partial blobs of closed networks may belong to any repository, so they get a name that matches none.
  `
  ALTER TABLE content_partials ADD COLUMN repository TEXT NOT NULL DEFAULT '';
  UPDATE content_partials SET repository = '?' WHERE network != '${OPEN_NETWORK_ID}';
  `,
  // It is an earlier version of what this node publishes there.
  'ALTER TABLE content_fetched ADD COLUMN was_published INTEGER NOT NULL DEFAULT 0',
]

/** Up to this many blobs from the open network, sorting them is faster than looking for them among all blobs in order of use. */
const SORTED_MAX = 1_000
/** Pins per transaction when there may be very many: a few milliseconds. */
const PINS_AT_ONCE = 256

export type BlobRow = { digest: Digest; sizeBytes: number; usedMs: number }
/** A half-fetched blob, and the network and image repository that it is fetched for. A suffix on the repository marks private content. */
type PartialRow = { digest: Digest; sizeBytes: number; network: string; repository?: string }
/** `partialOf` is the network of a half-fetched blob; undefined when it is whole. */
export type Evictable = BlobRow & { partialOf: string | undefined }
/** Sort key for listings, descending. */
export type BlobOrder = 'size' | 'used' | 'served'

export class BlobIndex {
  readonly notes: BlobNotes
  readonly #touches = new WriteBudget(TOUCHED_BYTES_PER_DAY_MAX)
  readonly progress: BlobProgress
  readonly pinTotals: PinTotals
  readonly #db: Database
  readonly #sql

  constructor(db: Database) {
    migrate(db, 'content', SCHEMA)
    this.notes = new BlobNotes(db)
    this.progress = new BlobProgress(db)
    this.pinTotals = new PinTotals(db)
    this.#db = db
    this.#sql = {
      get: db.prepare('SELECT digest, size_bytes AS sizeBytes, used_ms AS usedMs FROM content_blobs WHERE digest = ?'),
      put: db.prepare(
        'INSERT INTO content_blobs VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET used_ms = excluded.used_ms',
      ),
      touch: db.prepare('UPDATE content_blobs SET used_ms = ? WHERE digest = ?'),
      drop: db.prepare('DELETE FROM content_blobs WHERE digest = ?'),
      all: db.prepare('SELECT digest FROM content_blobs'),
      among: db.prepare(`SELECT value AS digest FROM json_each(?)
        WHERE value IN (SELECT digest FROM content_blobs) OR value IN (SELECT digest FROM content_partials)`),
      totals: db.prepare('SELECT count(*) AS blobs, coalesce(sum(size_bytes), 0) AS bytes FROM content_blobs'),
      pin: db.prepare('INSERT OR IGNORE INTO content_pins VALUES (?, ?)'),
      unpin: db.prepare('DELETE FROM content_pins WHERE digest = ? AND reason = ?'),
      // With triggers, one statement for many pins is much faster than one for each.
      pinMany: db.prepare('INSERT OR IGNORE INTO content_pins SELECT value, ? FROM json_each(?)'),
      unpinMany: db.prepare('DELETE FROM content_pins WHERE reason = ? AND digest IN (SELECT value FROM json_each(?))'),
      unpinTemporary: db.prepare('DELETE FROM content_pins WHERE substr(reason, 1, ?) = ?'),
      unpinAll: db.prepare('DELETE FROM content_pins WHERE reason = ? RETURNING digest'),
      reasons: db.prepare('SELECT DISTINCT reason FROM content_pins ORDER BY reason'),
      pins: db.prepare('SELECT reason FROM content_pins WHERE digest = ? ORDER BY reason'),
      pinnedAfter: db.prepare(
        `SELECT digest FROM content_pins WHERE reason = ? AND digest > ? ORDER BY digest LIMIT ${PINS_AT_ONCE}`,
      ),
      pinned: db.prepare('SELECT digest FROM content_pins WHERE reason = ?'),
      absent: db.prepare(
        'SELECT digest FROM content_pins WHERE reason = ? AND digest NOT IN (SELECT digest FROM content_blobs)',
      ),
      // Uses the index, because a full store runs this query for every new blob.
      evictable: db.prepare(`
        SELECT digest, size_bytes AS sizeBytes, used_ms AS usedMs FROM content_blobs AS b
          WHERE NOT EXISTS (SELECT 1 FROM content_pins AS p WHERE p.digest = b.digest) ORDER BY used_ms`),
      openCount: db.prepare(
        `SELECT count(*) AS count FROM (SELECT 1 FROM content_fetched WHERE network = '${OPEN_NETWORK_ID}' LIMIT ${SORTED_MAX})`,
      ),
      fewFromOpen: db.prepare(fromOpen('content_fetched AS f CROSS JOIN content_blobs AS b')),
      manyFromOpen: db.prepare(fromOpen('content_blobs AS b CROSS JOIN content_fetched AS f')),
      evictablePartials: db.prepare(
        'SELECT digest, size_bytes AS sizeBytes, used_ms AS usedMs, network AS partialOf FROM content_partials ORDER BY used_ms',
      ),
      rows: db.prepare(`
        SELECT digest, sum(size_bytes) AS sizeBytes, max(used_ms) AS usedMs, network AS partialOf,
          total(bytes) AS servedBytes FROM (
          SELECT digest, size_bytes, used_ms, NULL AS network FROM content_blobs
          UNION ALL SELECT digest, size_bytes, used_ms, network FROM content_partials
        ) LEFT JOIN content_notes USING (digest)
        GROUP BY iif(what LIKE '%${FOLDER_MARK}', what, digest), network, digest IN (SELECT digest FROM content_pins)
        ORDER BY CASE :order WHEN 'size' THEN sizeBytes WHEN 'served' THEN servedBytes ELSE usedMs END DESC, digest
        LIMIT :limit`),
      fetchedIn: db.prepare('SELECT network FROM content_fetched WHERE digest = ?'),
      addFetched: db.prepare('INSERT OR IGNORE INTO content_fetched VALUES (?, ?, 0)'),
      addEarlier: db.prepare('INSERT OR REPLACE INTO content_fetched VALUES (?, ?, 1)'),
      isEarlier: db.prepare('SELECT 1 FROM content_fetched WHERE digest = ? AND network = ? AND was_published'),
      dropFetched: db.prepare('DELETE FROM content_fetched WHERE digest = ? AND network = ?'),
      dropFetchedIn: db.prepare('DELETE FROM content_fetched WHERE network = ? RETURNING digest'),
      networks: db.prepare('SELECT DISTINCT network FROM content_fetched UNION SELECT network FROM content_partials'),
      partial: db.prepare(
        'SELECT digest, size_bytes AS sizeBytes, network, repository FROM content_partials WHERE digest = ?',
      ),
      putPartial:
        db.prepare(`INSERT INTO content_partials (digest, size_bytes, used_ms, network, repository) VALUES (?, ?, ?, ?, ?)
        ON CONFLICT DO UPDATE SET
          size_bytes = excluded.size_bytes, used_ms = excluded.used_ms, network = excluded.network, repository = excluded.repository`),
      unsynced: db.prepare('INSERT OR REPLACE INTO content_unsynced VALUES (?, ?)'),
      synced: db.prepare('DELETE FROM content_unsynced WHERE digest = ?'),
      allUnsynced: db.prepare('SELECT digest, boot FROM content_unsynced'),
      dropPartial: db.prepare('DELETE FROM content_partials WHERE digest = ?'),
      allPartials: db.prepare('SELECT digest, size_bytes AS sizeBytes, network FROM content_partials'),
    }
  }

  get isJustRepaired(): boolean {
    return isJustRepaired(this.#db)
  }

  get(digest: Digest): BlobRow | undefined {
    return this.#sql.get.get(digest) as BlobRow | undefined
  }

  /**
   * Records a complete blob, fetched for `network` if given, and drops its partial row unless it `keepsPartial`. `unsyncedBoot` is the current
   * boot id if the blob has not been synced.
   */
  put(
    row: BlobRow,
    {
      pin,
      network,
      unsyncedBoot,
      keepsPartial = false,
    }: { pin?: string | undefined; network?: string; unsyncedBoot?: string | undefined; keepsPartial?: boolean } = {},
  ): void {
    transaction(this.#db, () => {
      this.#sql.put.run(row.digest, row.sizeBytes, row.usedMs)
      if (unsyncedBoot === undefined) this.#sql.synced.run(row.digest)
      else this.#sql.unsynced.run(row.digest, unsyncedBoot)
      if (!keepsPartial) this.#sql.dropPartial.run(row.digest)
      if (network !== undefined) this.#sql.addFetched.run(row.digest, network)
      if (pin !== undefined) this.#sql.pin.run(row.digest, pin)
    })
  }

  /** Marks blobs as durable. */
  synced(digests: readonly Digest[]): void {
    transaction(this.#db, () => {
      for (const digest of digests) this.#sql.synced.run(digest)
    })
  }

  /** Blobs that may not be synced yet, with the boot id under which they arrived. */
  unsynced(): { digest: Digest; boot: string }[] {
    return this.#sql.allUnsynced.all() as { digest: Digest; boot: string }[]
  }

  /** The networks it was published in or fetched from. */
  networksOf(digest: Digest): Set<string> {
    const published = this.pins(digest).flatMap((reason) => networkOfPin(reason) ?? [])
    return new Set([...published, ...this.fetchedIn(digest)])
  }

  /** The networks it was fetched from. */
  fetchedIn(digest: Digest): string[] {
    return networksIn(this.#sql.fetchedIn.all(digest))
  }

  /** Serves a stored blob in a network as if it had been fetched there. */
  addFetched(digest: Digest, network: string): void {
    this.#sql.addFetched.run(digest, network)
  }

  /** As `addFetched`, for an earlier version of a publication. */
  addEarlier(digest: Digest, network: string): void {
    this.#sql.addEarlier.run(digest, network)
  }

  isEarlier(digest: Digest, network: string): boolean {
    return this.#sql.isEarlier.get(digest, network) !== undefined
  }

  /** Stops serving the blob in a network it was fetched from, unless it is also published there. */
  dropFetched(digest: Digest, network: string): void {
    this.#sql.dropFetched.run(digest, network)
  }

  /** Every network with content here. */
  networks(): Set<string> {
    const published = this.pinReasons('').flatMap((reason) => networkOfPin(reason) ?? [])
    return new Set([...published, ...networksIn(this.#sql.networks.all())])
  }

  /** Removes a network's pins and permissions. Returns the rows dropped because nothing needs them now. */
  forgetNetwork(network: string): BlobRow[] {
    return transaction(this.#db, () => {
      const reasons = this.pinReasons('').filter((reason) => networkOfPin(reason) === network)
      const published = reasons.flatMap((reason) => this.#sql.unpinAll.all(reason))
      return this.#dropUnneeded(digestsOf([...published, ...this.#sql.dropFetchedIn.all(network)]))
    })
  }

  touch(digest: Digest, usedMs: number): void {
    const touch = () => this.#sql.touch.run(usedMs, digest)
    if (this.networksOf(digest).has(OPEN_NETWORK_ID)) this.#touches.attempt(touch)
    else touch()
  }

  drop(digest: Digest): void {
    this.#sql.drop.run(digest)
  }

  digests(): Set<Digest> {
    return digestsOf(this.#sql.all.all())
  }

  /** Those of these blobs that are stored, in whole or in part. */
  among(digests: readonly Digest[]): Set<Digest> {
    return digestsOf(this.#sql.among.all(JSON.stringify(digests)))
  }

  totals(): { blobs: number; bytes: number } {
    return this.#sql.totals.get() as { blobs: number; bytes: number }
  }

  pin(digest: Digest, reason: string): void {
    this.#sql.pin.run(digest, reason)
  }

  pinMany(reason: string, digests: readonly Digest[]): void {
    this.#sql.pinMany.run(reason, JSON.stringify(digests.toSorted()))
  }

  unpin(digest: Digest, reason: string): void {
    this.#sql.unpin.run(digest, reason)
  }

  /** Removes temporary pins left by an earlier process. */
  unpinTemporary(): void {
    this.#sql.unpinTemporary.run(TEMPORARY_PIN.length, TEMPORARY_PIN)
  }

  /**
   * Replaces the set of blobs pinned for `reason`, and returns the rows dropped as unneeded. A blob unpublished from a
   * network is no longer served there, even if it was once fetched from there.
   */
  setPins(reason: string, digests: readonly Digest[]): BlobRow[] {
    const network = networkOfPin(reason)
    return transaction(this.#db, () => {
      const before = digestsOf(this.#sql.pinned.all(reason))
      const added = digests.filter((digest) => !before.has(digest))
      this.pinMany(reason, added)
      for (const digest of digests) before.delete(digest)
      this.#sql.unpinMany.run(reason, JSON.stringify([...before]))
      if (network !== undefined) for (const digest of before) this.#sql.dropFetched.run(digest, network)
      return this.#dropUnneeded(before)
    })
  }

  /** Call inside a transaction. */
  #dropUnneeded(digests: ReadonlySet<Digest>): BlobRow[] {
    const isNeeded = (digest: Digest) => this.pins(digest).length > 0 || this.#sql.fetchedIn.get(digest) !== undefined
    const rows = [...digests].filter((digest) => !isNeeded(digest)).flatMap((digest) => this.get(digest) ?? [])
    for (const { digest } of rows) this.drop(digest)
    return rows
  }

  pinReasons(prefix: string): string[] {
    const rows = this.#sql.reasons.all() as { reason: string }[]
    return rows.map(({ reason }) => reason).filter((reason) => reason.startsWith(prefix))
  }

  pins(digest: Digest): string[] {
    return (this.#sql.pins.all(digest) as { reason: string }[]).map(({ reason }) => reason)
  }

  pinnedBytes(): number {
    return this.pinTotals.bytes()
  }

  /** Eviction candidates, least recently used first. */
  *evictable(): Iterable<Evictable> {
    yield* byUse(this.#sql.evictable, this.#sql.evictablePartials.all() as Evictable[])
  }

  /** Those of them that were fetched in the open network and in no other. */
  *evictableFromOpen(): Iterable<Evictable> {
    const { openCount, fewFromOpen, manyFromOpen, evictablePartials } = this.#sql
    const { count } = openCount.get() as { count: number }
    const partials = (evictablePartials.all() as Evictable[]).filter(({ partialOf }) => partialOf === OPEN_NETWORK_ID)
    yield* byUse(count < SORTED_MAX ? fewFromOpen : manyFromOpen, partials)
  }

  /** All blobs including partial ones, in descending order. A folder has one row for its pinned blobs and one for the rest. */
  rows(order: BlobOrder, limit: number): (Evictable & { servedBytes: number })[] {
    const rows = this.#sql.rows.all({ order, limit }) as (BlobRow & { partialOf: string | null; servedBytes: number })[]
    return rows.map(({ partialOf, ...row }) => ({ ...row, partialOf: partialOf ?? undefined }))
  }

  /** Blobs pinned for `reason`, stored or not. */
  pinned(reason: string): Digest[] {
    return [...digestsOf(this.#sql.pinned.all(reason))]
  }

  /** Blobs pinned for `reason` that are not stored. */
  absent(reason: string): Digest[] {
    return [...digestsOf(this.#sql.absent.all(reason))]
  }

  /** The pin reasons with this prefix that have absent blobs. */
  incomplete(prefix: string): string[] {
    return this.pinTotals.incomplete().filter((reason) => reason.startsWith(prefix))
  }

  /** Removes a pin from all blobs without deleting them. Joins the caller's transaction, if any. */
  unpinAll(reason: string): void {
    this.#sql.unpinAll.all(reason)
  }

  /** Pins any number of blobs while other work goes on. Not atomic. */
  async pinInSlices(reason: string, digests: Iterable<Digest>, signal: AbortSignal): Promise<void> {
    // In the order of the index, pins are written several times faster. Sorting them all at once would block.
    const groups = new Map<string, Digest[]>()
    const group = (digest: Digest) =>
      groups.get(digest.slice(0, 2))?.push(digest) ?? groups.set(digest.slice(0, 2), [digest])
    await eachInSlices(digests, group, signal)
    await eachInSlices(sortedBatches(groups.values()), (batch) => this.pinMany(reason, batch), signal)
  }

  /** Like `unpinAll`, but other work goes on meanwhile. Not atomic. */
  async unpinInSlices(reason: string, except?: ReadonlySet<Digest>): Promise<void> {
    await eachInSlices(this.#pinnedBatches(reason), (batch) =>
      this.#sql.unpinMany.run(reason, JSON.stringify(batch.filter((digest) => !except?.has(digest)))),
    )
  }

  *#pinnedBatches(reason: string): Iterable<Digest[]> {
    for (let last: Digest | undefined = ''; last !== undefined;) {
      const batch: Digest[] = [...digestsOf(this.#sql.pinnedAfter.all(reason, last))]
      yield batch
      last = batch[PINS_AT_ONCE - 1]
    }
  }

  /** A partial blob. Its size is the full size, as its sources state it. */
  partial(digest: Digest): PartialRow | undefined {
    return this.#sql.partial.get(digest) as PartialRow | undefined
  }

  putPartial({ digest, sizeBytes, network, repository = '' }: PartialRow, usedMs: number): void {
    this.#sql.putPartial.run(digest, sizeBytes, usedMs, network, repository)
  }

  dropPartial(digest: Digest): void {
    this.#sql.dropPartial.run(digest)
  }

  partials(): PartialRow[] {
    return this.#sql.allPartials.all() as PartialRow[]
  }
}

/** SQLite keeps the order of the tables in a CROSS JOIN. */
function fromOpen(tables: string): string {
  return `SELECT b.digest, size_bytes AS sizeBytes, used_ms AS usedMs FROM ${tables}
    WHERE f.digest = b.digest AND f.network = '${OPEN_NETWORK_ID}'
      AND NOT EXISTS (SELECT 1 FROM content_fetched AS o WHERE o.digest = b.digest AND o.network != f.network)
      AND NOT EXISTS (SELECT 1 FROM content_pins AS p WHERE p.digest = b.digest) ORDER BY used_ms`
}

/** Merges whole and partial blobs, which are each in order of use. */
function* byUse(whole: { iterate(): Iterable<unknown> }, partials: Evictable[]): Iterable<Evictable> {
  let next = partials.shift()
  for (const row of whole.iterate()) {
    const blob = row as BlobRow
    for (; next && next.usedMs <= blob.usedMs; next = partials.shift()) yield next
    yield { ...blob, partialOf: undefined }
  }
  for (; next; next = partials.shift()) yield next
}

function* sortedBatches(groups: Iterable<Digest[]>): Iterable<Digest[]> {
  for (const group of groups) {
    group.sort()
    for (let at = 0; at < group.length; at += PINS_AT_ONCE) yield group.slice(at, at + PINS_AT_ONCE)
  }
}

function networksIn(rows: unknown[]): string[] {
  return (rows as { network: string }[]).map(({ network }) => network)
}

function digestsOf(rows: unknown[]): Set<Digest> {
  return new Set((rows as { digest: string }[]).map(({ digest }) => digest))
}

const PROGRESS_SCHEMA = [
  `
  CREATE TABLE content_progress (
    digest TEXT PRIMARY KEY REFERENCES content_partials (digest) ON DELETE CASCADE,
    network TEXT NOT NULL, root BLOB NOT NULL, pieces BLOB NOT NULL
  ) STRICT, WITHOUT ROWID;
  `,
]

/** The pieces present, for a given list root and network. */
type Progress = { network: string; root: Uint8Array; pieces: Uint8Array }

/**
 * Records which pieces of partial blobs are durable, so that a resumed fetch need not verify them again. A row is
 * written after its pieces are synced and deleted with the partial blob. The final digest check catches any error.
 */
class BlobProgress {
  readonly #sql

  /** The tables of BlobIndex must exist. */
  constructor(db: Database) {
    migrate(db, 'content-progress', PROGRESS_SCHEMA)
    this.#sql = {
      get: db.prepare('SELECT network, root, pieces FROM content_progress WHERE digest = ?'),
      put: db.prepare(`INSERT INTO content_progress SELECT digest, network, ?, ? FROM content_partials
        WHERE digest = ? AND network = ? ON CONFLICT DO UPDATE SET
          network = excluded.network, root = excluded.root, pieces = excluded.pieces`),
      drop: db.prepare('DELETE FROM content_progress WHERE digest = ?'),
    }
  }

  get(digest: Digest): Progress | undefined {
    return this.#sql.get.get(digest) as Progress | undefined
  }

  /** Does nothing if the blob is no longer partial in that network. */
  put(digest: Digest, { network, root, pieces }: Progress): void {
    this.#sql.put.run(root, pieces, digest, network)
  }

  drop(digest: Digest): void {
    this.#sql.drop.run(digest)
  }
}
