/**
 * Index of the shareable paths in the local Nix store: all valid paths except private ones and their direct or indirect
 * referrers. Shared closures are therefore complete and reveal nothing about private paths.
 *
 * Nix's database is polled every second and read only after a write. New paths are found immediately by id. Finding
 * deletions takes a full scan, which is limited to 5 % of a core. Work yields to the event loop between slices. Uses
 * about 130 bytes per path.
 */

import { setImmediate as nextTurn } from 'node:timers/promises'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { filterKey } from '../../../../protocols/records/filter.ts'
import { reasonOf } from '../../../base/error.ts'
import { Listeners } from '../../../base/listeners.ts'
import type { Log } from '../../../base/log.ts'
import { every, type Loop } from '../../../base/loop.ts'
import { hashPartOf } from '../closures.ts'
import type { NixStore, PathInfo } from './nix-store.ts'
import type { StoreRules } from './store-rules.ts'

const POLL_MS = 1_000
/** The pause after a full scan, as a multiple of its duration, and the minimum pause. */
const REST_FACTOR = 20
const REST_MS_MIN = 2_000
/** About a millisecond. */
const ROWS_AT_ONCE = 500
const IDS_AT_ONCE = 100
/** Paths beyond this limit are not shared. A NixOS builder without garbage collection has about 300,000. */
const PATHS_MAX = 1_000_000

/** Added and removed paths, as filter keys. */
export type StoreChange = { added: readonly number[]; gone: readonly number[] }

/** Parallel arrays of ascending ids, filter keys and digest prefixes, plus the ids of paths with private names. */
type Rows = { ids: number[]; keys: number[]; digests: number[]; ofPrivate: number[] }

type IndexedStore = Pick<NixStore, 'stamp' | 'rowsAfter' | 'neighbours' | 'byId'>
type Deps = { store: IndexedStore; rules: StoreRules; log: Log; lookMs?: number }

export class StoreIndex implements AsyncDisposable {
  readonly #store: IndexedStore
  readonly #log: Log
  readonly #lookMs: number
  #rules: StoreRules
  /** Ids of shareable paths, by filter key and by the first 48 bits of the NAR digest. */
  #byKey = new Map<number, number>()
  #byDigest = new Map<number, number>()
  /** Ids of private paths and their referrers. */
  #withheld = new Set<number>()
  /** Ids of paths whose files differ from what Nix registered. */
  readonly #bad = new Set<number>()
  #lastId = 0
  #inode: bigint | undefined
  #stamp: string | undefined
  /** Set when the rules change. */
  #isResetDue = false
  #isReadDue = false
  #readAgainMs = 0
  #isFaulty = false
  #isReady = false
  readonly #listeners = new Listeners<[StoreChange]>()
  #polling: Loop | undefined

  constructor({ store, rules, log, lookMs = POLL_MS }: Deps) {
    this.#store = store
    this.#rules = rules
    this.#log = log
    this.#lookMs = lookMs
  }

  /** Starts watching the store. Idempotent. */
  start(): void {
    this.#polling ??= every(this.#lookMs, (signal) => this.#tryPoll(signal)).wake()
  }

  /** Stops watching and clears the index. */
  async stop(): Promise<void> {
    await this.#polling?.[Symbol.asyncDispose]()
    this.#polling = undefined
    this.#forget()
    this.#byKey = new Map()
    this.#byDigest = new Map()
    this.#isReady = false
  }

  /** Replaces the rules. Takes effect immediately for paths that match them. */
  setRules(rules: StoreRules): void {
    this.#rules = rules
    this.#isResetDue = true
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop()
  }

  /** Whether the first full scan has completed. */
  get isReady(): boolean {
    return this.#isReady
  }

  get pathCount(): number {
    return this.#byKey.size
  }

  /** Filter keys of all shareable paths. */
  keys(): Iterable<number> {
    return this.#byKey.keys()
  }

