/**
 * Publishes a filter of this node's shared store paths as records, in every network where the store is shared. Format:
 * protocols/records/spec.md, "Kind `filter`".
 *
 * The parts are rebuilt once many changes have accumulated. In between, only the changes are published, less often as
 * they grow, so a busy store costs a network about a kilobyte per second. The records are withdrawn when sharing stops.
 */

import { setTimeout as delay, setImmediate as nextTurn } from 'node:timers/promises'
import {
  CHANGES_MAX,
  CHANGES_NAME,
  type ChangesBody,
  encodeChanges,
  encodePart,
  FILTER_KIND,
  FilterPart,
  PART_PATHS_MAX,
  type PartBody,
  partName,
  partOfKey,
  partsFor,
  prefixOfKey,
} from '../../../../protocols/records/filter.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { Loop } from '../../../base/loop.ts'
import type { Records } from '../../../engine/catalog/records.ts'
import type { StoreChange, StoreIndex } from './store-index.ts'
import type { StoreShares } from './store-shares.ts'

/** Renewed halfway through. A node that never returns is forgotten within a week. */
export const FILTER_LEASE_MS = 7 * 24 * 3_600_000
/** Paths per part. Larger parts cost more to republish; smaller ones need more records. */
const PART_PATHS = 8_192
/** Capacity of all parts, allowing for uneven distribution. */
const PATHS_MAX = 1_000_000
/** Batches the paths of one build. */
const PUBLISH_MS_MIN = 1_000
/** One kilobyte of changes per second. */
const PUBLISH_BYTES_PER_MS = 1
const CHANGE_BYTES = 6
/** Rebuild the parts after this many changes, at most once per interval unless the change record overflows. */
const REBASE_CHANGES = 1_024
const REBASE_MS_MIN = 60_000
/** Delay after a failed publication (record quota exceeded, or disk full). */
const RETRY_MS = 30_000
/** Keys sorted into parts before yielding to the event loop: about 2 ms. */
const KEYS_AT_ONCE = 20_000
/** Pause between parts, since each is gossiped to every node. */
const PART_MS = 20

type OwnRecords = Pick<Records, 'publisher' | 'get' | 'own' | 'put' | 'remove'>
type Deps = {
  index: Pick<StoreIndex, 'isReady' | 'keys' | 'pathCount' | 'onChange'>
  shares: Pick<StoreShares, 'networks' | 'onChange'>
  /** The cache key, `name:base64`. */
  signer: string
  log: Log
}

export class StoreFilter implements AsyncDisposable {
  readonly #deps: Deps
  /** Running networks, by id. */
  readonly #records = new Map<string, OwnRecords>()
  readonly #unlisten: (() => void)[]
  readonly #publishing = new Loop((signal) => this.#publishIfDue(signal))
  /** Index changes not yet applied. */
  #changes: StoreChange[] = []
  /** The most recently built parts, encoded and decoded. */
  #parts: { body: PartBody; filter: FilterPart }[] | undefined
  /** Prefixes that are shared but in no part, and prefixes that are in a part but no longer shared. */
  readonly #added = new Set<number>()
  readonly #gone = new Set<number>()
  /** The parts last published in each network. */
  readonly #published = new WeakMap<OwnRecords, object>()
  #rebasedMs = 0
  #publishedMs = Number.NEGATIVE_INFINITY
  #failure: string | undefined

  constructor(deps: Deps) {
    this.#deps = deps
    this.#unlisten = [
      deps.index.onChange((change) => {
        this.#changes.push(change)
        this.#due()
      }),
      deps.shares.onChange(() => this.#due(true)),
    ]
  }

  /** Registers a running network until the result is disposed. */
  join(network: string, records: OwnRecords): Disposable {
    this.#records.set(network, records)
    this.#due(true)
    return { [Symbol.dispose]: () => void this.#records.delete(network) }
  }

  /** Why publishing the filter fails, if it does. */
  get failure(): string | undefined {
    return this.#failure
  }

  /** Leaves the records in place, because this node may be back soon. */
  async [Symbol.asyncDispose](): Promise<void> {
    for (const unlisten of this.#unlisten) unlisten()
    await this.#publishing[Symbol.asyncDispose]()
  }

  #due(isUrgent = false): void {
    if (isUrgent) this.#publishedMs = Number.NEGATIVE_INFINITY
    this.#publishing.wake()
  }

  async #publishIfDue(signal: AbortSignal): Promise<void> {
    const waitMs = this.#publishedMs + this.#pauseMs() - performance.now()
    if (waitMs > 0) return void this.#publishing.wake(waitMs)
    try {
      await this.#publish(signal)
      this.#failure = undefined
    } catch (error) {
      if (signal.aborted) return
      this.#failure = reasonOf(error)
      this.#deps.log.warn({ reason: this.#failure }, 'store.filter_publish_failed')
      this.#due()
    }
    this.#publishedMs = performance.now()
  }

