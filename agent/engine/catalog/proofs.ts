/**
 * Proofs of equivocation: two different signed records from one publisher with the same seq. Honest nodes never produce
 * these, except after restoring a backup with a stopped clock or copying a key to a second machine.
 */
import type { SignedRecord } from '../../../protocols/records/record.ts'
import type { Database } from '../state/database.ts'

/** One proof per publisher, at most 128 KiB each. Old proofs are as good as new ones, so none is evicted. */
const PROOFS_MAX = 100

/** For `migrate`. */
export const PROOFS_STEP =
  'CREATE TABLE record_proofs (publisher BLOB PRIMARY KEY, one BLOB NOT NULL, other BLOB NOT NULL) STRICT;'

export type Proof = { publisher: Uint8Array; one: Uint8Array; other: Uint8Array }

export class Proofs {
  readonly #db: Database

  constructor(db: Database) {
    this.#db = db
  }

  /** Stores the proof; false if the publisher already has one or the table is full. */
  add({ publisher, bytes }: SignedRecord, other: Uint8Array): boolean {
    const { changes } = this.#db
      .prepare(
        `INSERT OR IGNORE INTO record_proofs (publisher, one, other)
         SELECT ?, ?, ? WHERE (SELECT count(*) FROM record_proofs) < ${PROOFS_MAX}`,
      )
      .run(publisher, bytes, other)
    return changes > 0
  }

  list(): Proof[] {
    return this.#db.prepare('SELECT publisher, one, other FROM record_proofs').all() as Proof[]
  }
}