  /** Reports added and removed paths. Returns a function that unsubscribes. */
  onChange(listener: (change: StoreChange) => void): () => void {
    return this.#listeners.add(listener)
  }

  /** Whether a shareable NAR probably has this digest. Uses memory only, as it runs for every request. */
  hasNar(digest: Digest): boolean {
    return this.#byDigest.has(digestKey(digest))
  }

  /** Nix's metadata for a shareable path. Other paths cause no database query. */
  byHashPart(hashPart: string): PathInfo | undefined {
    const info = this.#info(this.#byKey.get(filterKey(hashPart)))
    return info && hashPartOf(info.path) === hashPart ? info : undefined
  }

  /** The same for a path with this NAR. */
  byNar(digest: Digest): PathInfo | undefined {
    const info = this.#info(this.#byDigest.get(digestKey(digest)))
    return info?.narHash === digest ? info : undefined
  }

  /** Stops sharing a path whose files differ from what Nix registered. */
  reject(digest: Digest): void {
    const id = this.#byDigest.get(digestKey(digest))
    if (id === undefined) return
    this.#bad.add(id)
    this.#isReadDue = true
  }

  #info(id: number | undefined): PathInfo | undefined {
    if (id === undefined || this.#bad.has(id)) return undefined
    try {
      const info = this.#store.byId(id)
      // The rules may be newer than the index.
      return info && ![info.path, ...info.references].some((path) => this.#rules.isPrivatePath(path)) ? info : undefined
    } catch (error) {
      this.#logFault(error)
      return undefined
    }
  }

  /** Forces a full scan at the next poll. The index stays usable until then. */
  #forget(): void {
    this.#withheld = new Set()
    this.#bad.clear()
    this.#lastId = 0
    this.#stamp = undefined
    this.#readAgainMs = 0
  }

