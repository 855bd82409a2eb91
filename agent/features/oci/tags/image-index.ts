/**
 * Tables for finding images by repository and tag, digest, subject or full text (SQLite FTS5), plus each tag's history.
 * They are updated in the same transaction as the underlying record.
 *
 * Any member can publish any number of records about any repository. Queries therefore check a record's authority before
 * they apply a limit, and most skip an unauthorized publisher's records without reading them.
 *
 * Conflicts between records for one tag are resolved elsewhere, because that depends on the policy and the clock.
 */

import type { StatementSync } from 'node:sqlite'
import { hexOf } from '../../../../protocols/hex.ts'
import { deletedBy, type OciTagBody } from '../../../../protocols/oci-tag/oci-tag.ts'
import { ISSUED_AHEAD_MS_MAX } from '../../../../protocols/records/record.ts'
import type { Key } from '../../../engine/catalog/record-tables.ts'
import type { Records } from '../../../engine/catalog/records.ts'
import { RANKED_MAX, scoreIn, VISITED_MAX, Vocabulary, withFewRepeats } from '../../../engine/catalog/search-query.ts'
import { type Database, migrate, transaction } from '../../../engine/state/database.ts'

/** Records examined per publisher and subject, or per digest. */
const ROWS_MAX = 1_000
/** Records examined to tell whether a publisher still has a manifest. */
const HOLDER_ROWS_MAX = 8
/** Records examined when there may be as many as a publisher has. */
const MANY_ROWS_MAX = 150_000
/** History entries across all tags. Publishers can create any number, so lookups upstream go first. Then the one with the most loses its oldest, strangers first. Half is safe for this node's own. */
const HISTORY_MAX = 20_000
/** Inserts between prunings, which scan the whole table. */
const HISTORY_SLACK = 1_000
/** Search weights of repository, tag, labels, platforms and publisher. */
const WEIGHTS = '10, 6, 3, 1, 2'

const COLUMNS = 'publisher, name, repository, tag, digest, blob, subject, moved, expires, upstream'
/** Filters, in the order in which their rows take up a limit. Any local user can cause lookups upstream. */
const PUSHED_FIRST = ['NOT upstream', 'upstream']

/** As in `linux/arm64/v8.2`. One with more is not searched for. */
const PLATFORM_WORDS_MAX = 4

const STEPS = [
  `CREATE TABLE image_tags (
     image INTEGER PRIMARY KEY,
     publisher BLOB NOT NULL,
     name TEXT NOT NULL,
     repository TEXT NOT NULL,
     tag TEXT,
     digest TEXT,
     blob TEXT,
     subject TEXT,
     moved INTEGER NOT NULL,
     expires INTEGER NOT NULL,
     UNIQUE (publisher, name)
   ) STRICT;
   CREATE INDEX image_tags_by_repository ON image_tags (repository, tag);
   CREATE INDEX image_tags_by_digest ON image_tags (digest);
   CREATE INDEX image_tags_by_blob ON image_tags (blob);
   CREATE INDEX image_tags_by_subject ON image_tags (subject);
   CREATE VIRTUAL TABLE image_words USING fts5 (
     repository, tag, labels, platforms, publisher, tokenize = 'unicode61 remove_diacritics 2', prefix = '2 3'
   );
   CREATE TABLE image_history (
     nth INTEGER PRIMARY KEY AUTOINCREMENT,
     repository TEXT NOT NULL,
     tag TEXT NOT NULL,
     publisher BLOB NOT NULL,
     moved INTEGER NOT NULL,
     digest TEXT,
     UNIQUE (repository, tag, publisher, moved)
   ) STRICT;`,
  `DROP INDEX image_tags_by_repository;
   DROP INDEX image_tags_by_digest;
   DROP INDEX image_tags_by_subject;
   CREATE INDEX image_tags_by_tag ON image_tags (repository, tag, moved);
   CREATE INDEX image_tags_by_repository ON image_tags (repository, moved);
   CREATE INDEX image_tags_by_publisher ON image_tags (repository, publisher, moved, expires);
   CREATE INDEX image_tags_by_digest ON image_tags (digest, moved);
   CREATE INDEX image_tags_by_subject ON image_tags (subject, repository, moved);
   CREATE INDEX image_tags_by_move ON image_tags (moved);`,
  // `private` is null in older rows until ImageTags has read their records.
  `ALTER TABLE image_tags ADD COLUMN private INTEGER;
   DROP INDEX image_tags_by_repository;
   DROP INDEX image_tags_by_digest;
   DROP INDEX image_tags_by_subject;
   CREATE INDEX image_tags_by_digest ON image_tags (digest, publisher, repository, moved);
   CREATE INDEX image_tags_by_subject ON image_tags (subject, repository, publisher, moved) WHERE subject IS NOT NULL;
   CREATE INDEX image_tags_by_deletion ON image_tags (subject, repository, publisher, moved) WHERE digest IS NULL;
   CREATE INDEX image_tags_by_privacy ON image_tags (repository, publisher, moved) WHERE private IS NOT 0;`,
  // The whole order of a listing: publishers choose `moved`, and all ties would have to be sorted first.
  `DROP INDEX image_tags_by_move;
   CREATE INDEX image_tags_by_move ON image_tags (moved DESC, repository, tag);`,
  // Any number of publishers can announce one digest in other repositories.
  'CREATE INDEX image_tags_by_manifest ON image_tags (digest, repository, publisher, moved);',
  // Clearing `private` has ImageTags read the records again.
  `ALTER TABLE image_tags ADD COLUMN upstream INTEGER NOT NULL DEFAULT 0;
   ALTER TABLE image_history ADD COLUMN upstream INTEGER NOT NULL DEFAULT 0;
   UPDATE image_tags SET private = NULL;`,
  // A publisher can have any number of tags from upstream for one digest.
  'CREATE INDEX image_tags_by_push ON image_tags (digest, repository, publisher, moved) WHERE NOT upstream;',
]

