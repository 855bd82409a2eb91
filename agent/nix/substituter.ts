/**
 * Serves narinfos and NARs to the local Nix. Sources are tried in order: this node's published paths; pushed and cached
 * paths; members' artifacts (by the prefixes in their records) and stores (by their filters); upstream caches; strangers'
 * artifacts and stores. Strangers come last because anyone can repeat a signed narinfo and then withhold the NAR.
 *
 * A peer's path is served only if it is named after its NAR's hash or signed by a trusted key. In the latter case it is also
 * signed with the agent's own key, which nix.conf must trust. Other offers are reported through `onFault`, and the next
 * publisher is tried.
 *
 * Peers are queried in the network whose record named them. Each network is tried separately, and content fetched for
 * one is not served in another: see fetcher.ts. The local Nix may read the NARs of store paths, but no other blob: see #openStored.
 *
 * A stalled narinfo fails a whole Nix command, so `narinfo` waits for peers no longer than ANSWER_MS_MAX. Only a connected
 * member whose record lists the path gets longer, and only if no upstream cache has it: see #awaitMembers.
 */

import { setImmediate as nextTurn } from 'node:timers/promises'
import type { Digest, NixArtifactBody } from '../../protocols/artifact/artifact.ts'
import { WireError } from '../../protocols/error.ts'
import { withTimeout } from '../abort.ts'
import type { Claim } from '../artifacts/artifacts.ts'
import type { BlobFetcher, BlobSource, BlobStore, FetchOptions } from '../content/content.ts'
import { isCancelledByUser } from '../content/downloads.ts'
import { OPEN_NETWORK_ID } from '../content/publication-key.ts'
import { type Side, Sides, sideOf } from '../content/sides.ts'
import { AgentError, reasonOf } from '../error.ts'
import type { Log } from '../log.ts'
import { type Answered, AnsweredNars } from './answered-nars.ts'
import { type Closures, hashPartOf, type PublishedClosure, type PublishedPath } from './closures.ts'
import type { HeldPaths } from './held-paths.ts'
import { JudgingLimit } from './judging-limit.ts'
import { checkedSource, openNarBlob } from './nar-blobs.ts'
import type { Narinfo } from './narinfo.ts'
import {
  type Candidate,
  type Fault,
  faultOf,
  type PathFault,
  PathFaults,
  type Provider,
  providerOf,
} from './path-faults.ts'
import { Prefetch } from './prefetch.ts'
import { SearchLimit } from './search-limit.ts'
import { SignaturePool } from './signature-pool.ts'
import type { CacheKey, PublicKey, SignedFacts } from './signing.ts'
import type { Holder } from './store/filters.ts'
import type { NarSource } from './store/nar-source.ts'
import type { NixStore } from './store/nix-store.ts'
import type { StorePeers } from './store/store-peers.ts'
import type { TrustedKeys } from './trust.ts'
import type { Upstreams } from './upstreams.ts'

/** The peers' share of the 2 s that the local Nix may have to wait. */
const ANSWER_MS_MAX = 1_500
/** The further wait for a connected member's manifest: as long as a load may take, and a tenth of Nix's stall timeout. */
const MEMBER_MS_MAX = 30_000
/** NAR lookups get longer: Nix already has the narinfo, and a missing NAR fails the whole command. */
const FOUND_MS_MAX = 10_000
/** How long a user who inspects an artifact waits for its publisher. */
const SHOWN_MS_MAX = 1_000
/** Publishers tried per path and network. With many publishers, one of the first is likely to work. */
const CANDIDATES_MAX = 16
/** A NAR up to this size is verified as a whole before its first byte is handed out; a larger one as it arrives, all but the last piece. */
const WHOLE_BYTES_MAX = 256 * 1024 * 1024
/** Signatures verified before yielding to the event loop: about 5 ms. */
const JUDGED_AT_ONCE = 32

