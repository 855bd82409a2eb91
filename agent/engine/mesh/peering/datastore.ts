/**
 * A bounded in-memory datastore for libp2p's peer store and the DHT's provider records. Strangers can write to it, so
 * its limits hold for any input. Peers and provider records have separate limits. When one is reached, the address
 * range that holds the most loses entries: those of its key that holds the most, least recently used first.
 *
 * Entries are indexed by parent path, so a provider query reads only one content id's entries, whereas datastore-core's
 * MemoryDatastore scans them all. Nothing survives a restart: useful peers are in the peer book, and this node
 * announces its content again.
 */
import { setImmediate as nextTurn } from 'node:timers/promises'
import { NotFoundError } from '@libp2p/interface'
import { BaseDatastore } from 'datastore-core/base'
import { Key, type KeyQuery, type Pair, type Query } from 'interface-datastore'
import { siteOf } from '../addresses.ts'
import type { Standing } from '../limits/served-streams.ts'
import { inTurns } from '../limits/yielding.ts'

/** For peers, and again for provider records: about 14,000 of the former and 38,000 of the latter. */
const BYTES_MAX = 12 * 1024 * 1024
/** What an entry takes besides its name and value. */
const OVERHEAD_BYTES = 200
/**
 * A member may hold this many times as much as a range of strangers, so even the largest entry of a member outlasts the
 * smallest of a stranger.
 */
const MEMBER_SHARES = 100
/** Peers that we have only heard of share one group. */
const NEVER_MET: Standing = { isMember: false, group: '' }
/** An honest peer entry is 1 to 3 KB; libp2p takes up to 80 KB of addresses from a stranger. */
const ENTRY_BYTES_MAX = 16 * 1024
/** Providers of one content id. A finder asks for 20. */
const CHILDREN_MAX = 500
/** Evicting in batches amortises the ranking of all entries. */
const EVICT_SHARE = 0.02
/** Entries that a query yields in one turn of the event loop. The DHT's hourly sweep reads them all, at 15 µs each. */
const SLICE_ENTRIES = 512
/** Queries below these paths name a parent path, as libp2p 3 makes them. */
const LISTED = ['/peers/', '/dht/provider/']

/** Peers are named as in the keys: by peer id, or by its CID. */
export type Owners = {
  /** Undefined unless the peer is connected, or is this node. */
  standingOf(peer: string): Standing | undefined
  /** The keys that are never evicted; called only during eviction. */
  pinned(): ReadonlySet<string>
}

type Entry = { name: string; value: Uint8Array; peer: string; standing: Standing }
/** Its entries are in order of last use: one that is read or written moves to the end. */
type Section = { entries: Map<string, Entry>; bytes: number }

export class BoundedDatastore extends BaseDatastore {
  readonly #peers: Section = { entries: new Map(), bytes: 0 }
  readonly #providers: Section = { entries: new Map(), bytes: 0 }
  /** Parent path -> the entries below it, oldest first. */
  readonly #children = new Map<string, Set<Entry>>()
  readonly #owners: Owners
  readonly #bytesMax: number

  constructor(owners: Owners, bytesMax = BYTES_MAX) {
    super()
    this.#owners = owners
    this.#bytesMax = bytesMax
  }

