/**
 * NARs whose narinfos were served, and which Nix will therefore request next. Also tracks which were just fetched. The
 * oldest entries are evicted, and looked up again on demand.
 */
import type { Digest } from '../../protocols/artifact/artifact.ts'

const ANSWERED_MAX = 20_000
/** A NAR verified this recently is most likely still in memory, so hashing it again gains nothing. */
const FRESH_MS = 5 * 60_000
const FRESH_MAX = 20_000

/** `network` is where the accepted answer came from; undefined for an upstream cache. Anyone can make an unsigned offer, for any hash. */
export type Answered = {
  path: string
  sizeBytes: number
  hashPart: string
  network: string | undefined
  isUnsigned: boolean
  /** Whether every key that was trusted then still is. Nix keeps a narinfo for 30 days, so only withholding the NAR ends a signer's say. */
  isCurrent(): boolean
}

export class AnsweredNars {
  /** Oldest first. */
  readonly #all = new Map<Digest, Answered>()
  /** When each NAR was fetched and verified, oldest first. */
  readonly #verifiedMs = new Map<Digest, number>()
  readonly #now: () => number

  constructor(now: () => number = () => performance.now()) {
    this.#now = now
  }

  get(digest: Digest): Answered | undefined {
    if (this.#all.get(digest)?.isCurrent() === false) this.#all.delete(digest)
    return this.#all.get(digest)
  }

  set(digest: Digest, answered: Answered): void {
    this.#all.delete(digest)
    this.#all.set(digest, answered)
    if (this.#all.size <= ANSWERED_MAX) return
    for (const oldest of this.#all.keys()) {
      this.#all.delete(oldest)
      break
    }
  }

  markFresh(digest: Digest): void {
    this.#verifiedMs.delete(digest)
    this.#verifiedMs.set(digest, this.#now())
    for (const [oldest, atMs] of this.#verifiedMs) {
      if (this.#verifiedMs.size <= FRESH_MAX && this.#now() - atMs < FRESH_MS) return
      this.#verifiedMs.delete(oldest)
    }
  }

  isFresh(digest: Digest): boolean {
    return this.#now() - (this.#verifiedMs.get(digest) ?? Number.NEGATIVE_INFINITY) < FRESH_MS
  }
}
