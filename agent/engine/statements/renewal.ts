/**
 * Keeps this node's certificate from expiring, from start() until disposed. At half its lifetime, the node renews it itself if it can, or
 * else asks an issuer. It also serves renewals if it may issue, accepts certificates pushed by an issuer (new labels), and presents each
 * new certificate to connected members.
 *
 * Wire format: protocols/membership/spec.md, "Renewal". Members can renew only their own certificate, at a limited rate.
 */

import type { Stream } from '@libp2p/interface'
import { peerIdFromString } from '@libp2p/peer-id'
import { BoundedMap } from '../../../protocols/bounded-map.ts'
import { WireError } from '../../../protocols/error.ts'
import type { Frames } from '../../../protocols/frame.ts'
import { type Chain, isOutOfTime, type Refusal } from '../../../protocols/membership/certificate.ts'
import {
  answerRenewal,
  askRenewal,
  handOver,
  RENEWAL_PROTOCOL,
  SHORTENED_MS_MIN,
} from '../../../protocols/membership/renewal.ts'
import type { Revocations } from '../../../protocols/membership/revocation.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { withTimeout } from '../../base/abort.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { backoffMs } from '../../base/loop.ts'
import { type CertifiedNode, harmOf } from '../credentials/issuing/certificate-harm.ts'
import type { NetworkScope } from '../mesh/network-streams.ts'
import { askPeer, exchange } from '../mesh/requests.ts'

/** Fraction of the lifetime at which to renew. Issuers can then be offline for the remaining half. */
const RENEWED_AT = 0.5
/** Random extra fraction, so that a fleet that joined together does not renew together. */
const SPREAD = 0.05
/** Exponential backoff after failures, also capped at a share of the remaining lifetime. */
const RETRY_MS = 30_000
const RETRY_MS_MAX = 3_600_000
const RETRY_SHARE = 0.05
const RETRY_MS_MIN = 1_000
/** Members asked in one attempt, one after the other. */
const ASKED_MAX = 4
/** Per request. Signing takes a millisecond, but the issuer may have to be dialled. */
const ASK_MS_MAX = 15_000
/** Recheck the clock this often: timers are limited to 24 days, and laptops sleep. */
const LOOK_MS_MAX = 3_600_000
/** A member needs one renewal per half lifetime, or a few if replies are lost. */
const ANSWERS_MAX = 4
const ANSWERS_MS = 10 * 60_000
/** Members tracked for rate limiting; the least recent is evicted. */
const COUNTED_MAX = 1_024
/** Per member: one request, plus one that is closing. */
const STREAMS_MAX = 2
/** Concurrent hellos when presenting a new certificate; each takes a few milliseconds. */
const REFRESHED_AT_ONCE = 4

/** The part of Membership used here. */
type RenewedMembership = CertifiedNode & {
  readonly network: Uint8Array
  readonly revocations: Pick<Revocations, 'faultOf'>
  can(right: 'issue'): unknown
  fault(): Refusal | undefined
  /** Verifies and stores it; false if it is already current. @throws if it is invalid */
  takeChain(chain: Chain): boolean
  onChange(listener: (what: 'revocations' | 'policy' | 'certificate' | 'rights') => void): () => void
}

export type RenewalOptions = {
  membership: RenewedMembership
  scope: Pick<NetworkScope, 'onPeer' | 'connected' | 'openStream' | 'handle' | 'unhandle'>
  /** Issues the key's next certificate or returns a refusal code. Called only while this node may issue. */
  renew: (subject: Uint8Array) => Chain | string
  /** Peer ids of members that have the root key or a delegation to issue. */
  issuers: () => readonly string[]
  /** Repeats the hello with a connected peer (Gate.refresh). */
  refresh: (peerId: string, signal: AbortSignal) => Promise<unknown>
  log: Log
  now?: () => number
  /** From 0 to 1. */
  random?: () => number
}