/** Selections of a repository's records, by the index that orders each by publisher. */
const SELECTIONS = {
  publisher: 'repository = $repository',
  manifest: 'repository = $repository AND digest = $digest',
  push: 'repository = $repository AND digest = $digest AND NOT upstream',
  subject: 'repository = $repository AND subject = $digest',
  deletion: 'repository = $repository AND subject = $digest AND digest IS NULL',
  privacy: 'repository = $repository AND private IS NOT 0',
}

type Selection = keyof typeof SELECTIONS
type MayPush = (publisher: Uint8Array, repository: string) => boolean

/** Identifies an image's record. */
export type ImageKey = { publisher: Uint8Array; name: string }
/** `tag` is null for an untagged manifest. `digest` and `blob` are null for a deletion, whose `subject` is the deleted manifest, if any. */
export type ImageRow = ImageKey & {
  repository: string
  tag: string | null
  digest: string | null
  blob: string | null
  subject: string | null
  moved: number
  expires: number
  upstream: 0 | 1
}
/** An observed tag update; `digest` is null for a deletion. */
export type HistoryRow = { publisher: Uint8Array; moved: number; digest: string | null }

export class ImageIndex {
  readonly #db: Database
  readonly #vocabulary: Vocabulary
  readonly #own: Uint8Array
  readonly #mayPush: MayPush
  readonly #prepared = new Map<string, StatementSync>()
  #prunedRound = 0

