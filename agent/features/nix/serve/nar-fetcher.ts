/**
 * Fetches offered NARs from members, upstream caches and strangers, on request or ahead of it. A NAR is stored if there
 * is room, and streamed otherwise.
 *
 * Each network is tried separately, and content fetched for one is not served in another.
 */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import type { BlobFetcher, BlobSource, BlobStore, FetchOptions } from '../../../engine/content/content.ts'
import { isCancelledByUser } from '../../../engine/content/downloads.ts'
import { leavingOnFailure } from '../../../engine/content/fetch/minimum-rate.ts'
import type { PassThrough } from '../../../engine/content/fetch/pass-through.ts'
import { OpenAndClosed, type Side, sideOf } from '../../../engine/content/open-and-closed.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import type { Blobs } from '../../../engine/content/store/blobs.ts'
import type { PublishedPath } from '../closures.ts'
import type { Upstreams } from '../upstream/upstreams.ts'
import type { Answered, AnsweredNars } from './answered-nars.ts'
import type { Caller, NarAccess, Offer } from './nar-access.ts'
import { onlyNar, openNarBlob } from './nar-blobs.ts'
import type { PeerOffers, Place } from './peer-offers.ts'
import { Prefetch } from './prefetch.ts'

/** A NAR up to this size is verified as a whole before its first byte is handed out; a larger one as it arrives, all but the last piece. */
const WHOLE_BYTES_MAX = 256 * 1024 * 1024

export type NarFetcherDeps = {
  blobs: Pick<BlobStore, 'open'> & Pick<Blobs, 'expect' | 'hold'>
  fetcher: BlobFetcher
  upstreams: Pick<Upstreams, 'find' | 'fetch' | 'streamOf' | 'prefer' | 'isPreferred'>
  /** Used when there is no space to store a NAR. */
  passThrough?: Pick<PassThrough, 'open' | 'openFrom'>
  /** Labels a blob that is about to be fetched. */
  named?(digest: Digest, path: string): void
  /** Reports the outcome of fetching a requested NAR from peers. `failure` names the peers, and `side` is where the path was offered. */
  onFetched(path: string, side: Side, failure: string | undefined): void
  /** WHOLE_BYTES_MAX, smaller for a test. */
  wholeBytesMax?: number
  log: Log
}

type Parts = { offers: Pick<PeerOffers, 'places' | 'peersAt'>; answered: AnsweredNars; access: NarAccess }
/** `moreBytes` is the total size queued behind this NAR. */
type Wanted = Answered & { moreBytes?: number }

export class NarFetcher implements AsyncDisposable {
  readonly #deps: NarFetcherDeps
  readonly #offers: Parts['offers']
  readonly #answered: AnsweredNars
  readonly #access: NarAccess
  readonly #wholeBytesMax: number
  readonly #prefetch = new OpenAndClosed(() => new Prefetch((...next) => this.#fetchAhead(...next)))

  constructor(deps: NarFetcherDeps, { offers, answered, access }: Parts) {
    this.#deps = deps
    this.#offers = offers
    this.#answered = answered
    this.#access = access
    this.#wholeBytesMax = deps.wholeBytesMax ?? WHOLE_BYTES_MAX
  }

  /** Queues the NAR of a narinfo that was just served. */
  prefetch(entry: PublishedPath, network: string | undefined): void {
    if (entry.narSize <= this.#wholeBytesMax) this.#prefetch.of(network).want(entry)
  }

  /** Tells the prefetch that Nix has asked for a NAR that was here already. */
  claim(digest: Digest, sizeBytes: number): void {
    this.#prefetch.of(this.#answered.get(digest, undefined, true)?.network).claim(digest, sizeBytes)
  }

  /** Undefined if the NAR is unavailable. The caller closes it. Rejects only when the signal fires. */
  async open(digest: Digest, offer: Offer, caller: Caller): Promise<BlobSource | undefined> {
    const { path, sizeBytes, isSuperseded } = offer
    const side = sideOf(offer.network)
    this.#deps.named?.(digest, path)
    try {
      // A stored copy would be served in place of the build that members have published.
      if (isSuperseded) return await this.#streamUpstream(digest, offer, caller)
      const kept = await this.#openKept(digest, offer, caller).catch((error: unknown) =>
        this.#openPassThrough(digest, offer, error, caller),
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

  /** Fetches a NAR into the blob store, unless the caller may read a copy there. */
  async store(digest: Digest, wanted: Wanted, caller: Caller): Promise<void> {
    if (this.#access.isStoredFor(digest, wanted, caller)) return
    const { fetcher, upstreams } = this.#deps
    const { mayPush, signal } = caller
    // Neither a prefetch nor a user without rights should cut off a reader. Others just try, since nothing is sent before the NAR is whole.
    const arrival = { digest, network: wanted.network, sparesReaders: true }
    using _room = mayPush ? undefined : this.#deps.blobs.expect(wanted.sizeBytes, arrival)
    await this.#fromAnywhere(digest, wanted, caller, {
      peers: (options) =>
        fetcher.fetch(digest, {
          ...options,
          evenIfHere: wanted.isUnsigned || this.#access.needsProof(digest, wanted, caller),
        }),
      upstreams: () => upstreams.fetch(digest, wanted.hashPart, signal, mayPush, wanted.isUnsigned),
    })
    this.#answered.markFresh(digest)
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.#prefetch.both.map((side) => side[Symbol.asyncDispose]()))
  }

  /** Fetches the NAR and stores it for later requests. */
  async #openKept(digest: Digest, wanted: Answered, caller: Caller): Promise<BlobSource | undefined> {
    const { fetcher, upstreams } = this.#deps
    const { mayPush, signal } = caller
    // Other downloads must not evict it before it is opened.
    using held = new DisposableStack()
    held.defer(this.#deps.blobs.hold(digest, signal))
    const stored = async () => {
      const { mayReadStored } = await this.#access.decide(digest, wanted.hashPart, caller)
      return mayReadStored ? await openNarBlob(this.#deps.blobs, digest, signal) : undefined
    }
    if (wanted.sizeBytes > this.#wholeBytesMax && wanted.network !== undefined) {
      return await this.#fromAnywhere(digest, wanted, caller, {
        peers: (options) =>
          fetcher.open(digest, { ...options, evenIfHere: true }).then((source) => narOf(source, options)),
        upstreams: () => upstreams.fetch(digest, wanted.hashPart, signal, mayPush, wanted.isUnsigned).then(stored),
      })
    }
    const fetching = this.store(digest, wanted, caller)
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

  async #fetchAhead(digest: Digest, moreBytes: number, signal: AbortSignal): Promise<void> {
    const answered = this.#answered.get(digest, undefined, true)
    if (!answered) return
    this.#deps.named?.(digest, answered.path)
    await this.store(digest, { ...answered, moreBytes }, { mayPush: answered.isPrivate, signal })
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
          const sources = this.#offers.peersAt(place, signal)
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
      this.#offers.places(hashPart, side, first).filter(({ network }) => !isUnsigned || network === first)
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
