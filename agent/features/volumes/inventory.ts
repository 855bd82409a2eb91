/**
 * The volumes that this node has on disk, in the state database. Records say the same, but they go when the node leaves a network and are not in
 * a backup, and then nothing would tell what an image is. A row is a record without the automatic snapshots, so it rarely changes.
 *
 * Also the member that each copy was made for (askers.ts). Its name and labels are kept, since it can vanish from the members and come back.
 */
import { bodyOf, type Entry, entryIn } from '../../../protocols/volume/volume.ts'
import type { Judged } from '../../engine/credentials/membership.ts'
import { type Database, durably, migrate } from '../../engine/state/database.ts'

const STEPS = [
  'CREATE TABLE volumes (network TEXT, key TEXT, body TEXT NOT NULL, PRIMARY KEY (network, key)) STRICT;',
  `CREATE TABLE volume_askers (
    network TEXT, key TEXT, asker BLOB NOT NULL, name TEXT NOT NULL, labels TEXT NOT NULL, PRIMARY KEY (network, key)
  ) STRICT;`,
]

export class Inventory {
  readonly #db: Database

  constructor(db: Database) {
    this.#db = db
    migrate(db, 'volumes', STEPS)
  }

  /** `network` is an id. */
  list(): { network: string; key: string; entry: Entry }[] {
    const rows = this.#db.prepare('SELECT * FROM volumes').all() as { network: string; key: string; body: string }[]
    return rows.flatMap(({ network, key, body }) => {
      const entry = entryIn(JSON.parse(body))
      return entry === undefined ? [] : [{ network, key, entry }]
    })
  }

  askerOf(network: string, key: string): Judged | undefined {
    const row = this.#db.prepare('SELECT * FROM volume_askers WHERE network = ? AND key = ?').get(network, key) as
      | { asker: Uint8Array; name: string; labels: string }
      | undefined
    return row && { key: row.asker, name: row.name, invitedAs: undefined, labels: JSON.parse(row.labels) }
  }

  noteAsker(network: string, key: string, asker: Judged | undefined): void {
    const db = this.#db
    if (asker === undefined && this.askerOf(network, key) === undefined) return
    durably(db, () =>
      asker === undefined
        ? db.prepare('DELETE FROM volume_askers WHERE network = ? AND key = ?').run(network, key)
        : db
            .prepare('INSERT OR REPLACE INTO volume_askers VALUES (?, ?, ?, ?, ?)')
            .run(network, key, asker.key, asker.name, JSON.stringify(asker.labels)),
    )
  }

  /** Returns whether the row has changed. */
  note(network: string, key: string, entry: Entry | undefined): boolean {
    const db = this.#db
    const lasting = { required: undefined, usedBytes: undefined, trouble: undefined, shortage: undefined }
    const body =
      entry?.store && JSON.stringify(bodyOf({ ...entry, ...lasting, holds: entry.holds.filter(({ label }) => label) }))
    if (body === db.prepare('SELECT body FROM volumes WHERE network = ? AND key = ?').get(network, key)?.body)
      return false
    durably(db, () =>
      body === undefined
        ? db.prepare('DELETE FROM volumes WHERE network = ? AND key = ?').run(network, key)
        : db.prepare('INSERT OR REPLACE INTO volumes VALUES (?, ?, ?)').run(network, key, body),
    )
    return true
  }
}