type Deps = {
  store: Pick<NixStore, 'directory'>
  published: Pick<NarSource, 'byHashPart' | 'open'>
  closures: Pick<Closures, 'peek' | 'load' | 'delayMs'>
  key: Pick<CacheKey, 'sign'>
  trust: Pick<TrustedKeys, 'judge' | 'has' | 'changes'>
  blobs: Pick<BlobStore, 'open' | 'has' | 'networksOf'>
  held: Pick<HeldPaths, 'byHashPart'>
  fetcher: BlobFetcher
  upstreams: Pick<Upstreams, 'find' | 'fetch'>
  /** Used when there is no space to store a NAR. */
  passThrough?: Pick<BlobFetcher, 'open'>
  /** Labels a blob that is about to be fetched. */
  named?(digest: Digest, path: string): void
  /** Artifacts of other nodes whose prefixes have this hash part. In memory: called for every path that Nix asks for. */
  candidates(hashPart: string, side: Side, isMeant: (claim: Claim) => boolean, rowsMax?: number): readonly Candidate[]
  /** Whether lookups may turn to a peer that claims this signing key in this network. A request tells it what Nix is looking for. */
  mayAsk(claim: { network: string; signer: string }): boolean
  isConnected: (peerId: string) => boolean
  /** Peers that share their Nix stores. */
  stores?: Pick<StorePeers, 'holders' | 'find'>
  sources: Sources
  /** Orders the peers of a network that claim to hold something, best first. */
  ranked: (network: string, claimed: readonly string[]) => string[]
  /** Keys of the members that a network's policy allows to sign. */
  signersIn: (network: string) => readonly PublicKey[]
  onFault: (fault: PathFault) => void
  /** Reports the outcome of fetching a requested NAR from peers. `failure` names the peers, and `side` is where the path was offered. */
  onFetched(path: string, side: Side, failure: string | undefined): void
  log: Log
  now?: () => number
  /** WHOLE_BYTES_MAX, smaller for a test. */
  wholeBytesMax?: number
  /** ANSWER_MS_MAX, shorter for a test. */
  answerMs?: number
}

/** A narinfo, or one refusal reason per peer (none if nobody publishes the path). */
export type Answer = { narinfo: Narinfo; refusals?: undefined } | { narinfo?: undefined; refusals: readonly string[] }

/** Peers in a network that may hold an artifact, possibly including its publishers. */
type Sources = (
  cid: NixArtifactBody['cid'],
  network: string,
  signal: AbortSignal,
) => Iterable<string> | AsyncIterable<string>

/** `moreBytes` is the total size queued behind this NAR. */
type Wanted = Answered & { moreBytes?: number }
type Search = { isMeant?: (claim: Claim) => boolean; rowsMax?: number | undefined }
/** The peers of a network that offer a path. */
type Place = { network: string; candidates: readonly Candidate[]; holders: readonly Holder[] }

/**
 * `undersigned` offers become faults only if no other peer supplies the missing signatures. An `unsigned` offer is the last resort, because a
 * content address does not cover the size, and a wrong size makes Nix fail.
 */
type Lookup = {
  refusals: string[]
  undersigned: [Provider, Fault][]
  unsigned?: { entry: PublishedPath; network: string }
  strangers: JudgingLimit
  /** How much longer it may wait for peers. */
  leftMs: number
  /** Members' offers whose manifests have neither arrived nor failed. */
  awaited: Set<Candidate>
}

export class Substituter implements AsyncDisposable {
  readonly #deps: Deps
  readonly #now: () => number
  readonly #answerMs: number
  readonly #wholeBytesMax: number
  readonly #prefetch: Sides<Prefetch>
  readonly #answered: AnsweredNars
  readonly #faults: PathFaults
  readonly #pool: SignaturePool
  readonly #searches = new SearchLimit()
  #hits = 0
  #misses = 0

  constructor(deps: Deps) {
    this.#deps = deps
    this.#pool = new SignaturePool(deps.trust)
    this.#now = deps.now ?? (() => performance.now())
    this.#answered = new AnsweredNars(this.#now)
    this.#faults = new PathFaults(deps.onFault, this.#now, deps.log)
    this.#answerMs = deps.answerMs ?? ANSWER_MS_MAX
    this.#wholeBytesMax = deps.wholeBytesMax ?? WHOLE_BYTES_MAX
    this.#prefetch = new Sides(() => new Prefetch((...next) => this.#fetchAhead(...next)))
  }