export class Renewal implements AsyncDisposable {
  readonly #options: RenewalOptions
  readonly #log: Log
  readonly #now: () => number
  readonly #random: () => number
  readonly #stopping = new AbortController()
  readonly #work = new Set<Promise<void>>()
  readonly #unlisten: (() => void)[] = []
  /** Recent request times by peer id. */
  readonly #answers = new BoundedMap<string, number[]>(COUNTED_MAX)
  #timer: NodeJS.Timeout | undefined
  /** A pending retry, triggered by a member connecting. */
  #soon: NodeJS.Timeout | undefined
  #dueMs = 0
  #failures = 0
  #isRenewing = false

  private constructor(options: RenewalOptions) {
    this.#options = options
    this.#log = options.log
    this.#now = options.now ?? Date.now
    this.#random = options.random ?? Math.random
  }

  static async start(options: RenewalOptions): Promise<Renewal> {
    const renewal = new Renewal(options)
    const { scope, membership } = options
    await scope.handle(RENEWAL_PROTOCOL, (stream, peerId) => renewal.#answer(stream, peerId), {
      maxInboundStreams: STREAMS_MAX,
    })
    renewal.#unlisten.push(
      membership.onChange((what) => {
        if (what === 'certificate') renewal.#replaced()
        else if (renewal.#isStranded()) renewal.#plan()
      }),
      scope.onPeer(() => renewal.#met()),
    )
    renewal.#plan()
    return renewal
  }

  /** Pushes a certificate to a connected member; false if it already had it. @throws on refusal or stream failure */
  async push(peerId: string, chain: Chain, signal: AbortSignal): Promise<boolean> {
    return this.#with(peerId, signal, (frames, limited) => handOver(frames, chain, limited))
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new Error('the agent is stopping'))
    clearTimeout(this.#timer)
    clearTimeout(this.#soon)
    for (const unlisten of this.#unlisten) unlisten()
    await this.#options.scope.unhandle(RENEWAL_PROTOCOL)
    await Promise.all(this.#work)
  }

  /** After a start, and after each new certificate. */
  #plan(): void {
    const { chain } = this.#options.membership
    this.#failures = 0
    this.#dueMs = chain.statement.notAfter - lifetimeMsOf(chain) * (1 - RENEWED_AT - SPREAD * this.#random())
    if (this.#isStranded()) this.#dueMs = 0
    this.#look()
  }

  /** Whether this node must replace its certificate itself: it has ended with a delegate, or dates from when the clock was wrong. */
  #isStranded(): boolean {
    const { membership } = this.#options
    const { chain, revocations } = membership
    if (membership.can('issue') !== undefined && isOutOfTime(membership.fault())) return true
    return (
      revocations.faultOf({ key: chain.statement.subject, chain }) === 'issuer-revoked' &&
      membership.rootKey !== 'absent'
    )
  }

  #look(): void {
    clearTimeout(this.#timer)
    if (this.#stopping.signal.aborted) return
    const waitMs = this.#dueMs - this.#now()
    if (waitMs > 0 || this.#isRenewing) {
      this.#timer = setTimeout(() => this.#look(), Math.min(Math.max(waitMs, RETRY_MS_MIN), LOOK_MS_MAX)).unref()
      return
    }
    this.#isRenewing = true
    this.#begin(
      this.#renew().finally(() => {
        this.#isRenewing = false
        this.#look()
      }),
    )
  }

