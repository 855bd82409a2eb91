/**
 * Digests of the catalog per publisher and per bucket of publishers, so that one message shows whether two nodes agree.
 * Held in memory, and as of the last `recount`. The same set of records yields the same digests on every node.
 *
 * A large publisher's digest is made from the digests of its slices, so that a change rereads only one slice.
 */
import { hash } from 'node:crypto'
import {
  BUCKETS,
  DIGEST_BYTES,
  POSITIONS_MAX,
  type PublisherDigest,
  SLICES,
} from '../../../protocols/records/exchange.ts'

type Summary = { count: number; digest: Uint8Array }
type Entry = {
  readonly publisher: Uint8Array
  changes: number
  /** The `changes` that `summary` includes. */
  counted: number
  summary?: Summary
  slices?: Map<number, Summary>
}
/** The ids of a publisher's unexpired records in hexadecimal, in any order. Without a slice, it may stop after more than POSITIONS_MAX. */
type LiveIds = (publisher: Uint8Array, slice?: number) => string[]

export class Positions {
  readonly #liveIds: LiveIds
  readonly #buckets: Map<string, Entry>[] = Array.from({ length: BUCKETS }, () => new Map())
  readonly #changed = new Set<Entry>()
  readonly #digests: (Uint8Array | undefined)[] = Array.from({ length: BUCKETS })
  readonly #lists = Array.from({ length: BUCKETS }, () => new SortedDigests())

  constructor(liveIds: LiveIds) {
    this.#liveIds = liveIds
  }

  /** To be called whenever a publisher's set of live records may have changed: in one slice, or else in all. */
  changed(publisher: Uint8Array, slice?: number): void {
    // A copy: the key may be a view of a whole message.
    const entry = this.#entryOf(publisher) ?? { publisher: Uint8Array.from(publisher), changes: 0, counted: 0 }
    if (slice === undefined) entry.slices?.clear()
    else entry.slices?.delete(slice)
    entry.changes++
    this.#buckets[publisher[0] ?? 0]?.set(mapKeyOf(publisher), entry)
    this.#changed.add(entry)
  }

  /** Call when a publisher's last record has gone. If no digest includes it, it is forgotten now: the next `recount` may never come. */
  left(publisher: Uint8Array): void {
    const entry = this.#entryOf(publisher)
    if (entry === undefined || (entry.summary ?? entry.slices) !== undefined) return
    this.#changed.delete(entry)
    this.#buckets[publisher[0] ?? 0]?.delete(mapKeyOf(publisher))
  }