  /** Counts of narinfo requests. */
  get counts(): { hits: number; misses: number } {
    return { hits: this.#hits, misses: this.#misses }
  }

  /** The store path of an offered NAR, for reporting peers that send corrupt data. */
  pathOf(digest: Digest): string | undefined {
    return this.#answered.get(digest)?.path
  }

  /** Looks up a store path and starts prefetching its NAR. Rejects only when the signal fires. */
  async narinfo(hashPart: string, signal: AbortSignal): Promise<Answer> {
    const answer = await this.#find(hashPart, signal)
    if (answer.narinfo) this.#hits++
    else this.#misses++
    return answer
  }

  /** The size of a NAR; undefined if unavailable. `hashPart` identifies its store path, if the request included it. */
  async narSize(digest: Digest, hashPart: string | undefined, signal: AbortSignal): Promise<number | undefined> {
    const own = await this.#openPublished(digest, hashPart, signal)
    const here =
      own ?? (this.#isOwn(digest, hashPart) ? await openNarBlob(this.#deps.blobs, digest, signal) : undefined)
    if (!here) return (await this.#answeredFor(digest, hashPart, signal))?.sizeBytes
    await here.close?.()
    return here.sizeBytes
  }

  /** Opens a local or remote NAR; undefined if unavailable. The caller closes it. Rejects only when the signal fires. */
  async openNar(digest: Digest, hashPart: string | undefined, signal: AbortSignal): Promise<BlobSource | undefined> {
    const own = await this.#openPublished(digest, hashPart, signal)
    const here = own ?? (await this.#openStored(digest, hashPart, signal))
    if (here) {
      this.#prefetch.of(this.#answered.get(digest)?.network).claim(digest, here.sizeBytes)
      return own === undefined && this.#answered.isFresh(digest) ? here : checkedSource(digest, here)
    }
    const answered = await this.#answeredFor(digest, hashPart, signal)
    if (!answered) return undefined
    const { path, sizeBytes } = answered
    const side = sideOf(answered.network)
    this.#deps.named?.(digest, path)
    try {
      const kept = await this.#openKept(digest, answered, signal).catch((error: unknown) =>
        this.#openPassThrough(digest, answered, error, signal),
      )
      if (sizeBytes <= this.#wholeBytesMax) this.#deps.onFetched(path, side, undefined)
      return kept
    } catch (error) {
      signal.throwIfAborted()
      if (isCancelledByUser(error)) return undefined
      this.#deps.log.warn({ path, reason: reasonOf(error) }, 'nix.nar_failed')
      // The fetcher has already reported corrupt data.
      if (!(error instanceof AgentError) || error.code !== 'corrupt') this.#deps.onFetched(path, side, reasonOf(error))
      return undefined
    }
  }

  /** Opens the NAR of a path that was published here, unless it is wanted for another path that is not trusted. */
  async #openPublished(
    digest: Digest,
    hashPart: string | undefined,
    signal: AbortSignal,
  ): Promise<BlobSource | undefined> {
    const own = await this.#deps.published.open(digest)
    if (own === undefined || hashPart === undefined || this.#isOwn(digest, hashPart)) return own
    await own.close?.()
    return (await this.#answeredFor(digest, hashPart, signal)) && (await this.#deps.published.open(digest))
  }

  /** Opens a stored blob if it is the NAR of a store path. Older agents publish folders as NARs too, and those are not for every local user. */
  async #openStored(
    digest: Digest,
    hashPart: string | undefined,
    signal: AbortSignal,
  ): Promise<BlobSource | undefined> {
    const { blobs } = this.#deps
    if (!blobs.has(digest)) return undefined
    if (!this.#isOwn(digest, hashPart)) {
      const answered = await this.#answeredFor(digest, hashPart, signal)
      if (answered === undefined || this.#needsProof(digest, answered)) return undefined
    }
    return await openNarBlob(blobs, digest, signal)
  }

  /** Whether this is the NAR of a path that was published here, or pushed or cached and is still trusted. */
  #isOwn(digest: Digest, hashPart: string | undefined): boolean {
    if (hashPart === undefined) return false
    const { published, held, trust } = this.#deps
    if (published.byHashPart(hashPart)?.narHash === digest) return true
    const path = held.byHashPart(hashPart)
    return path?.narHash === digest && trust.judge(path, path.signatures).ok
  }

  /** An unsigned offer gives access only to bytes that its own network has supplied. */
  #needsProof(digest: Digest, { isUnsigned, network }: Answered): boolean {
    return isUnsigned && !Array.from(this.#deps.blobs.networksOf(digest)).some((one) => one === network)
  }

  /** Fetches the NAR and stores it for later requests. */
  async #openKept(digest: Digest, wanted: Answered, signal: AbortSignal): Promise<BlobSource | undefined> {
    const { fetcher, upstreams } = this.#deps
    const stored = () => this.#openStored(digest, wanted.hashPart, signal)
    if (wanted.sizeBytes > this.#wholeBytesMax && wanted.network !== undefined) {
      return await this.#fromAnywhere(wanted, signal, {
        peers: (options) => fetcher.open(digest, { ...options, evenIfHere: true }),
        upstreams: () => upstreams.fetch(digest, wanted.hashPart, signal).then(stored),
      })
    }
    const fetching = this.#fetchHere(digest, wanted, signal)
    this.#prefetch.of(wanted.network).claim(digest, wanted.sizeBytes)
    return await fetching.then(stored)
  }

  /** Streams the NAR without storing it, if lack of space was the only problem. */
  async #openPassThrough(digest: Digest, wanted: Answered, error: unknown, signal: AbortSignal): Promise<BlobSource> {
    const { passThrough } = this.#deps
    const isFull = error instanceof AgentError && error.code === 'limit'
    if (passThrough === undefined || wanted.network === undefined || !isFull) throw error
    return await this.#fromAnywhere(wanted, signal, { peers: (options) => passThrough.open(digest, options) })
  }

