/**
 * Tables for finding artifacts by name, CID, store path or full text (SQLite FTS5). They point to records and are updated
 * in the same transaction.
 */
import { createCipheriv } from 'node:crypto'
import type { StatementSync } from 'node:sqlite'
import { type ArtifactBody, type NixArtifactBody, PATH_PREFIX_BYTES } from '../../../protocols/artifact/artifact.ts'
import { hexOf } from '../../../protocols/hex.ts'
import type { Key, Total } from '../../engine/catalog/record-tables.ts'
import { RANKED_MAX, scoreIn, VISITED_MAX, Vocabulary, withFewRepeats } from '../../engine/catalog/search-query.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import { type Database, migrate, transaction } from '../../engine/state/database.ts'

/** Publishers examined per name or CID. */
export const ROWS_MAX = 1_000
/** Artifacts examined per store path: more than one stranger can publish. */
const PATH_ROWS_MAX = 2_048
/** Signing keys reported per publisher, who may name another in each artifact. Only the first few are trusted. */
const SIGNERS_MAX = 8
/** Choosing among more than ROWS_MAX rows of one CID reads them all, so the choice is remembered: for this long, and for this many CIDs. */
const CROWDS = { msMax: 60_000, max: 64 }
/** Every status counts the artifacts, which reads them all. From this many rows on, a count is kept for this long. */
const COUNTED = { rowsMin: 2_000, msMax: 5_000 }
const AES_BLOCK_BYTES = 16
/** Search weights of name, description, type and publisher. */
const WEIGHTS = '10, 3, 1, 2'

const STEPS = [
  `CREATE TABLE artifacts (
     artifact INTEGER PRIMARY KEY,
     publisher BLOB NOT NULL,
     name TEXT NOT NULL,
     cid TEXT NOT NULL,
     type TEXT NOT NULL,
     issued INTEGER NOT NULL,
     expires INTEGER NOT NULL,
     UNIQUE (publisher, name)
   ) STRICT;
   CREATE INDEX artifacts_by_name ON artifacts (name);
   CREATE INDEX artifacts_by_cid ON artifacts (cid);
   CREATE VIRTUAL TABLE artifact_words USING fts5 (
     name, description, type, publisher, tokenize = 'unicode61 remove_diacritics 2', prefix = '2 3'
   );`,
  // Path prefixes are indexed as words, because FTS5 writes thousands of them much faster than a table takes as many rows.
  `ALTER TABLE artifacts ADD COLUMN signer TEXT;
   CREATE INDEX artifacts_by_signer ON artifacts (signer, publisher) WHERE type = 'nix';
   CREATE INDEX artifacts_by_issue ON artifacts (issued);
   CREATE INDEX artifacts_by_expiry ON artifacts (publisher, expires);
   CREATE VIRTUAL TABLE artifact_paths USING fts5 (
     paths, content = '', contentless_delete = 1, detail = none, tokenize = 'ascii'
   );`,
  // The words are keyed from here on, so `addMissingPaths` indexes them again.
  `CREATE TABLE artifact_path_key (key BLOB NOT NULL) STRICT;
   INSERT INTO artifact_path_key VALUES (randomblob(16));
   INSERT INTO artifact_paths (artifact_paths) VALUES ('delete-all');
   UPDATE artifacts SET signer = NULL;`,
  // Strangers can list one CID any number of times.
  `DROP INDEX artifacts_by_cid;
   CREATE INDEX artifacts_by_cid ON artifacts (cid, issued DESC, publisher);
   CREATE INDEX artifacts_by_holder ON artifacts (cid, publisher, issued, expires, name);`,
  `DROP INDEX artifacts_by_signer;
   CREATE INDEX artifacts_by_signer ON artifacts (publisher, signer) WHERE type = 'nix';`,
  // Whether its words include a name of its publisher.
  `ALTER TABLE artifacts ADD COLUMN is_named INTEGER NOT NULL DEFAULT 0;
   CREATE INDEX artifacts_unnamed ON artifacts (publisher, name) WHERE NOT is_named;`,
]

/** Identifies an artifact's record. */
export type ArtifactKey = { publisher: Uint8Array; name: string }
export type ArtifactRow = ArtifactKey & { cid: string; issued: number; expires: number }

/** `key` is `<publisher in hex>/<name>`. */
export type PathRow = { key: string; cid: string; signer: string }

