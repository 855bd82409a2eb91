/**
 * The catalog's store: all known records of one network, including this node's own. A closed network holds only its members' records.
 *
 * The contents depend on the records and the clock, not on arrival order: the higher rank wins for each key, expired records are dropped,
 * and a publisher over its limit keeps its newest records. Stores that see the same records therefore converge (unless the
 * whole store is full: see bounds.ts).
 *
 * Others decide how many records expire or lose their place at once, so those are removed in slices (paced-work.ts). Reads skip expired
 * records meanwhile, though digests may still count them, which only costs a comparison.
 *
 * Every change is committed when the call returns. This node's own records are also synced to disk. Strangers' records are refused
 * while they have written too much (strangers-writes.ts).
 */
import { CostlyValueError } from '../../../protocols/cbor.ts'
import { WireError } from '../../../protocols/error.ts'
import { type Position, type PublisherDigest, sliceOf } from '../../../protocols/records/exchange.ts'
import {
  compareRank,
  encodeRecord,
  keyTag,
  parseRecord,
  type RecordSigner,
  type SignedRecord,
  timeFault,
  verifyRecord,
} from '../../../protocols/records/record.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { peerIdOf, publisherOf } from '../credentials/keys/peer-id.ts'
import { type Database, transaction } from '../state/database.ts'
import { Bounds, type Fullness, fullest } from './bounds.ts'
import { costOf } from './cost.ts'
import { deletionLeaseMs, leaseAfter } from './leases.ts'
import { type Clearing, OldDeletions } from './old-deletions.ts'
import { PacedWork, STEP_BYTES } from './paced-work.ts'
import { Positions } from './positions.ts'
import { type Proof, Proofs } from './proofs.ts'
import type { ExpiryRange, Key, Row, Shelf } from './record-tables.ts'
import { RecordTables, readable } from './record-tables.ts'
import { roomAdvice } from './room-advice.ts'
import type { RoomShare, SharedRoom } from './shared-room.ts'
import { StrangersWrites } from './strangers-writes.ts'
import { UsedPublishers } from './used-publishers.ts'

/** Sweep at least this often, since the clock may jump or the machine may sleep. A sweep is free if nothing has expired. */
const SWEEP_MS_MAX = 4_000
/** Expiries that come close together are swept together. */
const SWEEP_MS_MIN = 250
/** Rows removed per transaction. */
const STEP_ROWS_MAX = 64

type Refusal =
  | 'malformed'
  | 'costly'
  | 'too-large'
  | 'bad-signature'
  | 'network'
  | 'stranger'
  | 'future'
  | 'bounds'
  | 'full'
  | 'disk'
/** The outcome for a received record; only 'new' changes the store. */
export type Acceptance = 'new' | 'known' | 'older' | 'expired' | `refused:${Refusal}`

/** A key's new state. No record means that the key is gone; a deletion is itself a record. */
export type Change = Key & {
  record: SignedRecord | undefined
  cause: 'put' | 'accepted' | 'expired' | 'evicted' | 'expelled'
}

type Said = { kind: string; name: string } & ({ body: unknown } | { deleted: true })
export type Put = { kind: string; name: string; body: unknown; leaseMs: number }

export type RecordsOptions = {
  network: Uint8Array
  signer: RecordSigner
  /**
   * Closed networks only: whether the publisher is a member or becomes one by this record. Called before the signature
   * check. Our own records always pass. By default all records do.
   */
  admits?: (record: SignedRecord) => boolean
  /** Closed networks only: called in the transaction that drops another node's record which it did not delete or replace. `read` returns its bytes. */
  onLost?: (key: Key, read: () => Uint8Array | undefined) => void
  /** Closed networks only: shared with this node's other ones. */
  room?: SharedRoom | undefined
  /** Open network only: the address range of a publisher that is connected, or its peer id if it is a member. Connected publishers always get room. */
  groupOf?: (publisher: Uint8Array) => string | undefined
  /** Open network only: whether the publisher is in one of this node's closed networks. */
  isMember?: (publisher: Uint8Array) => boolean
  /** Milliseconds since 1970. */
  now?: () => number
  log: Log
}