  override put(key: Key, value: Uint8Array): Key {
    if (value.byteLength > ENTRY_BYTES_MAX) {
      throw new RangeError(`an entry of ${value.byteLength} bytes; the limit is ${ENTRY_BYTES_MAX}`)
    }
    const name = key.toString()
    if (!LISTED.some((path) => name.startsWith(path))) throw new RangeError(`${name} is neither a peer nor a provider`)
    const [section, parent] = [this.#sectionOf(name), parentOf(name)]
    // The DHT accepts a provider record only from the provider itself.
    const peer = name.slice(parent.length + 1)
    const standing = this.#owners.standingOf(peer) ?? section.entries.get(name)?.standing ?? NEVER_MET
    // A copy, since a view would keep its whole buffer.
    const entry = { name, value: new Uint8Array(value), peer, standing: { ...standing, group: siteOf(standing.group) } }
    this.#remove(name)
    const siblings = (this.#children.get(parent) ?? new Set()).add(entry)
    this.#children.set(parent, siblings)
    section.entries.set(name, entry)
    section.bytes += bytesOf(entry)
    if (section === this.#providers && siblings.size > CHILDREN_MAX)
      this.#remove(evictionOrder(siblings)[0]?.name ?? name)
    if (section.bytes > this.#bytesMax) this.#evict(section)
    return key
  }

  override get(key: Key): Uint8Array {
    const name = key.toString()
    const { entries } = this.#sectionOf(name)
    const entry = entries.get(name)
    if (entry === undefined) throw new NotFoundError()
    entries.delete(name)
    entries.set(name, entry)
    return entry.value
  }

  override has(key: Key): boolean {
    const name = key.toString()
    return this.#sectionOf(name).entries.has(name)
  }

  override delete(key: Key): void {
    this.#remove(key.toString())
  }

  override async *_all(query: Query): AsyncGenerator<Pair> {
    for (const [nth, name] of this.#namesUnder(query.prefix).entries()) {
      if (nth > 0 && nth % SLICE_ENTRIES === 0) await nextTurn()
      const value = this.#sectionOf(name).entries.get(name)?.value
      if (value !== undefined) yield { key: new Key(name, false), value }
    }
  }

  override *_allKeys(query: KeyQuery): Generator<Key> {
    for (const name of this.#namesUnder(query.prefix)) yield new Key(name, false)
  }

  /** A snapshot, so that a reader may write while it reads. The base class filters by prefix once more. */
  #namesUnder(prefix: string | undefined): string[] {
    if (prefix === undefined || !LISTED.some((path) => prefix.startsWith(path)))
      return [...this.#peers.entries.keys(), ...this.#providers.entries.keys()]
    const children = [...(this.#children.get(prefix.replace(/\/$/, '')) ?? [])]
    return (this.#sectionOf(prefix) === this.#providers ? listingOrder(children) : children).map(({ name }) => name)
  }

  #sectionOf(name: string): Section {
    return name.startsWith('/peers/') ? this.#peers : this.#providers
  }

  #remove(name: string): void {
    const section = this.#sectionOf(name)
    const entry = section.entries.get(name)
    if (entry === undefined) return
    section.entries.delete(name)
    section.bytes -= bytesOf(entry)
    const parent = parentOf(name)
    const siblings = this.#children.get(parent)
    siblings?.delete(entry)
    if (siblings?.size === 0) this.#children.delete(parent)
  }

  #evict(section: Section): void {
    const pinned = this.#owners.pinned()
    for (const { name } of evictionOrder(section.entries.values())) {
      if (section.bytes <= this.#bytesMax * (1 - EVICT_SHARE)) return
      if (!pinned.has(name)) this.#remove(name)
    }
  }
}

/**
 * Only the first providers are used. Ranges take turns, in random order, so that neither the first nor the last to
 * announce can hide the rest.
 */
function listingOrder(providers: Entry[]): Entry[] {
  const shuffled = providers.map((entry) => ({ entry, rank: Math.random() })).sort((a, b) => a.rank - b.rank)
  return inTurns(shuffled, ({ entry }) => entry.standing.group).map(({ one }) => one.entry)
}

function evictionOrder(oldestFirst: Iterable<Entry>): Entry[] {
  const byKey = inTurns([...oldestFirst].reverse(), ({ peer }) => peer).map(({ one }) => one)
  const weightOf = (entry: Entry) => bytesOf(entry) / (entry.standing.isMember ? MEMBER_SHARES : 1)
  return inTurns(byKey, ({ standing }) => standing.group, weightOf)
    .map(({ one }) => one)
    .reverse()
}

function bytesOf({ name, value }: Entry): number {
  return OVERHEAD_BYTES + name.length + value.byteLength
}

function parentOf(name: string): string {
  return name.slice(0, Math.max(name.lastIndexOf('/'), 0))
}
