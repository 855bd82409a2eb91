/**
 * Deduplicates upstream fetches within a network. Before fetching a blob, this node asks its connected members, and gets it from one that
 * has it or is fetching it. Simultaneous claims are resolved in an order that all agree on. Wire format: protocols/upstream/spec.md.
 *
 * This is best effort. A silent, failing or lying member causes an occasional bounded wait, after which this node fetches the blob itself.
 *
 * Known gap: members learn the hash of each blob that this node is about to fetch, also from a cache with a login.
 */

import { createHash } from 'node:crypto'
import type { Stream } from '@libp2p/interface'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import {
  answerUpstream,
  askUpstream,
  UPSTREAM_PROTOCOL,
  type UpstreamRequest,
  type UpstreamState,
} from '../../../../protocols/upstream/exchange.ts'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { publisherOf } from '../../credentials/keys/peer-id.ts'
import { exchange } from '../../mesh/requests.ts'
import type { Streams } from '../../mesh/streams.ts'
import type { BlobFetcher, FetchOptions } from '../content.ts'

/** Members asked per blob; more make a hit more likely. */
const ASKED_MAX = 16
/** A healthy member responds within a round trip, but one in the middle of a build can take longer than a dial. */
const CLAIM_MS = 1_500
/** Fetching a large blob twice costs more than waiting for a busy member, so the timeout grows with size, up to a cap. */
const CLAIM_BYTES_PER_MS = 10_000
const CLAIM_MS_MAX = 5_000
/** After this many consecutive timeouts, or one broken promise, a member is skipped for a while. */
const SILENT_MAX = 3
const SHUNNED_MS = 30_000
/** One that has wasted time is skipped for this many times as long, up to a limit. */
const SHUNNED_FACTOR = 20
const SHUNNED_MS_MAX = 3_600_000
const SHUNNED_MAX = 1_000
/** How long a claim answered with `free` is remembered. */
const CLAIMED_MS = 1_000
const CLAIMED_MAX = 10_000
/** A peer waiting for this node gets a response within this time, and may ask again. */
const AWAIT_MS_MAX = 20_000
/** How long to wait for other members' fetches of a blob, plus an allowance for size. */
const PATIENCE_MS = 10_000
const PATIENCE_BYTES_PER_MS = 500
/** The size may be false, and a member can answer `coming` for ever. */
const PATIENCE_MS_MAX = 10 * 60_000
/** After this many rounds, this node fetches regardless. */
const ROUNDS_MAX = 5
/** Per member: Nix takes a few NARs at a time, and each may be waited for. */
const STREAMS_MAX = 64

export type SharedFetchesInit = {
  self: string
  /** Whether this node has the blob and serves it in this network. */
  gives: (digest: Digest, network: string) => boolean
  /** Whether the peer is authorised to fetch the blob in this network (hex id). */
  mayFetch: (peerId: string, network: string, digest: Digest) => boolean
  fetcher: Pick<BlobFetcher, 'fetch'>
  log: Log
  claimMs?: number
}

/** The peer to fetch from, and whether it has the whole blob. Without a peer, this node holds the claim until disposal. */
export type Claim = { readonly peerId: string | undefined; readonly isHere: boolean } & Disposable

type Terms = Pick<FetchOptions, 'network' | 'signal' | 'isPrivate'> & { sizeBytes: number }

type Claimant = { peerId: string; isHere: boolean }

/** A fetch by this node; `free` holds the peers that agreed to its claim. */
type Own = { isClaiming: boolean; free: Set<string>; ended: Promise<void>; end: () => void }

export class SharedFetches implements AsyncDisposable {
  readonly #init: SharedFetchesInit
  readonly #scopes = new Map<string, Streams>()
  /** Both maps are keyed by network and digest. */
  readonly #own = new Map<string, Own>()
  readonly #claimedBy = new Map<string, { peerId: string; untilMs: number }>()
  readonly #shunned = new Map<string, number>()
  /** Consecutive timeouts per member. */
  readonly #silent = new Map<string, number>()
  readonly #stopping = new AbortController()

  constructor(init: SharedFetchesInit) {
    this.#init = init
  }

  /** Asks and answers in a network until disposed. */
  async serve(network: string, scope: Streams): Promise<AsyncDisposable> {
    this.#scopes.set(network, scope)
    const handler = (stream: Stream, peerId: string) => this.#answer(stream, peerId, network)
    await scope.handle(UPSTREAM_PROTOCOL, handler, { maxInboundStreams: STREAMS_MAX })
    return {
      [Symbol.asyncDispose]: async () => {
        this.#scopes.delete(network)
        await scope.unhandle(UPSTREAM_PROTOCOL)
      },
    }
  }

