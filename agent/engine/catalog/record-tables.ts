/**
 * Stores records in two tables: one in the state database, and one in memory for short leases, so that a network's
 * renewals never touch the disk. Records lost from memory are republished within their lease. When the table in memory is full, the
 * disk takes the rest.
 *
 * Each record is on a shelf, which determines its limits (bounds.ts). Listings are always on disk, since there may be many.
 *
 * Keeps totals per publisher and shelf. Runs inside the caller's transaction; call `recount` after a rollback.
 */
import type { SQLInputValue } from 'node:sqlite'
import { WireError } from '../../../protocols/error.ts'
import { POSITIONS_MAX, type Position, sliceOf } from '../../../protocols/records/exchange.ts'
import { PRESENCE_KIND, PRESENCE_NAME } from '../../../protocols/records/presence.ts'
import {
  compareRank,
  keyTag,
  LISTING_KINDS,
  parseRecord,
  type Rank,
  type SignedRecord,
} from '../../../protocols/records/record.ts'
import { type Database, migrate } from '../state/database.ts'
import { costOf, ROW_COST } from './cost.ts'
import { PROOFS_STEP } from './proofs.ts'

/** Records with a lease up to this live in memory only. */
export const LIVE_LEASE_MS_MAX = 3_600_000
/** The size of the table in memory: enough for 25,000 presence records. */
const LIVE_BYTES_MAX = 32 * 1024 * 1024
/** In the open network, presence up to this size fits whatever else fills that table. Each of a limited number of publishers has one. */
const PRESENCE_BYTES_MAX = 2_048

const STEPS = [
  `${recordTableSql('main')} ${PROOFS_STEP}
   CREATE TABLE record_counters (publisher BLOB PRIMARY KEY, seq INTEGER NOT NULL) STRICT;`,
  shelvesSql('main'),
  costSql('main'),
]

/** `listings` holds a closed network's artifacts and image tags, and `general` everything else. */
export type Shelf = 'general' | 'listings'
export type Total = { count: number; bytes: number }
/** See cost.ts. */
export type Load = Total & { cost: number }
/** A publisher's records on one shelf. Those that are not `mine` are never renewed by this node. */
export type Usage = Load & { deletions: number; deletedBytes: number; unrenewed: Total }
type Group = Load & Pick<Row, 'publisher' | 'shelf'> & { deleted: boolean | number; mine: boolean | number }

export class RecordTables implements Disposable {
  readonly #db: Database
  readonly #durable: RecordTable
  readonly #live: RecordTable
  readonly #all: readonly RecordTable[]
  readonly #isClosed: boolean
  readonly #totals = new Map<string, Partial<Record<Shelf, Usage>>>()
  #totalCost = { general: 0, listings: 0 }
  #totalBytes = 0
  #liveBytes = 0

  constructor(db: Database, isClosed: boolean) {
    this.#db = db
    this.#isClosed = isClosed
    db.function('shelfOf', (kind) => this.shelfOf(kind as string))
    db.function('keyTag', (kind, name) => keyTag(kind as string, name as string))
    db.function('sliceOf', (tag) => sliceOf(tag as Uint8Array))
    db.function('costOf', (kind, bytes) => costOf({ kind: kind as string, bytes: bytes as Uint8Array }))
    migrate(db, 'catalog', STEPS)
    db.exec(`ATTACH ':memory:' AS live; ${recordTableSql('live')} ${shelvesSql('live')} ${costSql('live')}`)
    this.#durable = new RecordTable(db, 'main')
    this.#live = new RecordTable(db, 'live')
    this.#all = [this.#durable, this.#live]
    this.recount()
  }

  [Symbol.dispose](): void {
    this.#db.exec('DETACH live')
  }

  shelfOf(kind: string): Shelf {
    return this.#isClosed && LISTING_KINDS.includes(kind) ? 'listings' : 'general'
  }

  /** Whether this node's deletions of a kind give way to new records (old-deletions.ts). */
  forgetsDeletions(kind: string): boolean {
    return this.#isClosed && this.shelfOf(kind) === 'general'
  }

  /** Whether the record is held in memory only. Those of others also need room there. */
  isLive({ kind, issued, expires }: SignedRecord): boolean {
    return expires - issued <= LIVE_LEASE_MS_MAX && this.shelfOf(kind) === 'general'
  }

