/**
 * The store paths that peers offer, in artifacts (found by the prefixes in their records) and in shared stores (by their filters). Peers are
 * queried in the network whose record named them.
 *
 * An offer is accepted only if the path is named after its NAR's hash or signed by a trusted key. Other offers are reported through `onFault`,
 * and the next publisher is tried. The root of an artifact that was chosen by name always needs the signature.
 *
 * A stalled narinfo fails a whole Nix command, so a lookup waits for peers no longer than ANSWER_MS_MAX. Only a connected member whose
 * record or filter lists the path gets longer: see awaitMembers.
 *
 * Known gap: a stranger who names a trusted key is asked, and so learns which paths this node wants.
 */

import { setTimeout as delay, setImmediate as nextTurn } from 'node:timers/promises'
import type { NixArtifactBody } from '../../../../protocols/artifact/artifact.ts'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { WireError } from '../../../../protocols/error.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { cpuMs } from '../../../base/slices.ts'
import { Turns } from '../../../base/turns.ts'
import { type Side, sideOf } from '../../../engine/content/open-and-closed.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import { CpuBudget } from '../../../engine/mesh/limits/cpu-budget.ts'
import type { Claim } from '../../artifacts/artifacts.ts'
import { type Closures, hashPartOf, type PublishedClosure, type PublishedPath } from '../closures.ts'
import type { PublicKey } from '../formats/signing.ts'
import type { Holder } from '../store/filters.ts'
import type { NixStore } from '../store/nix-store.ts'
import type { StorePeers } from '../store/store-peers.ts'
import { SignaturePool, type Trust } from '../trust/signature-pool.ts'
import type { TrustedKeys } from '../trust/trust.ts'
import type { TrustedNetworks } from '../trust/trusted-networks.ts'
import { isTooLarge, JudgingLimit, TOO_LARGE } from './judging-limit.ts'
import {
  type Candidate,
  type Fault,
  faultOf,
  type PathFault,
  PathFaults,
  type Provider,
  providerOf,
} from './path-faults.ts'
import { SearchLimit } from './search-limit.ts'

/** The peers' share of the 2 s that the local Nix may have to wait. */
const ANSWER_MS_MAX = 1_500
/** The further wait for a connected member's answer: as long as a load may take, and a tenth of Nix's stall timeout. */
const MEMBER_MS_MAX = 30_000
/** For the signatures of all other strangers together, if those of the chosen publisher do not suffice. */
const COPIES_MS_MAX = 10_000
/** How long a user who inspects an artifact waits for its publisher. */
const SHOWN_MS_MAX = 1_000
/** Publishers tried per path and network. With many publishers, one of the first is likely to work. */
const CANDIDATES_MAX = 16
/** More paths than a system's closure has. */
const ANSWERED_MAX = 10_000
/** How long signatures are verified before yielding to the event loop. */
const JUDGING_MS_MAX = 5
/** Of the CPU time, for whole closures from strangers. A user is waiting for the result. */
const VOUCHING_SHARE = 0.25
const OTHER_ROOT = 'its record names this store path, but its closure is that of another'

export type PeerOffersDeps = {
  store: Pick<NixStore, 'directory'>
  closures: Pick<Closures, 'peek' | 'load' | 'delayMs'>
  trust: Trust & Pick<TrustedKeys, 'has'>
  /** Artifacts of other nodes whose prefixes have this hash part. In memory: called for every path that Nix asks for. */
  candidates(hashPart: string, side: Side, isMeant: (claim: Claim) => boolean, rowsMax?: number): readonly Candidate[]
  /** Whether lookups may turn to a peer that claims this signing key in this network. A request tells it what Nix is looking for. */
  mayAsk(claim: { network: string; signer: string }): boolean
  isConnected: (peerId: string) => boolean
  /** Peers that share their Nix stores. */
  stores?: Pick<StorePeers, 'holders' | 'find' | 'mayAwait' | 'askPatiently'>
  sources: Sources
  /** Orders the peers of a network that claim to hold something, best first. */
  ranked: (network: string, claimed: readonly string[]) => string[]
  /** Keys of the members that a network's policy allows to sign. */
  signersIn: (network: string) => readonly PublicKey[]
  /** Those among them that count in lookups by the local Nix. */
  forNix: Pick<TrustedNetworks, 'signersIn' | 'adviceOn'>
  onFault: (fault: PathFault) => void
  log: Log
  now?: () => number
  /** ANSWER_MS_MAX, shorter for a test. */
  answerMs?: number
}