export class Records implements Disposable {
  readonly network: Uint8Array
  /** The publisher of records created by `put`. */
  readonly publisher: Uint8Array
  readonly now: () => number
  readonly isClosed: boolean
  readonly #writes: StrangersWrites
  readonly #signer: RecordSigner
  readonly #admits: (record: SignedRecord) => boolean
  /** Whether the publisher shares a closed network with this node, connected or not. */
  readonly isMember: (publisher: Uint8Array) => boolean
  readonly #onLost: RecordsOptions['onLost']
  readonly #log: Log
  readonly #db: Database
  readonly #tables: RecordTables
  readonly #room: RoomShare | undefined
  readonly #bounds: Bounds
  readonly #old: OldDeletions
  readonly #used: UsedPublishers
  readonly #removal: PacedWork
  readonly #proofs: Proofs
  readonly #positions: Positions
  readonly #indexes: ((change: Change) => void)[] = []
  readonly #undone: (() => void)[] = []
  readonly #listeners = new Set<(changes: readonly Change[]) => void>()
  readonly #received = new Map<Acceptance, number>()
  /** Keys that an index may still hold, although their records are gone. */
  #lost: Key[] = []
  /** The size and the cost of all records removed or replaced since the start. */
  #removedBytes = 0
  #removedCost = 0
  /** The highest seq that this publisher is known to have used. */
  #lastSeq: number
  /** No record expires before this time. */
  #nextExpiry = 0
  /** When the digests were last brought up to date. */
  #refreshed: number
  #timer: NodeJS.Timeout | undefined

