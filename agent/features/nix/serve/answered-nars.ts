/**
 * NARs whose narinfos were served, and which Nix will therefore request next. Also tracks which were just fetched. The
 * oldest entries are evicted, and looked up again on demand.
 */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'

/** Each answer takes two entries. */
const ANSWERED_MAX = 40_000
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
  /** Whether it took a login. */
  isPrivate: boolean
  /** Whether every key that was trusted then still is. Nix keeps a narinfo for 30 days, so only withholding the NAR ends a signer's say. */
  isCurrent(): boolean
}

export class AnsweredNars {
  /** By NAR, and by NAR and path, since trust belongs to a path and several can share a NAR. Oldest first. */
  readonly #all = new Map<string, Answered>()
  /** When each NAR was fetched and verified, oldest first. */
  readonly #verifiedMs = new Map<Digest, number>()
  readonly #now: () => number

  constructor(now: () => number = () => performance.now()) {
    this.#now = now
  }

  /** The answer for this path. Without one, the latest for any path with this NAR. */
  get(digest: Digest, hashPart: string | undefined, evenIfPrivate: boolean): Answered | undefined {
    const ofLogin = evenIfPrivate ? this.#current(keyOf(digest, hashPart, true)) : undefined
    return ofLogin ?? this.#current(keyOf(digest, hashPart, false))
  }

  #current(key: string): Answered | undefined {
    if (this.#all.get(key)?.isCurrent() === false) this.#all.delete(key)
    return this.#all.get(key)
  }

  /** An unsigned offer does not displace a signed one, nor a private answer a public one. */
  set(digest: Digest, answered: Answered): void {
    for (const hashPart of [undefined, answered.hashPart]) {
      if (answered.isUnsigned && this.get(digest, hashPart, false)?.isUnsigned === false) continue
      if (!answered.isUnsigned) this.#all.delete(keyOf(digest, hashPart, true))
      const key = keyOf(digest, hashPart, answered.isPrivate)
      this.#all.delete(key)
      this.#all.set(key, answered)
      const [oldest = ''] = this.#all.keys()
      if (this.#all.size > ANSWERED_MAX) this.#all.delete(oldest)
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

function keyOf(digest: Digest, hashPart: string | undefined, isPrivate: boolean): string {
  return `${digest} ${hashPart ?? ''} ${isPrivate}`
}
