/**
 * Serves narinfos and NARs to the local Nix. Sources are tried in order: this node's published paths; pushed and cached
 * paths; members' artifacts (by the prefixes in their records) and stores (by their filters); upstream caches; strangers'
 * artifacts and stores. Strangers come last because anyone can repeat a signed narinfo and then withhold the NAR.
 *
 * peer-offers.ts finds and judges what peers offer. A path that a trusted key has signed is also signed with the agent's own key, which
 * nix.conf must trust.
 *
 * Each network is tried separately, and content fetched for one is not served in another: see fetcher.ts. The local Nix may read the NARs
 * of store paths, but no other blob: see #openStored. What took a login is only for callers who may push; for others, lookups go on without it.
 */

import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { BlobFetcher, BlobSource, BlobStore, FetchOptions } from '../../../engine/content/content.ts'
import { isCancelledByUser } from '../../../engine/content/downloads.ts'
import { leavingOnFailure } from '../../../engine/content/fetch/minimum-rate.ts'
import type { PassThrough } from '../../../engine/content/fetch/pass-through.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import { type Side, Sides, sideOf } from '../../../engine/content/sides.ts'
import type { Blobs } from '../../../engine/content/store/blobs.ts'
import { hashPartOf, type PublishedPath } from '../closures.ts'
import type { Narinfo } from '../formats/narinfo.ts'
import type { CacheKey } from '../formats/signing.ts'
import type { NarSource } from '../store/nar-source.ts'
import type { PathInfo } from '../store/nix-store.ts'
import type { TrustedKeys, Verdict } from '../trust/trust.ts'
import type { Upstreams } from '../upstream/upstreams.ts'
import { type Answered, AnsweredNars } from './answered-nars.ts'
import type { HeldPaths } from './held-paths.ts'
import { checkedSource, onlyNar, openNarBlob } from './nar-blobs.ts'
import { PeerOffers, type PeerOffersDeps, type Place } from './peer-offers.ts'
import { Prefetch } from './prefetch.ts'

/** NAR lookups get longer: Nix already has the narinfo, and a missing NAR fails the whole command. */
const FOUND_MS_MAX = 10_000
/** A NAR up to this size is verified as a whole before its first byte is handed out; a larger one as it arrives, all but the last piece. */
const WHOLE_BYTES_MAX = 256 * 1024 * 1024

type Deps = PeerOffersDeps & {
  published: Pick<NarSource, 'byHashPart' | 'open'>
  key: Pick<CacheKey, 'sign'>
  trust: Pick<TrustedKeys, 'changes'>
  /** Judges a pushed or cached path by the keys that are trusted now, including members'. */
  judgeHeld: (path: PathInfo) => Verdict
  blobs: Pick<BlobStore, 'open' | 'has' | 'networksOf'> & Pick<Blobs, 'expect' | 'hold'>
  held: Pick<HeldPaths, 'byHashPart' | 'accessTo'>
  fetcher: BlobFetcher
  upstreams: Pick<Upstreams, 'find' | 'fetch' | 'streamOf' | 'prefer' | 'isPreferred'>
  /** Used when there is no space to store a NAR. */
  passThrough?: Pick<PassThrough, 'open' | 'openFrom'>
  /** Resolves once the members' paths are known after a start or a join. */
  caughtUp?(signal: AbortSignal): Promise<void>
  /** Labels a blob that is about to be fetched. */
  named?(digest: Digest, path: string): void
  /** Reports the outcome of fetching a requested NAR from peers. `failure` names the peers, and `side` is where the path was offered. */
  onFetched(path: string, side: Side, failure: string | undefined): void
  /** WHOLE_BYTES_MAX, smaller for a test. */
  wholeBytesMax?: number
}

/** A client of the cache. The signal fires when it hangs up. */
export type Caller = { mayPush: boolean; signal: AbortSignal }

/** A narinfo, or one refusal reason per peer (none if nobody publishes the path). */
export type Answer = { narinfo: Narinfo; refusals?: undefined } | { narinfo?: undefined; refusals: readonly string[] }

type Accepted = { entry: PublishedPath; network: string | undefined; isUnsigned?: boolean; isPrivate?: boolean }
/** `isSuperseded`: it is an upstream cache's build, and lookups of the path now find another. */
type Requested = Answered & { isSuperseded?: true }
/** `moreBytes` is the total size queued behind this NAR. */
type Wanted = Answered & { moreBytes?: number }