/** `isFirst` puts the artifacts of `preferred` before all others, of which there can be any number. */
export type SearchOptions = { limit: number; now: number; preferred: Uint8Array; isFirst: boolean }

/** Whether a publisher's content is visible. */
export type PublisherFilter = (publisher: Uint8Array) => boolean

export class ArtifactIndex {
  readonly #db: Database
  readonly #vocabulary: Vocabulary
  readonly #pathKey: Uint8Array
  readonly #prepared = new Map<string, StatementSync>()
  readonly #isFavoured: PublisherFilter
  readonly #mayPublish: PublisherFilter | undefined
  /** Publishers in hex, by CID, the best last. Only in the open network, where no policy can hide one. */
  #crowds = { at: 0, lists: new Map<string, Set<string>>() }
  /** The known publishers of Nix artifacts. Finding them reads every row, so they are remembered like a crowd. */
  #builders = { at: 0, publishers: [] as Uint8Array[] }
  /** The last count of other publishers' rows, and of the visible ones among them. */
  #others = { at: 0, rows: 0, found: 0 }
  /** Results of `mayPublish`, cached for the current query. */
  readonly #verdicts = new Map<string, boolean>()
  /** SQL condition for visible rows: unexpired, and from an allowed publisher. */
  readonly #isFound: string

  /** `tierOf` is that of `Records`: 0 for a stranger. Unlike `isFavoured`, connecting does not change it. */
  constructor(
    db: Database,
    isFavoured: PublisherFilter,
    tierOf: (publisher: Uint8Array) => number,
    mayPublish?: PublisherFilter,
  ) {
    this.#db = db
    this.#isFavoured = isFavoured
    this.#mayPublish = mayPublish
    migrate(db, 'artifacts', STEPS)
    this.#pathKey = (db.prepare('SELECT key FROM artifact_path_key').get() as { key: Uint8Array }).key
    this.#vocabulary = new Vocabulary(
      db,
      'artifact_words',
      'SELECT name AS text FROM artifacts INDEXED BY artifacts_by_name',
      { isOpen: mayPublish === undefined },
    )
    this.#isFound = mayPublish ? 'expires > $now AND mayPublish(publisher)' : 'expires > $now'
    db.function('isFavoured', (publisher) => Number(isFavoured(publisher as Uint8Array)))
    db.function('tierOf', (publisher) => tierOf(publisher as Uint8Array))
    // Filter inside SQLite, so that limits and deduplication apply to visible rows only.
    if (mayPublish) db.function('mayPublish', (publisher) => Number(this.#isAllowed(publisher as Uint8Array)))
  }

  /** Rows without a record: those with a short lease do not survive a restart. */
  lost(): Key[] {
    const sql = `SELECT publisher, 'artifact' AS kind, name FROM artifacts a WHERE NOT EXISTS
      (SELECT 1 FROM main.records r WHERE r.publisher = a.publisher AND r.kind = 'artifact' AND r.name = a.name)`
    return this.#statement(sql).all() as Key[]
  }

  /** The names of a publisher's records that have no row, as after a repair of the database. */
  missing(publisher: Uint8Array): string[] {
    const sql = `SELECT name FROM main.records r WHERE publisher = ? AND kind = 'artifact' AND NOT deleted
      AND NOT EXISTS (SELECT 1 FROM artifacts a WHERE a.publisher = r.publisher AND a.name = r.name)`
    return Array.from(this.#statement(sql).iterate(publisher), ({ name }) => name as string)
  }

  /** Inserts or replaces a publisher's artifact. */
  set(
    { publisher, name, issued, expires }: ArtifactRow,
    body: ArtifactBody,
    nodeName: string | undefined,
    isStrangers = false,
  ): void {
    this.delete({ publisher, name })
    const { lastInsertRowid } = this.#statement(
      'INSERT INTO artifacts (publisher, name, cid, type, issued, expires, is_named) VALUES (?, ?, ?, ?, ?, ?, ?)',
    ).run(publisher, name, body.cid.toString(), body.type, issued, expires, Number(nodeName !== undefined))
    const limited = (text: string) => (isStrangers ? withFewRepeats(text) : text)
    this.#vocabulary.changed()
    this.#statement(
      'INSERT INTO artifact_words (rowid, name, description, type, publisher) VALUES (?, ?, ?, ?, ?)',
    ).run(lastInsertRowid, limited(name), limited(searchTextOf(body)), body.type, wordsOf(publisher, nodeName))
    if (body.type === 'nix') this.#addPaths(Number(lastInsertRowid), body)
    const crowd = this.#crowds.lists.get(body.cid.toString())
    if (crowd === undefined || !this.#isFavoured(publisher)) return
    crowd.delete(hexOf(publisher))
    crowd.add(hexOf(publisher))
    if (crowd.size > ROWS_MAX) crowd.delete(crowd.values().next().value ?? '')
  }

  /** Indexes the store paths of artifacts that an older agent stored. */
  addMissingPaths(bodyOf: (key: ArtifactKey) => ArtifactBody | undefined): void {
    const sql = "SELECT artifact, publisher, name FROM artifacts WHERE type = 'nix' AND signer IS NULL"
    transaction(this.#db, () => {
      for (const row of this.#statement(sql).all() as (ArtifactKey & { artifact: number })[]) {
        const body = bodyOf(row)
        if (body?.type === 'nix') this.#addPaths(row.artifact, body)
      }
    })
  }

