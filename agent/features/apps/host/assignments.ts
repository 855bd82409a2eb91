/** The instances that this node has agreed to run, in the state database. A row is written only once its container has come up. */
import type { AppHealth } from '../../../../protocols/run/app.ts'
import { type Slot, slotName } from '../../../../protocols/run/instance.ts'
import { type Database, durably, migrate } from '../../../engine/state/database.ts'
import { emptiedMsOf } from '../../../engine/state/repair.ts'
import type { Status } from './supervisor.ts'
import type { Binding } from './supply.ts'

const STEPS = [
  `CREATE TABLE run_assignments (
    network TEXT NOT NULL, slot TEXT NOT NULL, fields TEXT NOT NULL, manifest BLOB NOT NULL, earlier BLOB, PRIMARY KEY (network, slot)
  ) STRICT;`,
]
const UNFINISHED_STEPS = [
  'CREATE TABLE run_unfinished (container TEXT PRIMARY KEY, network TEXT NOT NULL, name TEXT NOT NULL, volumes TEXT NOT NULL) STRICT;',
]

export type Assignment = Slot & {
  epoch: number
  /** The peer id of the member that answers for the epoch, if that is not `askedBy`: after a rollback or a takeover. */
  placedBy?: string | undefined
  /** The encoded app. */
  manifest: Uint8Array
  /** The app that ran here before. */
  earlier: Uint8Array | undefined
  /** Podman's name for it. Each deployment gets a new container. */
  container: string
  /** The check of the app, or else of its image. */
  health: AppHealth | undefined
  /** The names of the volumes that its image declares, or that of an earlier version did. */
  imageVolumes?: string[]
  /** What its image needed whenever it was pulled. Mirrors come and go, but the container stays what it is. Older agents did not store it. */
  imageVerbs?: readonly string[] | undefined
  /** The same for `earlier`. */
  earlierVerbs?: readonly string[] | undefined
  /** Podman's id of its image, if the app names that by a tag alone. It keeps that image until an update asks for the newest. */
  imageId?: string | undefined
  /** The same for `earlier`. */
  earlierImageId?: string | undefined
  /** When that was last known to be the newest. */
  pulledMs?: number | undefined
  /** Its replicated volumes, by name. */
  replicated?: [string, Binding][]
  /** Failover has brought it here. */
  isTakeover?: true | undefined
  project: string | undefined
  /** A job whose name was made up. */
  unnamed?: true | undefined
  /** The peer id of the member that deployed the app. */
  askedBy: string
  /** The same for `earlier`. Older agents did not store it. */
  earlierBy?: string | undefined
  /** The peer ids of the members that its asker took the app from, without naming it by a hash. */
  authors?: readonly string[] | undefined
  /** The same for `earlier`. */
  earlierAuthors?: readonly string[] | undefined
  /** Set once it was stopped by hand or has exited for good. It is then not supervised. */
  ended: Status | undefined
}

/** What unfinished.ts remembers of a container that has no assignment yet. */
export type Deployment = { container: string; name: string; volumes: readonly string[] }

type Row = { fields: string; manifest: Uint8Array; earlier: Uint8Array | null }

export class Assignments {
  readonly #db: Database

  constructor(db: Database) {
    this.#db = db
    migrate(db, 'run', STEPS)
    migrate(db, 'run-unfinished', UNFINISHED_STEPS)
  }

  list(network: string): Assignment[] {
    const rows = this.#db.prepare('SELECT * FROM run_assignments WHERE network = ?').all(network) as Row[]
    return rows.map(({ fields, manifest, earlier }) => ({
      ...(JSON.parse(fields) as Assignment),
      manifest,
      earlier: earlier ?? undefined,
    }))
  }

  /** Ids of the networks that have any. */
  networks(): string[] {
    const rows = this.#db.prepare('SELECT network FROM run_assignments UNION SELECT network FROM run_unfinished').all()
    return rows.map(({ network }) => String(network))
  }

  put(network: string, { manifest, earlier, ...fields }: Assignment): void {
    const insert = this.#db.prepare('INSERT OR REPLACE INTO run_assignments VALUES (?, ?, ?, ?, ?)')
    durably(this.#db, () => {
      insert.run(network, slotName(fields), JSON.stringify(fields), manifest, earlier ?? null)
      this.deleteUnfinished(fields.container)
    })
  }

  /** Whether something from that time could have had a row that was lost with the database. */
  mayLack(created: string): boolean {
    return Date.parse(created) < (emptiedMsOf(this.#db) ?? 0)
  }

  delete(network: string, slot: Slot): void {
    const remove = this.#db.prepare('DELETE FROM run_assignments WHERE network = ? AND slot = ?')
    durably(this.#db, () => remove.run(network, slotName(slot)))
  }

  listUnfinished(network: string): Deployment[] {
    const select = this.#db.prepare('SELECT container, name, volumes FROM run_unfinished WHERE network = ?')
    const rows = select.all(network) as Record<keyof Deployment, string>[]
    return rows.map((row) => ({ ...row, volumes: JSON.parse(row.volumes) as string[] }))
  }

  putUnfinished(network: string, { container, name, volumes }: Deployment): void {
    const insert = this.#db.prepare('INSERT INTO run_unfinished VALUES (?, ?, ?, ?)')
    durably(this.#db, () => insert.run(container, network, name, JSON.stringify(volumes)))
  }

  /** Not synced: a row that returns after a power failure lasts until the first sweep. */
  deleteUnfinished(container: string): void {
    this.#db.prepare('DELETE FROM run_unfinished WHERE container = ?').run(container)
  }
}
