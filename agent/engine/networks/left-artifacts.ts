/**
 * The records of artifacts that went with their publisher, because it was revoked, its certificate ended or it stayed away. They count for
 * nothing, and are never sent to a peer: they only let the user adopt what is still in some member's cache.
 */
import { parseRecord, type SignedRecord } from '../../../protocols/records/record.ts'
import type { Change } from '../catalog/records.ts'
import { type Database, migrate } from '../state/database.ts'

const KIND = 'artifact'
/** Beyond this, the publisher with the most loses its newest. A file's record has less than a kilobyte, and a larger one is a Nix closure's. */
const KEPT_MAX = 5_000
const RECORD_BYTES_MAX = 16 * 1024
/** Records between prunings, which scan the whole table. */
const KEPT_SLACK = 500

const STEPS = [
  'CREATE TABLE left_artifacts (publisher BLOB NOT NULL, name TEXT NOT NULL, bytes BLOB NOT NULL, UNIQUE (publisher, name)) STRICT',
]

export class LeftArtifacts {
  readonly #db: Database
  readonly #forget
  #kept = 0

  constructor(db: Database) {
    migrate(db, 'left-artifacts', STEPS)
    this.#db = db
    this.#forget = db.prepare('DELETE FROM left_artifacts WHERE publisher = ? AND name = ?')
  }

  /** For `onLost` of Records. */
  readonly keep = (
    { publisher, kind, name }: Pick<Change, 'publisher' | 'kind' | 'name'>,
    read: () => Uint8Array | undefined,
  ): void => {
    const bytes = kind === KIND ? read() : undefined
    if (bytes === undefined || bytes.byteLength > RECORD_BYTES_MAX) return
    this.#db.prepare('INSERT OR REPLACE INTO left_artifacts VALUES (?, ?, ?)').run(publisher, name, bytes)
    if (this.#kept++ % KEPT_SLACK !== 0) return
    this.#db.exec(`DELETE FROM left_artifacts WHERE rowid IN (
      SELECT id FROM (SELECT rowid AS id, row_number() OVER (PARTITION BY publisher ORDER BY rowid) AS nth FROM left_artifacts)
      ORDER BY nth LIMIT -1 OFFSET ${KEPT_MAX})`)
  }

  /** An index of the records: a publisher that returns speaks for itself again. */
  readonly apply = ({ publisher, kind, name, record }: Change): void => {
    if (kind === KIND && record !== undefined) this.#forget.run(publisher, name)
  };

  /** The publisher's records of artifacts, whether they are gone or not, or the one with a name. */
  *by(publisher: Uint8Array, name?: string): Generator<SignedRecord> {
    const where = `publisher = $publisher${name === undefined ? '' : ' AND name = $name'}`
    const rows = this.#db
      .prepare(`SELECT name, bytes FROM left_artifacts WHERE ${where} UNION ALL
        SELECT name, bytes FROM main.records WHERE ${where} AND kind = '${KIND}' AND NOT deleted ORDER BY name`)
      .iterate({ publisher, ...(name !== undefined && { name }) })
    for (const { bytes } of rows) yield parseRecord(bytes as Uint8Array)
  }
}