  constructor(
    db: Database,
    own: Uint8Array,
    mayPush: MayPush,
    tierOf: Records['tierOf'] = () => 0,
    { isOpen = false } = {},
  ) {
    this.#db = db
    this.#own = own
    this.#mayPush = mayPush
    db.function('may_push', (publisher, repository) => Number(mayPush(publisher as Uint8Array, repository as string)))
    db.function('tier_of', (publisher) => tierOf(publisher as Uint8Array))
    migrate(db, 'images', STEPS)
    this.#vocabulary = new Vocabulary(db, 'image_words', 'SELECT DISTINCT repository AS text FROM image_tags', {
      isOpen,
    })
  }

  /** Rows without a record: those with a short lease do not survive a restart. */
  lost(): Key[] {
    const sql = `SELECT publisher, 'oci-tag' AS kind, name FROM image_tags a WHERE NOT EXISTS
      (SELECT 1 FROM main.records r WHERE r.publisher = a.publisher AND r.kind = 'oci-tag' AND r.name = a.name)`
    return this.#statement(sql).all() as Key[]
  }

  /** Inserts or replaces a publisher's record. `repository` is the network-wide name. */
  set(key: ImageKey & { expires: number; repository: string }, body: OciTagBody, publisherWords: string): void {
    const { publisher, name, repository, expires } = key
    this.delete({ publisher, name })
    const { tag = null, moved } = body
    const isGone = body.gone === true
    const digest = isGone ? null : body.digest
    const blob = isGone ? null : hexOf(body.blob)
    const subject = (isGone ? deletedBy(body) : body.subject) ?? null
    const { lastInsertRowid } = this.#statement(
      'INSERT INTO image_tags (publisher, name, repository, tag, digest, blob, subject, moved, expires, private, upstream) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)',
    ).run(
      publisher,
      name,
      repository,
      tag,
      digest,
      blob,
      subject,
      moved,
      expires,
      Number(!isGone && body.private === true),
      Number(body.upstream === true),
    )
    if (tag !== null) this.#remember({ repository, tag, publisher, moved, digest }, body.upstream === true)
    if (isGone) return
    const texts = [repository, tag ?? '', Object.entries(body.labels).flat().join(' ')].map(withFewRepeats)
    // Real ones all repeat `linux`, and must match as phrases.
    const platforms = body.platforms.filter((one) => one.split(/[^a-z0-9]+/i).length <= PLATFORM_WORDS_MAX)
    this.#vocabulary.changed()
    this.#statement(
      'INSERT INTO image_words (rowid, repository, tag, labels, platforms, publisher) VALUES (?, ?, ?, ?, ?, ?)',
    ).run(lastInsertRowid, ...texts, platforms.join(' '), publisherWords)
  }

  delete({ publisher, name }: ImageKey): void {
    const row = this.#statement('DELETE FROM image_tags WHERE publisher = ? AND name = ? RETURNING image').get(
      publisher,
      name,
    ) as { image: number } | undefined
    if (!row) return
    this.#vocabulary.changed()
    this.#statement('DELETE FROM image_words WHERE rowid = ?').run(row.image)
  }

  /** The stored records that have no row, such as those that an earlier version could not read. Each is found on demand. */
  *missing(): Generator<ImageKey> {
    const next =
      this.#statement(`SELECT rowid, publisher, name FROM main.records r WHERE kind = 'oci-tag' AND rowid > ? AND deleted = 0
      AND NOT EXISTS (SELECT 1 FROM image_tags a WHERE a.publisher = r.publisher AND a.name = r.name) ORDER BY rowid LIMIT 1`)
    for (let row = next.get(0); row; row = next.get(row.rowid as number)) yield row as ImageKey
  }

  /** Each repository with each publisher that announces a manifest there. Each pair is found on demand. */
  *named(): Generator<{ repository: string; publisher: Uint8Array }> {
    const next = this.#statement(`SELECT publisher, repository FROM image_tags INDEXED BY image_tags_by_publisher
      WHERE (repository, publisher) > (?, ?) AND digest IS NOT NULL ORDER BY repository, publisher LIMIT 1`)
    for (let row = next.get('', ''); row; row = next.get(row.repository as string, row.publisher as Uint8Array))
      yield row as { repository: string; publisher: Uint8Array }
  }

  /** Completes the rows that an earlier version wrote. */
  fillFlags(bodyOf: (key: ImageKey) => OciTagBody | undefined): void {
    const sql =
      'SELECT publisher, name FROM image_tags INDEXED BY image_tags_by_privacy WHERE private IS NOT 0 AND private IS NULL'
    const update = this.#statement('UPDATE image_tags SET private = ?, upstream = ? WHERE publisher = ? AND name = ?')
    transaction(this.#db, () => {
      for (const key of this.#statement(sql).all() as ImageKey[]) {
        const body = bodyOf(key)
        const isPrivate = body?.gone !== true && body?.private === true
        update.run(Number(isPrivate), Number(body?.upstream === true), key.publisher, key.name)
      }
    })
  }

  /** Each publisher's record for the tag, whether or not it counts. */
  tagged(repository: string, tag: string, now: number): ImageRow[] {
    return this.#rows('repository = $repository AND tag = $tag', { repository, tag, now }, MANY_ROWS_MAX)
  }

  has(repository: string, now: number): boolean {
    return this.#counting('publisher', { repository }, now, 1).some(() => true)
  }

  isPushed(repository: string, digest: string, now: number): boolean {
    return this.#counting('push', { repository, digest }, now, 1).some(() => true)
  }

  hasPrivate(repository: string, now: number): boolean {
    return this.#counting('privacy', { repository }, now, 1).some(() => true)
  }

  /** Those whose records make the repository private. */
  privacyPublishers(repository: string, now: number): Uint8Array[] {
    return Array.from(this.#counting('privacy', { repository }, now, 1), ({ publisher }) => publisher)
  }

  newestTagged(repository: string, limit: number, now: number): ImageRow[] {
    const rowsOf = (origin: string) =>
      this.#counting('publisher', { repository }, now, limit, `tag IS NOT NULL AND digest IS NOT NULL AND ${origin}`)
    return PUSHED_FIRST.values()
      .flatMap((origin) => newestFirst(rowsOf(origin)))
      .take(limit)
      .toArray()
  }

  /** The records of the tags that follow `after`, in order of tag, read on demand. */
  tagsAfter(repository: string, after: string, now: number): IteratorObject<ImageRow> {
    return this.#iterate('repository = $repository AND tag > $after', 'tag', { repository, after, now })
  }

  /** Those whose records count, the most recently active first. */
  publishers(repository: string, now: number): Uint8Array[] {
    return newestFirst(this.#counting('publisher', { repository }, now, 1)).map(({ publisher }) => publisher)
  }

  /** All with a record in the repository, whether or not it counts or has expired. */
  claimants(repository: string): IteratorObject<Uint8Array> {
    return this.#publishers('publisher', SELECTIONS.publisher, { repository })
  }

  /** Publishers that announce the manifest anywhere, whether or not their records count or have expired. */
  announcers(digest: string): IteratorObject<Uint8Array> {
    return this.#publishers('digest', 'digest = $digest', { digest })
  }

  /** Some of them whose records have not expired. */
  holders(digest: string, now: number, limit: number): Uint8Array[] {
    // The limits come first, since any number of expired records may be waiting to be swept.
    const live = this.#statement(`SELECT 1 FROM (SELECT expires FROM image_tags INDEXED BY image_tags_by_digest
      WHERE digest = ? AND publisher = ? LIMIT ${HOLDER_ROWS_MAX}) WHERE expires > ?`)
    const publishers = this.announcers(digest).take(limit)
    return publishers.filter((publisher) => live.get(digest, publisher, now) !== undefined).toArray()
  }

  /** Some of a publisher's records of the manifest, in any repository, whether or not they count. */
  heldBy(publisher: Uint8Array, digest: string, now: number): ImageRow[] {
    const sql = `SELECT ${COLUMNS} FROM image_tags WHERE digest = ? AND publisher = ? AND expires > ? LIMIT ${ROWS_MAX}`
    return this.#statement(sql).all(digest, publisher, now) as ImageRow[]
  }

  /** Each publisher's latest record of the manifest in the repository, newest first. */
  withDigest(repository: string, digest: string, now: number): ImageRow[] {
    return newestFirst(this.#counting('manifest', { repository, digest }, now, 1))
  }

  /** The newest `limit` records of each publisher that have this subject, newest first: those pushed, then as many from upstream. */
  withSubject(repository: string, digest: string, now: number, limit = ROWS_MAX): ImageRow[] {
    return PUSHED_FIRST.flatMap((filter) =>
      newestFirst(this.#counting('subject', { repository, digest }, now, limit, filter)),
    )
  }

  /** Each publisher's latest announcement, push and deletion of a manifest in the repository, newest first. A row may come twice. */
  about(repository: string, digest: string, now: number): ImageRow[] {
    const selections = ['manifest', 'push', 'deletion'] as const
    return newestFirst(selections.flatMap((one) => [...this.#counting(one, { repository, digest }, now, 1)]))
  }

  /** The records of a manifest in the repository: all of them, or each publisher's newest thousand. */
  announcing(repository: string, digest: string, now: number, which: 'all' | 'newest'): IteratorObject<ImageRow> {
    return this.#counting('manifest', { repository, digest }, now, which === 'all' ? MANY_ROWS_MAX : ROWS_MAX)
  }

  ownAnnouncing(repository: string, digest: string, now: number): ImageRow[] {
    const where = 'digest = $digest AND repository = $repository AND publisher = $own'
    return this.#rows(where, { repository, digest, own: this.#own, now }, MANY_ROWS_MAX)
  }

  deletionsOf(repository: string, digest: string, now: number): ImageRow[] {
    return [...this.#counting('deletion', { repository, digest }, now, 1)]
  }

  /** Each repository with each publisher that announces a manifest there, and the time of its oldest one. */
  repositories(now: number): Pick<ImageRow, 'repository' | 'publisher' | 'moved'>[] {
    const sql = `SELECT repository, publisher, min(moved) AS moved FROM image_tags
      WHERE +digest IS NOT NULL AND expires > ? GROUP BY repository, publisher HAVING may_push(publisher, repository) LIMIT ${MANY_ROWS_MAX}`
    return this.#statement(sql).all(now) as ImageRow[]
  }

  manifestDeletions(now: number): ImageRow[] {
    return this.#rows('digest IS NULL AND tag IS NULL AND may_push(publisher, repository)', { now }, MANY_ROWS_MAX)
  }

  /** This node's records that deleted a manifest before that time, by name. It reads nobody else's. */
  ownManifestDeletions(beforeMs: number): string[] {
    const sql = 'SELECT name FROM image_tags WHERE digest IS NULL AND publisher = ? AND tag IS NULL AND +moved < ?'
    return this.#statement(sql)
      .all(this.#own, beforeMs)
      .map(({ name }) => name as string)
  }

  tagDeletions(publisher: Uint8Array, now: number): ImageRow[] {
    return this.#rows(
      'digest IS NULL AND tag IS NOT NULL AND +publisher = $publisher',
      { publisher, now },
      MANY_ROWS_MAX,
    )
  }

  ofPublisher(publisher: Uint8Array, now: number): ImageRow[] {
    return this.#rows('publisher = $publisher', { publisher, now }, MANY_ROWS_MAX)
  }

  /** Full-text search of current tags, best match first. An empty query lists everything, newest first, starting with the publisher `first`, which only the open network gives. Rows are read on demand. */
  search(
    typed: string,
    { wanted, after, now, first }: { wanted: number; after: number; now: number; first: Uint8Array | undefined },
  ): IteratorObject<ImageRow> {
    const isEmpty = typed.trim() === ''
    const query = this.#vocabulary.query(typed)
    if (!isEmpty && query === '') return [].values()
    const counts = (row: string) => `${row}.expires > $now AND +${row}.moved <= $now + ${ISSUED_AHEAD_MS_MAX}`
    // Decided before any limit applies, so that records that do not count cannot take the place of those that do.
    const wins = `may_push(publisher, repository)
      AND NOT EXISTS (SELECT 1 FROM image_tags later INDEXED BY image_tags_by_tag
        WHERE later.repository = image_tags.repository AND later.tag = image_tags.tag AND ${counts('later')}
          AND (-later.upstream, later.moved, later.publisher) > (-image_tags.upstream, image_tags.moved, image_tags.publisher)
          AND may_push(later.publisher, later.repository))`
    // In the open network, each repository has one publisher.
    const isFound = `${counts('image_tags')} AND tag IS NOT NULL AND +digest IS NOT NULL AND ${first ? 'TRUE' : wins}`
    if (first && !isEmpty && wanted > RANKED_MAX) {
      // Strangers choose the text, and pages cover too many rows to rank or sort them.
      const unranked = `SELECT ${COLUMNS} FROM (SELECT rowid AS word FROM image_words WHERE image_words MATCH $query)
        CROSS JOIN image_tags ON image = word WHERE ${isFound} ORDER BY word DESC LIMIT -1 OFFSET $after`
      return this.#statement(unranked).iterate({ query, now, after }) as IteratorObject<ImageRow>
    }
    const visited = first ? `ORDER BY rowid DESC LIMIT $wanted + ${VISITED_MAX}` : ''
    const matches = (match: string, score: string) => `SELECT * FROM (
      SELECT image AS hit, score
        FROM (SELECT rowid AS word, ${score} AS score FROM image_words WHERE image_words MATCH ${match} ${visited})
        CROSS JOIN image_tags ON image = word WHERE ${isFound}
        ORDER BY word DESC LIMIT $wanted + ${RANKED_MAX})`
    // Each part reads an index in order, whereas sorting by publisher would read every tag.
    const newest = (first ? ['AND publisher = $first', 'AND publisher != $first'] : ['']).map(
      (whose) =>
        `SELECT * FROM (SELECT ${COLUMNS} FROM image_tags WHERE moved <= $now + ${ISSUED_AHEAD_MS_MAX} AND ${isFound} ${whose}
          ORDER BY moved DESC, repository, tag LIMIT -1)`,
    )
    const byRepository = matches("'repository : (' || $query || ')'", `bm25(image_words, ${WEIGHTS})`)
    const byAny = matches('$query', scoreIn('image_words', WEIGHTS, 'labels'))
    // Repositories are searched separately, so that a word that is common in labels does not hide them.
    const sql = isEmpty
      ? `${newest.join(' UNION ALL ')} LIMIT -1 OFFSET $after`
      : `SELECT ${COLUMNS} FROM (${byRepository} UNION ALL ${byAny})
           CROSS JOIN image_tags ON image = hit GROUP BY hit ORDER BY min(score), moved DESC, repository, tag LIMIT -1 OFFSET $after`
    const values = isEmpty ? first && { first } : { query, wanted }
    return this.#statement(sql).iterate({ ...values, now, after }) as IteratorObject<ImageRow>
  }

  /** The newest first. */
  history(repository: string, tag: string): HistoryRow[] {
    return this.#statement(
      'SELECT publisher, moved, digest FROM image_history WHERE repository = ? AND tag = ? ORDER BY moved DESC, publisher DESC',
    ).all(repository, tag) as HistoryRow[]
  }

  wasTagged(repository: string, digest: string): boolean {
    const sql = 'SELECT 1 FROM image_history WHERE repository = ? AND digest = ? AND may_push(publisher, repository)'
    return this.#statement(sql).get(repository, digest) !== undefined
  }

  #remember(
    { repository, tag, publisher, moved, digest }: HistoryRow & { repository: string; tag: string },
    isUpstream: boolean,
  ): void {
    const { changes, lastInsertRowid } = this.#statement(
      'INSERT OR IGNORE INTO image_history (repository, tag, publisher, moved, digest, upstream) VALUES (?, ?, ?, ?, ?, ?)',
    ).run(repository, tag, publisher, moved, digest, Number(isUpstream))
    // An ignored insert uses up an id too, so a publisher can have any given id skipped.
    const round = Math.floor(Number(lastInsertRowid) / HISTORY_SLACK)
    if (changes === 0 || round === this.#prunedRound) return
    this.#prunedRound = round
    this.#statement(
      `DELETE FROM image_history WHERE nth IN (
         SELECT nth FROM (SELECT nth, publisher, upstream, row_number() OVER (PARTITION BY publisher, upstream ORDER BY nth DESC) AS age FROM image_history)
         WHERE upstream OR publisher != $own OR age > $max / 2 ORDER BY upstream DESC, iif(publisher = $own, 0, tier_of(publisher)), age DESC, nth
         LIMIT max(0, (SELECT count(*) FROM image_history) - $max))`,
    ).run({ own: this.#own, max: HISTORY_MAX })
  }

  /** The selected records that count: the newest `limit` of each publisher that may push to the repository. */
  *#counting(
    selection: Selection,
    values: { repository: string; digest?: string },
    now: number,
    limit: number,
    filter = 'TRUE',
  ): Generator<ImageRow> {
    const where = SELECTIONS[selection]
    const rows = this.#statement(`SELECT ${COLUMNS} FROM image_tags INDEXED BY image_tags_by_${selection}
      WHERE ${where} AND ${filter} AND publisher = $publisher AND expires > $now AND moved <= $now + ${ISSUED_AHEAD_MS_MAX}
      ORDER BY moved DESC LIMIT ${limit}`)
    for (const publisher of this.#publishers(selection, where, values))
      if (this.#mayPush(publisher, values.repository)) yield* rows.all({ ...values, publisher, now }) as ImageRow[]
  }

  /** Steps through an index from one publisher to the next. */
  *#publishers(
    index: Selection | 'digest',
    where: string,
    values: Record<string, string | number>,
  ): Generator<Uint8Array> {
    const next = this.#statement(`SELECT publisher FROM image_tags INDEXED BY image_tags_by_${index}
      WHERE ${where} AND publisher > $after ORDER BY publisher LIMIT 1`)
    const following = (after: Uint8Array) => (next.get({ ...values, after }) as ImageKey | undefined)?.publisher
    for (let publisher = following(Uint8Array.of(0)); publisher; publisher = following(publisher)) yield publisher
  }

  #rows(where: string, values: Record<string, string | number | Uint8Array>, limit: number): ImageRow[] {
    const sql = `SELECT ${COLUMNS} FROM image_tags
      WHERE ${where} AND expires > $now ORDER BY moved DESC LIMIT ${limit}`
    return this.#statement(sql).all(values) as ImageRow[]
  }

  #iterate(where: string, order: string, values: Record<string, string | number>): IteratorObject<ImageRow> {
    const sql = `SELECT ${COLUMNS} FROM image_tags WHERE ${where} AND expires > $now ORDER BY ${order}`
    return this.#statement(sql).iterate(values) as IteratorObject<ImageRow>
  }

  #statement(sql: string): StatementSync {
    const statement = this.#prepared.get(sql) ?? this.#db.prepare(sql)
    this.#prepared.set(sql, statement)
    return statement
  }
}

function newestFirst(rows: Iterable<ImageRow>): ImageRow[] {
  return [...rows].sort((a, b) => b.moved - a.moved)
}