/** Peers in a network that may hold an artifact, possibly including its publishers. */
type Sources = (
  cid: NixArtifactBody['cid'],
  network: string,
  signal: AbortSignal,
) => Iterable<string> | AsyncIterable<string>

/** `byHash`: the user gave a store path or a CID, not a name that a publisher chose. */
export type Choice = { byHash?: boolean }

type Offer = { entry: PublishedPath; network: string }
type Search = {
  isMeant?: (claim: Claim) => boolean
  rowsMax?: number | undefined
}
/** The peers of a network that offer a path. */
export type Place = { network: string; candidates: readonly Candidate[]; holders: readonly Holder[] }

/**
 * `undersigned` offers become faults only if no other peer supplies the missing signatures. An `unsigned` offer is the last resort, because a
 * content address does not cover the size, and a wrong size makes Nix fail.
 */
type Lookup = {
  refusals: string[]
  undersigned: [Provider, Fault][]
  unsigned?: Offer
  strangers: JudgingLimit
  /** How much longer it may wait for peers. */
  leftMs: number
  /** Members' offers whose manifests have neither arrived nor failed. */
  awaited: Set<Candidate>
  /** Stores that may have the path and have not answered. */
  silent: Set<Holder>
}

export class PeerOffers {
  readonly #deps: PeerOffersDeps
  readonly #now: () => number
  readonly #answerMs: number
  readonly #faults: PathFaults
  readonly #pool: SignaturePool
  readonly #searches = new SearchLimit()
  readonly #vouching = new CpuBudget(VOUCHING_SHARE)
  /** The stranger's offer that was accepted for each hash part. The search for its NAR may be too narrow to find it again. */
  readonly #answeredBy = new BoundedMap<string, Candidate>(ANSWERED_MAX)
  readonly #judging = new Turns()

  constructor(deps: PeerOffersDeps) {
    this.#deps = deps
    this.#pool = new SignaturePool(deps.trust)
    this.#now = deps.now ?? (() => performance.now())
    this.#faults = new PathFaults(deps.onFault, this.#now, deps.log)
    this.#answerMs = deps.answerMs ?? ANSWER_MS_MAX
  }