  /**
   * Resolves when the blob is here: from a member that had or fetched it, or by `fetch`. If that fails, any member will do, however slow.
   *
   * @throws what `fetch` throws
   */
  async once(digest: Digest, terms: Terms, fetch: () => Promise<void>): Promise<void> {
    const scope = this.#scopes.get(terms.network)
    if (scope === undefined) return await fetch()
    try {
      await this.#once(digest, terms, scope, fetch)
    } catch (error) {
      if (terms.signal.aborted || (error instanceof AgentError && error.code !== 'failed')) throw error
      await this.#init.fetcher.fetch(digest, { ...terms, sources: scope.connected(), evenIfHere: true }).catch(() => {
        throw error
      })
    }
  }

  async #once(digest: Digest, terms: Terms, scope: Streams, fetch: () => Promise<void>): Promise<void> {
    const { network, signal } = terms
    const key = `${network} ${digest}`
    const patience = withTimeout(
      Math.min(PATIENCE_MS_MAX, PATIENCE_MS + Math.ceil(terms.sizeBytes / PATIENCE_BYTES_PER_MS)),
    )
    const sinceMs = performance.now()
    for (let round = 0; round < ROUNDS_MAX && !patience.aborted; round++) {
      const own = ownFetch()
      // Upstreams already merges fetches of the same blob and network.
      this.#own.set(key, own)
      try {
        const other = this.#claimant(key) ?? (await this.#claim(digest, scope, own, signal))
        if (other === undefined) {
          own.isClaiming = false
          return await fetch()
        }
        this.#own.delete(key)
        if (await this.#take(digest, { ...terms, patience }, scope, other.peerId)) return
        // An honest member gives up too, when its own claim loses, but it does so soon.
        const wastedMs = performance.now() - sinceMs
        if (wastedMs > 2 * (this.#init.claimMs ?? CLAIM_MS)) this.distrust(other.peerId, wastedMs)
      } finally {
        this.#own.delete(key)
        own.end()
      }
      signal.throwIfAborted()
    }
    await fetch()
  }

  /** For callers that can stream a blob from a member still receiving it. Only one claim per blob and network exists at a time. */
  async claim(digest: Digest, sizeBytes: number, network: string, signal: AbortSignal): Promise<Claim> {
    const scope = this.#scopes.get(network)
    const nothing = { peerId: undefined, isHere: false }
    if (scope === undefined) return { ...nothing, [Symbol.dispose]: () => undefined }
    const key = `${network} ${digest}`
    const own = ownFetch()
    const release = () => {
      if (this.#own.get(key) === own) this.#own.delete(key)
      own.end()
    }
    this.#own.set(key, own)
    try {
      const patienceMs = Math.min(CLAIM_MS_MAX, CLAIM_MS + Math.ceil(sizeBytes / CLAIM_BYTES_PER_MS))
      const other = this.#claimant(key) ?? (await this.#claim(digest, scope, own, signal, patienceMs))
      own.isClaiming = false
      if (other === undefined) return { ...nothing, [Symbol.dispose]: release }
      release()
      return { ...other, [Symbol.dispose]: () => undefined }
    } catch (error) {
      release()
      throw error
    }
  }

  /** A member that has the whole blob, even one that is skipped otherwise. For when the upstream has failed. */
  async anyHolder(digest: Digest, network: string, signal: AbortSignal): Promise<string | undefined> {
    const scope = this.#scopes.get(network)
    if (scope === undefined) return undefined
    const limited = withTimeout(this.#init.claimMs ?? CLAIM_MS, signal)
    const ask = async (peerId: string) => {
      if ((await this.#ask(peerId, scope, { ask: 'claim', digest: fromHex(digest) }, limited)) === 'here') return peerId
      throw new AgentError('not-found', 'the member does not have the blob')
    }
    return await Promise.any(scope.connected().slice(0, ASKED_MAX).map(ask)).catch(() => undefined)
  }

  /** Skips a member that broke its promise after this node had waited for `wastedMs`. */
  distrust(peerId: string, wastedMs = 0): void {
    this.#silent.delete(peerId)
    if (this.#shunned.size >= SHUNNED_MAX) this.#shunned.clear()
    const untilMs = performance.now() + Math.min(Math.max(SHUNNED_MS, wastedMs * SHUNNED_FACTOR), SHUNNED_MS_MAX)
    this.#shunned.set(peerId, Math.max(untilMs, this.#shunned.get(peerId) ?? 0))
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
  }

  /** The member that has or is fetching the blob; undefined if this node should fetch it. */
  async #claim(
    digest: Digest,
    scope: Streams,
    own: Own,
    signal: AbortSignal,
    patienceMs = CLAIM_MS,
  ): Promise<Claimant | undefined> {
    const members = scope.connected().filter((peerId) => !this.#isShunned(peerId))
    const limited = withTimeout(this.#init.claimMs ?? patienceMs, signal)
    const coming: string[] = []
    const ask = async (peerId: string): Promise<string> => {
      const asked = this.#ask(peerId, scope, { ask: 'claim', digest: fromHex(digest) }, limited)
      const state = await asked.catch((error: unknown) => {
        if (!signal.aborted) this.#noteSilence(peerId)
        this.#init.log.debug({ peerId, digest, reason: reasonOf(error) }, 'upstream.claim_failed')
        throw error
      })
      this.#silent.delete(peerId)
      if (state === 'here') return peerId
      if (state === 'coming') coming.push(peerId)
      else own.free.add(peerId)
      throw new AgentError('not-found', 'the member does not have the blob')
    }
    const holder = await Promise.any(members.slice(0, ASKED_MAX).map(ask)).catch(() => undefined)
    signal.throwIfAborted()
    // Simultaneous claimants all wait for the first in the agreed order.
    if (holder !== undefined) return { peerId: holder, isHere: true }
    const [first] = coming.sort((one, other) => (isBefore(digest, one, other) ? -1 : 1))
    return first === undefined ? undefined : { peerId: first, isHere: false }
  }

  /** Waits until the member has the blob, then fetches it from there. False on failure. */
  async #take(
    digest: Digest,
    { patience, ...terms }: Terms & { patience: AbortSignal },
    scope: Streams,
    peerId: string,
  ): Promise<boolean> {
    const { signal } = terms
    const limited = AbortSignal.any([signal, patience])
    try {
      let state: UpstreamState = 'coming'
      while (state === 'coming')
        state = await this.#ask(peerId, scope, { ask: 'await', digest: fromHex(digest) }, limited)
      // The member gave up, so the next claim wins.
      if (state === 'free') return false
      // A private copy may have arrived meanwhile.
      await this.#init.fetcher.fetch(digest, { ...terms, sources: [peerId], signal: limited, evenIfHere: true })
      return true
    } catch (error) {
      signal.throwIfAborted()
      this.distrust(peerId)
      this.#init.log.debug({ peerId, digest, reason: reasonOf(error) }, 'upstream.shared_fetch_failed')
      return false
    }
  }

  async #ask(peerId: string, scope: Streams, request: UpstreamRequest, signal: AbortSignal): Promise<UpstreamState> {
    let frames: Frames | undefined
    try {
      frames = new Frames(await scope.openStream(peerId, UPSTREAM_PROTOCOL, signal))
      const state = await askUpstream(frames, request, signal)
      void frames.close(signal).catch(() => undefined)
      return state
    } catch (error) {
      frames?.abort(error as Error)
      throw error
    }
  }

  async #answer(stream: Stream, peerId: string, network: string): Promise<void> {
    const { signal } = this.#stopping
    const stateFor = (request: UpstreamRequest) => this.#stateFor(request, peerId, network)
    await exchange(stream, signal, (frames) => answerUpstream(frames, stateFor, signal))
  }

  async #stateFor({ ask, digest: bytes }: UpstreamRequest, peerId: string, network: string): Promise<UpstreamState> {
    const digest = hexOf(bytes)
    const { gives, mayFetch, self } = this.#init
    if (!mayFetch(peerId, network, digest)) return 'free'
    if (gives(digest, network)) return 'here'
    const key = `${network} ${digest}`
    const own = this.#own.get(key)
    if (ask === 'await') {
      if (own === undefined) return 'free'
      await Promise.race([own.ended, elapsed(AWAIT_MS_MAX)])
      return gives(digest, network) ? 'here' : this.#own.has(key) ? 'coming' : 'free'
    }
    const isOurs = own !== undefined && (!own.isClaiming || own.free.has(peerId) || isBefore(digest, self, peerId))
    if (isOurs) return 'coming'
    this.#noteClaim(key, peerId)
    return 'free'
  }

  #noteClaim(key: string, peerId: string): void {
    if (this.#claimedBy.size >= CLAIMED_MAX) this.#claimedBy.clear()
    this.#claimedBy.set(key, { peerId, untilMs: performance.now() + CLAIMED_MS })
  }

  /** The peer whose claim was recently granted. */
  #claimant(key: string): Claimant | undefined {
    const claim = this.#claimedBy.get(key)
    this.#claimedBy.delete(key)
    const isGood = claim !== undefined && claim.untilMs > performance.now() && !this.#isShunned(claim.peerId)
    return isGood ? { peerId: claim.peerId, isHere: false } : undefined
  }

  #noteSilence(peerId: string): void {
    const count = (this.#silent.get(peerId) ?? 0) + 1
    if (this.#silent.size >= SHUNNED_MAX) this.#silent.clear()
    this.#silent.set(peerId, count)
    if (count >= SILENT_MAX) this.distrust(peerId)
  }

  #isShunned(peerId: string): boolean {
    return (this.#shunned.get(peerId) ?? 0) > performance.now()
  }
}

function ownFetch(): Own {
  const { promise, resolve } = Promise.withResolvers<void>()
  return { isClaiming: true, free: new Set(), ended: promise, end: resolve }
}

/** Whether `one` wins a simultaneous claim against `other`. */
function isBefore(digest: Digest, one: string, other: string): boolean {
  return Buffer.compare(rank(digest, one), rank(digest, other)) < 0
}

function rank(digest: Digest, peerId: string): Buffer {
  return createHash('sha256')
    .update(fromHex(digest))
    .update(publisherOf(peerId) ?? new Uint8Array())
    .digest()
}

function elapsed(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms).unref())
}
