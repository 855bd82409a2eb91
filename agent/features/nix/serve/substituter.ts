/**
 * Serves narinfos and NARs to the local Nix. Sources are tried in order: this node's published paths; pushed and cached
 * paths; members' artifacts (by the prefixes in their records) and stores (by their filters); upstream caches; strangers'
 * artifacts and stores. Strangers come last because anyone can repeat a signed narinfo and then withhold the NAR.
 *
 * peer-offers.ts finds and judges what peers offer. A path that a trusted key has signed is also signed with the agent's own key, which
 * nix.conf must trust.
 *
 * nar-access.ts decides who may read a NAR, and nar-fetcher.ts fetches it. What took a login is only for callers who
 * may push; for others, lookups go on without it.
 */

import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { AgentError } from '../../../base/error.ts'
import type { BlobSource } from '../../../engine/content/content.ts'
import { hashPartOf, type PublishedPath } from '../closures.ts'
import type { Narinfo } from '../formats/narinfo.ts'
import type { CacheKey } from '../formats/signing.ts'
import type { NarSource } from '../store/nar-source.ts'
import type { TrustedKeys } from '../trust/trust.ts'
import { AnsweredNars } from './answered-nars.ts'
import { type Access, type Caller, NarAccess, type NarAccessDeps, type Offer } from './nar-access.ts'
import { checkedSource, openNarBlob } from './nar-blobs.ts'
import { NarFetcher, type NarFetcherDeps } from './nar-fetcher.ts'
import { PeerOffers, type PeerOffersDeps } from './peer-offers.ts'

/** NAR lookups get longer: Nix already has the narinfo, and a missing NAR fails the whole command. */
const FOUND_MS_MAX = 10_000

type Deps = PeerOffersDeps &
  NarAccessDeps &
  NarFetcherDeps & {
    published: Pick<NarSource, 'open'>
    key: Pick<CacheKey, 'sign'>
    trust: Pick<TrustedKeys, 'changes'>
    /** Resolves once the members' paths are known after a start or a join. */
    caughtUp?(signal: AbortSignal): Promise<void>
  }

/** A narinfo, or one refusal reason per peer (none if nobody publishes the path). */
export type Answer = { narinfo: Narinfo; refusals?: undefined } | { narinfo?: undefined; refusals: readonly string[] }

type Accepted = { entry: PublishedPath; network: string | undefined; isUnsigned?: boolean; isPrivate?: boolean }

export class Substituter implements AsyncDisposable {
  readonly offers: PeerOffers
  readonly #deps: Deps
  readonly #access: NarAccess
  readonly #fetcher: NarFetcher
  readonly #answered: AnsweredNars
  #hits = 0
  #misses = 0

  constructor(deps: Deps) {
    this.#deps = deps
    this.#answered = new AnsweredNars(deps.now)
    this.offers = new PeerOffers(deps)
    this.#access = new NarAccess(deps, (...request) => this.#findOffer(...request))
    this.#fetcher = new NarFetcher(deps, { offers: this.offers, answered: this.#answered, access: this.#access })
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
    const access = await this.#access.decide(digest, hashPart, caller)
    const here = await this.#openHere(digest, access, caller.signal)
    if (!here) return (await access.offer())?.sizeBytes
    await here.source.close?.()
    return here.source.sizeBytes
  }

  /** Opens a local or remote NAR; undefined if unavailable. The caller closes it. Rejects only when the signal fires. */
  async openNar(digest: Digest, hashPart: string | undefined, caller: Caller): Promise<BlobSource | undefined> {
    const access = await this.#access.decide(digest, hashPart, caller)
    const here = await this.#openHere(digest, access, caller.signal)
    if (here) {
      this.#fetcher.claim(digest, here.source.sizeBytes)
      return here.isVerified ? here.source : checkedSource(digest, here.source)
    }
    const offer = await access.offer()
    return offer && (await this.#fetcher.open(digest, offer, caller))
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#fetcher[Symbol.asyncDispose]()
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
    if (answered) await this.#fetcher.store(narHash, answered, caller)
    const source = await this.openNar(narHash, hashPartOf(path), caller)
    if (!source) throw new AgentError('not-found', `${path} is not available`)
    try {
      // A streamed NAR is complete once it has been read to the end.
      for await (const _ of source.read(0, source.sizeBytes, caller.signal));
    } finally {
      await source.close?.()
    }
  }

  async #openHere(
    digest: Digest,
    { mayReadPublished, mayReadStored }: Access,
    signal: AbortSignal,
  ): Promise<{ source: BlobSource; isVerified: boolean } | undefined> {
    const published = mayReadPublished ? await this.#deps.published.open(digest) : undefined
    if (published) return { source: published, isVerified: false }
    const stored = mayReadStored ? await openNarBlob(this.#deps.blobs, digest, signal) : undefined
    return stored && { source: stored, isVerified: this.#answered.isFresh(digest) }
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
    this.#fetcher.prefetch(entry, network)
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
  async #findOffer(digest: Digest, hashPart: string | undefined, caller: Caller): Promise<Offer | undefined> {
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
}
