/**
 * The repositories that this node has seen in a closed network. A name stays when its records go, as they do when their publisher is revoked or
 * somebody deletes them, because on Docker Hub the same name belongs to a stranger. Only the node's user removes one.
 */
import { type Database, migrate } from '../../../engine/state/database.ts'

/** Counted per publisher and name. The publisher with the most loses its newest, so a flood displaces no earlier name. */
const NAMES_MAX = 20_000
/** New names between prunings, which scan the whole table. */
const NAMES_SLACK = 1_000

/** Runs after the migration of ImageIndex. The history has the names of former members, whose grants are no longer known. */
const STEPS = [
  `CREATE TABLE image_names (repository TEXT NOT NULL, publisher BLOB NOT NULL, UNIQUE (repository, publisher)) STRICT;
   INSERT OR IGNORE INTO image_names SELECT repository, publisher FROM image_history
     WHERE digest IS NOT NULL AND (publisher NOT IN (SELECT publisher FROM image_tags) OR may_push(publisher, repository)) ORDER BY nth;
   INSERT OR IGNORE INTO image_names SELECT repository, publisher FROM image_tags
     WHERE digest IS NOT NULL GROUP BY repository, publisher HAVING may_push(publisher, repository);`,
]

export class KnownNames {
  readonly #db: Database
  #added = 0

  constructor(db: Database) {
    this.#db = db
    migrate(db, 'image-names', STEPS)
  }

  has(repository: string): boolean {
    return this.#db.prepare('SELECT 1 FROM image_names WHERE repository = ?').get(repository) !== undefined
  }

  add(repository: string, publisher: Uint8Array): void {
    const { changes } = this.#db.prepare('INSERT OR IGNORE INTO image_names VALUES (?, ?)').run(repository, publisher)
    if (changes === 0 || this.#added++ % NAMES_SLACK !== 0) return
    this.#db.exec(`DELETE FROM image_names WHERE rowid IN (
      SELECT id FROM (SELECT rowid AS id, row_number() OVER (PARTITION BY publisher ORDER BY rowid) AS nth FROM image_names)
      ORDER BY nth DESC, id DESC LIMIT max(0, (SELECT count(*) FROM image_names) - ${NAMES_MAX}))`)
  }

  forget(repository: string): void {
    this.#db.prepare('DELETE FROM image_names WHERE repository = ?').run(repository)
  }
}