  constructor(db: Database, options: RecordsOptions) {
    this.network = options.network
    this.publisher = options.signer.publicKey
    this.now = options.now ?? Date.now
    this.#signer = options.signer
    this.#admits = options.admits ?? (() => true)
    this.isMember = options.isMember ?? (() => false)
    this.#onLost = options.onLost
    this.#log = options.log
    this.#db = db
    this.isClosed = options.admits !== undefined
    this.#refreshed = this.now()
    this.#tables = new RecordTables(db, this.isClosed)
    this.#old = new OldDeletions(db, this.#tables, this.publisher)
    this.#used = new UsedPublishers(db)
    this.#removal = new PacedWork(this.isClosed)
    this.#room = options.room?.join(() => this.#tables.totalCost('general'))
    this.#bounds = new Bounds(this.#tables, this.publisher, {
      isClosed: this.isClosed,
      room: this.#room,
      standings: {
        isMember: this.isMember,
        wasOfUse: (publisher) => this.#used.has(publisher),
        rangeOf: (publisher) => options.groupOf?.(publisher),
      },
    })
    this.#writes = new StrangersWrites({
      isExempt: (publisher) => this.isClosed || isSame(publisher, this.publisher) || this.isMember(publisher),
      now: this.now,
      log: this.#log,
    })
    this.#proofs = new Proofs(db)
    this.#positions = new Positions((publisher, slice) =>
      this.#bounds.isLeaving(publisher) ? [] : this.#tables.liveIds(publisher, this.#refreshed, slice),
    )
    for (const publisher of this.#tables.publishers()) this.#positions.changed(publisher)
    const counter = db.prepare('SELECT seq FROM record_counters WHERE publisher = ?').get(this.publisher)
    this.#lastSeq = (counter as { seq: number } | undefined)?.seq ?? 0
    this.sweep()
  }

  [Symbol.dispose](): void {
    clearTimeout(this.#timer)
    this.#listeners.clear()
    this.#room?.[Symbol.dispose]()
    this.#tables[Symbol.dispose]()
  }

  /** Stores a received record if it is valid and new. */
  accept(bytes: Uint8Array): Acceptance {
    const [acceptance = 'known'] = this.acceptAll([bytes])
    return acceptance
  }

  /**
   * Like `accept`, in one transaction. The sender decides how long each record takes, and a small one can displace a large one. So with a
   * `turn`, this stops, and returns fewer outcomes, once it has taken that long or removed that much. There is always one.
   */
  acceptAll(list: readonly Uint8Array[], turn?: { ms: number; removedBytes: number }): Acceptance[] {
    const outcomes: Acceptance[] = []
    const end = turn && { ms: performance.now() + turn.ms, bytes: this.#removedBytes + turn.removedBytes }
    const isOver = () => end && outcomes.length > 0 && (performance.now() >= end.ms || this.#removedBytes >= end.bytes)
    this.#commit((changes) => {
      for (const bytes of list) if (!isOver()) outcomes.push(this.#accept(bytes, changes))
    })
    for (const outcome of outcomes) this.#received.set(outcome, (this.#received.get(outcome) ?? 0) + 1)
    return outcomes
  }

  /**
   * Signs and stores a record, replacing any with the same key.
   *
   * @throws {AgentError} `limit` if this node has published as much as other nodes will keep.
   */
  put({ kind, name, body, leaseMs }: Put): SignedRecord {
    return this.#publish({ kind, name, body }, leaseMs)
  }

  /**
   * Like `put`, for a record that the network can do without. It is never renewed, and is skipped if room is short,
   * unless it `isOwed` because of an earlier one. It then takes the room of later ones. A skipped update deletes the outdated record.
   */
  putOptional({ kind, name, body, leaseMs }: Put, { isOwed = false } = {}): void {
    const shelf = this.#tables.shelfOf(kind)
    const isUpdate = this.get(this.publisher, kind, name) !== undefined
    if (isOwed || (isUpdate ? this.#bounds.mayOptionalGrow(shelf) : this.#bounds.hasSpareRoom(shelf)))
      this.#publish({ kind, name, body }, leaseMs, { mine: false, isSynced: false })
    else if (isUpdate) this.remove(kind, name)
  }

  /** Reissues one of this node's records. Does not wait for the disk, since a lost renewal is simply repeated. */
  renew({ kind, name, body }: SignedRecord, leaseMs: number): void {
    this.#publish({ kind, name, body }, leaseMs, { mine: true, isSynced: false })
  }

  /** Publishes a deletion. Returns undefined if there was nothing to delete. */
  remove(kind: string, name: string): SignedRecord | undefined {
    const held = this.#tables.at({ publisher: this.publisher, kind, name })
    if (!held || held.deleted) return undefined
    // The deletion of an optional record stays in their share.
    const how = { mine: held.mine, isSynced: true }
    return this.#publish({ kind, name, deleted: true }, deletionLeaseMs(held, this.now()), how)
  }

  /** The live record of a key, if it is not a deletion. */
  get(publisher: Uint8Array, kind: string, name: string): SignedRecord | undefined {
    const held = this.#tables.at({ publisher, kind, name })
    const bytes = held && !held.deleted && held.expires > this.now() ? this.fetch(held.id) : undefined
    return bytes && readable(bytes)[0]
  }

  /**
   * The live records of a kind, or those with one name, without deletions and in no order. Each is read and decoded when it is reached.
   * Others decide how many there are, and a decoded body can take a hundred times its size: keep only what a schema has parsed.
   */
  list(kind: string, name?: string): IteratorObject<SignedRecord> {
    return this.#tables.list(kind, name, this.now)
  }

  /** Wraps what reads stored records, so that it logs and skips one that makes it throw. That record would otherwise stop every start, on each node that has it. */
  guard<Item extends Pick<SignedRecord, 'publisher' | 'kind'>>(read: (item: Item) => void): (item: Item) => void {
    return (item) => {
      try {
        read(item)
      } catch (error) {
        const about = { peerId: peerIdOf(item.publisher), kind: item.kind }
        this.#log.warn({ ...about, reason: reasonOf(error) }, 'record.unreadable')
      }
    }
  }

  /** This node's records that have not been deleted, including expired ones. */
  own(kind: string, range: ExpiryRange = {}): SignedRecord[] {
    return this.#tables.mine(kind, range)
  }

  /** The names of the records that `own` returns. */
  ownNames(kind: string): string[] {
    return this.#tables.myNames(kind)
  }

  /** One of the records that `own` returns. */
  ownAt(kind: string, name: string): SignedRecord | undefined {
    const held = this.#tables.at({ publisher: this.publisher, kind, name })
    const bytes = held?.mine && !held.deleted ? this.fetch(held.id) : undefined
    return bytes && parseRecord(bytes)
  }

  /** Proofs of equivocation. */
  proofs(): Proof[] {
    return this.#proofs.list()
  }

  /**
   * Drops the records of the matching publishers for one slice of time, listings last, but never this node's own. Returns false if
   * it must be called again.
   */
  expel(isOut: (publisher: Uint8Array) => boolean): boolean {
    const out = this.#tables.publishers().filter((one) => !isSame(one, this.publisher) && isOut(one))
    const parts = (['listings', 'general'] as const).flatMap((shelf) => out.map((publisher) => ({ publisher, shelf })))
    const next = () => {
      for (let part = parts.at(-1); part; part = parts.at(-1)) {
        const { publisher, shelf } = part
        if (this.#tables.total(publisher, shelf).count > 0) return this.#tables.lowest(publisher, shelf, 1)[0]
        parts.pop()
      }
      return undefined
    }
    return !this.#removal.run(() => this.#dropSome(next, 'expelled'))
  }

  /** Has the indexes drop, in the background, keys whose records vanished while they were not attached. */
  dropLost(keys: readonly Key[]): void {
    this.#lost = this.#lost.concat(keys)
    this.sweep()
  }

  /** Whether `noteUse` was called for the publisher. */
  wasOfUse(peerId: string): boolean {
    return this.#used.hasPeer(peerId)
  }

  /** Notes that this node has fetched a publisher's content, so that strangers cannot crowd out its records or connections. */
  noteUse(peerId: string): void {
    const publisher = publisherOf(peerId)
    try {
      if (publisher && !this.isClosed) this.#used.add(publisher)
    } catch (error) {
      // Probably a full disk, which is no reason to fail a finished download.
      this.#log.warn({ reason: reasonOf(error) }, 'records.note_failed')
    }
  }

  /**
   * Registers an index. `apply` runs inside each change's transaction and must not throw because of a record's content.
   * `undone` is called after a rollback, so that in-memory state can be reloaded.
   */
  addIndex(apply: (change: Change) => void, undone?: () => void): void {
    this.#indexes.push(apply)
    if (undone) this.#undone.push(undone)
  }

  /** For an index that writes outside a change's transaction. Skips the work if it is for a stranger who has written too much. */
  writeFor<Result>(publisher: Uint8Array, work: () => Result): Result | undefined {
    return this.#writes.attempt(publisher, work)
  }

  /** Fires after the commit. Returns a function that unsubscribes. */
  onChange(listener: (changes: readonly Change[]) => void): () => void {
    this.#listeners.add(listener)
    return () => this.#listeners.delete(listener)
  }

  counts(): { records: number; publishers: number; bytes: number } {
    return this.#tables.counts()
  }

  /** The nearest limit for this node's records, and for the whole store. */
  fullness(): { own: Fullness & { shelf: Shelf }; store: Fullness } {
    const shelves = ['general', 'listings'] as const
    return {
      own: fullest(shelves.map((shelf) => ({ ...this.#bounds.ownFullness(shelf), shelf }))),
      store: fullest(shelves.map((shelf) => this.#bounds.storeFullness(shelf))),
    }
  }

  /** Counts of received records by outcome, since start. */
  received(): ReadonlyMap<Acceptance, number> {
    return this.#received
  }

  /** The steps that bring `bucketDigests` and `publishers` up to date. */
  recount(): Iterable<void> {
    this.#refresh()
    return this.#positions.recount()
  }

  bucketDigests(): Uint8Array {
    return this.#positions.bucketDigests()
  }

  publishers(buckets: Uint8Array): PublisherDigest[] {
    return this.#positions.publishers(buckets)
  }

  /** Orders the favoured ones in the open network: 2 for a member, 1 for one that has been of use, and 0 for the rest. */
  tierOf(publisher: Uint8Array): number {
    return this.isMember(publisher) ? 2 : Number(this.#used.has(publisher))
  }

  /** Whether the publisher comes before strangers when room is short: it is a member, is connected, or has been of use. */
  isFavoured(publisher: Uint8Array): boolean {
    return this.isClosed || this.#bounds.isFavoured(publisher)
  }

  /** Whether it is connected and has records here. Unlike the other reasons for favour, that is no secret. */
  isNeighbour(publisher: Uint8Array): boolean {
    return this.#bounds.isNeighbour(publisher)
  }

  /** Whether it keeps only a selection of the open network's publishers, which differs from every other node's. */
  get isCrowded(): boolean {
    return this.#bounds.isCrowded
  }

  /** Whether the store has room for this publisher at all. */
  takes(publisher: Uint8Array): boolean {
    return this.#bounds.takes(publisher)
  }

  /** @throws {WireError} `refused` in the open network, where no publisher is large enough to need slices. */
  sliceDigests(publisher: Uint8Array): Uint8Array {
    if (!this.isClosed) throw new WireError('refused', 'the open network has no slices')
    this.#refresh()
    return this.#positions.sliceDigests(publisher)
  }

  /** Newest first, as many as fit in one list. */
  positions(publisher: Uint8Array, slice?: number): Position[] {
    return this.#tables.positions(publisher, this.now(), slice)
  }

  has(id: Uint8Array): boolean {
    return this.#tables.has(id)
  }

  /** The bytes of a record, by its id. */
  fetch(id: Uint8Array): Uint8Array | undefined {
    return this.#tables.bytes(id)
  }

  /** Drops expired and evicted records for one slice of time. A timer continues the work, and repeats it. */
  sweep(): void {
    const isUnfinished = this.#removal.run(() => this.#sweepSome())
    const idleMs = Math.min(Math.max(this.#nextExpiry - this.now(), SWEEP_MS_MIN), SWEEP_MS_MAX)
    clearTimeout(this.#timer)
    this.#timer = setTimeout(() => this.#sweepLater(), isUnfinished ? this.#removal.waitMs : idleMs).unref()
  }

  /** One transaction of a sweep. Returns false if nothing is left. */
  #sweepSome(): boolean {
    const lost = this.#lost.at(-1)
    const now = this.now()
    this.#old.settle(now, (reissued) => this.#commit((changes) => this.#clear({ reissued, forgotten: [] }, changes)))
    if (lost) {
      if (!this.#tables.at(lost))
        this.#commit((changes) => this.#post({ ...lost, record: undefined, cause: 'expired' }, changes))
      this.#lost.pop()
      return true
    }
    if (this.#nextExpiry > now) return this.#dropSome(() => this.#bounds.nextEvicted(), 'evicted')
    const rows = this.#tables.expired(now, STEP_ROWS_MAX)
    this.#dropSome(() => rows.shift(), 'expired')
    this.#nextExpiry = this.#tables.nextExpiry()
    return true
  }

  /** Drops one step's worth of rows in a transaction. Returns false if `next` ran out. */
  #dropSome(next: () => Row | undefined, cause: Change['cause']): boolean {
    let row = next()
    if (!row) return false
    const end = this.#removedBytes + STEP_BYTES
    this.#commit((changes) => {
      for (; row && changes.length < STEP_ROWS_MAX && this.#removedBytes < end; row = next())
        this.#drop(row, cause, changes)
    })
    return row !== undefined
  }

  #sweepLater(): void {
    try {
      this.sweep()
    } catch (error) {
      // Probably a full disk. Reads skip expired records, so the delay is harmless.
      this.#log.warn({ reason: reasonOf(error) }, 'records.sweep_failed')
      this.#timer = setTimeout(() => this.#sweepLater(), SWEEP_MS_MAX).unref()
    }
  }

  #accept(bytes: Uint8Array, changes: Change[]): Acceptance {
    const verdict = this.#judge(bytes)
    if (typeof verdict === 'string') return verdict
    const { record, held } = verdict
    const now = this.now()
    this.#old.heard(record, now)
    if (isSame(record.publisher, this.publisher)) this.#saveCounter(Math.max(record.seq, this.#lastSeq))
    if (!this.#old.isOutdated(record, held)) {
      this.#clear(this.#old.clearingFor(record, held), changes)
      this.#keep(record, held, { mine: false, cause: 'accepted' }, changes)
      return 'new'
    }
    if (this.#old.isCatchingUp) return 'older'
    const times = leaseAfter(record, now, deletionLeaseMs(record, now))
    const deletion = this.#sign({ kind: record.kind, name: record.name, deleted: true, ...times })
    this.#clear(this.#old.clearingFor(deletion, held), changes)
    this.#keep(deletion, held, { mine: false, cause: 'put' }, changes)
    return 'older'
  }

  /** The record to keep and the one that it replaces, or why it is not kept. */
  #judge(bytes: Uint8Array): Acceptance | { record: SignedRecord; held: Row | undefined } {
    try {
      const record = parseRecord(bytes)
      if (!isSame(record.network, this.network)) return 'refused:network'
      if (this.#tables.has(record.id)) return 'known'
      const late = timeFault(record, this.now())
      if (late) return late === 'expired' ? 'expired' : 'refused:future'
      // The signature is checked last: it is expensive, and matters only if the record is kept or proves equivocation.
      const held = this.#tables.at(record)
      if (held && compareRank(record, held) < 0) {
        if (held.seq === record.seq) this.#noteRival(record)
        return 'older'
      }
      if (!isSame(record.publisher, this.publisher) && !this.#admits(record)) return 'refused:stranger'
      const refusal = this.#bounds.refusalOf(record, held, this.now())
      if (refusal) return `refused:${refusal}`
      const needsDisk = this.#tables.needsDisk(record, held)
      if (needsDisk && !this.#writes.allows(record.publisher)) return 'refused:disk'
      verifyRecord(record)
      if (needsDisk) this.#writes.involve(record.publisher)
      this.#noteRival(record)
      return { record, held }
    } catch (error) {
      if (!(error instanceof WireError)) throw error
      if (error instanceof CostlyValueError) return 'refused:costly'
      return error.code === 'too-large' || error.code === 'bad-signature'
        ? `refused:${error.code}`
        : 'refused:malformed'
    }
  }

  #publish(said: Said, leaseMs: number, { mine, isSynced } = { mine: true, isSynced: true }): SignedRecord {
    const held = this.#tables.at({ publisher: this.publisher, kind: said.kind, name: said.name })
    const heldBytes = held && this.fetch(held.id)
    const now = this.now()
    const times = leaseAfter(heldBytes && parseRecord(heldBytes), now, leaseMs)
    const seq = Math.max(now, this.#lastSeq + 1)
    const record = encodeRecord({ network: this.network, seq, ...times, ...said }, this.#signer)
    if (!this.#bounds.hasRoomFor(record, held)) {
      const shelf = this.#tables.shelfOf(record.kind)
      const { text } = this.#bounds.ownFullness(shelf)
      throw new AgentError('limit', `this node has no room left in the network: it has published ${text}`, {
        next: roomAdvice(this.isClosed, shelf),
      })
    }
    const clearing = this.#old.clearingFor(record, held)
    const isLive = this.#tables.isLive(record) && !clearing
    // Outside a transaction only: within one SQLite ignores it.
    if (isSynced && !isLive) this.#db.exec('PRAGMA main.synchronous = FULL')
    try {
      const put = (changes: Change[]) => {
        this.#saveCounter(seq, isLive)
        this.#clear(clearing, changes)
        this.#keep(record, held, { mine, cause: 'put' }, changes)
      }
      this.#commit(put, { isCharged: false })
    } finally {
      if (isSynced && !isLive) this.#db.exec('PRAGMA main.synchronous = NORMAL')
    }
    return record
  }

  /** Signs with the next seq, inside a transaction. */
  #sign(said: Said & { issued: number; expires: number }): SignedRecord {
    this.#saveCounter(Math.max(this.now(), this.#lastSeq + 1))
    return encodeRecord({ network: this.network, seq: this.#lastSeq, ...said }, this.#signer)
  }

  #clear(clearing: Clearing | undefined, changes: Change[]): void {
    for (const row of clearing?.reissued ?? [])
      for (const { kind, name, body, issued, expires } of readable(this.fetch(row.id) ?? new Uint8Array()))
        this.#keep(this.#sign({ kind, name, body, issued, expires }), row, { mine: row.mine, cause: 'put' }, changes)
    for (const row of clearing?.forgotten ?? []) {
      this.#old.forget(row)
      this.#drop(row, 'evicted', changes)
    }
  }

  #keep(
    record: SignedRecord,
    held: Row | undefined,
    how: { mine: boolean; cause: Change['cause'] },
    changes: Change[],
  ) {
    const { publisher, kind, name } = record
    if (held) this.#tables.remove(held)
    const end = { bytes: this.#removedBytes + record.bytes.byteLength, cost: this.#removedCost + costOf(record) }
    this.#removedBytes += held?.size ?? 0
    this.#removedCost += held?.cost ?? 0
    this.#tables.insert(record, how.mine)
    this.#nextExpiry = Math.min(this.#nextExpiry, record.expires)
    this.#post({ publisher, kind, name, record, cause: how.cause }, changes)
    // A record makes room for itself, at its sender's cost, so the store cannot outgrow the sweep, which evicts the rest.
    this.#evictUntil(end, () => this.#bounds.surplusOf(publisher, this.#tables.shelfOf(kind)), changes)
    for (const leaving of this.#bounds.stored(record, this.now())) this.#positions.changed(leaving)
    this.#evictUntil(end, () => (this.#bounds.isOverfull ? this.#bounds.nextEvicted() : undefined), changes)
  }

  #evictUntil(removed: { bytes: number; cost: number }, next: () => Row | undefined, changes: Change[]): void {
    while (this.#removedBytes < removed.bytes || this.#removedCost < removed.cost) {
      const row = next()
      if (!row) return
      this.#drop(row, 'evicted', changes)
    }
  }

  #drop(row: Row, cause: Change['cause'], changes: Change[]): void {
    const { publisher, kind, name } = row
    if (cause !== 'evicted' && !row.deleted) this.#onLost?.(row, () => this.fetch(row.id))
    this.#tables.remove(row)
    this.#removedBytes += row.size
    this.#removedCost += row.cost
    this.#bounds.removed(publisher)
    this.#post({ publisher, kind, name, record: undefined, cause }, changes)
  }

  #post(change: Change, changes: Change[]): void {
    for (const apply of this.#indexes) apply(change)
    changes.push(change)
  }

  /** Stores a proof if the publisher has signed a different record with this seq. */
  #noteRival(record: SignedRecord): void {
    const rival = this.#tables.rival(record.publisher, record)
    const other = rival && this.fetch(rival.id)
    if (!other) return
    verifyRecord(record)
    if (this.#proofs.add(record, other))
      this.#log.warn({ peerId: peerIdOf(record.publisher), seq: record.seq }, 'publisher.equivocated')
  }

  /** Not persisted for in-memory records: the clock keeps the next seq higher. */
  #saveCounter(seq: number, isLive = false): void {
    this.#lastSeq = seq
    if (isLive) return
    this.#db
      .prepare(
        'INSERT INTO record_counters (publisher, seq) VALUES (?, ?) ON CONFLICT (publisher) DO UPDATE SET seq = excluded.seq',
      )
      .run(this.publisher, seq)
  }

  #commit(work: (changes: Change[]) => void, { isCharged = !this.isClosed } = {}): void {
    const changes: Change[] = []
    const commit = () => transaction(this.#db, () => work(changes))
    try {
      if (isCharged) this.#writes.charge(commit)
      else commit()
    } catch (error) {
      this.#tables.recount()
      for (const undone of this.#undone) undone()
      throw error
    }
    for (const { publisher, kind, name, record } of changes) {
      this.#positions.changed(publisher, sliceOf(keyTag(kind, name)))
      if (record === undefined && !this.#tables.holds(publisher)) this.#positions.left(publisher)
    }
    if (changes.length > 0) for (const listener of this.#listeners) this.#tell(listener, changes)
  }

  #tell(listener: (changes: readonly Change[]) => void, changes: readonly Change[]): void {
    try {
      listener(changes)
    } catch {
      // One record must not keep the others from it.
      changes.forEach(this.guard((change) => listener([change])))
    }
  }

  /** Call before reading digests, which cover only live records. */
  #refresh(): void {
    const now = this.now()
    this.sweep()
    // Our own records stay after expiry, so no change reports it. The clock may also have been set back.
    const slices = this.#tables.slicesExpiring(Math.min(now, this.#refreshed), Math.max(now, this.#refreshed))
    for (const slice of slices) this.#positions.changed(this.publisher, slice)
    this.#refreshed = now
  }
}

function isSame(a: Uint8Array, b: Uint8Array): boolean {
  return Buffer.compare(a, b) === 0
}