  /**
   * Brings the digests up to date, in steps of at most 2 ms: one small record makes it reread a thousand ids.
   * What changes meanwhile may be left to the next call. Several calls can be under way at once.
   */
  *recount(): Generator<void> {
    const due = [...this.#changed]
    for (const entry of due) {
      if (!this.#changed.has(entry)) continue
      const { changes } = entry
      const summary = yield* this.#count(entry)
      if (changes > entry.counted) this.#settle(entry, changes, summary)
      yield
    }
    for (let bucket = 0; bucket < BUCKETS; bucket++) {
      if (this.#digests[bucket] !== undefined) continue
      this.#bucketDigest(bucket)
      yield
    }
  }

  /** One digest for each slice, concatenated. */
  sliceDigests(publisher: Uint8Array): Uint8Array {
    const known = this.#entryOf(publisher)?.slices ?? new Map()
    return Buffer.concat(Array.from({ length: SLICES }, (_, nth) => this.#slice(publisher, known, nth).digest))
  }

  /** One digest for each value of the first byte of a publisher's key, concatenated. Zeros for an empty bucket. */
  bucketDigests(): Uint8Array {
    return Buffer.concat(Array.from({ length: BUCKETS }, (_, bucket) => this.#bucketDigest(bucket)))
  }

  /** The publishers of these buckets that have live records, sorted. */
  publishers(buckets: Iterable<number>): PublisherDigest[] {
    const lists = [...new Set(buckets)].sort((a, b) => a - b).map((bucket) => this.#lists[bucket]?.list ?? [])
    // Many times faster than flatMap.
    return ([] as PublisherDigest[]).concat(...lists)
  }

  #bucketDigest(bucket: number): Uint8Array {
    const known = this.#digests[bucket]
    if (known) return known
    const packed = this.#lists[bucket]?.packed
    const digest = packed?.byteLength ? digestOf([packed]) : Buffer.alloc(DIGEST_BYTES)
    this.#digests[bucket] = digest
    return digest
  }

  #entryOf(publisher: Uint8Array): Entry | undefined {
    return this.#buckets[publisher[0] ?? 0]?.get(mapKeyOf(publisher))
  }

  #settle(entry: Entry, counted: number, summary: Summary): void {
    const bucket = entry.publisher[0] ?? 0
    Object.assign(entry, { counted, summary })
    this.#digests[bucket] = undefined
    this.#lists[bucket]?.set({ publisher: entry.publisher, ...summary })
    if (counted < entry.changes) return
    this.#changed.delete(entry)
    if (summary.count === 0) this.#buckets[bucket]?.delete(mapKeyOf(entry.publisher))
  }

  *#count(entry: Entry): Generator<void, Summary> {
    if (entry.slices === undefined) {
      const whole = summaryOf(this.#liveIds(entry.publisher))
      if (whole.count <= POSITIONS_MAX) return whole
      entry.slices = new Map()
    }
    const known = entry.slices
    const slices: Summary[] = []
    for (let nth = 0; nth < SLICES; nth++) {
      if (!known.has(nth)) yield
      slices.push(this.#slice(entry.publisher, known, nth))
    }
    const count = slices.reduce((sum, one) => sum + one.count, 0)
    if (count > POSITIONS_MAX) return { count, digest: digestOf(slices.map(({ digest }) => digest)) }
    delete entry.slices
    return summaryOf(this.#liveIds(entry.publisher))
  }

  #slice(publisher: Uint8Array, known: Map<number, Summary>, nth: number): Summary {
    const slice = known.get(nth) ?? summaryOf(this.#liveIds(publisher, nth))
    known.set(nth, slice)
    return slice
  }
}

/** The publishers of a bucket. It is patched and never rebuilt, since a stranger can choose keys that all fall into one. */
class SortedDigests {
  readonly list: PublisherDigest[] = []
  /** Each key, followed by its digest. */
  packed: Uint8Array = new Uint8Array()

  /** A count of 0 removes the publisher. */
  set(one: PublisherDigest): void {
    const { list, packed } = this
    const compare = (at: number) => (list[at] ? Buffer.compare(list[at].publisher, one.publisher) : 1)
    let at = 0
    for (let end = list.length; at < end;) {
      const middle = (at + end) >> 1
      if (compare(middle) < 0) at = middle + 1
      else end = middle
    }
    const [removed, added] = [Number(compare(at) === 0), one.count > 0 ? [one] : []]
    const rowBytes = one.publisher.byteLength + DIGEST_BYTES
    list.splice(at, removed, ...added)
    this.packed = Buffer.concat([
      packed.subarray(0, at * rowBytes),
      ...added.flatMap(({ publisher, digest }) => [publisher, digest]),
      packed.subarray((at + removed) * rowBytes),
    ])
  }
}

/** Sorting text is several times faster than sorting bytes, and gives the same order. */
function summaryOf(ids: string[]): Summary {
  return { count: ids.length, digest: digestOf([Buffer.from(ids.sort().join(''), 'hex')]) }
}

function digestOf(parts: Uint8Array[]): Uint8Array {
  return hash('sha256', Buffer.concat(parts), 'buffer').subarray(0, DIGEST_BYTES)
}

function mapKeyOf(publisher: Uint8Array): string {
  return Buffer.from(publisher).toString('latin1')
}
