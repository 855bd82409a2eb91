/**
 * The latest move of each tag that counted on this node, in a closed network. It outlasts its record, which goes when its publisher is revoked,
 * leaves or stays away. So the tag does not return to an older image, and another member can adopt it (protocols/oci-tag/spec.md).
 */
import { hexOf } from '../../../../protocols/hex.ts'
import type { OciTagBody } from '../../../../protocols/oci-tag/oci-tag.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'
import type { ImageKey } from './image-index.ts'

/** Moves without a record. Beyond this, the publisher with the most loses its oldest. */
const LOST_MAX = 20_000
/** Moves between prunings, which scan the whole table. */
const LOST_SLACK = 1_000

/** Runs after the migration of ImageIndex. `manifest` is JSON, and null for a deletion. */
const STEPS = [
  `CREATE TABLE last_moves (
     repository TEXT NOT NULL, tag TEXT NOT NULL, publisher BLOB NOT NULL, name TEXT NOT NULL, moved INTEGER NOT NULL, manifest TEXT,
     PRIMARY KEY (repository, tag)
   ) STRICT;
   CREATE INDEX last_moves_by_record ON last_moves (publisher, name);`,
]
const IS_LOST =
  'NOT EXISTS (SELECT 1 FROM image_tags a WHERE a.publisher = last_moves.publisher AND a.name = last_moves.name)'

/** What it takes to fetch a manifest without its record. Blobs are in hexadecimal. */
export type MovedTo = {
  digest: string
  blob: string
  sizeBytes: number
  mediaType: string
  aliases: { digest: string; blob: string }[]
  isPrivate: boolean
}
export type LastMove = ImageKey & { repository: string; tag: string; moved: number; manifest: MovedTo | undefined }

export class LastMoves {
  readonly #db: Database
  readonly #sql
  #noted = 0

  constructor(db: Database) {
    migrate(db, 'last-moves', STEPS)
    this.#db = db
    this.#sql = {
      note: db.prepare(`INSERT INTO last_moves VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE
        SET publisher = excluded.publisher, name = excluded.name, moved = excluded.moved, manifest = excluded.manifest
        WHERE (excluded.moved, excluded.publisher) > (moved, publisher) OR excluded.publisher = publisher`),
      get: db.prepare('SELECT * FROM last_moves WHERE repository = ? AND tag = ?'),
      at: db.prepare('SELECT * FROM last_moves WHERE publisher = ? AND name = ?'),
    }
  }

  /** Call with each record that counts. */
  note({ publisher, name }: ImageKey, body: OciTagBody): void {
    if (body.tag === undefined || body.upstream) return
    const manifest = body.gone === true ? null : JSON.stringify(movedTo(body))
    this.#sql.note.run(body.repository, body.tag, publisher, name, body.moved, manifest)
    if (++this.#noted % LOST_SLACK !== 0) return
    this.#db.exec(`DELETE FROM last_moves WHERE rowid IN (
      SELECT id FROM (SELECT rowid AS id, row_number() OVER (PARTITION BY publisher ORDER BY moved DESC) AS nth FROM last_moves WHERE ${IS_LOST})
      ORDER BY nth LIMIT -1 OFFSET ${LOST_MAX})`)
  }

  get(repository: string, tag: string): LastMove | undefined {
    const row = this.#sql.get.get(repository, tag)
    return row && moveIn(row)
  }

  /** The move that this record made, if it is still its tag's last. */
  at({ publisher, name }: ImageKey): LastMove | undefined {
    const row = this.#sql.at.get(publisher, name)
    return row && moveIn(row)
  }

  by(publisher: Uint8Array): LastMove[] {
    const sql = 'SELECT * FROM last_moves WHERE publisher = ? ORDER BY repository, tag'
    return this.#db.prepare(sql).all(publisher).map(moveIn)
  }

  /** Those whose records are gone. */
  lost(): LastMove[] {
    return this.#db.prepare(`SELECT * FROM last_moves WHERE ${IS_LOST}`).all().map(moveIn)
  }

  /** The records that are later than their tag's last move: they did not count when they arrived. Each is found on demand. */
  *unnoted(): Generator<ImageKey> {
    const next =
      this.#db.prepare(`SELECT image, publisher, name FROM image_tags a WHERE image > ? AND tag IS NOT NULL AND NOT upstream
      AND NOT EXISTS (SELECT 1 FROM last_moves b WHERE b.repository = a.repository AND b.tag = a.tag AND b.moved >= a.moved)
      ORDER BY image LIMIT 1`)
    for (let row = next.get(0); row; row = next.get(row.image as number)) yield row as ImageKey
  }

  forget({ repository, tag }: Pick<LastMove, 'repository' | 'tag'>): void {
    this.#db.prepare('DELETE FROM last_moves WHERE repository = ? AND tag = ?').run(repository, tag)
  }
}

function movedTo(body: Extract<OciTagBody, { blob: Uint8Array }>): MovedTo {
  const { digest, blob, sizeBytes, mediaType, aliases = [] } = body
  return {
    digest,
    blob: hexOf(blob),
    sizeBytes,
    mediaType,
    aliases: aliases.map((one) => ({ digest: one.digest, blob: hexOf(one.blob) })),
    isPrivate: body.private === true,
  }
}

function moveIn({ manifest, ...row }: Record<string, unknown>): LastMove {
  return { ...row, manifest: manifest === null ? undefined : JSON.parse(manifest as string) } as LastMove
}
