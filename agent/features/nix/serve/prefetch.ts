/**
 * Prefetches NARs for the local Nix, which requests a closure's narinfos first and then a few NARs at a time, in a
 * predictable order. The prefetch window is bounded, because Nix also requests narinfos for mere queries.
 */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import { markWithoutRights } from '../../../engine/content/store/holds.ts'
import { type Kind, RealiseOrder, type WantedNar } from './realise-order.ts'

/** More would take bandwidth from the NAR that Nix is waiting for. Many small NARs fit in one round trip. */
const AT_ONCE = { small: 32, large: 4 } as const
const KINDS: readonly Kind[] = ['small', 'large']
/**
 * The window: bytes prefetched or in flight but not yet requested. It starts small, since Nix may only be querying,
 * grows by the size of each NAR that Nix requests, and resets after an idle period.
 */
const AHEAD_BYTES = { first: 64 * 1024 * 1024, max: 512 * 1024 * 1024 } as const
/** After this long, an unrequested NAR leaves the window, and a new request may come from a different client. */
const AHEAD_MS_MAX = 120_000

/** `moreBytes` is the total size queued behind this NAR. */
type Fetch = (digest: Digest, moreBytes: number, signal: AbortSignal) => Promise<void>
type Ahead = { sizeBytes: number; since: number; stop: AbortController; isHere: boolean }

export class Prefetch implements AsyncDisposable {
  readonly #fetch: Fetch
  readonly #now: () => number
  readonly #waiting = new RealiseOrder()
  readonly #runningOf = { small: 0, large: 0 }
  readonly #ahead = new Map<Digest, Ahead>()
  readonly #running = new Map<Digest, Promise<void>>()
  #aheadBytes = 0
  #roomBytes: number = AHEAD_BYTES.first
  #takenMs = Number.NEGATIVE_INFINITY
  #stopped = false

  /** Failures of `fetch` are ignored: the actual request for the NAR hits the same error and reports it. */
  constructor(fetch: Fetch, now: () => number = () => performance.now()) {
    this.#fetch = fetch
    this.#now = now
  }

  /** Queues a NAR. One that exceeds the window is fetched when the window is empty. */
  want(nar: WantedNar): void {
    if (this.#stopped || this.#ahead.has(nar.narHash)) return
    this.#waiting.add(kindOf(nar.narSize), nar)
    this.#fill()
  }

  /** Marks a NAR as requested. Call this after starting the client's own fetch, so that a running transfer continues. */
  claim(digest: Digest, sizeBytes: number): void {
    this.#roomBytes = Math.min(this.#roomBytes + sizeBytes, AHEAD_BYTES.max)
    this.#takenMs = this.#now()
    this.#waiting.delete(digest)
    this.#forget(digest)
    this.#fill()
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopped = true
    for (const digest of this.#ahead.keys()) this.#forget(digest)
    await Promise.all(this.#running.values())
  }

  #fill(): void {
    if (this.#now() - this.#takenMs >= AHEAD_MS_MAX) this.#roomBytes = AHEAD_BYTES.first
    for (const [digest, { since }] of this.#ahead) {
      if (this.#now() - since < AHEAD_MS_MAX) break
      this.#forget(digest)
    }
    for (const kind of KINDS) {
      while (this.#runningOf[kind] < AT_ONCE[kind]) {
        const next = this.#waiting.first(kind)
        if (next === undefined) break
        if (this.#aheadBytes > 0 && this.#aheadBytes + next.narSize > this.#roomBytes) return
        this.#waiting.delete(next.narHash)
        this.#start(next.narHash, next.narSize)
      }
    }
  }

  #start(digest: Digest, sizeBytes: number): void {
    if (this.#running.has(digest)) return
    const ahead = { sizeBytes, since: this.#now(), stop: new AbortController(), isHere: false }
    // Any user can cause a prefetch.
    markWithoutRights(ahead.stop.signal, () => ahead.stop.abort())
    this.#ahead.set(digest, ahead)
    this.#aheadBytes += sizeBytes
    const kind = kindOf(sizeBytes)
    this.#runningOf[kind]++
    const running = this.#fetch(digest, this.#waiting.bytes, ahead.stop.signal)
      .then(
        () => {
          ahead.isHere = true
        },
        () => this.#forget(digest),
      )
      .finally(() => {
        this.#running.delete(digest)
        this.#runningOf[kind]--
        if (!this.#stopped) this.#fill()
      })
    this.#running.set(digest, running)
  }

  #forget(digest: Digest): void {
    const ahead = this.#ahead.get(digest)
    if (!ahead) return
    this.#ahead.delete(digest)
    this.#aheadBytes -= ahead.sizeBytes
    if (!ahead.isHere) ahead.stop.abort()
  }
}

function kindOf(sizeBytes: number): Kind {
  return sizeBytes < PIECE_BYTES ? 'small' : 'large'
}