  /**
   * Resolves if some publisher in the network offers this closure with every path trusted. Needed when an artifact is
   * requested by name, since only a CID authenticates its content.
   * @throws {AgentError} `not-allowed` (untrusted), `corrupt` (forged) or `not-found`; the message names the
   * publishers.
   */
  async vouch(body: Pick<NixArtifactBody, 'cid' | 'root'>, network: string, signal: AbortSignal): Promise<void> {
    const cid = body.cid.toString()
    const isMeant = (claim: Claim) => claim.network === network && claim.cid === cid
    const all = this.#ranked(hashPartOf(body.root), sideOf(network), { isMeant })
    const refusals: string[] = []
    const faults: Fault[] = []
    for (const candidate of all) {
      const closure = await this.#load(candidate, all, signal, refusals)
      signal.throwIfAborted()
      const fault = closure && (await this.#faultIn(candidate, closure))
      if (closure && !fault) return
      if (!fault) continue
      this.#faults.report(providerOf(candidate), fault, refusals)
      faults.push(fault)
    }
    const [first] = faults
    const code = first === undefined ? 'not-found' : first.code === 'untrusted' ? 'not-allowed' : 'corrupt'
    throw new AgentError(code, `${body.root} is refused: ${refusals.join('; ') || 'nobody publishes it any more'}`, {
      next: [first?.next, `To fetch it anyway, use its CID: ${body.cid.toString()}`].filter(Boolean).join(' '),
    })
  }

  /** Why the artifact's root would be withheld from the local Nix; undefined if it would be served, or on timeout. */
  async refusal(candidate: Candidate): Promise<string | undefined> {
    const closure = await this.#load(candidate, [candidate], AbortSignal.timeout(SHOWN_MS_MAX), [])
    const entry = closure?.byHashPart(hashPartOf(candidate.body.root))
    const verdict = entry && this.#verdictOn(entry, candidate.network)
    return verdict?.ok === false ? verdict.reason : undefined
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.#prefetch.both.map((side) => side[Symbol.asyncDispose]()))
  }

  /** Looks up a local path: published from the store, or pushed or cached and still trusted. */
  local(hashPart: string): Narinfo | undefined {
    const own = this.#deps.published.byHashPart(hashPart)
    const held = this.#deps.held.byHashPart(hashPart)
    if (own) {
      const pushed = held?.narHash === own.narHash ? held.signatures : []
      return { ...own, signatures: this.#signaturesOf(own, [...own.signatures, ...pushed]) }
    }
    if (!held || !this.#deps.blobs.has(held.narHash)) return undefined
    const verdict = this.#deps.trust.judge(held, held.signatures)
    if (!verdict.ok) return undefined
    const signatures = verdict.by === 'signature' ? this.#signaturesOf(held, held.signatures) : held.signatures
    return { ...held, signatures, ca: verdict.ca }
  }

  /** Fetches a NAR from peers or upstream caches. @throws {AgentError} `not-found` */
  async fetch({ path, narHash }: Pick<Narinfo, 'path' | 'narHash'>, signal: AbortSignal): Promise<void> {
    const source = await this.openNar(narHash, hashPartOf(path), signal)
    if (!source) throw new AgentError('not-found', `${path} is not available`)
    try {
      // A streamed NAR is complete once it has been read to the end.
      for await (const _ of source.read(0, source.sizeBytes, signal));
    } finally {
      await source.close?.()
    }
  }

  async #find(hashPart: string, signal: AbortSignal, msMax = this.#answerMs): Promise<Answer> {
    const local = this.local(hashPart)
    if (local) return { narinfo: local }
    const refusals: string[] = []
    const lookup: Lookup = {
      refusals,
      undersigned: [],
      strangers: new JudgingLimit(),
      leftMs: msMax,
      awaited: new Set(),
    }
    const ofMembers = await this.#findAtPeers('closed', hashPart, lookup, signal)
    if (ofMembers) return { narinfo: ofMembers }
    const { info, refusals: others = [] } = await this.#deps.upstreams.find(hashPart, signal)
    const late = info ? undefined : await this.#awaitMembers(hashPart, lookup, signal)
    if (late) return { narinfo: late }
    const ofStrangers = info ? undefined : await this.#findAtPeers('open', hashPart, lookup, signal)
    if (ofStrangers) return { narinfo: ofStrangers }
    for (const [provider, fault] of lookup.undersigned) this.#faults.report(provider, fault, refusals)
    if (!info && lookup.unsigned) {
      this.#remember(lookup.unsigned.entry, hashPart, lookup.unsigned.network, true)
      return { narinfo: { ...lookup.unsigned.entry, deriver: undefined } }
    }
    if (!info) return { refusals: [...refusals, ...others] }
    this.#remember(info, hashPart, undefined)
    return { narinfo: { ...info, signatures: this.#signaturesOf(info, info.signatures) } }
  }

  /** Tries the closures that are in memory, and then asks peers. */
  async #findAtPeers(side: Side, hashPart: string, lookup: Lookup, signal: AbortSignal): Promise<Narinfo | undefined> {
    const candidates: Candidate[] = []
    const search = (rowsMax?: number) => this.#ranked(hashPart, side, { rowsMax })
    for (const candidate of side === 'open' ? this.#searches.read(search) : search()) {
      const closure = this.#deps.closures.peek(candidate.body)
      if (!closure) {
        candidates.push(candidate)
        if (side === 'closed') lookup.awaited.add(candidate)
        continue
      }
      const narinfo = this.#judge(providerOf(candidate), closure.byHashPart(hashPart), hashPart, lookup)
      if (narinfo) return narinfo
    }
    // The question would tell strangers what is being installed.
    const holders = side === 'open' && hasMemberOffer(lookup) ? [] : this.#holders(hashPart, side)
    if (candidates.length + holders.length === 0) return undefined
    const startedMs = performance.now()
    const narinfo = await this.#findSlowly({ side, candidates, holders }, hashPart, lookup, signal)
    lookup.leftMs = Math.max(0, Math.ceil(lookup.leftMs - (performance.now() - startedMs)))
    return narinfo
  }

  /** Queries all responsive candidates in parallel and takes the first acceptable answer. */
  async #findSlowly(
    { side, candidates, holders }: Omit<Place, 'network'> & { side: Side },
    hashPart: string,
    lookup: Lookup,
    signal: AbortSignal,
  ): Promise<Narinfo | undefined> {
    const deadline = withTimeout(lookup.leftMs, signal)
    const ask = (candidate: Candidate) => this.#ask(candidate, candidates, hashPart, lookup, deadline)
    const { closures } = this.#deps
    const responsive = candidates.filter((candidate) => closures.delayMs(candidate) < this.#answerMs)
    const worthIt = side === 'open' ? this.#searches.take(responsive, (one) => closures.delayMs(one) > 0) : responsive
    const judge = (provider: Provider, entry: PublishedPath) => this.#judge(provider, entry, hashPart, lookup)
    const { stores } = this.#deps
    const asked = [...worthIt.map(ask), ...(stores ? [stores.find(holders, hashPart, judge, deadline)] : [])]
    const narinfo = await Promise.any(asked).catch(() => undefined)
    signal.throwIfAborted()
    return narinfo
  }

  /**
   * Waits for the manifests that connected members have yet to deliver. On a slow link they queue behind NARs, and a miss would make Nix
   * build the path or fail. It waits in rounds, to notice when a member disconnects.
   */
  async #awaitMembers(hashPart: string, lookup: Lookup, signal: AbortSignal): Promise<Narinfo | undefined> {
    const untilMs = this.#now() + MEMBER_MS_MAX
    while (this.#now() < untilMs && !hasMemberOffer(lookup)) {
      const awaited = [...lookup.awaited].filter(({ peerId }) => this.#deps.isConnected(peerId))
      if (awaited.length === 0) break
      const round = withTimeout(this.#answerMs, signal)
      const asked = awaited.map((candidate) => this.#ask(candidate, awaited, hashPart, lookup, round))
      const narinfo = await Promise.any(asked).catch(() => undefined)
      signal.throwIfAborted()
      if (narinfo) return narinfo
    }
    return undefined
  }

  /** Rejects on a miss, so that Promise.any waits for the others. */
  async #ask(
    candidate: Candidate,
    others: readonly Candidate[],
    hashPart: string,
    lookup: Lookup,
    deadline: AbortSignal,
  ): Promise<Narinfo> {
    const closure = await this.#load(candidate, others, deadline, lookup.refusals)
    if (closure || !deadline.aborted) lookup.awaited.delete(candidate)
    const narinfo = closure && this.#judge(providerOf(candidate), closure.byHashPart(hashPart), hashPart, lookup)
    if (!narinfo) throw new AgentError('not-found', 'not from this one')
    return narinfo
  }

  async #load(
    candidate: Candidate,
    others: readonly Candidate[],
    signal: AbortSignal,
    refusals: string[],
  ): Promise<PublishedClosure | undefined> {
    const { peerId, body, network } = candidate
    const same = others.filter((other) => other.network === network && other.body.cid.equals(body.cid))
    const sources = (loading: AbortSignal) =>
      narPeers({ network, candidates: [candidate, ...same], holders: [] }, this.#deps, loading)
    try {
      return await this.#deps.closures.load({ peerId, body, network, sources }, signal)
    } catch (error) {
      if (error instanceof WireError) {
        this.#faults.report(
          providerOf(candidate),
          { path: body.root, code: 'malformed', reason: error.message, next: undefined },
          refusals,
        )
      } else if (!signal.aborted) {
        refusals.push(`${peerId}: ${reasonOf(error)}`)
        this.#deps.log.debug({ peerId, path: body.root, reason: reasonOf(error) }, 'nix.manifest_failed')
      }
      return undefined
    }
  }

  /** Turns a provider's metadata into a narinfo, if it is trusted. */
  #judge(provider: Provider, offer: PublishedPath | undefined, hashPart: string, lookup: Lookup): Narinfo | undefined {
    // Short prefixes give false positives, and a peer may use a different store directory.
    if (!offer?.path.startsWith(`${this.#deps.store.directory}/`)) return undefined
    const entry = provider.network === OPEN_NETWORK_ID ? lookup.strangers.take(offer) : offer
    if (!entry) {
      const fault: Fault = {
        path: offer.path,
        code: 'malformed',
        reason: 'it has too many references',
        next: undefined,
      }
      this.#faults.report(provider, fault, lookup.refusals)
      return undefined
    }
    const verdict = this.#verdictOn(entry, provider.network)
    if (!verdict.ok) {
      const fault = this.#faultOf(provider, entry, verdict)
      if (verdict.counted) lookup.undersigned.push([provider, fault])
      else this.#faults.report(provider, fault, lookup.refusals)
      return undefined
    }
    if (verdict.by === 'content') {
      const { network } = provider
      if (!lookup.unsigned || (network !== OPEN_NETWORK_ID && !hasMemberOffer(lookup)))
        lookup.unsigned = { entry: this.#passedOn(entry, network), network }
      return undefined
    }
    this.#remember(entry, hashPart, provider.network)
    const passed = this.#passedOn({ ...entry, signatures: verdict.signatures }, provider.network)
    return { ...passed, signatures: this.#signaturesOf(entry, passed.signatures), ca: verdict.ca }
  }

  /** Nix records a narinfo's deriver and signatures for good, so a stranger's offer keeps only what trusted keys have signed. */
  #passedOn(entry: PublishedPath, network: string): PublishedPath {
    if (network !== OPEN_NETWORK_ID) return entry
    const { path, narHash, narSize, references, ca } = entry
    const facts = { path, narHash, narSize, references }
    const signatures = entry.signatures.filter((signature) => {
      const verdict = this.#deps.trust.judge(facts, [signature])
      return verdict.ok || verdict.counted !== undefined
    })
    return { ...facts, ca, signatures }
  }

  /** The first reason to distrust a closure. */
  async #faultIn(candidate: Candidate, closure: PublishedClosure): Promise<Fault | undefined> {
    const { root } = candidate.body
    if (!closure.byHashPart(hashPartOf(root))) {
      return { path: root, code: 'malformed', reason: 'its closure does not contain this path', next: undefined }
    }
    let judged = 0
    let fault: Fault | undefined
    for (const entry of closure.paths()) {
      if (++judged % JUDGED_AT_ONCE === 0) await nextTurn()
      const verdict = this.#verdictOn(entry, candidate.network)
      if (verdict.ok) continue
      fault ??= this.#faultOf(providerOf(candidate), entry, verdict)
      // Otherwise keep collecting signatures, which the next publisher may complete.
      if (!verdict.counted) break
    }
    return fault
  }

  #faultOf(...[provider, entry, verdict]: Parameters<typeof faultOf>): Fault {
    return { ...faultOf(provider, entry, verdict), isResolved: () => this.#verdictOn(entry, provider.network).ok }
  }

  #verdictOn(entry: PublishedPath, network: string) {
    return this.#pool.judge(entry, network, this.#deps.signersIn(network))
  }

  #signaturesOf(facts: Omit<PublishedPath, 'signatures'>, theirs: readonly string[]): string[] {
    return [...new Set([this.#deps.key.sign(facts), ...theirs])]
  }

  /** The most promising candidates first: already decoded, or built with a trusted key. Decoys claim that too, so publishers take turns and refused offers come last. */
  #ranked(
    hashPart: string,
    side: Side,
    { isMeant = (claim) => this.#deps.mayAsk(claim), rowsMax }: Search = {},
  ): Candidate[] {
    const rank = ({ body }: Candidate) =>
      this.#deps.closures.peek(body) ? 0 : this.#deps.trust.has(body.signer) ? 1 : 2
    const counts = new Map<string, number>()
    const meant = this.#deps.candidates(hashPart, side, isMeant, rowsMax)
    return [...Map.groupBy(meant, ({ peerId }) => peerId).values()]
      .flatMap((offers) =>
        offers
          .sort((one, other) => rank(one) - rank(other))
          .map((candidate, nth) => ({
            candidate,
            nth,
            rank: rank(candidate),
            refused: Number(this.#faults.has(providerOf(candidate))),
          })),
      )
      .sort((one, other) => one.refused - other.refused || one.nth - other.nth || one.rank - other.rank)
      .map(({ candidate }) => candidate)
      .filter(({ network }) => {
        const count = (counts.get(network) ?? 0) + 1
        counts.set(network, count)
        return count <= CANDIDATES_MAX
      })
  }

  #remember(facts: SignedFacts, hashPart: string, network: string | undefined, isUnsigned = false): void {
    this.#answered.set(facts.narHash, {
      path: facts.path,
      sizeBytes: facts.narSize,
      hashPart,
      network,
      isUnsigned,
      isCurrent: this.#trustCheck(network),
    })
    if (facts.narSize <= this.#wholeBytesMax) this.#prefetch.of(network).want(facts)
  }

  /** Returns a function that tells whether all keys that are trusted now still are. */
  #trustCheck(network: string | undefined): () => boolean {
    const { trust, signersIn } = this.#deps
    const signersNow = () => (network === undefined ? [] : signersIn(network))
    const { changes } = trust
    const signers = signersNow()
    return () => {
      const left = new Set(signersNow().map(({ text }) => text))
      return trust.changes === changes && signers.every(({ text }) => left.has(text))
    }
  }

  /** The narinfo served for this NAR. Looked up again if Nix cached it before the agent restarted, or before a signer lost our trust. */
  async #answeredFor(digest: Digest, hashPart: string | undefined, signal: AbortSignal): Promise<Answered | undefined> {
    const known = this.#answered.get(digest, hashPart)
    if (known || hashPart === undefined) return known
    await this.#find(hashPart, signal, FOUND_MS_MAX)
    return this.#answered.get(digest, hashPart)
  }