  /** Whether another's record would write to the disk: itself, in a search index, or by replacing the row `freed`. */
  needsDisk(record: SignedRecord, freed: Row | undefined): boolean {
    if (!this.isLive(record) || LISTING_KINDS.includes(record.kind)) return true
    if (freed && !this.#live.has(freed.id)) return true
    return !this.#fitsMemory(record, freed ? freed.size + ROW_COST : 0)
  }

  #fitsMemory({ kind, name, bytes }: SignedRecord, freedBytes = 0): boolean {
    const isPresence = kind === PRESENCE_KIND && name === PRESENCE_NAME && bytes.byteLength <= PRESENCE_BYTES_MAX
    if (isPresence && !this.#isClosed) return true
    return this.#liveBytes - freedBytes + bytes.byteLength + ROW_COST <= LIVE_BYTES_MAX
  }

  insert(record: SignedRecord, mine: boolean): void {
    const { publisher, kind, deleted, bytes } = record
    const shelf = this.shelfOf(kind)
    const cost = costOf(record)
    const table = this.isLive(record) && (mine || this.#fitsMemory(record)) ? this.#live : this.#durable
    table.insert(record, { shelf, mine, cost })
    if (table === this.#live) this.#liveBytes += bytes.byteLength + ROW_COST
    this.#add({ publisher, shelf, deleted, mine, count: 1, bytes: bytes.byteLength, cost })
  }

  remove(row: Row): void {
    if (this.#live.remove(row.id)) this.#liveBytes -= row.size + ROW_COST
    else this.#durable.remove(row.id)
    this.#add({ ...row, count: -1, bytes: -row.size, cost: -row.cost })
  }

  has(id: Uint8Array): boolean {
    return this.#durable.has(id) || this.#live.has(id)
  }

  bytes(id: Uint8Array): Uint8Array | undefined {
    return this.#durable.bytes(id) ?? this.#live.bytes(id)
  }

  at(key: Key): Row | undefined {
    return this.#durable.at(key) ?? this.#live.at(key)
  }

  /** Another record of this publisher with the same seq. */
  rival(publisher: Uint8Array, rank: Rank): Row | undefined {
    return this.#durable.rival(publisher, rank) ?? this.#live.rival(publisher, rank)
  }

  /** The publisher's lowest-ranked records other than `spared`, lowest first. */
  lowest(publisher: Uint8Array, shelf: Shelf, limit: number, spared?: { kind: string; name: string }): Row[] {
    return this.#all
      .flatMap((table) => table.lowest(publisher, shelf, limit, spared))
      .sort(compareRank)
      .slice(0, limit)
  }

  /** Ids of unexpired records in hexadecimal, unsorted. Without a slice, stops after more than POSITIONS_MAX. */
  liveIds(publisher: Uint8Array, now: number, slice?: number): string[] {
    return this.#all.flatMap((table) => table.liveIds(publisher, now, slice))
  }

  /** Newest first. If there are too many, the oldest listings are left out. */
  positions(publisher: Uint8Array, now: number, slice?: number): Position[] {
    const newestFirst = (a: Rank, b: Rank) => compareRank(b, a)
    const parts = slice === undefined ? (['general', 'listings'] as const) : [slice]
    return parts
      .flatMap((part) => this.#all.flatMap((table) => table.positions(publisher, now, part)).sort(newestFirst))
      .slice(0, POSITIONS_MAX)
      .sort(newestFirst)
  }

  /** The slices in which this node's records expire between two times. */
  slicesExpiring(from: number, to: number): number[] {
    return this.#all.flatMap((table) => table.slicesExpiring(from, to))
  }

  expired(now: number, limit: number): Row[] {
    return this.#all.flatMap((table) => table.expired(now, limit)).sort((a, b) => a.expires - b.expires)
  }

  nextExpiry(): number {
    return Math.min(...this.#all.map((table) => table.nextExpiry() ?? Number.POSITIVE_INFINITY))
  }

  list(kind: string, name: string | undefined, now: () => number): IteratorObject<SignedRecord> {
    return this.#all.values().flatMap((table) => table.list(kind, name, now))
  }

  mine(kind: string, { from = 0, to = Number.MAX_SAFE_INTEGER, limit = -1 }: ExpiryRange): SignedRecord[] {
    return this.#all.flatMap((table) => table.mine(kind, { from, to, limit }))
  }

  myNames(kind: string): string[] {
    return this.#all.flatMap((table) => table.myNames(kind))
  }

  holds(publisher: Uint8Array): boolean {
    return this.#totals.has(mapKeyOf(publisher))
  }

  total(publisher: Uint8Array, shelf: Shelf): Usage {
    return this.#totals.get(mapKeyOf(publisher))?.[shelf] ?? noUsage()
  }

  /** Totals over all publishers. */
  counts(): { records: number; publishers: number; bytes: number } {
    const records = this.#totals.values().reduce((sum, shelves) => sum + countOf(shelves), 0)
    return { records, publishers: this.#totals.size, bytes: this.#totalBytes }
  }

  publishers(): Uint8Array[] {
    return [...this.#totals.keys()].map((name) => Buffer.from(name, 'latin1'))
  }

  get publisherCount(): number {
    return this.#totals.size
  }

  totalCost(shelf: Shelf): number {
    return this.#totalCost[shelf]
  }

  /** The publisher other than `except` whose records cost the most, among those with more than one. */
  largest(shelf: Shelf, except: Uint8Array): { publisher: Uint8Array; cost: number } {
    const spared = mapKeyOf(except)
    let [largest, cost] = ['', 0]
    for (const [name, { [shelf]: usage }] of this.#totals)
      if (usage && usage.cost > cost && usage.count > 1 && name !== spared) [largest, cost] = [name, usage.cost]
    return { publisher: Buffer.from(largest, 'latin1'), cost }
  }

  /** Recomputes the totals. */
  recount(): void {
    this.#totals.clear()
    this.#totalCost = { general: 0, listings: 0 }
    this.#totalBytes = 0
    const live = this.#live.totals()
    this.#liveBytes = live.reduce((sum, { count, bytes }) => sum + bytes + count * ROW_COST, 0)
    for (const group of [...this.#durable.totals(), ...live]) this.#add(group)
  }

  #add({ publisher, shelf, deleted, mine, count, bytes, cost }: Group): void {
    const name = mapKeyOf(publisher)
    const shelves = this.#totals.get(name) ?? {}
    const usage = shelves[shelf] ?? noUsage()
    shelves[shelf] = usage
    for (const total of mine ? [usage] : [usage, usage.unrenewed]) {
      total.count += count
      total.bytes += bytes
    }
    if (deleted) usage.deletions += count
    if (deleted) usage.deletedBytes += bytes
    usage.cost += cost
    this.#totalCost[shelf] += cost
    this.#totalBytes += bytes
    if (countOf(shelves) > 0) this.#totals.set(name, shelves)
    else this.#totals.delete(name)
  }
}

function noUsage(): Usage {
  return { count: 0, bytes: 0, cost: 0, deletions: 0, deletedBytes: 0, unrenewed: { count: 0, bytes: 0 } }
}

function countOf({ general, listings }: Partial<Record<Shelf, Total>>): number {
  return (general?.count ?? 0) + (listings?.count ?? 0)
}

function mapKeyOf(publisher: Uint8Array): string {
  return Buffer.from(publisher).toString('latin1')
}

/** DDL of the table `records` in the schema `main` or an attached one. */
function recordTableSql(schema: string): string {
  return `
    CREATE TABLE ${schema}.records (
      publisher BLOB NOT NULL,
      kind TEXT NOT NULL,
      name TEXT NOT NULL,
      seq INTEGER NOT NULL,
      id BLOB NOT NULL UNIQUE,
      expires INTEGER NOT NULL,
      deleted INTEGER NOT NULL,
      -- made by this state directory, not merely signed with its key
      mine INTEGER NOT NULL,
      size INTEGER NOT NULL,
      bytes BLOB NOT NULL,
      UNIQUE (publisher, kind, name)
    ) STRICT;
    CREATE INDEX ${schema}.records_by_rank ON records (publisher, seq, id, size, expires);
    CREATE INDEX ${schema}.records_by_expiry ON records (expires);
    CREATE INDEX ${schema}.records_by_kind ON records (kind);
  `
}

/** Adds shelves and slices, and indexes that keep routine queries from reading all of a publisher's records. */
function shelvesSql(schema: string): string {
  return `
    DROP INDEX ${schema}.records_by_rank;
    DROP INDEX ${schema}.records_by_expiry;
    ALTER TABLE ${schema}.records ADD COLUMN shelf TEXT;
    ALTER TABLE ${schema}.records ADD COLUMN tag BLOB;
    ALTER TABLE ${schema}.records ADD COLUMN slice INTEGER;
    UPDATE ${schema}.records SET shelf = shelfOf(kind), tag = keyTag(kind, name), slice = sliceOf(keyTag(kind, name));
    CREATE INDEX ${schema}.records_by_rank ON records (publisher, shelf, seq, id, size, deleted, mine);
    CREATE INDEX ${schema}.records_by_slice ON records (publisher, slice, seq, id, tag, expires);
    CREATE INDEX ${schema}.records_to_sweep ON records (expires) WHERE mine = 0 OR deleted = 1;
    CREATE INDEX ${schema}.records_to_renew ON records (expires, kind) WHERE mine = 1 AND deleted = 0;
  `
}

/** Adds each record's cost, and an index to list records by name. */
function costSql(schema: string): string {
  return `
    DROP INDEX ${schema}.records_by_rank;
    ALTER TABLE ${schema}.records ADD COLUMN cost INTEGER;
    UPDATE ${schema}.records SET cost = costOf(kind, bytes);
    CREATE INDEX ${schema}.records_by_rank ON records (publisher, shelf, seq, id, size, cost, deleted, mine);
    CREATE INDEX ${schema}.records_by_name ON records (kind, name);
  `
}

/** Selects records by their expiry time, earliest first. */
export type ExpiryRange = { from?: number; to?: number; limit?: number }
/** The fields that identify a record. */
export type Key = { publisher: Uint8Array; kind: string; name: string }
/** A row without its bytes. */
export type Row = Key &
  Rank & { shelf: Shelf; expires: number; deleted: boolean; mine: boolean; size: number; cost: number }

const ROW = 'publisher, kind, name, seq, id, expires, deleted, mine, size, shelf, cost'

/** The SQL for one table. Conflicts, limits and expiry are decided in records.ts. */
class RecordTable {
  readonly #statement: (sql: string) => Statement

  constructor(db: Database, schema: string) {
    const kept = new Map<string, Statement>()
    this.#statement = (sql) => {
      let statement = kept.get(sql)
      if (!statement) {
        statement = db.prepare(sql.replace('RECORDS', `${schema}.records`))
        kept.set(sql, statement)
      }
      return statement
    }
  }

  insert(record: SignedRecord, { shelf, mine, cost }: Pick<Row, 'shelf' | 'mine' | 'cost'>): void {
    const { publisher, kind, name, seq, id, expires, deleted, bytes } = record
    const tag = keyTag(kind, name)
    this.#statement(
      `INSERT INTO RECORDS (${ROW}, tag, slice, bytes) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)`,
    ).run(
      publisher,
      kind,
      name,
      seq,
      id,
      expires,
      Number(deleted),
      Number(mine),
      bytes.byteLength,
      shelf,
      cost,
      tag,
      sliceOf(tag),
      bytes,
    )
  }

  remove(id: Uint8Array): boolean {
    return this.#statement('DELETE FROM RECORDS WHERE id = ?').run(id).changes > 0
  }

  has(id: Uint8Array): boolean {
    return this.#statement('SELECT 1 FROM RECORDS WHERE id = ?').get(id) !== undefined
  }

  bytes(id: Uint8Array): Uint8Array | undefined {
    return (this.#statement('SELECT bytes FROM RECORDS WHERE id = ?').get(id) as { bytes: Uint8Array } | undefined)
      ?.bytes
  }

  at({ publisher, kind, name }: Key): Row | undefined {
    return this.#row(`SELECT ${ROW} FROM RECORDS WHERE publisher = ? AND kind = ? AND name = ?`, publisher, kind, name)
  }

  lowest(publisher: Uint8Array, shelf: Shelf, limit: number, spared = { kind: '', name: '' }): Row[] {
    const sql = `SELECT ${ROW} FROM RECORDS WHERE publisher = ? AND shelf = ? AND NOT (kind = ? AND name = ?) ORDER BY seq, id LIMIT +?`
    return this.#rows(sql, publisher, shelf, spared.kind, spared.name, limit)
  }

  /** A record of this publisher with this seq that is not `id`. */
  rival(publisher: Uint8Array, { seq, id }: Rank): Row | undefined {
    return this.#row(
      `SELECT ${ROW} FROM RECORDS WHERE publisher = ? AND shelf IN ('general', 'listings') AND seq = ? AND id <> ? LIMIT 1`,
      publisher,
      seq,
      id,
    )
  }

  liveIds(publisher: Uint8Array, now: number, slice: number | undefined): string[] {
    // As one value, since a row costs more than reading its id.
    const sql = 'SELECT group_concat(hex(id)) AS ids FROM (SELECT id FROM RECORDS WHERE publisher = ? AND expires > ?'
    const row =
      slice === undefined
        ? this.#statement(`${sql} LIMIT ${POSITIONS_MAX + 1})`).get(publisher, now)
        : this.#statement(`${sql} AND slice = ?)`).get(publisher, now, slice)
    return (row as { ids: string | null }).ids?.split(',') ?? []
  }

  /** The newest positions of a shelf or a slice. */
  positions(publisher: Uint8Array, now: number, part: Shelf | number): Position[] {
    return this.#statement(
      `SELECT tag, seq, id FROM RECORDS WHERE publisher = ? AND ${typeof part === 'number' ? 'slice' : 'shelf'} = ? AND expires > ?
         ORDER BY seq DESC, id DESC LIMIT ${POSITIONS_MAX}`,
    ).all(publisher, part, now) as Position[]
  }

  slicesExpiring(from: number, to: number): number[] {
    const sql = 'SELECT DISTINCT slice FROM RECORDS WHERE mine = 1 AND deleted = 0 AND expires BETWEEN ? AND ?'
    return (this.#statement(sql).all(from, to) as { slice: number }[]).map(({ slice }) => slice)
  }

  /** Expired rows. Records created here are excluded, because their owner decides whether to renew them. */
  expired(now: number, limit: number): Row[] {
    const sql = `SELECT ${ROW} FROM RECORDS WHERE expires <= ? AND (mine = 0 OR deleted = 1) LIMIT ?`
    return this.#rows(sql, now, limit)
  }

  nextExpiry(): number | undefined {
    const sql = 'SELECT expires FROM RECORDS WHERE mine = 0 OR deleted = 1 ORDER BY expires LIMIT 1'
    return (this.#statement(sql).get() as { expires: number } | undefined)?.expires
  }

  totals(): Group[] {
    return this.#statement(
      `SELECT publisher, shelf, deleted, mine, count(*) AS count, sum(size) AS bytes, sum(cost) AS cost FROM RECORDS
         GROUP BY publisher, shelf, deleted, mine`,
    ).all() as Group[]
  }

  /** Records of a kind that are neither expired nor deletions. Each is a query of its own, so the table may change in between. */
  *list(kind: string, name: string | undefined, now: () => number): Generator<SignedRecord> {
    const [which, values] = name === undefined ? ['kind = ?', [kind]] : ['kind = ? AND name = ?', [kind, name]]
    const next = this.#statement(
      `SELECT rowid, bytes FROM RECORDS WHERE ${which} AND rowid > ? AND expires > ? AND deleted = 0 ORDER BY rowid LIMIT 1`,
    )
    for (let row = next.get(...values, 0, now()); row; row = next.get(...values, row.rowid as number, now()))
      yield* readable(row.bytes as Uint8Array)
  }

  /** Records of a kind that were made here, expired or not. */
  mine(kind: string, { from, to, limit }: Required<ExpiryRange>): SignedRecord[] {
    const sql = `SELECT bytes FROM RECORDS INDEXED BY records_to_renew
      WHERE mine = 1 AND deleted = 0 AND kind = ? AND expires BETWEEN ? AND ? ORDER BY expires LIMIT ?`
    return this.#records(sql, kind, from, to, limit)
  }

  myNames(kind: string): string[] {
    const sql = 'SELECT name FROM RECORDS INDEXED BY records_to_renew WHERE mine = 1 AND deleted = 0 AND kind = ?'
    return Array.from(this.#statement(sql).iterate(kind), ({ name }) => name as string)
  }

  #row(sql: string, ...values: SQLInputValue[]): Row | undefined {
    const row = this.#statement(sql).get(...values)
    return row && toRow(row as RawRow)
  }

  #rows(sql: string, ...values: SQLInputValue[]): Row[] {
    return this.#statement(sql)
      .all(...values)
      .map((row) => toRow(row as RawRow))
  }

  #records(sql: string, ...values: SQLInputValue[]): SignedRecord[] {
    return this.#statement(sql)
      .all(...values)
      .flatMap((row) => readable((row as { bytes: Uint8Array }).bytes))
  }
}

type Statement = ReturnType<Database['prepare']>
type RawRow = Omit<Row, 'deleted' | 'mine'> & { deleted: number; mine: number }

function toRow(row: RawRow): Row {
  return { ...row, deleted: row.deleted === 1, mine: row.mine === 1 }
}

/** A record stored by an older agent may break a newer rule. It is then ignored until it expires. */
export function readable(bytes: Uint8Array): SignedRecord[] {
  try {
    return [parseRecord(bytes)]
  } catch (error) {
    if (error instanceof WireError) return []
    throw error
  }
}
