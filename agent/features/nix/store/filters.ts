/**
 * A view of one network's filter records, which tell whose Nix store may contain a path. Filters stay in their compact form (14
 * bits per path), so a miss costs a few memory accesses and no messages. Format: protocols/records/spec.md, "Kind `filter`".
 *
 * Malformed filters are ignored. Filters of absent or unauthorized nodes are kept but not used.
 *
 * When memory is short, whole filters are unloaded, regardless of arrival time: first those of strangers, in a random order that they
 * cannot predict, then the largest of the favoured publishers' (catalog/bounds.ts). A filter is loaded again when its publisher connects.
 */

import { randomInt } from 'node:crypto'
import { WireError } from '../../../../protocols/error.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import {
  CHANGES_NAME,
  FILTER_KIND,
  type FilterPart,
  filterKey,
  PARTS_MAX,
  Prefixes,
  partName,
  prefixOfKey,
  readChanges,
  readPart,
} from '../../../../protocols/records/filter.ts'
import { Loop } from '../../../base/loop.ts'
import type { Nodes } from '../../../engine/catalog/nodes.ts'
import { PacedWork } from '../../../engine/catalog/paced-work.ts'
import { followRecords } from '../../../engine/catalog/record-view.ts'
import type { Change, Records } from '../../../engine/catalog/records.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import { CpuBudget } from '../../../engine/mesh/limits/cpu-budget.ts'
import type { PublisherFilter } from '../../artifacts/artifact-index.ts'

/** Per network: enough for 100 stores of 300,000 paths. */
const MEMORY_BYTES_MAX = 64 * 1024 * 1024
/** What the objects of a part, and a store's `slots`, take beside the filter's bytes. Otherwise tiny parts would be free. */
const PART_OVERHEAD_BYTES = 1_024
const SLOTS_BYTES = 12 * 1024
/** Choosing what to unload sorts all stores, so it makes room for hundreds of parts if strangers have that much. */
const FULL_AFTER_UNLOADING = 15 / 16
/** Beyond this many holders of a path, only favoured ones are listed: made-up keys can claim any path. */
const HOLDERS_MAX = 128
/** Searching more stores than this in the open network gets a share of the CPU time. Beyond it, only favoured ones are searched. */
const SEARCH = { freeStores: 256, share: 0.05 }
const RANKS = 2 ** 32
const NO_PREFIXES = new Prefixes(new Uint8Array())

/** A peer that may have a path. */
export type Holder = {
  peerId: string
  /** Its claimed cache key, which may be invalid. */
  signer: string
  /** Hex id of the network in which it shares the path. */
  network: string
}

type StoreOf = {
  publisher: Uint8Array
  peerId: string
  parts: Map<string, FilterPart>
  /** Parts that may have a key, by its first six bits. */
  slots: (readonly FilterPart[])[]
  changes: { signer: string; added: Prefixes; gone: Prefixes } | undefined
  /** The names of its records that were unloaded for lack of room. */
  unloaded: Set<string>
  /** Among strangers, the lowest is unloaded first. */
  rank: number
}

export type FiltersOptions = {
  records: Pick<
    Records,
    'network' | 'publisher' | 'isClosed' | 'isFavoured' | 'tierOf' | 'get' | 'list' | 'guard' | 'onChange'
  >
  peers: { onPeer(listener: (peerId: string) => void): () => void }
  nodes: Pick<Nodes, 'get'>
  /** Whether a publisher's paths are visible. Checked on every query, because policies change. */
  mayPublish?: PublisherFilter
  memoryBytesMax?: number
}

