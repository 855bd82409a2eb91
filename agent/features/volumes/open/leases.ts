/** The snapshots that members have open, and that this node therefore keeps. After a restart, each lease starts anew. */
import { LEASE_MS } from '../../../../protocols/volume-files/files.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'

/** A further lease replaces the member's own that was renewed longest ago, which is probably closed. */
const MEMBER_LEASES_MAX = 16
/** For all members together, since each lease keeps a snapshot, which takes space and a place in the record. The member with the most gives way. */
const LEASES_MAX = 32

const STEPS = [
  `CREATE TABLE volume_leases (peer TEXT NOT NULL, volume TEXT NOT NULL, snapshot TEXT NOT NULL, PRIMARY KEY (peer, volume, snapshot)) STRICT`,
]

type Lease = { peer: string; volume: string; snapshot: string }
type Held = Lease & { hold: Disposable | undefined; timer: NodeJS.Timeout }
type Hold = (volume: string, snapshot: string) => Disposable | undefined

export class Leases implements Disposable {
  readonly #db: Database
  readonly #hold: Hold
  /** In the order of their renewal. */
  readonly #all = new Set<Held>()

  constructor(db: Database, hold: Hold) {
    migrate(db, 'volume-leases', STEPS)
    this.#db = db
    this.#hold = hold
    for (const lease of db.prepare('SELECT * FROM volume_leases').all() as Lease[]) this.#start(lease)
  }

  renew(lease: Lease): void {
    const before = [...this.#all].find(
      ({ peer, volume, snapshot }) => peer === lease.peer && volume === lease.volume && snapshot === lease.snapshot,
    )
    this.#start(lease)
    if (before !== undefined) this.#stop(before)
    const [most = []] = [...Map.groupBy(this.#all, ({ peer }) => peer).values()].sort((a, b) => b.length - a.length)
    if (most[0] !== undefined && (most.length > MEMBER_LEASES_MAX || this.#all.size > LEASES_MAX)) this.#end(most[0])
    this.#write('INSERT OR IGNORE INTO volume_leases VALUES (?, ?, ?)', lease)
  }

  [Symbol.dispose](): void {
    for (const held of this.#all) this.#stop(held)
  }

  #start(lease: Lease): void {
    const timer = setTimeout(() => this.#end(held), LEASE_MS).unref()
    const held = { ...lease, hold: this.#hold(lease.volume, lease.snapshot), timer }
    this.#all.add(held)
  }

  #stop(held: Held): void {
    clearTimeout(held.timer)
    held.hold?.[Symbol.dispose]()
    this.#all.delete(held)
  }

  #end(held: Held): void {
    this.#stop(held)
    this.#write('DELETE FROM volume_leases WHERE peer = ? AND volume = ? AND snapshot = ?', held)
  }

  #write(sql: string, { peer, volume, snapshot }: Lease): void {
    try {
      this.#db.prepare(sql).run(peer, volume, snapshot)
    } catch {
      // A full disk must not stop anybody from reading. The row matters only after a restart.
    }
  }
}
