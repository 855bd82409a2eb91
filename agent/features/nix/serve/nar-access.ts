/**
 * Decides from which sources a caller may read a NAR. The local Nix may read the NARs of store paths, but no other
 * blob: older agents publish folders as NARs too, and those are not for every local user.
 */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import type { BlobStore } from '../../../engine/content/content.ts'
import type { NarSource } from '../store/nar-source.ts'
import type { PathInfo } from '../store/nix-store.ts'
import type { Verdict } from '../trust/trust.ts'
import type { Answered } from './answered-nars.ts'
import type { HeldPaths } from './held-paths.ts'

/** A client of the cache. The signal fires when it hangs up. */
export type Caller = { mayPush: boolean; signal: AbortSignal }

/** `isSuperseded`: it is an upstream cache's build, and lookups of the path now find another. */
export type Offer = Answered & { isSuperseded?: true }

export type NarAccessDeps = {
  published: Pick<NarSource, 'byHashPart'>
  /** Judges a pushed or cached path by the keys that are trusted now, including members'. */
  judgeHeld: (path: PathInfo) => Verdict
  blobs: Pick<BlobStore, 'has' | 'networksOf'>
  held: Pick<HeldPaths, 'byHashPart' | 'accessTo'>
}

/** Finds the accepted narinfo that names this NAR. */
type FindsOffer = (digest: Digest, hashPart: string | undefined, caller: Caller) => Promise<Offer | undefined>

/** The sources that a caller may use, in the order in which they are tried. */
export type Access = {
  /** A path that was published from this node's Nix store. */
  mayReadPublished: boolean
  /** The copy in the blob store. False if there is none. */
  mayReadStored: boolean
  /** The offer under which the NAR may be fetched, if any. */
  offer: () => Promise<Offer | undefined>
}

export class NarAccess {
  readonly #deps: NarAccessDeps
  readonly #findOffer: FindsOffer

  constructor(deps: NarAccessDeps, findOffer: FindsOffer) {
    this.#deps = deps
    this.#findOffer = findOffer
  }

  /** `hashPart` identifies the NAR's store path, if the request included it. Decide again after a download. */
  async decide(digest: Digest, hashPart: string | undefined, caller: Caller): Promise<Access> {
    const { blobs, held } = this.#deps
    const findOffer = () => this.#findOffer(digest, hashPart, caller)
    const isOwn = this.#isOwn(digest, hashPart, caller)
    // The owner of a single-user Nix chooses the hash of a published path, so owning one opens no private copy.
    const isPrivate = !caller.mayPush && held.accessTo(digest) === 'private'
    if (isOwn && !isPrivate) return { mayReadPublished: true, mayReadStored: blobs.has(digest), offer: findOffer }
    const offer = await findOffer()
    return {
      // A published NAR is withheld only if it is wanted for another path that is not trusted.
      mayReadPublished: isOwn || hashPart === undefined || offer !== undefined,
      mayReadStored: offer !== undefined && this.isStoredFor(digest, offer, caller),
      offer: async () => offer,
    }
  }

  /** Whether there is a stored copy to which this offer gives access. */
  isStoredFor(digest: Digest, offer: Answered, caller: Caller): boolean {
    return this.#deps.blobs.has(digest) && !this.needsProof(digest, offer, caller)
  }

  /** An offer gives access only to bytes that its own network has supplied, if it is unsigned or the copy here may be private. */
  needsProof(digest: Digest, { isUnsigned, network }: Answered, { mayPush }: Caller): boolean {
    const { held, blobs } = this.#deps
    const access = mayPush ? 'public' : held.accessTo(digest)
    if (access === 'public' && !isUnsigned) return false
    // An upstream cache that has delivered it has also recorded that.
    if (network === undefined) return held.accessTo(digest) !== 'public'
    // This node may have shared it in that network itself.
    if (access === 'private' && isUnsigned) return true
    // The NAR of a peer's signed offer may have come from another network than the narinfo.
    const isAnyEnough = access === 'unknown' && !isUnsigned
    return !Array.from(blobs.networksOf(digest)).some((one) => isAnyEnough || one === network)
  }

  /** Whether this is the NAR of a path that was published here, or pushed or cached and is still trusted. */
  #isOwn(digest: Digest, hashPart: string | undefined, { mayPush }: Caller): boolean {
    if (hashPart === undefined) return false
    const { published, held, judgeHeld } = this.#deps
    if (published.byHashPart(hashPart)?.narHash === digest) return true
    const path = held.byHashPart(hashPart, mayPush)
    return path?.narHash === digest && judgeHeld(path).ok
  }
}