  /** Retries early if a member connects after a failed attempt. */
  #met(): void {
    if (this.#failures === 0 || this.#soon !== undefined) return
    this.#soon = setTimeout(() => {
      this.#soon = undefined
      this.#dueMs = Math.min(this.#dueMs, this.#now())
      this.#look()
    }, RETRY_MS_MIN).unref()
  }

  async #renew(): Promise<void> {
    const { membership } = this.#options
    const before = membership.chain
    const reasons: string[] = []
    try {
      if (this.#takeOwn(reasons)) return
      const asked = this.#candidates().slice(0, ASKED_MAX)
      // A node that was restored from a backup has forgotten its later issuers, and a clock may be slow. Rather than expire, it asks again and believes the answer.
      const isUrgent = before.statement.notAfter - this.#now() < SHORTENED_MS_MIN
      const firstRound = asked.length
      for (const [nth, peerId] of asked.entries()) {
        const isLastResort = nth >= firstRound
        try {
          const chain = await this.#with(peerId, this.#stopping.signal, askRenewal)
          const harm = harmOf(chain, membership, this.#now(), { isLastResort })
          if ((harm === 'dependent' || harm === 'postdated') && isUrgent && !isLastResort) asked.push(peerId)
          if (harm === undefined && this.#take(chain)) return
          reasons.push(`${peerId} returned an unusable certificate: ${harm ?? 'it does not expire later'}`)
        } catch (error) {
          if (this.#stopping.signal.aborted) return
          reasons.push(reasonOf(error))
        }
      }
    } finally {
      if (membership.chain === before) this.#missed(reasons)
      else
        this.#log.info({ notAfter: new Date(membership.chain.statement.notAfter).toISOString() }, 'certificate.renewed')
    }
  }

  #takeOwn(reasons: string[]): boolean {
    const { membership, renew } = this.#options
    if (membership.can('issue') === undefined) return false
    try {
      const own = renew(membership.chain.statement.subject)
      if (typeof own !== 'string') return this.#take(own)
      reasons.push(`this node: ${own}`)
    } catch (error) {
      // Such as a full disk. Renewal would be due again at every start, so the agent must not end here.
      reasons.push(`this node: ${reasonOf(error)}`)
    }
    return false
  }

  #missed(reasons: readonly string[]): void {
    if (this.#stopping.signal.aborted) return
    const { notAfter } = this.#options.membership.chain.statement
    const leftMs = notAfter - this.#now()
    const pauseMs = backoffMs({ firstMs: RETRY_MS, longestMs: RETRY_MS_MAX }, ++this.#failures)
    // An expired certificate cannot be renewed; the node needs a new token.
    const waitMs = leftMs > 0 ? Math.max(RETRY_MS_MIN, Math.min(pauseMs, leftMs * RETRY_SHARE)) : RETRY_MS_MAX
    this.#dueMs = this.#now() + waitMs * (0.75 + this.#random() / 2)
    this.#log.warn(
      { reasons, left: Math.round(leftMs / 1_000), retry: Math.round(waitMs / 1_000) },
      'certificate.renew_failed',
    )
  }

  /** In order of preference: connected issuers, other issuers, then connected members that might be issuers. */
  #candidates(): string[] {
    const connected = new Set(this.#options.scope.connected())
    const issuers = this.#shuffled(this.#options.issuers())
    const near = issuers.filter((peerId) => connected.has(peerId))
    const others = this.#shuffled([...connected].filter((peerId) => !issuers.includes(peerId)))
    const far = issuers.filter((peerId) => !connected.has(peerId))
    // Connected issuers may all refuse, so they must not take every attempt.
    return [...near.splice(0, ASKED_MAX - 1), ...far.splice(0, 1), ...near, ...far, ...others]
  }

  #shuffled(peerIds: readonly string[]): string[] {
    return peerIds
      .map((peerId) => ({ peerId, rank: this.#random() }))
      .sort((a, b) => a.rank - b.rank)
      .map(({ peerId }) => peerId)
  }

  /** Accepts a certificate only if it expires later than the current one, or that one has ended. */
  #take(chain: Chain): boolean {
    const { membership } = this.#options
    if (chain.statement.notAfter <= membership.chain.statement.notAfter && !this.#isStranded()) return false
    return membership.takeChain(chain)
  }

  /** Schedules the next renewal and presents the new certificate to connected members. */
  #replaced(): void {
    this.#plan()
    this.#begin(this.#show([...this.#options.scope.connected()]))
  }

  async #show(peerIds: string[]): Promise<void> {
    const showNext = async () => {
      for (let peerId = peerIds.pop(); peerId !== undefined; peerId = peerIds.pop()) {
        if (this.#stopping.signal.aborted) return
        try {
          await this.#options.refresh(peerId, this.#stopping.signal)
        } catch (error) {
          this.#log.debug({ peerId, reason: reasonOf(error) }, 'certificate.present_failed')
        }
      }
    }
    await Promise.all(Array.from({ length: REFRESHED_AT_ONCE }, showNext))
  }

  async #answer(stream: Stream, peerId: string): Promise<void> {
    const signal = withTimeout(ASK_MS_MAX, this.#stopping.signal)
    const renew = () => this.#given(peerId)
    const take = (chain: Chain) => this.#taken(peerId, chain)
    await exchange(stream, signal, (frames) => answerRenewal(frames, { renew, take }, signal))
  }

  /** Issues a certificate for the requester's own key only. */
  #given(peerId: string): Chain | string {
    if (this.#options.membership.can('issue') === undefined) return 'not-issuing'
    if (!this.#isAnswered(peerId)) return 'too-often'
    const given = this.#options.renew(keyOf(peerId))
    this.#log.info({ peerId, ...(typeof given === 'string' && { refused: given }) }, 'certificate.requested')
    return given
  }

  /** Accepts only a newer certificate for this node; an older one would revert later changes. */
  #taken(peerId: string, chain: Chain): boolean | string {
    const { membership } = this.#options
    // A rename's certificate comes with its statement, and again when the issuer confirms its delivery.
    if (sameBytes(chain.bytes, membership.chain.bytes)) return false
    if (!this.#isAnswered(peerId)) return 'too-often'
    const own = membership.chain.statement
    if (!sameBytes(chain.statement.network, membership.network)) return 'foreign'
    if (!sameBytes(chain.statement.subject, own.subject)) return 'not-yours'
    if (chain.statement.issued <= own.issued) return sameBytes(chain.statement.id, own.id) ? false : 'older'
    try {
      const taken = harmOf(chain, membership, this.#now()) ?? membership.takeChain(chain)
      // Nobody else can make a newer one of these, and a user may rename or label a member several times in a row.
      if (taken === true && chain.delegation === undefined) this.#answers.delete(peerId)
      return taken
    } catch (error) {
      if (!(error instanceof WireError)) throw error
      this.#log.debug({ peerId, reason: error.message }, 'certificate.refused')
      return 'not-good'
    }
  }

  #isAnswered(peerId: string): boolean {
    const now = performance.now()
    const recent = (this.#answers.get(peerId) ?? []).filter((at) => now - at < ANSWERS_MS)
    const isAnswered = recent.length < ANSWERS_MAX
    this.#answers.set(peerId, isAnswered ? [...recent, now] : recent)
    return isAnswered
  }

  async #with<T>(
    peerId: string,
    signal: AbortSignal,
    speak: (frames: Frames, signal: AbortSignal) => Promise<T>,
  ): Promise<T> {
    const limited = withTimeout(ASK_MS_MAX, signal)
    const request = { peerId, protocol: RENEWAL_PROTOCOL, signal: limited }
    return await askPeer(this.#options.scope, request, (frames) => speak(frames, limited))
  }

  /** Tracks work that disposal waits for. The promise must not reject. */
  #begin(work: Promise<void>): void {
    const settled = work.finally(() => this.#work.delete(settled))
    this.#work.add(settled)
  }
}

/** A delegate could postpone the renewal until the end, with ever shorter certificates. So only the root key can make one count as short. */
function lifetimeMsOf({ statement, delegation }: Chain): number {
  const statedMs = statement.notAfter - statement.notBefore
  if (delegation === undefined) return statedMs
  const allowedMs = Math.min(delegation.lifetimeMsMax, delegation.notAfter - delegation.notBefore)
  return Math.max(statedMs, Math.min(allowedMs, 2 * SHORTENED_MS_MIN))
}

/** A member's raw key. The gate admits only Ed25519 keys. */
function keyOf(peerId: string): Uint8Array {
  const peer = peerIdFromString(peerId)
  if (peer.type !== 'Ed25519') throw new TypeError(`${peerId} has no Ed25519 key`)
  return peer.publicKey.raw
}