  async #tryPoll(signal: AbortSignal): Promise<void> {
    try {
      await this.#poll(signal)
      this.#isFaulty = false
    } catch (error) {
      if (!signal.aborted) this.#logFault(error)
    }
  }

  async #poll(signal: AbortSignal): Promise<void> {
    const now = this.#store.stamp()
    if (this.#isResetDue || now?.inode !== this.#inode) {
      this.#forget()
      this.#isResetDue = false
      this.#inode = now?.inode
    }
    const isWritten = now?.text !== this.#stamp
    if (isWritten) {
      if (this.#lastId > 0) await this.#readNew(signal)
      this.#isReadDue = true
    }
    this.#stamp = now?.text
    if (!this.#isReadDue || performance.now() < this.#readAgainMs) return
    this.#isReadDue = false
    const startMs = performance.now()
    await this.#readAll(signal)
    const tookMs = performance.now() - startMs
    this.#readAgainMs = performance.now() + Math.max(REST_MS_MIN, REST_FACTOR * tookMs)
  }

  /** Paths with ids that are higher than any before. */
  async #readNew(signal: AbortSignal): Promise<void> {
    const rows = await this.#rowsAfter(this.#lastId, signal)
    if (rows.ids.length === 0) return
    await this.#withhold(rows, signal)
    const added: number[] = []
    for (const [at, id] of rows.ids.entries()) {
      if (this.#withheld.has(id) || this.#byKey.size >= PATHS_MAX) continue
      const key = rows.keys[at] ?? 0
      this.#byKey.set(key, id)
      // The oldest path with these contents stays: any user can add a copy, and delete it again.
      const digest = rows.digests[at] ?? 0
      if (this.#info(this.#byDigest.get(digest)) === undefined) this.#byDigest.set(digest, id)
      added.push(key)
    }
    this.#notify({ added, gone: [] })
  }

  async #readAll(signal: AbortSignal): Promise<void> {
    const rows = await this.#rowsAfter(0, signal)
    await this.#withhold(rows, signal)
    const [byKey, byDigest, withheld] = [new Map<number, number>(), new Map<number, number>(), new Set<number>()]
    const change = { added: [] as number[], gone: [] as number[] }
    for (const [at, id] of rows.ids.entries()) {
      if (at % ROWS_AT_ONCE === 0) await nextTurn(undefined, { signal })
      if (this.#withheld.has(id)) withheld.add(id)
      else if (!this.#bad.has(id) && byKey.size < PATHS_MAX) {
        const key = rows.keys[at] ?? 0
        byKey.set(key, id)
        const digest = rows.digests[at] ?? 0
        if (!byDigest.has(digest)) byDigest.set(digest, id)
        if (!this.#byKey.has(key)) change.added.push(key)
      }
    }
    let nth = 0
    for (const key of this.#byKey.keys()) {
      if (++nth % ROWS_AT_ONCE === 0) await nextTurn(undefined, { signal })
      if (!byKey.has(key)) change.gone.push(key)
    }
    this.#byKey = byKey
    this.#byDigest = byDigest
    this.#withheld = withheld
    if (!this.#isReady) this.#log.info({ paths: byKey.size, withheld: withheld.size }, 'store.read')
    this.#isReady = true
    this.#notify(change)
  }

  async #rowsAfter(after: number, signal: AbortSignal): Promise<Rows> {
    const rows: Rows = { ids: [], keys: [], digests: [], ofPrivate: [] }
    for (;;) {
      const some = this.#store.rowsAfter(rows.ids.at(-1) ?? after, ROWS_AT_ONCE)
      for (const { id, path, narHash } of some) {
        rows.ids.push(id)
        rows.keys.push(filterKey(hashPartOf(path)))
        rows.digests.push(digestKey(narHash))
        if (this.#rules.isPrivatePath(path)) rows.ofPrivate.push(id)
      }
      if (some.length < ROWS_AT_ONCE) return rows
      await nextTurn(undefined, { signal })
    }
  }

  /** Withholds the private paths among these rows, and all referrers of private paths. */
  async #withhold({ ids: all, ofPrivate }: Rows, signal: AbortSignal): Promise<void> {
    const isFirst = this.#lastId === 0
    const before = this.#lastId
    const waiting = ofPrivate.filter((id) => id > before)
    // On the first scan, walking up from the private paths finds all referrers.
    if (!isFirst) {
      const fresh = all.filter((id) => id > before)
      for await (const { of, id } of this.#neighbours(fresh, false, signal)) {
        if (this.#withheld.has(id)) waiting.push(of)
      }
    }
    while (waiting.length > 0) {
      const ids = waiting.splice(0).filter((id) => !this.#withheld.has(id))
      for (const id of ids) this.#withheld.add(id)
      // An already shared path refers to it: Nix registered that reference during the scan.
      if (!isFirst && ids.some((id) => id <= before)) this.#readAgainMs = 0
      for await (const { id } of this.#neighbours(ids, true, signal)) if (!this.#withheld.has(id)) waiting.push(id)
    }
    this.#lastId = Math.max(before, all.at(-1) ?? 0)
  }

  async *#neighbours(
    ids: readonly number[],
    isUp: boolean,
    signal: AbortSignal,
  ): AsyncIterable<{ of: number; id: number }> {
    for (let at = 0; at < ids.length; at += IDS_AT_ONCE) {
      if (at > 0) await nextTurn(undefined, { signal })
      yield* this.#store.neighbours(ids.slice(at, at + IDS_AT_ONCE), isUp)
    }
  }

  #notify(change: StoreChange): void {
    if (change.added.length + change.gone.length === 0) return
    this.#listeners.emit(change)
  }

  /** Logs once until the database is readable again. */
  #logFault(error: unknown): void {
    if (this.#isFaulty) return
    this.#isFaulty = true
    this.#log.warn({ reason: reasonOf(error) }, 'store.read_failed')
  }
}

function digestKey(digest: Digest): number {
  return Number.parseInt(digest.slice(0, 12), 16)
}
