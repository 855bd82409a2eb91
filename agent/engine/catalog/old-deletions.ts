/**
 * Decides which of this node's deletions give way when its general shelf in a closed network is full. Every job, VPC and volume leaves one for
 * 90 days, so names that are long gone would otherwise take all the room. Rules: protocols/records/spec.md.
 *
 * Readers drop a publisher's lowest-ranked records, so the statements below a deletion are reissued before it goes. One that comes back from
 * below a forgotten deletion was therefore deleted or replaced, and must be deleted again.
 *
 * After a restore, peers have newer versions of these statements, which a fresh signature would override. So while the node catches up, deletions
 * give way but nothing is signed again. The statements that readers may have dropped meanwhile are reissued afterwards.
 */
import { MEMBER_KIND, MEMBER_NAME } from '../../../protocols/records/member.ts'
import {
  compareRank,
  PUBLISHER_RECORDS_MAX,
  PUBLISHER_SIZE_BYTES_MAX,
  type SignedRecord,
} from '../../../protocols/records/record.ts'
import { type Database, migrate } from '../state/database.ts'
import type { RecordTables, Row, Total } from './record-tables.ts'

/** Statements are reissued this far ahead of their eviction, so that a reader that misses some gossip does not lose them meanwhile. */
const AHEAD: Total = { count: 32, bytes: 16 * 1024 }
/** Reissued ahead for each new record, which spreads a whole shelf over those records. */
const EARLY_MAX = PUBLISHER_RECORDS_MAX / AHEAD.count
/** Catching up ends this long after the first record from a peer, or the last one of its own that this node had missed. */
const CATCHING_UP_MS = 60_000
const MEMBER = { kind: MEMBER_KIND, name: MEMBER_NAME }

const STEPS = ['CREATE TABLE forgotten_deletions (publisher BLOB PRIMARY KEY, seq INTEGER NOT NULL) STRICT;']

/** What must happen, in this order, before a record is stored. */
export type Clearing = { reissued: Row[]; forgotten: Row[] }

export class OldDeletions {
  readonly #db: Database
  readonly #tables: RecordTables
  readonly #own: Uint8Array
  /** Infinite until a peer is heard from, and undefined once caught up. */
  #catchingUpSinceMs: number | undefined = Number.POSITIVE_INFINITY

  constructor(db: Database, tables: RecordTables, own: Uint8Array) {
    this.#db = db
    this.#tables = tables
    this.#own = own
    migrate(db, 'old-deletions', STEPS)
  }

  get isCatchingUp(): boolean {
    return this.#catchingUpSinceMs !== undefined
  }

  /** Call before storing a record that a peer has sent. */
  heard({ publisher, seq }: SignedRecord, now: number): void {
    const wasMissed = this.#isOwn(publisher) && seq > this.#forgottenSeq()
    if (wasMissed || (this.#catchingUpSinceMs ?? now) > now) this.#catchingUpSinceMs = now
  }

  /** Ends catching up if it is time. `reissue` gets the statements that rank below a forgotten deletion. */
  settle(now: number, reissue: (rows: Row[]) => void): void {
    if (this.#catchingUpSinceMs === undefined || now - this.#catchingUpSinceMs < CATCHING_UP_MS) return
    const seq = this.#forgottenSeq()
    const rows = seq === 0 ? [] : this.#tables.lowest(this.#own, 'general', PUBLISHER_RECORDS_MAX, MEMBER)
    reissue(rows.filter((row) => !row.deleted && row.seq <= seq))
    this.#catchingUpSinceMs = undefined
  }

  /** For a record that replaces `held`. Undefined if nothing is in its way, or it is another node's. */
  clearingFor(record: SignedRecord, held: Row | undefined): Clearing | undefined {
    const growth = record.bytes.byteLength - (held?.size ?? 0)
    if (growth <= 0 || !this.#isOwn(record.publisher) || !this.#tables.forgetsDeletions(record.kind)) return undefined
    const { count, bytes, deletions } = this.#tables.total(this.#own, 'general')
    const free = {
      count: PUBLISHER_RECORDS_MAX - count - (held ? 0 : 1),
      bytes: PUBLISHER_SIZE_BYTES_MAX - bytes - growth,
    }
    const isAmple = () => free.count >= AHEAD.count && free.bytes >= AHEAD.bytes
    if (deletions === 0 || isAmple()) return undefined
    const statements: Row[] = []
    const forgotten: Row[] = []
    let reissued = 0
    for (const row of this.#tables.lowest(this.#own, 'general', count, MEMBER)) {
      if (isAmple()) break
      if (held && compareRank(row, held) === 0) continue
      if (!row.deleted) {
        statements.push(row)
        continue
      }
      const mustGo = free.count < 0 || free.bytes < 0
      if (mustGo) forgotten.push(row)
      reissued = mustGo ? statements.length : Math.max(reissued, Math.min(statements.length, EARLY_MAX))
      free.count += 1
      free.bytes += row.size
    }
    if (this.isCatchingUp) reissued = 0
    return reissued + forgotten.length > 0 ? { reissued: statements.slice(0, reissued), forgotten } : undefined
  }

  /** Call in the transaction that drops the deletion. */
  forget({ seq }: Row): void {
    this.#db
      .prepare('INSERT INTO forgotten_deletions VALUES (?, ?) ON CONFLICT DO UPDATE SET seq = max(seq, excluded.seq)')
      .run(this.#own, seq)
  }

  /** Whether a record that a peer has sent is one of this node's statements that no longer holds. */
  isOutdated({ publisher, kind, seq, deleted }: SignedRecord, held: Row | undefined): boolean {
    if (!this.#isOwn(publisher) || deleted || kind === MEMBER_KIND || !this.#tables.forgetsDeletions(kind)) return false
    // If it replaces a statement, it is a change that a restore has forgotten.
    return (held === undefined || held.deleted) && seq < this.#forgottenSeq()
  }

  /** The highest, or 0. */
  #forgottenSeq(): number {
    const row = this.#db.prepare('SELECT seq FROM forgotten_deletions WHERE publisher = ?').get(this.#own)
    return (row?.seq as number | undefined) ?? 0
  }

  #isOwn(publisher: Uint8Array): boolean {
    return Buffer.compare(publisher, this.#own) === 0
  }
}