export class Substituter implements AsyncDisposable {
  readonly offers: PeerOffers
  readonly #deps: Deps
  readonly #wholeBytesMax: number
  readonly #prefetch: Sides<Prefetch>
  readonly #answered: AnsweredNars
  #hits = 0
  #misses = 0

  constructor(deps: Deps) {
    this.#deps = deps
    this.#answered = new AnsweredNars(deps.now)
    this.offers = new PeerOffers(deps)
    this.#wholeBytesMax = deps.wholeBytesMax ?? WHOLE_BYTES_MAX
    this.#prefetch = new Sides(() => new Prefetch((...next) => this.#fetchAhead(...next)))
  }

  /** Counts of narinfo requests. */
  get counts(): { hits: number; misses: number } {
    return { hits: this.#hits, misses: this.#misses }
  }

  /** The store path of an offered NAR, for reporting peers that send corrupt data. */
  pathOf(digest: Digest): string | undefined {
    return this.#answered.get(digest, undefined, true)?.path
  }

  /** Looks up a store path and starts prefetching its NAR. Rejects only when the signal fires. */
  async narinfo(hashPart: string, caller: Caller): Promise<Answer> {
    const answer = await this.#find(hashPart, caller)
    if (answer.narinfo) this.#hits++
    else this.#misses++
    return answer
  }

  /** The size of a NAR; undefined if unavailable. `hashPart` identifies its store path, if the request included it. */
  async narSize(digest: Digest, hashPart: string | undefined, caller: Caller): Promise<number | undefined> {
    const own = await this.#openPublished(digest, hashPart, caller)
    const here =
      own ??
      (this.#isOwn(digest, hashPart, caller) ? await openNarBlob(this.#deps.blobs, digest, caller.signal) : undefined)
    if (!here) return (await this.#answeredFor(digest, hashPart, caller))?.sizeBytes
    await here.close?.()
    return here.sizeBytes
  }

  /** Opens a local or remote NAR; undefined if unavailable. The caller closes it. Rejects only when the signal fires. */
  async openNar(digest: Digest, hashPart: string | undefined, caller: Caller): Promise<BlobSource | undefined> {
    const own = await this.#openPublished(digest, hashPart, caller)
    const here = own ?? (await this.#openStored(digest, hashPart, caller))
    if (here) {
      this.#prefetch.of(this.#answered.get(digest, undefined, true)?.network).claim(digest, here.sizeBytes)
      return own === undefined && this.#answered.isFresh(digest) ? here : checkedSource(digest, here)
    }
    const answered = await this.#answeredFor(digest, hashPart, caller)
    if (!answered) return undefined
    const { path, sizeBytes, isSuperseded } = answered
    const side = sideOf(answered.network)
    this.#deps.named?.(digest, path)
    try {
      // A stored copy would be served in place of the build that members have published.
      if (isSuperseded) return await this.#streamUpstream(digest, answered, caller)
      const kept = await this.#openKept(digest, answered, caller).catch((error: unknown) =>
        this.#openPassThrough(digest, answered, error, caller),
      )
      if (sizeBytes <= this.#wholeBytesMax) this.#deps.onFetched(path, side, undefined)
      return kept
    } catch (error) {
      caller.signal.throwIfAborted()
      if (isCancelledByUser(error)) return undefined
      this.#deps.log.warn({ path, reason: reasonOf(error) }, 'nix.nar_failed')
      // The fetcher has already reported corrupt data.
      if (!(error instanceof AgentError) || error.code !== 'corrupt') this.#deps.onFetched(path, side, reasonOf(error))
      return undefined
    }
  }

  /** Opens the NAR of a path that was published here, unless it is wanted for another path that is not trusted. */
  async #openPublished(digest: Digest, hashPart: string | undefined, caller: Caller): Promise<BlobSource | undefined> {
    const own = await this.#deps.published.open(digest)
    if (own === undefined || hashPart === undefined || this.#isOwn(digest, hashPart, caller)) return own
    await own.close?.()
    return (await this.#answeredFor(digest, hashPart, caller)) && (await this.#deps.published.open(digest))
  }

  /** Opens a stored blob if it is the NAR of a store path. Older agents publish folders as NARs too, and those are not for every local user. */
  async #openStored(digest: Digest, hashPart: string | undefined, caller: Caller): Promise<BlobSource | undefined> {
    const { blobs } = this.#deps
    if (!blobs.has(digest)) return undefined
    // The owner of a single-user Nix chooses the hash of a published path.
    const isPrivate = !caller.mayPush && this.#deps.held.accessTo(digest) === 'private'
    if (isPrivate || !this.#isOwn(digest, hashPart, caller)) {
      const answered = await this.#answeredFor(digest, hashPart, caller)
      if (answered === undefined || this.#needsProof(digest, answered, caller)) return undefined
    }
    return await openNarBlob(blobs, digest, caller.signal)
  }

  /** Whether this is the NAR of a path that was published here, or pushed or cached and is still trusted. */
  #isOwn(digest: Digest, hashPart: string | undefined, { mayPush }: Caller): boolean {
    if (hashPart === undefined) return false
    const { published, held, judgeHeld } = this.#deps
    if (published.byHashPart(hashPart)?.narHash === digest) return true
    const path = held.byHashPart(hashPart, mayPush)
    return path?.narHash === digest && judgeHeld(path).ok
  }

  /** An offer gives access only to bytes that its own network has supplied, if it is unsigned or the copy here may be private. */
  #needsProof(digest: Digest, { isUnsigned, network }: Answered, { mayPush }: Caller): boolean {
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

  /** Fetches the NAR and stores it for later requests. */
  async #openKept(digest: Digest, wanted: Answered, caller: Caller): Promise<BlobSource | undefined> {
    const { fetcher, upstreams } = this.#deps
    const { mayPush, signal } = caller
    // Other downloads must not evict it before it is opened.
    using held = new DisposableStack()
    held.defer(this.#deps.blobs.hold(digest, signal))
    const stored = () => this.#openStored(digest, wanted.hashPart, caller)
    if (wanted.sizeBytes > this.#wholeBytesMax && wanted.network !== undefined) {
      return await this.#fromAnywhere(digest, wanted, caller, {
        peers: (options) =>
          fetcher.open(digest, { ...options, evenIfHere: true }).then((source) => narOf(source, options)),
        upstreams: () => upstreams.fetch(digest, wanted.hashPart, signal, mayPush, wanted.isUnsigned).then(stored),
      })
    }
    const fetching = this.#fetchHere(digest, wanted, caller)
    this.#prefetch.of(wanted.network).claim(digest, wanted.sizeBytes)
    return await fetching.then(stored)
  }

  /** Streams the NAR without storing it, if lack of space was the only problem. */
  async #openPassThrough(
    digest: Digest,
    wanted: Answered,
    error: unknown,
    caller: Caller,
  ): Promise<BlobSource | undefined> {
    const { passThrough } = this.#deps
    const isFull = error instanceof AgentError && error.code === 'limit'
    if (passThrough === undefined || !isFull) throw error
    return await this.#fromAnywhere(digest, wanted, caller, {
      peers: (options) => passThrough.open(digest, options).then((source) => narOf(source, options)),
      upstreams: () => this.#streamUpstream(digest, wanted, caller),
    })
  }

  async #streamUpstream(
    digest: Digest,
    { hashPart, sizeBytes }: Answered,
    { mayPush, signal }: Caller,
  ): Promise<BlobSource | undefined> {
    const { passThrough, upstreams } = this.#deps
    const stream = await upstreams.streamOf(digest, hashPart, signal, mayPush)
    return await passThrough?.openFrom({ digest, sizeBytes }, (_, until) => stream(until), signal)
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.#prefetch.both.map((side) => side[Symbol.asyncDispose]()))
  }

  /** Looks up a local path: published from the store, or pushed or cached and still trusted. */
  local(hashPart: string, mayPush = false): Narinfo | undefined {
    const own = this.#deps.published.byHashPart(hashPart)
    const held = this.#deps.held.byHashPart(hashPart, mayPush)
    if (own) {
      const pushed = held?.narHash === own.narHash ? held.signatures : []
      return { ...own, signatures: this.#signaturesOf(own, [...own.signatures, ...pushed]) }
    }
    if (!held || !this.#deps.blobs.has(held.narHash)) return undefined
    const verdict = this.#deps.judgeHeld(held)
    if (!verdict.ok) return undefined
    const signatures = verdict.by === 'signature' ? this.#signaturesOf(held, held.signatures) : held.signatures
    return { ...held, signatures, ca: verdict.ca }
  }

  /** Fetches a NAR from peers or upstream caches. @throws {AgentError} `not-found`, `corrupt`, `limit` */
  async fetch({ path, narHash }: Pick<Narinfo, 'path' | 'narHash'>, caller: Caller): Promise<void> {
    // A push needs it stored, which `openNar` does not ensure.
    const answered = this.#answered.get(narHash, hashPartOf(path), caller.mayPush)
    if (answered) await this.#fetchHere(narHash, answered, caller)
    const source = await this.openNar(narHash, hashPartOf(path), caller)
    if (!source) throw new AgentError('not-found', `${path} is not available`)
    try {
      // A streamed NAR is complete once it has been read to the end.
      for await (const _ of source.read(0, source.sizeBytes, caller.signal));
    } finally {
      await source.close?.()
    }
  }

  async #find(hashPart: string, caller: Caller, msMax?: number): Promise<Answer> {
    const local = this.local(hashPart, caller.mayPush)
    if (local) return { narinfo: local }
    await this.#deps.caughtUp?.(caller.signal)
    const { offers } = this
    const { mayPush, signal } = caller
    const lookup = offers.begin(msMax)
    const ofMembers = await offers.find('closed', hashPart, lookup, signal)
    if (ofMembers) return this.#accept(ofMembers, hashPart)
    const { info, refusals, ...ofUpstream } = await this.#deps.upstreams.find(hashPart, signal, mayPush)
    const late = info ? undefined : await offers.awaitMembers(hashPart, lookup, signal)
    if (late) return this.#accept(late, hashPart)
    const ofStrangers = info ? undefined : await offers.find('open', hashPart, lookup, signal)
    if (ofStrangers) return this.#accept(ofStrangers, hashPart)
    offers.giveUp(lookup)
    if (info) return this.#accept({ ...ofUpstream, entry: info, network: undefined }, hashPart)
    if (lookup.unsigned) return this.#accept({ ...lookup.unsigned, isUnsigned: true }, hashPart)
    return { refusals: [...lookup.refusals, ...refusals] }
  }

  #signaturesOf(facts: Omit<PublishedPath, 'signatures'>, theirs: readonly string[]): string[] {
    return [...new Set([this.#deps.key.sign(facts), ...theirs])]
  }

  /** Remembers where the NAR is, starts prefetching it, and signs the narinfo if a trusted key has. */
  #accept({ entry, network, isUnsigned = false, isPrivate = false }: Accepted, hashPart: string): Answer {
    const { path, narHash, narSize: sizeBytes } = entry
    const isCurrent = this.#trustCheck(network)
    this.#answered.set(narHash, { path, sizeBytes, hashPart, network, isUnsigned, isPrivate, isCurrent })
    if (sizeBytes <= this.#wholeBytesMax) this.#prefetch.of(network).want(entry)
    if (isUnsigned) return { narinfo: { ...entry, deriver: undefined } }
    return { narinfo: { ...entry, signatures: this.#signaturesOf(entry, entry.signatures) } }
  }

  /** Returns a function that tells whether all keys that are trusted now still are. */
  #trustCheck(network: string | undefined): () => boolean {
    const { trust, forNix } = this.#deps
    const signersNow = () => (network === undefined ? [] : forNix.signersIn(network))
    const { changes } = trust
    const signers = signersNow()
    return () => {
      const left = new Set(signersNow().map(({ member, text }) => `${member} ${text}`))
      return trust.changes === changes && signers.every(({ member, text }) => left.has(`${member} ${text}`))
    }
  }

  /** The narinfo served for this NAR. Looked up again if Nix cached it before the agent restarted, or before a signer lost our trust. */
  async #answeredFor(digest: Digest, hashPart: string | undefined, caller: Caller): Promise<Requested | undefined> {
    const known = this.#answered.get(digest, hashPart, caller.mayPush)
    if (known || hashPart === undefined) return known
    const { narinfo } = await this.#find(hashPart, caller, FOUND_MS_MAX)
    if (narinfo === undefined || narinfo.narHash === digest) return this.#answered.get(digest, hashPart, caller.mayPush)
    // Nix may have cached an upstream's narinfo before another build was pushed.
    const {
      info,
      isUnsigned = false,
      isPrivate = false,
    } = await this.#deps.upstreams.find(hashPart, caller.signal, caller.mayPush)
    if (info?.narHash !== digest) return undefined
    const { path, narSize: sizeBytes } = info
    const isCurrent = this.#trustCheck(undefined)
    return { path, sizeBytes, hashPart, network: undefined, isUnsigned, isPrivate, isCurrent, isSuperseded: true }
  }

  async #fetchAhead(digest: Digest, moreBytes: number, signal: AbortSignal): Promise<void> {
    const answered = this.#answered.get(digest, undefined, true)
    if (!answered) return
    this.#deps.named?.(digest, answered.path)
    await this.#fetchHere(digest, { ...answered, moreBytes }, { mayPush: answered.isPrivate, signal })
  }

  async #fetchHere(digest: Digest, wanted: Wanted, caller: Caller): Promise<void> {
    if (this.#deps.blobs.has(digest) && !this.#needsProof(digest, wanted, caller)) return
    const { fetcher, upstreams } = this.#deps
    const { mayPush, signal } = caller
    // Neither a prefetch nor a user without rights should cut off a reader. Others just try, since nothing is sent before the NAR is whole.
    const arrival = { digest, network: wanted.network, sparesReaders: true }
    using _room = mayPush ? undefined : this.#deps.blobs.expect(wanted.sizeBytes, arrival)
    await this.#fromAnywhere(digest, wanted, caller, {
      peers: (options) =>
        fetcher.fetch(digest, {
          ...options,
          evenIfHere: wanted.isUnsigned || this.#needsProof(digest, wanted, caller),
        }),
      upstreams: () => upstreams.fetch(digest, wanted.hashPart, signal, mayPush, wanted.isUnsigned),
    })
    this.#answered.markFresh(digest)
  }

  /**
   * Tries the places that may have a NAR, in turn.
   * @throws {AgentError} the last failure of peers, if any were tried.
   */
  async #fromAnywhere<T>(
    digest: Digest,
    wanted: Wanted,
    { mayPush, signal }: Caller,
    from: { peers: (options: FetchOptions) => Promise<T>; upstreams: () => Promise<T> },
  ): Promise<T> {
    const { path, hashPart, sizeBytes, moreBytes } = wanted
    // Nix does not say which requests belong together. It asks about the top of a closure first, which gives the download its name.
    const purpose = { key: 'nix', name: `${path.slice(path.indexOf(hashPart) + hashPart.length + 1)} (Nix)` }
    const terms = { signal, sizeBytes, purpose, ...(moreBytes !== undefined && { moreBytes }) }
    const hasUpstream = async (until: AbortSignal) => {
      const { info } = await this.#deps.upstreams.find(hashPart, until, mayPush)
      if (info?.narHash !== digest) return false
      this.#deps.upstreams.prefer(digest)
      this.#deps.log.info({ path }, 'nix.members_skipped')
      return true
    }
    let failure: unknown
    let isUpstreamTried = false
    for (const place of this.#placesOf(digest, wanted)) {
      try {
        if (place !== 'upstreams') {
          const { network } = place
          const sources = this.offers.peersAt(place, signal)
          const isUnrequested = network === OPEN_NETWORK_ID
          return await from.peers({
            ...terms,
            network,
            sources,
            isUnrequested,
            ...(!isUpstreamTried && { hasUpstream }),
          })
        }
        isUpstreamTried = true
        return await from.upstreams()
      } catch (error) {
        if (place !== 'upstreams' || failure === undefined) failure = error
        if (signal.aborted || isCancelledByUser(error)) break
      }
    }
    throw failure
  }

  /**
   * Closed networks, starting with the one that supplied the narinfo, then upstream caches, then the open network. An unsigned offer is
   * fetched only in its own network. Members that were too slow come after the upstream caches.
   */
  *#placesOf(digest: Digest, { hashPart, network: first, isUnsigned }: Answered): Generator<Place | 'upstreams'> {
    const placesOn = (side: Side) =>
      this.offers.places(hashPart, side, first).filter(({ network }) => !isUnsigned || network === first)
    const preferred = first === undefined ? [] : placesOn(isUnsigned ? sideOf(first) : 'closed')
    for (const place of preferred) if (!this.#deps.upstreams.isPreferred(digest)) yield place
    yield 'upstreams'
    if (this.#deps.upstreams.isPreferred(digest)) yield* preferred
    if (first !== undefined && !isUnsigned) yield* placesOn('open')
  }
}

function narOf(source: BlobSource, { hasUpstream }: FetchOptions): BlobSource {
  return hasUpstream === undefined ? onlyNar(source) : leavingOnFailure(onlyNar(source), hasUpstream)
}
