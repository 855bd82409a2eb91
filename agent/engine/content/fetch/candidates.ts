/**
 * Chooses the next peer to ask for a blob. Untried peers come first, in order of discovery, then strangers that were slow with another blob. Peers that failed midway or
 * had nothing yet are retried with backoff while others deliver. Once no source delivers, peers with a different piece
 * list are tried, and finally unresponsive ones. They also get a chance while strangers deliver too slowly: see `relief`.
 */

import { untilAborted } from '../../../base/abort.ts'
import { backoffMs } from '../../../base/loop.ts'
import type { FetchOptions } from '../content.ts'

/** An honest peer responds within a round trip. A slower one may be overloaded, so it gets more time once no other is left. */
export const HASTE_MS = 4_000
/** How long to wait for new sources before retrying known ones. In a small network the DHT answers within this time. */
const SEARCH_MS_MAX = 50
/** Exponential backoff for a peer that had nothing or was unreachable. */
const PAUSE = { firstMs: 250, longestMs: 8_000 }
/** Stop waiting for a peer that still has nothing after this many retries (about two seconds). */
const COMING_PAUSES_MAX = 3
/** Retry delay for a peer that failed midway, while others deliver. */
const AGAIN_MS = 5_000
/** Peers in backoff; each costs an occasional request. */
const BACKOFFS_MAX = 32
/** Peers suggested by other peers. */
const NAMED_MAX = 64

/** A peer to ask, and how to treat it. */
export type Source = {
  peerId: string
  /** Use its piece list instead of a different one that is slow or has no source. */
  isLastResort: boolean
  /** How long the peer may be silent. */
  patienceMs: number
  /** It timed out before, so wait for it only while there is no alternative. */
  isPatient: boolean
  /** It was only suggested by a peer. */
  isHeard: boolean
}

export type CandidatesInit = {
  /** Timeouts for a replaceable source and for the last remaining one. */
  hasteMs: number
  patienceMs: number
  /** Whether a source is banned. The callee records the reason. */
  isShunned: (peerId: string) => boolean
  /** Whether it timed out recently. */
  isSilent: (peerId: string) => boolean
  /** When a stranger was last slow, if that was recently. */
  slowMs: (peerId: string) => number | undefined
  isTrusted: (peerId: string) => boolean
  /** Whether nothing has arrived for a while. Backoffs then wait, or two peers with nothing could take turns for ever. */
  isStalled: () => boolean
  /** A candidate may have become available. */
  onChange: () => void
  signal: AbortSignal
}

type Backoff = { dueMs: number; pauses: number }

export class Candidates implements Disposable {
  readonly #init: CandidatesInit
  readonly #queue = new SourceQueue()
  readonly #found: string[] = []
  /** Leechers, self-reported or suggested by a source. Suggestions are untrusted, so these rank after discovered peers. */
  readonly #heard: string[] = []
  /** Every peer discovered so far, with its position. */
  readonly #ranks = new Map<string, number>()
  /** Every peer suggested so far. */
  readonly #named = new Set<string>()
  readonly #again = new Map<string, number>()
  readonly #backoffs = new Map<string, Backoff>()
  readonly #away = new Set<string>()
  readonly #dissenters = new Set<string>()
  /** How often each dissenter was given a turn. */
  readonly #turns = new Map<string, number>()
  readonly #silent: string[] = []
  /** The one that was slow longest ago is first. */
  readonly #slow: { peerId: string; atMs: number }[] = []
  /** Start time of the running search. */
  #searchingMs: number | undefined
  #isExhausted = false
  #timer: NodeJS.Timeout | undefined

  constructor(init: CandidatesInit) {
    this.#init = init
  }

  /** Pass the same `owner` to `leave`. */
  join(owner: object, sources: FetchOptions['sources']): void {
    this.#queue.add(owner, sources)
    this.#isExhausted = false
    this.#init.onChange()
  }

  leave(owner: object): void {
    this.#queue.remove(owner)
  }