  /**
   * Resolves if some publisher in the network offers this closure with every path trusted. Needed when an artifact is
   * requested by name, since only a CID authenticates its content. Returns the blobs of the signatures that it relied on, which the CID does not cover.
   * Other publishers can only add signatures. Anyone can copy a record, so errors and advice concern the chosen one alone.
   * @throws {AgentError} `not-allowed` (untrusted), `corrupt` (forged) or `not-found`
   */
  async vouch(
    { peerId, name, body, network }: Candidate,
    signal: AbortSignal,
    { byHash = false }: Choice = {},
  ): Promise<NixArtifactBody['signatures'][]> {
    const chosen = asChosen({ peerId, name, body, network })
    const refusals: string[] = []
    const signatures: NixArtifactBody['signatures'][] = []
    // Signatures from earlier requests would be missing from the result, and so from a pin.
    const evidence = { proven: new Set<string>(), pool: new SignaturePool(this.#deps.trust, this.#pool) }
    const asJudged = (entry: PublishedPath) => (entry.path === body.root && !byHash ? asNamed(entry) : entry)
    let refused: Fault | undefined
    for await (const [candidate, closure] of this.#copiesOf(chosen, refusals, signal)) {
      // The record that the user chose may be a copy of an honest one, with another root.
      if (closure.root !== body.root)
        throw new AgentError('corrupt', `${body.root} is refused: ${OTHER_ROOT}`, {
          next: '`agent search` shows who publishes it. Name the publisher, as in `PUBLISHER/NAME`.',
        })
      const fault = await this.#faultIn(candidate, closure.paths().map(asJudged), evidence, signal)
      const root = fault && closure.byHashPart(hashPartOf(body.root))
      const verdict = root && this.#verdictOn(asJudged(root), network)
      // Too few signatures still count towards the next publisher's.
      if (!verdict || verdict.ok || verdict.counted) signatures.push(candidate.body.signatures)
      if (!fault) return signatures
      if (candidate !== chosen) continue
      this.#faults.report(providerOf(chosen), fault, refusals)
      refused = fault
    }
    const code = refused === undefined ? 'not-found' : refused.code === 'untrusted' ? 'not-allowed' : 'corrupt'
    throw new AgentError(code, `${body.root} is refused: ${refusals.join('; ')}`, {
      ...(refused?.next && { next: refused.next }),
    })
  }

  /** The chosen record's closure, and then those of other records of its CID as they arrive: some may name signatures that never do. */
  async *#copiesOf(chosen: Candidate, refusals: string[], signal: AbortSignal) {
    const { peerId, name, body, network } = chosen
    const cid = body.cid.toString()
    const isMeant = (claim: Claim) => claim.network === network && claim.cid === cid
    const others = this.#ranked(hashPartOf(body.root), sideOf(network), { isMeant }).filter(
      (one) => one.peerId !== peerId || one.name !== name,
    )
    const first = await this.#load(chosen, others, signal, refusals)
    signal.throwIfAborted()
    if (first) yield [chosen, first] as const
    const deadline = withTimeout(network === OPEN_NETWORK_ID ? COPIES_MS_MAX : MEMBER_MS_MAX, signal)
    const load = async (one: Candidate) => [one, await this.#load(one, [chosen, ...others], deadline, [])] as const
    const loading = new Map(others.map((one) => [one, load(one)]))
    while (loading.size > 0) {
      const [candidate, closure] = await Promise.race(loading.values())
      signal.throwIfAborted()
      loading.delete(candidate)
      if (closure) yield [candidate, closure] as const
    }
  }

  /** The trusted key that has signed the artifact's root, or why the artifact would be refused by name. Neither on timeout. */
  async inspect(candidate: Candidate): Promise<{ signedBy?: string; member?: string; refused?: string }> {
    const { root } = candidate.body
    const closure = await this.#load(asChosen(candidate), [], AbortSignal.timeout(SHOWN_MS_MAX), [])
    if (closure === undefined) return {}
    const entry = closure.byHashPart(hashPartOf(root))
    if (closure.root !== root || entry?.path !== root) return { refused: OTHER_ROOT }
    const verdict = this.#verdictOn(asNamed(entry), candidate.network)
    if (!verdict.ok) return { refused: verdict.reason }
    return verdict.by === 'signature'
      ? { signedBy: verdict.keyName, ...(verdict.member && { member: verdict.member }) }
      : {}
  }

  /** The networks on one side in which a path is offered, starting with `first` if it is on that side. */
  places(hashPart: string, side: Side, first: string | undefined): Place[] {
    const answered = side === 'open' ? this.#answeredBy.get(hashPart) : undefined
    const candidates = [...(answered ? [answered] : []), ...this.#search(hashPart, side)]
    const holders = this.#holders(hashPart, side)
    const others = [...candidates, ...holders].map(({ network }) => network)
    const networks = new Set(first !== undefined && sideOf(first) === side ? [first, ...others] : others)
    return Array.from(networks, (network) => ({
      network,
      candidates: candidates.filter((one) => one.network === network),
      holders: holders.filter((one) => one.network === network),
    }))
  }

  /** Peers to try within one network, each once: the `first`, publishers and peers whose stores have the path, by rank, then other holders of the artifacts. */
  async *peersAt(
    { network, candidates, holders }: Place,
    signal: AbortSignal,
    first: readonly string[] = [],
  ): AsyncGenerator<string> {
    const { sources, ranked } = this.#deps
    const claimed = [...candidates, ...holders].map(({ peerId }) => peerId)
    const seen = new Set([...first, ...ranked(network, claimed)])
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

  /** Starts the lookup of one path, which may wait `leftMs` for members and strangers together. */
  begin(leftMs = this.#answerMs): Lookup {
    return {
      refusals: [],
      undersigned: [],
      strangers: new JudgingLimit(),
      leftMs,
      awaited: new Set(),
      silent: new Set(),
    }
  }

  /** Ends a lookup that found no signed offer. */
  giveUp({ undersigned, refusals }: Lookup): void {
    for (const [provider, fault] of undersigned) this.#faults.report(provider, fault, refusals)
  }

  /** Tries the closures that are in memory, and then asks peers. */
  async find(side: Side, hashPart: string, lookup: Lookup, signal: AbortSignal): Promise<Offer | undefined> {
    const candidates: Candidate[] = []
    for (const candidate of this.#search(hashPart, side)) {
      const closure = this.#deps.closures.peek(candidate.body)
      if (!closure) {
        candidates.push(candidate)
        if (side === 'closed') lookup.awaited.add(candidate)
        continue
      }
      const offer = this.#judgeClosure(candidate, closure, hashPart, lookup)
      if (offer) return offer
    }
    // The question would tell strangers what is being installed.
    const holders = side === 'open' && hasMemberOffer(lookup) ? [] : this.#holders(hashPart, side)
    if (candidates.length + holders.length === 0) return undefined
    for (const holder of holders) lookup.silent.add(holder)
    const startedMs = performance.now()
    const offer = await this.#findSlowly({ side, candidates, holders }, hashPart, lookup, signal)
    lookup.leftMs = Math.max(0, Math.ceil(lookup.leftMs - (performance.now() - startedMs)))
    return offer
  }

  /** Queries all responsive candidates in parallel and takes the first acceptable answer. */
  async #findSlowly(
    { side, candidates, holders }: Omit<Place, 'network'> & { side: Side },
    hashPart: string,
    lookup: Lookup,
    signal: AbortSignal,
  ): Promise<Offer | undefined> {
    const deadline = withTimeout(lookup.leftMs, signal)
    const ask = (candidate: Candidate) => this.#ask(candidate, candidates, hashPart, lookup, deadline)
    const { closures } = this.#deps
    const responsive = candidates.filter((candidate) => closures.delayMs(candidate) < this.#answerMs)
    const worthIt = side === 'open' ? this.#searches.take(responsive, (one) => closures.delayMs(one) > 0) : responsive
    const judge = (provider: Provider, entry: PublishedPath) => this.#judge(provider, entry, lookup)
    const { stores } = this.#deps
    const ofStores = stores?.find(holders, hashPart, judge, deadline, (holder) => lookup.silent.delete(holder))
    const asked = [...worthIt.map(ask), ...(ofStores ? [ofStores] : [])]
    const offer = await Promise.any(asked).catch(() => undefined)
    signal.throwIfAborted()
    return offer
  }

  /**
   * Waits for the manifests and store metadata that connected members have yet to deliver. On a slow link they queue behind NARs, and a miss would make Nix
   * build the path or fail. It waits in rounds, to notice when a member disconnects.
   */
  async awaitMembers(hashPart: string, lookup: Lookup, signal: AbortSignal): Promise<Offer | undefined> {
    const untilMs = this.#now() + MEMBER_MS_MAX
    const queries = this.#askStoresAgain(hashPart, lookup, signal)
    const isConnected = ({ peerId }: Candidate | Holder) => this.#deps.isConnected(peerId)
    while (this.#now() < untilMs && !hasMemberOffer(lookup)) {
      const awaited = [...lookup.awaited].filter(isConnected)
      const pending = queries.filter(({ holder }) => lookup.silent.has(holder) && isConnected(holder))
      if (awaited.length + pending.length === 0) break
      const round = withTimeout(this.#answerMs, signal)
      const asked = [
        ...awaited.map((candidate) => this.#ask(candidate, awaited, hashPart, lookup, round)),
        ...pending.map(async ({ holder, answer }) => {
          const offer = await untilAborted(answer, round)
          lookup.silent.delete(holder)
          if (!offer) throw new AgentError('not-found', 'not from this one')
          return offer
        }),
      ]
      const offer = await Promise.any(asked).catch(() => undefined)
      signal.throwIfAborted()
      if (offer) return offer
    }
    return undefined
  }

  /** These queries outlast the rounds: a repeated one would queue anew. */
  #askStoresAgain(hashPart: string, lookup: Lookup, signal: AbortSignal) {
    const { stores } = this.#deps
    if (stores === undefined || hasMemberOffer(lookup)) return []
    const judge = (provider: Provider, entry: PublishedPath) => this.#judge(provider, entry, lookup)
    return [...lookup.silent]
      .filter((holder) => stores.mayAwait(holder))
      .slice(0, CANDIDATES_MAX)
      .map((holder) => ({ holder, answer: stores.askPatiently(holder, hashPart, judge, signal) }))
  }

  /** Rejects on a miss, so that Promise.any waits for the others. */
  async #ask(
    candidate: Candidate,
    others: readonly Candidate[],
    hashPart: string,
    lookup: Lookup,
    deadline: AbortSignal,
  ): Promise<Offer> {
    const wasLoaded = this.#deps.closures.peek(candidate.body) !== undefined
    const closure = await this.#load(candidate, others, deadline, lookup.refusals)
    // Hundreds of lookups may have waited for it.
    if (closure && !wasLoaded && candidate.network === OPEN_NETWORK_ID) await this.#judging.take(() => nextTurn())
    if (closure || !deadline.aborted) lookup.awaited.delete(candidate)
    const offer = closure && this.#judgeClosure(candidate, closure, hashPart, lookup)
    if (!offer) throw new AgentError('not-found', 'not from this one')
    return offer
  }

  async #load(
    candidate: Candidate,
    others: readonly Candidate[],
    signal: AbortSignal,
    refusals: string[],
  ): Promise<PublishedClosure | undefined> {
    const { peerId, body, network } = candidate
    const same = others.filter((other) => other.network === network && other.body.cid.equals(body.cid))
    const isTrusted = (source: string) => source === peerId && candidate.tier !== undefined
    const sources = (loading: AbortSignal) =>
      Object.assign(
        this.peersAt({ network, candidates: [candidate, ...same], holders: [] }, loading, [peerId].filter(isTrusted)),
        { isTrusted },
      )
    try {
      return await this.#deps.closures.load({ ...candidate, sources }, signal)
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

  #judgeClosure(candidate: Candidate, closure: PublishedClosure, hashPart: string, lookup: Lookup): Offer | undefined {
    const { unsigned } = lookup
    const offer = this.#judge(providerOf(candidate), closure.byHashPart(hashPart), lookup)
    if (candidate.network === OPEN_NETWORK_ID && (offer || lookup.unsigned !== unsigned))
      this.#answeredBy.set(hashPart, candidate)
    return offer
  }

  /** Accepts a provider's metadata, if trusted keys have signed it. */
  #judge(provider: Provider, offer: PublishedPath | undefined, lookup: Lookup): Offer | undefined {
    // Short prefixes give false positives, and a peer may use a different store directory.
    if (!offer?.path.startsWith(`${this.#deps.store.directory}/`)) return undefined
    const entry = provider.network === OPEN_NETWORK_ID ? lookup.strangers.take(offer) : offer
    if (!entry) {
      const fault: Fault = {
        path: offer.path,
        code: 'malformed',
        reason: TOO_LARGE,
        next: undefined,
      }
      this.#faults.report(provider, fault, lookup.refusals)
      return undefined
    }
    const { forNix } = this.#deps
    const verdict = this.#pool.judge(entry, provider.network, forNix.signersIn(provider.network))
    if (!verdict.ok) {
      const fault = this.#faultOf(forNix, provider, entry, verdict)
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
    const passed = this.#passedOn({ ...entry, signatures: verdict.signatures }, provider.network)
    return { entry: { ...passed, ca: verdict.ca }, network: provider.network }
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

  /** The first reason to distrust a closure. `proven` collects the paths that need no signature, for other records of the same manifest. */
  async #faultIn(
    candidate: Candidate,
    paths: Iterable<PublishedPath>,
    { proven, pool }: { proven: Set<string>; pool: SignaturePool },
    signal: AbortSignal,
  ): Promise<Fault | undefined> {
    let [sinceMs, sinceCpuMs] = [performance.now(), cpuMs()]
    let fault: Fault | undefined
    for (const entry of paths) {
      if (performance.now() - sinceMs > JUDGING_MS_MAX) {
        const budget = candidate.network === OPEN_NETWORK_ID ? this.#vouching : undefined
        budget?.charge(cpuMs() - sinceCpuMs)
        await untilAborted(budget?.waitMs ? delay(budget.waitMs) : nextTurn(), signal)
        sinceMs = performance.now()
        sinceCpuMs = cpuMs()
      }
      // False signatures would not end the walk here, so they are not checked.
      if (
        proven.has(entry.path) ||
        (entry.ca !== undefined && !isTooLarge(entry) && this.#deps.trust.judge(entry, []).ok)
      ) {
        proven.add(entry.path)
        continue
      }
      const verdict = this.#verdictOn(entry, candidate.network, pool)
      if (verdict.ok) continue
      fault ??= this.#faultOf(this.#deps, providerOf(candidate), entry, verdict)
      // Otherwise keep collecting signatures, which the next publisher may complete.
      if (!verdict.counted) break
    }
    return fault
  }

  #faultOf(judge: Pick<PeerOffersDeps, 'signersIn'>, ...[provider, entry, verdict]: Parameters<typeof faultOf>): Fault {
    const isResolved = this.#pool.watch(entry, provider.network, () => judge.signersIn(provider.network))
    const needsAnother = verdict.counted !== undefined && this.#deps.trust.has(provider.signer)
    const next = 'Another builder that you trust has to publish it too: see `agent search nix` and `agent trust ls`.'
    const fault = faultOf(provider, entry, verdict)
    const advice = fault.next && (this.#deps.forNix.adviceOn(provider) ?? fault.next)
    return { ...fault, next: needsAnother ? next : advice, isResolved }
  }

  #verdictOn(entry: PublishedPath, network: string, pool = this.#pool) {
    return pool.judge(entry, network, this.#deps.signersIn(network))
  }

  #search(hashPart: string, side: Side): Candidate[] {
    const search = (rowsMax?: number) => this.#ranked(hashPart, side, { rowsMax })
    return side === 'open' ? this.#searches.read(search) : search()
  }

  /** The most promising candidates first: already decoded, or built with a trusted key. Decoys claim that too, so publishers take turns, in which known ones come first and refused offers last. */
  #ranked(
    hashPart: string,
    side: Side,
    { isMeant = (claim) => this.#deps.mayAsk(claim), rowsMax }: Search = {},
  ): Candidate[] {
    const rank = ({ body }: Candidate) =>
      this.#deps.closures.peek(body) ? 0 : this.#deps.trust.has(body.signer) ? 1 : 2
    const isRefused = (candidate: Candidate) => Number(this.#faults.has(providerOf(candidate)))
    const counts = new Map<string, number>()
    const mayHavePath = ({ body }: Candidate) => {
      const closure = this.#deps.closures.peek(body)
      return closure === undefined || closure.byHashPart(hashPart) !== undefined
    }
    const meant = this.#deps.candidates(hashPart, side, isMeant, rowsMax).filter(mayHavePath)
    return [...Map.groupBy(meant, ({ peerId }) => peerId).values()]
      .flatMap((offers) =>
        offers
          .sort((one, other) => isRefused(one) - isRefused(other) || rank(one) - rank(other))
          .map((candidate, nth) => ({
            candidate,
            nth,
            tier: candidate.tier ?? 0,
            rank: rank(candidate),
            refused: isRefused(candidate),
          })),
      )
      .sort(
        (one, other) =>
          one.nth - other.nth || other.tier - one.tier || one.refused - other.refused || one.rank - other.rank,
      )
      .map(({ candidate }) => candidate)
      .filter(({ network }) => {
        const count = (counts.get(network) ?? 0) + 1
        counts.set(network, count)
        return count <= CANDIDATES_MAX
      })
  }

  #holders(hashPart: string, side: Side): readonly Holder[] {
    return this.#deps.stores?.holders(hashPart, side) ?? []
  }
}

function hasMemberOffer({ unsigned }: Lookup): boolean {
  return unsigned !== undefined && unsigned.network !== OPEN_NETWORK_ID
}

/** Anyone can give a name to a content-addressed path, so its address is no reason to trust the root that a name leads to. */
function asNamed(root: PublishedPath): PublishedPath {
  return { ...root, ca: undefined }
}

/** A stranger that the user has named ranks like one that was of use. */
function asChosen(candidate: Candidate): Candidate {
  return candidate.network === OPEN_NETWORK_ID ? { ...candidate, tier: 1 } : candidate
}
