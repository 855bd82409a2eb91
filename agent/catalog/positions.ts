/**
 * Digests of the catalog per publisher and per bucket of publishers, so that one message shows whether two nodes agree.
 * Held in memory and recomputed lazily. The same set of records yields the same digests on every node.
 *
 * A large publisher's digest is made from the digests of its slices, so that a change rereads only one slice.
 */
import { createHash } from 'node:crypto'
import { BUCKETS, DIGEST_BYTES, POSITIONS_MAX, type PublisherDigest, SLICES } from '../../protocols/records/exchange.ts'

type Slice = { count: number; digest: Uint8Array }
type Entry = { publisher: Uint8Array; count: number; digest: Uint8Array | undefined; slices?: Map<number, Slice> }
/** The ids of a publisher's unexpired records, in any order. Without a slice, it may stop after more than POSITIONS_MAX. */
type LiveIds = (publisher: Uint8Array, slice?: number) => Uint8Array[]

export class Positions {
  readonly #liveIds: LiveIds
  readonly #buckets: Map<string, Entry>[] = Array.from({ length: BUCKETS }, () => new Map())
  readonly #digests: (Uint8Array | undefined)[] = Array.from({ length: BUCKETS })
  /** Sorted. Anyone can ask for all of them with a few bytes. */
  readonly #lists: (PublisherDigest[] | undefined)[] = Array.from({ length: BUCKETS })

  constructor(liveIds: LiveIds) {
    this.#liveIds = liveIds
  }

  /** To be called whenever a publisher's set of live records may have changed: in one slice, or else in all. */
  changed(publisher: Uint8Array, slice?: number): void {
    const bucket = publisher[0] ?? 0
    const slices = slice === undefined ? undefined : this.#entryOf(publisher)?.slices
    if (slice !== undefined) slices?.delete(slice)
    this.#digests[bucket] = undefined
    this.#lists[bucket] = undefined
    // A copy: the key may be a view of a whole message.
    const entry = { publisher: Uint8Array.from(publisher), count: 0, digest: undefined, ...(slices && { slices }) }
    this.#buckets[bucket]?.set(mapKeyOf(publisher), entry)
  }

  /** One digest for each slice, concatenated. */
  sliceDigests(publisher: Uint8Array): Uint8Array {
    const known = this.#entryOf(publisher)?.slices ?? new Map()
    return Buffer.concat(this.#slices(publisher, known).map(({ digest }) => digest))
  }

  /** One digest for each value of the first byte of a publisher's key, concatenated. Zeros for an empty bucket. */
  bucketDigests(): Uint8Array {
    return Buffer.concat(Array.from({ length: BUCKETS }, (_, bucket) => this.#bucketDigest(bucket)))
  }

  /** The publishers of these buckets that have live records, sorted. */
  publishers(buckets: Iterable<number>): PublisherDigest[] {
    const lists = [...new Set(buckets)].sort((a, b) => a - b).map((bucket) => this.#bucket(bucket))
    // Many times faster than flatMap.
    return ([] as PublisherDigest[]).concat(...lists)
  }

  #bucketDigest(bucket: number): Uint8Array {
    const known = this.#digests[bucket]
    if (known) return known
    const list = this.#bucket(bucket)
    const digest =
      list.length === 0 ? Buffer.alloc(DIGEST_BYTES) : digestOf(list.flatMap((one) => [one.publisher, one.digest]))
    this.#digests[bucket] = digest
    return digest
  }

  #bucket(bucket: number): PublisherDigest[] {
    const entries = this.#buckets[bucket]
    const known = this.#lists[bucket]
    if (known || !entries) return known ?? []
    const list: PublisherDigest[] = []
    for (const [name, entry] of entries) {
      if (!entry.digest) this.#count(entry)
      if (entry.count === 0) entries.delete(name)
      else if (entry.digest) list.push({ publisher: entry.publisher, count: entry.count, digest: entry.digest })
    }
    this.#lists[bucket] = list.sort((a, b) => Buffer.compare(a.publisher, b.publisher))
    return list
  }

  #entryOf(publisher: Uint8Array): Entry | undefined {
    return this.#buckets[publisher[0] ?? 0]?.get(mapKeyOf(publisher))
  }

  #count(entry: Entry): void {
    if (entry.slices) {
      const slices = this.#slices(entry.publisher, entry.slices)
      entry.count = slices.reduce((sum, { count }) => sum + count, 0)
      entry.digest = digestOf(slices.map(({ digest }) => digest))
      if (entry.count > POSITIONS_MAX) return
      delete entry.slices
    }
    Object.assign(entry, summaryOf(this.#liveIds(entry.publisher)))
    if (entry.count <= POSITIONS_MAX) return
    entry.slices = new Map()
    this.#count(entry)
  }

  /** Adds the missing slices to `known`, and returns all in order. */
  #slices(publisher: Uint8Array, known: Map<number, Slice>): Slice[] {
    return Array.from({ length: SLICES }, (_, nth) => {
      const slice = known.get(nth) ?? summaryOf(this.#liveIds(publisher, nth))
      known.set(nth, slice)
      return slice
    })
  }
}

function summaryOf(ids: Uint8Array[]): Slice {
  return { count: ids.length, digest: digestOf(ids.sort((a, b) => Buffer.compare(a, b))) }
}

function digestOf(parts: Uint8Array[]): Uint8Array {
  const hash = createHash('sha256')
  for (const part of parts) hash.update(part)
  return hash.digest().subarray(0, DIGEST_BYTES)
}

function mapKeyOf(publisher: Uint8Array): string {
  return Buffer.from(publisher).toString('latin1')
}