export class Filters implements Disposable {
  /** The network id in hex. */
  readonly network: string
  readonly #options: FiltersOptions
  /** By peer id, excluding this node. */
  readonly #stores = new Map<string, StoreOf>()
  /** Those that were favoured when they last changed or connected. */
  readonly #favoured = new Set<StoreOf>()
  readonly #searches = new CpuBudget(SEARCH.share)
  readonly #unlisten: () => void
  readonly #unlistenPeers: () => void
  /** Stores whose publishers have connected. They take turns, so that a large filter does not delay a small one. */
  readonly #reloading = new Set<StoreOf>()
  /** Strangers decide how often they connect. */
  readonly #reloads: PacedWork
  readonly #reloader = new Loop(() => {
    if (this.#reloads.run(() => this.#reloadOne())) this.#reloadLater()
  })
  #memoryBytes = 0

  constructor(options: FiltersOptions) {
    const { records, peers } = options
    this.network = hexOf(records.network)
    this.#options = options
    this.#unlisten = followRecords(records, { kind: FILTER_KIND, isGradual: true }, (change) => this.#apply(change))
    this.#reloads = new PacedWork(records.isClosed)
    this.#unlistenPeers = peers.onPeer((peerId) => {
      const store = this.#stores.get(peerId)
      if (store === undefined) return
      this.#favoured.add(store)
      if (store.unloaded.size === 0) return
      this.#reloading.add(store)
      this.#reloadLater()
    })
  }

  [Symbol.dispose](): void {
    this.#unlisten()
    this.#unlistenPeers()
    this.#reloader[Symbol.dispose]()
  }

  get memoryBytes(): number {
    return this.#memoryBytes
  }

  /** Approximate number of paths that a node shares; undefined if it publishes no filter. */
  pathCountOf(peerId: string): number | undefined {
    const parts = this.#stores.get(peerId)?.parts.values()
    return parts?.reduce((sum, { paths }) => sum + paths, 0)
  }

  /** Live peers that may have the path with this hash part. */
  holders(hashPart: string): Holder[] {
    const { records } = this.#options
    const searchAll = () => this.#search(this.#stores.values(), hashPart)
    if (records.isClosed || this.#stores.size <= SEARCH.freeStores) return searchAll()
    if (this.#searches.waitMs === 0) return this.#searches.spend(searchAll)
    for (const store of this.#favoured) if (!records.isFavoured(store.publisher)) this.#favoured.delete(store)
    return this.#search(this.#favoured, hashPart)
  }

  #search(stores: Iterable<StoreOf>, hashPart: string): Holder[] {
    const { records, nodes, mayPublish } = this.#options
    const key = filterKey(hashPart)
    const found: Holder[] = []
    for (const store of stores) {
      if (!mayHave(store, key) || (found.length >= HOLDERS_MAX && !records.isFavoured(store.publisher))) continue
      if (nodes.get(store.peerId) === undefined || mayPublish?.(store.publisher) === false) continue
      found.push({ peerId: store.peerId, signer: store.changes?.signer ?? '', network: this.network })
    }
    return found
  }

  /** The signing keys that publishers claim. */
  signers(): { publisher: Uint8Array; signers: string[] }[] {
    return [...this.#stores.values()].flatMap(({ publisher, changes }) =>
      changes === undefined ? [] : [{ publisher, signers: [changes.signer] }],
    )
  }

  #apply({ publisher, name, record }: Pick<Change, 'publisher' | 'name' | 'record'>): void {
    if (Buffer.compare(publisher, this.#options.records.publisher) === 0) return
    const peerId = peerIdOf(publisher)
    const store = this.#stores.get(peerId) ?? {
      publisher: Uint8Array.from(publisher),
      peerId,
      parts: new Map(),
      slots: [],
      changes: undefined,
      unloaded: new Set(),
      rank: randomInt(RANKS),
    }
    this.#memoryBytes -= memoryOf(store)
    const body = record?.deleted === false ? record.body : undefined
    store.unloaded.delete(name)
    if (name === CHANGES_NAME) store.changes = body === undefined ? undefined : readOrNone(() => readChanges(body))
    else {
      const part = body === undefined ? undefined : readOrNone(() => readPart(body))
      store.parts.delete(name)
      // The name must match the part number, which limits a store to 64 parts.
      if (part && name === partName(part.part)) store.parts.set(name, part)
      store.slots = store.parts.size === 0 ? [] : slotsOf(store.parts)
    }
    this.#memoryBytes += memoryOf(store)
    if (store.parts.size === 0 && store.changes === undefined && store.unloaded.size === 0) this.#stores.delete(peerId)
    else this.#stores.set(peerId, store)
    if (this.#stores.has(peerId) && this.#options.records.isFavoured(publisher)) this.#favoured.add(store)
    else this.#favoured.delete(store)
    if (this.#memoryBytes > this.#memoryBytesMax) this.#makeRoom()
  }

  #makeRoom(): void {
    const { records } = this.#options
    for (const store of this.#inOrderOfUnloading()) {
      if (this.#memoryBytes <= this.#memoryBytesMax && (records.isClosed || records.tierOf(store.publisher) > 0)) return
      this.#memoryBytes -= memoryOf(store)
      unload(store)
      // Or a filter that does not fit would be loaded over and over.
      this.#reloading.delete(store)
      if (this.#memoryBytes <= this.#memoryBytesMax * FULL_AFTER_UNLOADING) return
    }
  }

  *#inOrderOfUnloading(): Generator<StoreOf> {
    const loaded = [...this.#stores.values()].filter((store) => store.parts.size > 0 || memoryOf(store) > 0)
    const favoured: StoreOf[] = []
    for (const store of loaded.sort((a, b) => a.rank - b.rank)) {
      if (this.#options.records.isFavoured(store.publisher)) favoured.push(store)
      else yield store
    }
    const tierOf = ({ publisher }: StoreOf) => this.#options.records.tierOf(publisher)
    yield* favoured.sort((a, b) => tierOf(a) - tierOf(b) || memoryOf(b) - memoryOf(a))
  }

  #reloadLater(): void {
    this.#reloader.wake(this.#reloads.waitMs)
  }

  /** Loads one record. Returns false if no store is waiting. */
  #reloadOne(): boolean {
    const { records } = this.#options
    const [store] = this.#reloading
    if (store === undefined) return false
    const { publisher, unloaded } = store
    const [name] = unloaded
    this.#reloading.delete(store)
    if (name === undefined || !records.isFavoured(publisher)) return true
    this.#reloading.add(store)
    this.#apply({ publisher, name, record: records.get(publisher, FILTER_KIND, name) })
    return true
  }

  get #memoryBytesMax(): number {
    return this.#options.memoryBytesMax ?? MEMORY_BYTES_MAX
  }
}

function unload(store: StoreOf): void {
  for (const name of store.parts.keys()) store.unloaded.add(name)
  store.parts.clear()
  store.slots = []
  if (store.changes === undefined) return
  store.unloaded.add(CHANGES_NAME)
  // The signer stays, because trust in a member's paths depends on it.
  store.changes = { ...store.changes, added: NO_PREFIXES, gone: NO_PREFIXES }
}

function mayHave({ slots, changes }: StoreOf, key: number): boolean {
  const prefix = prefixOfKey(key)
  if (changes?.added.has(prefix)) return true
  const parts = slots[Math.floor(key / SLOT)]
  return parts?.some((part) => part.has(key)) === true && changes?.gone.has(prefix) !== true
}

/** Keys are 52 bits. */
const SLOT = 2 ** 52 / PARTS_MAX

function slotsOf(parts: ReadonlyMap<string, FilterPart>): (readonly FilterPart[])[] {
  const all = [...parts.values()]
  return Array.from({ length: PARTS_MAX }, (_, slot) =>
    all.filter(({ part, parts: of }) => Math.floor(slot / (PARTS_MAX / of)) === part),
  )
}

function memoryOf({ parts, changes }: StoreOf): number {
  const ofParts = parts.values().reduce((sum, { memoryBytes }) => sum + memoryBytes + PART_OVERHEAD_BYTES, 0)
  return (
    (parts.size === 0 ? 0 : SLOTS_BYTES) +
    ofParts +
    (changes?.added.memoryBytes ?? 0) +
    (changes?.gone.memoryBytes ?? 0)
  )
}

/** Records from peers may be malformed. */
function readOrNone<T>(read: () => T): T | undefined {
  try {
    return read()
  } catch (error) {
    if (error instanceof WireError) return undefined
    throw error
  }
}