  /** Adds a reported leecher, which may have pieces now or soon. Only the first report counts, or a peer could end its own backoff. @returns whether it will be asked. */
  heard(peerId: string): boolean {
    if (this.#named.has(peerId) || this.#named.size >= NAMED_MAX) return false
    const backoff = this.#backoffs.get(peerId)
    if (backoff) backoff.dueMs = 0
    else if (this.#ranks.has(peerId)) return false
    else this.#heard.push(peerId)
    this.#named.add(peerId)
    this.#init.onChange()
    return true
  }

  /** The peer delivered data before failing, so it is worth a retry. */
  failedOnTheWay(peerId: string): void {
    this.#again.set(peerId, performance.now() + AGAIN_MS)
  }

  /** A trusted peer could not be reached. It is not worth waiting for, but `relief` tries it again. */
  wentAway(peerId: string): void {
    this.#away.add(peerId)
  }

  /** The peer was stopped through no fault of its own. */
  putBack(peerId: string): void {
    this.#found.push(peerId)
  }

  /** The peer advertises a different piece list from the current one. */
  dissents(peerId: string): void {
    this.#dissenters.add(peerId)
  }

  /** The current list was false, so peers that advertised a different one go first. */
  hearDissenters(): void {
    this.#found.unshift(...this.#dissenters)
    this.#dissenters.clear()
  }

  /** Call when `isSilent` may answer differently. */
  recheckSilent(): void {
    for (const peerId of this.#silent.splice(0)) (this.#init.isSilent(peerId) ? this.#silent : this.#found).push(peerId)
  }

  /** Backs off from a peer that had nothing yet or is unreachable. */
  rests(peerId: string, pauses: number): void {
    const rivals = [...this.#backoffs.keys()].filter(
      (other) => this.#init.isTrusted(other) || !this.#init.isTrusted(peerId),
    )
    if (rivals.length >= BACKOFFS_MAX) return
    const pauseMs = backoffMs(PAUSE, pauses + 1)
    this.#backoffs.set(peerId, { dueMs: performance.now() + pauseMs, pauses })
  }

  /** Whether the peer had nothing but will be retried shortly. */
  isComing(peerId: string): boolean {
    const backoff = this.#backoffs.get(peerId)
    return backoff !== undefined && backoff.pauses < COMING_PAUSES_MAX
  }

  /** The peer timed out. It is retried only if it has not yet had the full timeout. */
  keptSilent({ peerId, patienceMs }: Source): void {
    if (patienceMs < this.#init.patienceMs) this.#silent.push(peerId)
  }

  /**
   * The next peer to ask; `onChange` signals when to call again. `isAlone`: no source is active or starting.
   * `isHeardWanted`: include suggested peers.
   *
   * @returns undefined if there is none right now; 'none' if no more are expected.
   */
  next(isAlone: boolean, isHeardWanted: boolean): (Source & { pauses: number }) | 'none' | undefined {
    const { hasteMs, patienceMs, isShunned } = this.#init
    const patient = this.#patient
    const haste = { ...patient, patienceMs: Math.min(hasteMs, patienceMs) }
    const found = this.#shift(this.#found)
    if (found !== undefined) return { ...haste, peerId: found }
    this.#search()
    const heard = isHeardWanted ? this.#shift(this.#heard) : undefined
    if (heard !== undefined) return { ...haste, peerId: heard, isHeard: true }
    if (isAlone && this.#isStillSearching()) return undefined
    const slow = this.#slow.shift()
    if (slow !== undefined) return { ...haste, peerId: slow.peerId }
    const again = this.#due(isAlone)
    if (again !== undefined && !isShunned(again.peerId)) return { ...haste, ...again }
    if (!isAlone) return undefined
    const searchedMs = this.#searchingMs === undefined ? undefined : performance.now() - this.#searchingMs
    const dissenter = searchedMs === undefined || searchedMs > hasteMs ? this.#nextDissenter() : undefined
    if (dissenter !== undefined) return { ...patient, peerId: dissenter, isLastResort: true }
    const silent = this.#silent.shift()
    if (silent !== undefined) return { ...patient, peerId: silent, isPatient: true }
    if (this.#dissenters.size > 0 && searchedMs !== undefined) this.#wake(hasteMs - searchedMs)
    return this.#isExhausted && this.#found.length + this.#heard.length === 0 ? 'none' : undefined
  }

  /** Peers to ask besides strangers that are too slow, however many of those run: the trusted ones that wait, a dissenter and an unresponsive one. */
  relief(): (Source & { pauses: number })[] {
    const { isTrusted, isShunned } = this.#init
    const waiting = new Set([
      ...this.#found,
      ...this.#again.keys(),
      ...this.#backoffs.keys(),
      ...this.#away,
      ...this.#silent,
    ])
    const trusted = [...waiting].filter(isTrusted).map((peerId) => {
      const pauses = this.#backoffs.get(peerId)?.pauses ?? 0
      for (const queue of [this.#found, this.#silent]) remove(queue, peerId)
      for (const retries of [this.#again, this.#backoffs, this.#away]) retries.delete(peerId)
      return { ...this.#patient, peerId, pauses }
    })
    const [dissenter, silent] = [this.#nextDissenter(), this.#silent.shift()]
    return [
      ...trusted,
      ...(dissenter === undefined ? [] : [{ ...this.#patient, peerId: dissenter, isLastResort: true }]),
      ...(silent === undefined ? [] : [{ ...this.#patient, peerId: silent, isPatient: true }]),
    ].filter(({ peerId }) => !isShunned(peerId))
  }

  /** Whether an untried peer is available. */
  get hasFound(): boolean {
    this.#search()
    return this.#found.length + this.#heard.length + this.#slow.length > 0
  }

  /** Peers that may have something later. */
  get hasBackoffs(): boolean {
    return this.#backoffs.size > 0
  }

  [Symbol.dispose](): void {
    clearTimeout(this.#timer)
  }

  get #patient(): Omit<Source, 'peerId'> & { pauses: number } {
    return { isLastResort: false, isPatient: false, isHeard: false, patienceMs: this.#init.patienceMs, pauses: 0 }
  }

  /** The better its rank, the more turns a dissenter gets, so that many keys at the end of the order gain little. */
  #nextDissenter(): string | undefined {
    const turnsOf = (peerId: string) => this.#turns.get(peerId) ?? 0
    const costOf = (peerId: string) =>
      ((this.#ranks.get(peerId) ?? this.#ranks.size + NAMED_MAX) + 1) * 2 ** turnsOf(peerId)
    const [best] = [...this.#dissenters].sort((one, other) => costOf(one) - costOf(other))
    if (best === undefined) return undefined
    this.#dissenters.delete(best)
    this.#turns.set(best, turnsOf(best) + 1)
    return best
  }

  /** The next eligible peer in the queue; slow and unresponsive ones are deferred. */
  #shift(queue: string[]): string | undefined {
    for (let peerId = queue.shift(); peerId !== undefined; peerId = queue.shift()) {
      if (this.#init.isShunned(peerId)) continue
      const atMs = this.#init.isTrusted(peerId) ? undefined : this.#init.slowMs(peerId)
      if (this.#init.isSilent(peerId)) this.#silent.push(peerId)
      else if (atMs === undefined) return peerId
      else this.#slow.splice(this.#slow.findLastIndex((one) => one.atMs <= atMs) + 1, 0, { peerId, atMs })
    }
    return undefined
  }

  /** Searches for one more peer, unless a search is running. */
  #search(): void {
    if (this.#searchingMs !== undefined || this.#isExhausted) return
    this.#searchingMs = performance.now()
    this.#queue.next(this.#init.signal).then(
      (peerId) => {
        this.#searchingMs = undefined
        // Exhausted only for now: a new waiter may bring more sources.
        if (peerId === undefined) this.#isExhausted = true
        else this.#discovered(peerId)
        this.#init.onChange()
      },
      () => undefined,
    )
  }

  /** A new search is worth a short wait, since the alternatives have been tried already. */
  #isStillSearching(): boolean {
    if (this.#searchingMs === undefined) return false
    const leftMs = this.#searchingMs + SEARCH_MS_MAX - performance.now()
    if (leftMs <= 0) return false
    this.#wake(leftMs)
    return true
  }

  /** A peer whose retry is due. */
  #due(isAlone: boolean): { peerId: string; pauses: number } | undefined {
    const now = performance.now()
    for (const [peerId, dueMs] of this.#again) {
      if (!isAlone && dueMs > now) continue
      this.#again.delete(peerId)
      return { peerId, pauses: 0 }
    }
    const backoffs = this.#init.isStalled() ? [] : [...this.#backoffs]
    for (const [peerId, { dueMs, pauses }] of backoffs) {
      if (dueMs > now) continue
      this.#backoffs.delete(peerId)
      return { peerId, pauses: pauses + 1 }
    }
    const next = Math.min(...this.#again.values(), ...backoffs.map(([, { dueMs }]) => dueMs))
    if (Number.isFinite(next)) this.#wake(next - now)
    return undefined
  }

  #discovered(peerId: string): void {
    this.#ranks.set(peerId, this.#ranks.size)
    // Suggesting a peer must not move it back.
    if (!this.#named.has(peerId) || remove(this.#heard, peerId)) this.#found.push(peerId)
  }

  #wake(ms: number): void {
    clearTimeout(this.#timer)
    this.#timer = setTimeout(this.#init.onChange, Math.max(1, ms))
  }
}

/** Lazily merges the sources of all waiters for a blob, without duplicates. */
class SourceQueue {
  readonly #iterators = new Map<object, { iterator: AsyncIterator<string>; pending?: Promise<string | undefined> }>()
  readonly #seen = new Set<string>()
  readonly #ready: string[] = []
  #changed = Promise.withResolvers<undefined>()

  /** Pass the same `owner` to `remove`. */
  add(owner: object, sources: Iterable<string> | AsyncIterable<string>): void {
    this.#iterators.set(owner, { iterator: asyncIterator(sources) })
    this.#changed.resolve(undefined)
    this.#changed = Promise.withResolvers<undefined>()
  }

  remove(owner: object): void {
    const entry = this.#iterators.get(owner)
    this.#iterators.delete(owner)
    // A generator in mid-search handles this when it resumes; the result is irrelevant.
    entry?.iterator.return?.().catch(() => undefined)
  }

  /** The next unseen peer; undefined when all iterables are exhausted. */
  async next(signal: AbortSignal): Promise<string | undefined> {
    for (;;) {
      signal.throwIfAborted()
      const ready = this.#ready.shift()
      if (ready !== undefined) return ready
      if (this.#iterators.size === 0) return undefined
      const pulls = [...this.#iterators].map(([owner, entry]) => this.#pull(owner, entry))
      await untilAborted(Promise.race([...pulls, this.#changed.promise]), signal)
    }
  }

  #pull(
    owner: object,
    entry: { iterator: AsyncIterator<string>; pending?: Promise<string | undefined> },
  ): Promise<unknown> {
    entry.pending ??= entry.iterator.next().then(
      ({ done, value }) => {
        delete entry.pending
        if (done) this.#iterators.delete(owner)
        else if (!this.#seen.has(value)) {
          this.#seen.add(value)
          this.#ready.push(value)
        }
        return undefined
      },
      () => {
        // A failed search counts as exhausted. Reporting the error is up to its owner.
        this.#iterators.delete(owner)
        return undefined
      },
    )
    return entry.pending
  }
}

/** @returns whether it was in the queue. */
function remove(queue: string[], peerId: string): boolean {
  const at = queue.indexOf(peerId)
  if (at >= 0) queue.splice(at, 1)
  return at >= 0
}

function asyncIterator(sources: Iterable<string> | AsyncIterable<string>): AsyncIterator<string> {
  if (Symbol.asyncIterator in sources) return sources[Symbol.asyncIterator]()
  const iterator = sources[Symbol.iterator]()
  return { next: () => Promise.resolve(iterator.next()), return: () => Promise.resolve(iterator.return?.() ?? END) }
}

const END = { done: true, value: undefined } as const