  /** The interval between publications. */
  #pauseMs(): number {
    if (this.#failure !== undefined) return RETRY_MS
    return PUBLISH_MS_MIN + ((this.#added.size + this.#gone.size) * CHANGE_BYTES) / PUBLISH_BYTES_PER_MS
  }

  async #publish(signal: AbortSignal): Promise<void> {
    const { index, shares } = this.#deps
    const sharing = [...this.#records].filter(([network]) => shares.networks().has(network))
    for (const [network, records] of this.#records) {
      if (shares.networks().has(network)) continue
      withdraw(records, new Set())
      this.#published.delete(records)
    }
    if (sharing.length === 0 || !index.isReady) {
      this.#changes = []
      this.#parts = undefined
      return
    }
    if (this.#parts !== undefined) this.#applyChanges()
    if (this.#isRebaseDue()) await this.#rebase(signal)
    for (const [network, records] of sharing) {
      // Sharing may stop, or the node may leave the network, in the meantime.
      const isShared = () => this.#records.get(network) === records && shares.networks().has(network)
      await this.#publishIn(records, isShared, signal)
    }
  }

  #isRebaseDue(): boolean {
    const changes = this.#added.size + this.#gone.size
    const isRested = performance.now() - this.#rebasedMs > REBASE_MS_MIN
    return this.#parts === undefined || changes > CHANGES_MAX || (changes >= REBASE_CHANGES && isRested)
  }

  /** Tracks additions and removals since the parts were built. */
  #applyChanges(): void {
    const parts = this.#parts ?? []
    const isIn = (key: number) => parts[partOfKey(key, parts.length)]?.filter.has(key) ?? false
    for (const { added, gone } of this.#changes.splice(0)) {
      for (const key of gone) {
        const prefix = prefixOfKey(key)
        if (!this.#added.delete(prefix) && isIn(key)) this.#gone.add(prefix)
      }
      for (const key of added) {
        const prefix = prefixOfKey(key)
        if (!this.#gone.delete(prefix) && !isIn(key)) this.#added.add(prefix)
      }
    }
  }

  /** Rebuilds the parts from the currently shared paths. */
  async #rebase(signal: AbortSignal): Promise<void> {
    const { index, log } = this.#deps
    // Later changes are relative to the new parts.
    this.#changes = []
    const count = partsFor(Math.min(index.pathCount, PATHS_MAX), PART_PATHS)
    const keys: number[][] = Array.from({ length: count }, () => [])
    let nth = 0
    for (const key of index.keys()) {
      if (++nth % KEYS_AT_ONCE === 0) await nextTurn(undefined, { signal })
      const part = keys[partOfKey(key, count)]
      if (part !== undefined && part.length < PART_PATHS_MAX) part.push(key)
    }
    const parts = []
    for (const [part, some] of keys.entries()) {
      const body = encodePart(part, count, some)
      parts.push({ body, filter: new FilterPart(body) })
      await nextTurn(undefined, { signal })
    }
    this.#parts = parts
    this.#added.clear()
    this.#gone.clear()
    this.#rebasedMs = performance.now()
    log.debug({ paths: index.pathCount, parts: count }, 'store.filter_built')
    this.#applyChanges()
  }

  async #publishIn(records: OwnRecords, isShared: () => boolean, signal: AbortSignal): Promise<void> {
    const parts = this.#parts ?? []
    const changes = encodeChanges(this.#deps.signer, this.#added, this.#gone)
    if (this.#published.get(records) !== parts) {
      // Publish the signer first: a peer that finds a path in a part needs it.
      if (records.get(records.publisher, FILTER_KIND, CHANGES_NAME) === undefined) put(records, CHANGES_NAME, changes)
      for (const { body } of parts) {
        if (!isShared()) return
        if (put(records, partName(body.part), body)) await delay(PART_MS, undefined, { signal })
      }
    }
    if (!isShared()) return
    put(records, CHANGES_NAME, changes)
    if (this.#published.get(records) === parts) return
    withdraw(records, new Set([CHANGES_NAME, ...parts.map(({ body }) => partName(body.part))]))
    this.#published.set(records, parts)
  }
}

/** Publishes the record if it has changed, and returns whether it did. */
function put(records: OwnRecords, name: string, body: PartBody | ChangesBody): boolean {
  const current = records.get(records.publisher, FILTER_KIND, name)?.body as Record<string, unknown> | undefined
  const isUnchanged = current !== undefined && Object.entries(body).every(([key, value]) => isSame(current[key], value))
  if (!isUnchanged) records.put({ kind: FILTER_KIND, name, body, leaseMs: FILTER_LEASE_MS })
  return !isUnchanged
}

function withdraw(records: OwnRecords, except: ReadonlySet<string>): void {
  for (const { name } of records.own(FILTER_KIND)) if (!except.has(name)) records.remove(FILTER_KIND, name)
}

function isSame(one: unknown, other: unknown): boolean {
  if (one instanceof Uint8Array && other instanceof Uint8Array) return Buffer.compare(one, other) === 0
  return one === other
}
