/** The policy changes made on this node, so that `agent policy undo` can take them back, newest first, and so that their loss is noticed. */

import type { Grant } from '../../../../protocols/membership/policy.ts'
import { type Database, durably, migrate } from '../../state/database.ts'
import { isDiskFull } from '../../state/disk.ts'
import { type Lost, lostIn, type PolicyChange } from './lost-changes.ts'

/** Per network; each change holds two policies of at most 48 KiB. */
const CHANGES_MAX = 20

/** Runs after the Networks migrations. */
const SCHEMA = [
  `CREATE TABLE policy_changes (
     id INTEGER PRIMARY KEY,
     network TEXT NOT NULL REFERENCES networks (id) ON DELETE CASCADE,
     old_grants TEXT NOT NULL,
     new_grants TEXT NOT NULL
   ) STRICT;`,
  'ALTER TABLE policy_changes ADD COLUMN is_accepted INTEGER NOT NULL DEFAULT 0;',
  // The key of the delegate that set the old grants, unless that was this node.
  'ALTER TABLE policy_changes ADD COLUMN old_signer BLOB;',
]
const LATEST = 'SELECT id FROM policy_changes WHERE network = $network ORDER BY id DESC LIMIT 1'

export class PolicyHistory {
  readonly #db: Database

  constructor(db: Database) {
    migrate(db, 'policy-history', SCHEMA)
    this.#db = db
  }

  /** `signer` is another delegate that had set `before`. */
  push(
    network: string,
    before: readonly Grant[],
    after: readonly Grant[],
    { isAccepted = false, signer }: { isAccepted?: boolean; signer?: Uint8Array | undefined } = {},
  ): void {
    durably(this.#db, () => {
      this.#db
        .prepare('INSERT INTO policy_changes VALUES (NULL, ?, ?, ?, ?, ?)')
        .run(network, textOf(before), textOf(after), Number(isAccepted), signer ?? null)
      this.#db
        .prepare(`DELETE FROM policy_changes WHERE network = $network AND id <= (${LATEST} OFFSET ${CHANGES_MAX})`)
        .run({ network })
    })
  }

  /** The grants that `current` replaced; undefined unless they are the result of the latest change made here. */
  before(network: string, current: readonly Grant[]): { grants: Grant[]; signer: Uint8Array | undefined } | undefined {
    const row = this.#db
      .prepare(`SELECT old_grants, old_signer FROM policy_changes WHERE id = (${LATEST}) AND new_grants = $current`)
      .get({ network, current: textOf(current) })
    const signer = row?.old_signer instanceof Uint8Array ? row.old_signer : undefined
    return row && { grants: JSON.parse(row.old_grants as string) as Grant[], signer }
  }

  /** What `current` has undone of the changes made here. */
  lost(network: string, current: readonly Grant[]): Lost | undefined {
    return lostIn(current, this.changes(network))
  }

  /** Oldest first. */
  changes(network: string): PolicyChange[] {
    const rows = this.#db.prepare('SELECT * FROM policy_changes WHERE network = ? ORDER BY id').all(network)
    const grantsIn = (text: unknown) => JSON.parse(text as string) as Grant[]
    return rows.map((row) => ({
      before: grantsIn(row.old_grants),
      after: grantsIn(row.new_grants),
      isAccepted: row.is_accepted === 1,
    }))
  }

  /** For the changes in a backup, which this node may have undone itself since. */
  disown(network: string): void {
    try {
      this.#db.prepare('UPDATE policy_changes SET is_accepted = 1 WHERE network = ? AND NOT is_accepted').run(network)
    } catch (error) {
      // The network must start on a full disk too. The next start tries again.
      if (!isDiskFull(error)) throw error
    }
  }

  pop(network: string): void {
    durably(this.#db, () => this.#db.prepare(`DELETE FROM policy_changes WHERE id = (${LATEST})`).run({ network }))
  }
}

/** With a fixed order of fields, so that equal grants give equal text. */
function textOf(grants: readonly Grant[]): string {
  return JSON.stringify(grants, ['from', 'to', 'allow'])
}