  delete({ publisher, name }: ArtifactKey): void {
    const row = this.#statement(
      'DELETE FROM artifacts WHERE publisher = ? AND name = ? RETURNING artifact, signer',
    ).get(publisher, name) as { artifact: number; signer: string | null } | undefined
    if (!row) return
    this.#vocabulary.changed()
    this.#statement('DELETE FROM artifact_words WHERE rowid = ?').run(row.artifact)
    if (row.signer !== null) this.#statement('DELETE FROM artifact_paths WHERE rowid = ?').run(row.artifact)
  }

  /**
   * Updates the publisher's search terms in the artifacts whose names follow `after`. FTS5 indexes all of a row's text again, so this
   * deducts from `left` and stops when that is used up. Returns the name to continue after; undefined if none is left.
   * With `isOnce`, artifacts that have a publisher's name keep it.
   */
  rename(
    publisher: Uint8Array,
    nodeName: string | undefined,
    { after, isOnce }: { after: string; isOnce: boolean },
    left: Total,
  ): string | undefined {
    const following = this.#statement(
      `SELECT artifact, a.name, octet_length(description) AS bytes FROM artifacts a CROSS JOIN artifact_words w ON w.rowid = artifact
         WHERE a.publisher = ? AND a.name > ? ${isOnce ? 'AND NOT is_named' : ''} ORDER BY a.name`,
    ).iterate(publisher, after) as Iterable<{ artifact: number; name: string; bytes: number }>
    const rows: number[] = []
    let last: string | undefined
    for (const { artifact, name, bytes } of following) {
      rows.push(artifact)
      left.count -= 1
      left.bytes -= bytes
      if (left.count > 0 && left.bytes > 0) continue
      last = name
      break
    }
    this.#vocabulary.changed()
    this.#statement(
      'UPDATE artifact_words SET publisher = $words WHERE rowid IN (SELECT value FROM json_each($rows)) AND publisher <> $words',
    ).run({ words: wordsOf(publisher, nodeName), rows: JSON.stringify(rows) })
    this.#statement(
      'UPDATE artifacts SET is_named = $isNamed WHERE artifact IN (SELECT value FROM json_each($rows)) AND is_named <> $isNamed',
    ).run({ isNamed: Number(nodeName !== undefined), rows: JSON.stringify(rows) })
    return last
  }

  has(publisher: Uint8Array): boolean {
    return this.#statement('SELECT 1 FROM artifacts WHERE publisher = ?').get(publisher) !== undefined
  }

  /** The names under which a publisher shares some content, including expired ones. */
  namesOf(publisher: Uint8Array, cid: string): string[] {
    return this.#rows('cid = $cid AND publisher = $publisher ORDER BY +name', { publisher, cid }).map(
      ({ name }) => name,
    )
  }

  /** The newest Nix artifacts that list a path prefix, in order of arrival. Strangers cannot hide known publishers. */
  withPath(prefix: Uint8Array, now: number, rowsMax = PATH_ROWS_MAX): PathRow[] {
    this.#verdicts.clear()
    const values = { word: this.#pathWords(prefix), now, rowsMax }
    const rows = this.#statement(
      `SELECT artifact, lower(hex(publisher)) || '/' || name AS key, cid, signer
         FROM artifact_paths CROSS JOIN artifacts ON artifact = artifact_paths.rowid
         WHERE artifact_paths MATCH $word AND ${this.#isFound} ORDER BY artifact_paths.rowid DESC LIMIT $rowsMax`,
    ).all(values) as (PathRow & { artifact: number })[]
    rows.reverse()
    const isOpen = this.#mayPublish === undefined
    if (!isOpen || rows.length < rowsMax) return rows
    return [...this.#knownWithPath({ ...values, before: rows[0]?.artifact ?? 0 }), ...rows]
  }

  /** Up to SIGNERS_MAX signing keys of each publisher of Nix artifacts. It jumps through an index, since one publisher can have 300,000 rows. */
  signers(): { publisher: Uint8Array; signers: string[] }[] {
    const rows = "FROM artifacts INDEXED BY artifacts_by_signer WHERE type = 'nix'"
    const nextPublisher = this.#statement(`SELECT min(publisher) AS next ${rows} AND publisher > ?`)
    const nextSigner = this.#statement(`SELECT min(signer) AS next ${rows} AND publisher = ? AND signer > ?`)
    const all: { publisher: Uint8Array; signers: string[] }[] = []
    for (;;) {
      const publisher = nextPublisher.get(all.at(-1)?.publisher ?? Uint8Array.of(0))?.next
      if (!(publisher instanceof Uint8Array)) return all
      const signers: string[] = []
      while (signers.length < SIGNERS_MAX) {
        const signer = nextSigner.get(publisher, signers.at(-1) ?? '')?.next
        if (typeof signer !== 'string') break
        signers.push(signer)
      }
      all.push({ publisher, signers })
    }
  }

  named(name: string, now: number): ArtifactRow[] {
    const rows = this.#found('name = $name', { name, now })
    if (rows.length < ROWS_MAX) return rows
    const cid = rows[0]?.cid ?? ''
    // Made-up publishers of one file must hide neither that the name is ambiguous, nor the known ones.
    const others = rows.every((row) => row.cid === cid)
      ? this.#found('name = $name AND cid <> $cid', { name, cid, now })
      : []
    const all = [...rows, ...others, ...this.namedByKnown(name, now)]
    return [...new Map(all.map((row) => [hexOf(row.publisher), row])).values()]
  }

  namedByKnown(name: string, now: number): ArtifactRow[] {
    return this.#found('name = $name AND tierOf(publisher) > 0', { name, now })
  }

  namedBy(publisher: Uint8Array, name: string, now: number): ArtifactRow[] {
    return this.#found('publisher = $publisher AND name = $name', { publisher, name, now })
  }

  /** Each once, however many names it has for the content. Favoured ones come first. Of a crowd, some may have withdrawn it (CROWDS). */
  publishersOf(cid: string, now: number): Uint8Array[] {
    if (Math.abs(now - this.#crowds.at) > CROWDS.msMax) this.#crowds = { at: now, lists: new Map() }
    const { lists } = this.#crowds
    const known = lists.get(cid)
    if (known !== undefined) return [...known].reverse().map((hex) => Buffer.from(hex, 'hex'))
    this.#verdicts.clear()
    const sql = `
      WITH newest AS MATERIALIZED (
        SELECT publisher, max(issued) AS issued FROM artifacts WHERE cid = $cid AND ${this.#isFound} GROUP BY publisher
      ) SELECT publisher FROM newest ORDER BY isFavoured(publisher) DESC, issued DESC, publisher LIMIT ${ROWS_MAX}`
    const publishers = (this.#statement(sql).all({ cid, now }) as ArtifactKey[]).map(({ publisher }) => publisher)
    if (this.#mayPublish === undefined && lists.size < CROWDS.max && this.hasMoreRows(cid, ROWS_MAX))
      lists.set(cid, new Set(publishers.map(hexOf).reverse()))
    return publishers
  }

  hasMoreRows(cid: string, count: number): boolean {
    return this.#statement('SELECT 1 FROM artifacts WHERE cid = ? LIMIT 1 OFFSET ?').get(cid, count) !== undefined
  }

  /** Includes a row of each favoured publisher, however many newer ones there are. */
  withCid(cid: string, now: number): ArtifactRow[] {
    const rows = this.#found('cid = $cid', { cid, now })
    if (rows.length < ROWS_MAX) return rows
    const seen = new Set(rows.map(({ publisher }) => hexOf(publisher)))
    const favoured = this.publishersOf(cid, now).filter((one) => this.#isFavoured(one) && !seen.has(hexOf(one)))
    const newest = `cid = $cid AND publisher = $publisher AND ${this.#isFound} ORDER BY issued DESC LIMIT 1`
    return [...rows, ...favoured.flatMap((publisher) => this.#rows(newest, { cid, publisher, now }))]
  }

  /** Counts live artifacts, for one publisher and in total. The total of a large index may lag (COUNTED). */
  counts(publisher: Uint8Array, now: number): { own: number; known: number } {
    const { own } = this.#statement('SELECT count(*) AS own FROM artifacts WHERE publisher = ? AND expires > ?').get(
      publisher,
      now,
    ) as { own: number }
    if (this.#others.rows < COUNTED.rowsMin || Math.abs(now - this.#others.at) > COUNTED.msMax) {
      this.#verdicts.clear()
      const sql = `
        WITH totals AS MATERIALIZED (
          SELECT publisher, count(*) AS count, max(expires) AS expires FROM artifacts WHERE expires > $now AND publisher <> $publisher GROUP BY publisher
        ) SELECT total(count) AS rows, total(count * (${this.#isFound})) AS found FROM totals`
      this.#others = { at: now, ...(this.#statement(sql).get({ publisher, now }) as { rows: number; found: number }) }
    }
    return { own, known: own + this.#others.found }
  }

  /**
   * Best match first; an empty query lists everything, newest first. Artifacts with the same name and content appear
   * once, attributed to `preferred` if it is one of their publishers, and otherwise to the best known.
   */
  search(typed: string, { limit, now, preferred, isFirst }: SearchOptions): ArtifactRow[] {
    this.#verdicts.clear()
    const isEmpty = typed.trim() === ''
    const query = this.#vocabulary.query(typed)
    if (!isEmpty && query === '') return []
    const columns = 'publisher, name, cid, issued, expires'
    const newest = (where: string) =>
      `SELECT * FROM (SELECT ${columns}, 0 AS rank FROM artifacts WHERE ${where} AND ${this.#isFound} ORDER BY issued DESC LIMIT $limit + ${RANKED_MAX})`
    const visited = isFirst ? `ORDER BY rowid DESC LIMIT $limit + ${VISITED_MAX}` : ''
    const matches = (match: string, score: string, where: string) => `SELECT * FROM (
      SELECT ${columns}, score AS rank
        FROM (SELECT rowid AS hit, ${score} AS score FROM artifact_words WHERE artifact_words MATCH ${match} ${visited})
        CROSS JOIN artifacts ON artifact = hit WHERE ${where} AND ${this.#isFound} ORDER BY hit DESC LIMIT $limit + ${RANKED_MAX})`
    // Names are searched separately, so that a word that is common in descriptions does not hide them.
    const partsOf = (whose: string, only = '') =>
      isEmpty
        ? [newest(`$query = '' AND ${whose}`)]
        : [
            newest(`name = $typed AND ${whose}`),
            matches(`'${only} name : (' || $query || ')'`, `bm25(artifact_words, ${WEIGHTS})`, whose),
            matches(`'${only} (' || $query || ')'`, scoreIn('artifact_words', WEIGHTS, 'description'), whose),
          ]
    const hasFirst = isFirst && this.has(preferred)
    // The index of words must select them, or it would visit everybody's matches. The peer id is the first word of its column.
    const first = hasFirst ? partsOf('publisher = $preferred', `publisher : ^"${peerIdOf(preferred)}" AND`) : []
    const known = isFirst ? [newest('name = $typed AND tierOf(publisher) > 0')] : []
    const byTier = isFirst ? 'tierOf(publisher) DESC,' : ''
    const found = [...partsOf('TRUE'), ...first, ...known].join(' UNION ALL ')
    const sql = `
      SELECT ${columns} FROM (
        SELECT *, row_number() OVER (PARTITION BY name, cid ORDER BY publisher = $preferred DESC, ${byTier} rank, issued DESC) AS nth
          FROM (${found})
      ) WHERE nth = 1 ORDER BY ${hasFirst ? 'publisher = $preferred DESC,' : ''} name = $typed DESC, ${byTier} rank, issued DESC, name LIMIT $limit`
    return this.#statement(sql).all({ query, limit, now, preferred, typed: typed.trim() }) as ArtifactRow[]
  }

  #addPaths(artifact: number, { paths, signer }: NixArtifactBody): void {
    this.#statement('UPDATE artifacts SET signer = ? WHERE artifact = ?').run(signer, artifact)
    this.#statement('INSERT INTO artifact_paths (rowid, paths) VALUES (?, ?)').run(artifact, this.#pathWords(paths))
  }

  /** One word for each prefix, which its publisher cannot predict: FTS5 takes quadratic time for words that collide in its hash table. */
  #pathWords(prefixes: Uint8Array): string {
    const count = prefixes.byteLength / PATH_PREFIX_BYTES
    const blocks = Buffer.alloc(count * AES_BLOCK_BYTES)
    for (let at = 0; at < prefixes.byteLength; at++)
      blocks[Math.floor(at / PATH_PREFIX_BYTES) * AES_BLOCK_BYTES + (at % PATH_PREFIX_BYTES)] = prefixes[at] ?? 0
    const mixed = createCipheriv('aes-128-ecb', this.#pathKey, null).update(blocks).toString('hex')
    const wordAt = (at: number) => mixed.slice(2 * at, 2 * (at + PATH_PREFIX_BYTES))
    return Array.from({ length: count }, (_, nth) => wordAt(nth * AES_BLOCK_BYTES)).join(' ')
  }

  #statement(sql: string): StatementSync {
    const statement = this.#prepared.get(sql) ?? this.#db.prepare(sql)
    this.#prepared.set(sql, statement)
    return statement
  }

  /** Looks among the known publishers' newest artifacts, so the time does not depend on how many strangers list the path. */
  #knownWithPath(values: { word: string; now: number; rowsMax: number; before: number }): PathRow[] {
    if (Math.abs(values.now - this.#builders.at) > CROWDS.msMax) {
      const sql = `WITH every AS MATERIALIZED (SELECT DISTINCT publisher FROM artifacts INDEXED BY artifacts_by_signer WHERE type = 'nix')
        SELECT publisher FROM every WHERE tierOf(publisher) > 0`
      this.#builders = {
        at: values.now,
        publishers: (this.#statement(sql).all() as ArtifactKey[]).map((row) => row.publisher),
      }
    }
    const { publishers } = this.#builders
    const own = this.#statement(`SELECT lower(hex(publisher)) || '/' || name AS key, cid, signer FROM (
        SELECT * FROM artifacts INDEXED BY artifacts_by_signer
          WHERE type = 'nix' AND publisher = $publisher AND artifact < $before AND expires > $now ORDER BY artifact DESC LIMIT $rowsMax
      ) CROSS JOIN artifact_paths ON artifact_paths.rowid = artifact WHERE artifact_paths MATCH $word`)
    const rowsMax = Math.ceil(values.rowsMax / publishers.length)
    return publishers.flatMap((publisher) => own.all({ ...values, rowsMax, publisher }) as PathRow[])
  }

  #found(where: string, values: Record<string, string | number | Uint8Array>): ArtifactRow[] {
    this.#verdicts.clear()
    return this.#rows(`${where} AND ${this.#isFound} ORDER BY issued DESC, publisher LIMIT ${ROWS_MAX}`, values)
  }

  #rows(where: string, values: Record<string, string | number | Uint8Array>): ArtifactRow[] {
    const sql = `SELECT publisher, name, cid, issued, expires FROM artifacts WHERE ${where}`
    return this.#statement(sql).all(values) as ArtifactRow[]
  }

  #isAllowed(publisher: Uint8Array): boolean {
    const name = Buffer.from(publisher).toString('latin1')
    const verdict = this.#verdicts.get(name) ?? this.#mayPublish?.(publisher) ?? true
    this.#verdicts.set(name, verdict)
    return verdict
  }
}

function wordsOf(publisher: Uint8Array, nodeName = ''): string {
  return `${peerIdOf(publisher)} ${withFewRepeats(nodeName)}`
}

/** A folder's file names are searched like its description. Ranking visits every occurrence of a word, so repetitions are dropped. */
function searchTextOf(body: ArtifactBody): string {
  const words = body.type === 'folder' ? body.fileWords?.toLowerCase().match(/[\p{L}\p{M}\p{N}]+/gu) : []
  return [body.description, ...new Set(words)].join(' ')
}