  async #fetchAhead(digest: Digest, moreBytes: number, signal: AbortSignal): Promise<void> {
    const answered = this.#answered.get(digest)
    if (!answered) return
    this.#deps.named?.(digest, answered.path)
    await this.#fetchHere(digest, { ...answered, moreBytes }, signal)
  }

  async #fetchHere(digest: Digest, wanted: Wanted, signal: AbortSignal): Promise<void> {
    if (this.#deps.blobs.has(digest) && !this.#needsProof(digest, wanted)) return
    const { fetcher, upstreams } = this.#deps
    await this.#fromAnywhere(wanted, signal, {
      peers: (options) => fetcher.fetch(digest, { ...options, evenIfHere: wanted.isUnsigned }),
      upstreams: () => upstreams.fetch(digest, wanted.hashPart, signal),
    })
    this.#answered.markFresh(digest)
  }

  /**
   * Tries the places that may have a NAR, in turn.
   * @throws {AgentError} the last failure of peers, if any were tried.
   */
  async #fromAnywhere<T>(
    wanted: Wanted,
    signal: AbortSignal,
    from: { peers: (options: FetchOptions) => Promise<T>; upstreams?: () => Promise<T> },
  ): Promise<T> {
    const { path, hashPart, sizeBytes, moreBytes } = wanted
    // Nix does not say which requests belong together. It asks about the top of a closure first, which gives the download its name.
    const purpose = { key: 'nix', name: `${path.slice(path.indexOf(hashPart) + hashPart.length + 1)} (Nix)` }
    const terms = { signal, sizeBytes, purpose, ...(moreBytes !== undefined && { moreBytes }) }
    let failure: unknown
    for (const place of this.#placesOf(wanted)) {
      try {
        if (place !== 'upstreams') {
          const { network } = place
          const sources = narPeers(place, this.#deps, signal)
          const isUnrequested = network === OPEN_NETWORK_ID
          return await from.peers({ ...terms, network, sources, isUnrequested })
        }
        if (from.upstreams) return await from.upstreams()
      } catch (error) {
        if (place !== 'upstreams' || failure === undefined) failure = error
        if (signal.aborted || isCancelledByUser(error)) break
      }
    }
    throw failure
  }

  /**
   * Closed networks, starting with the one that supplied the narinfo, then upstream caches, then the open network. An unsigned offer is
   * fetched only in its own network.
   */
  *#placesOf({ hashPart, network: first, isUnsigned }: Answered): Generator<Place | 'upstreams'> {
    const placesOn = (side: Side): Place[] => {
      const [candidates, holders] = [this.#ranked(hashPart, side), this.#holders(hashPart, side)]
      const others = isUnsigned ? [] : [...candidates, ...holders].map(({ network }) => network)
      const networks = new Set(first !== undefined && sideOf(first) === side ? [first, ...others] : others)
      return Array.from(networks, (network) => ({
        network,
        candidates: candidates.filter((one) => one.network === network),
        holders: holders.filter((one) => one.network === network),
      }))
    }
    if (first !== undefined) yield* placesOn(isUnsigned ? sideOf(first) : 'closed')
    yield 'upstreams'
    if (first !== undefined && !isUnsigned) yield* placesOn('open')
  }

  #holders(hashPart: string, side: Side): readonly Holder[] {
    return this.#deps.stores?.holders(hashPart).filter(({ network }) => sideOf(network) === side) ?? []
  }
}

function hasMemberOffer({ unsigned }: Lookup): boolean {
  return unsigned !== undefined && unsigned.network !== OPEN_NETWORK_ID
}

/** Peers to try within one network, each once: publishers and peers whose stores have the path, by rank, then other holders of the artifacts. */
async function* narPeers(
  { network, candidates, holders }: Place,
  { sources, ranked }: Pick<Deps, 'sources' | 'ranked'>,
  signal: AbortSignal,
): AsyncGenerator<string> {
  const seen = new Set(
    ranked(
      network,
      [...candidates, ...holders].map(({ peerId }) => peerId),
    ),
  )
  yield* seen
  const distinct = new Map(candidates.map(({ body }) => [body.cid.toString(), body.cid]))
  for (const cid of distinct.values()) {
    for await (const peerId of sources(cid, network, signal)) {
      if (seen.has(peerId)) continue
      seen.add(peerId)
      yield peerId
    }
  }
}
