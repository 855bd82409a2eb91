/** The apps that this node's own user has deployed. A record says only what its publisher likes, so this is how a move knows an unchanged app. */
import { type Database, migrate } from '../../engine/state/database.ts'

/** Of one name: the app, and the one that a rollback returns to. */
const VERSIONS_MAX = 2
/** In one network. The oldest are forgotten, and are then checked like another member's. */
const APPS_MAX = 4_096

const STEPS = [
  `CREATE TABLE run_deployed (
    network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE, name TEXT NOT NULL, cid TEXT NOT NULL, UNIQUE (network, name, cid)
  ) STRICT;`,
  'ALTER TABLE run_deployed ADD COLUMN image TEXT',
  `CREATE TABLE run_replicas (
    network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE, name TEXT NOT NULL, count INTEGER NOT NULL, PRIMARY KEY (network, name)
  ) STRICT;`,
]

export class Deployed {
  readonly #db: Database

  constructor(db: Database) {
    this.#db = db
    migrate(db, 'run-deployed', STEPS)
  }

  has(network: string, name: string, cid: string): boolean {
    const find = this.#db.prepare('SELECT 1 FROM run_deployed WHERE network = ? AND name = ? AND cid = ?')
    return find.get(network, name, cid) !== undefined
  }

  /** The digest of the app's image. Records show only its tag, which may have moved since. */
  imageOf(network: string, name: string, cid: string): string | undefined {
    const find = this.#db.prepare('SELECT image FROM run_deployed WHERE network = ? AND name = ? AND cid = ?')
    return (find.get(network, name, cid) as { image: string | null } | undefined)?.image ?? undefined
  }

  replicasOf(network: string, name: string): number {
    const find = this.#db.prepare('SELECT count FROM run_replicas WHERE network = ? AND name = ?')
    return (find.get(network, name) as { count: number } | undefined)?.count ?? 1
  }

  noteReplicas(network: string, name: string, count: number): void {
    if (count > 1) this.#db.prepare('REPLACE INTO run_replicas VALUES (?, ?, ?)').run(network, name, count)
    else this.#db.prepare('DELETE FROM run_replicas WHERE network = ? AND name = ?').run(network, name)
  }

  add(network: string, name: string, cid: string, image: string | undefined): void {
    const keepNewest = (where: string, count: number) =>
      this.#db.prepare(
        `DELETE FROM run_deployed WHERE rowid IN
           (SELECT rowid FROM run_deployed WHERE ${where} ORDER BY rowid DESC LIMIT -1 OFFSET ${count})`,
      )
    this.#db.prepare('INSERT OR REPLACE INTO run_deployed VALUES (?, ?, ?, ?)').run(network, name, cid, image ?? null)
    keepNewest('network = ? AND name = ?', VERSIONS_MAX).run(network, name)
    keepNewest('network = ?', APPS_MAX).run(network)
  }
}
