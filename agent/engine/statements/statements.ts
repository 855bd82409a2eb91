/**
 * Synchronises a network's revocations and policy with the other members, from start() until disposed.
 *
 * Members compare when they connect, before any other protocol of the network runs (`onCompared`), and again after a failure. New
 * statements are offered to all connected members as soon as the peers they revoke have been disconnected.
 *
 * Wire format and limits: protocols/membership/spec.md, "Statements". A protocol violation closes the stream, is logged at debug level, and
 * suspends comparisons with that member for a while. It is still answered, so that no mistaken blame can hold up a revocation.
 */

import { setTimeout as delay } from 'node:timers/promises'
import type { Stream } from '@libp2p/interface'
import { WireError } from '../../../protocols/error.ts'
import { hexOf } from '../../../protocols/hex.ts'
import type { Signed } from '../../../protocols/membership/certificate.ts'
import {
  answerStatements,
  isRevocation,
  kindOf,
  NAME_CHANGE,
  type Offer,
  type PolicyPosition,
  STATEMENTS_PROTOCOL,
  type Stated,
  StatementsAsker,
  statementPages,
} from '../../../protocols/membership/exchange.ts'
import type { Policy } from '../../../protocols/membership/policy.ts'
import { isEnding, type Revocation, type Revocations } from '../../../protocols/membership/revocation.ts'
import { stepTimeouts, withTimeout } from '../../base/abort.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { TimeSlice } from '../../base/slices.ts'
import { EarlyPolicyError } from '../credentials/policy/early-policy.ts'
import type { Direction } from '../mesh/host.ts'
import { BACKLOG_MS_MAX } from '../mesh/liveness.ts'
import type { NetworkScope } from '../mesh/network-streams.ts'
import { askPeer, exchange } from '../mesh/requests.ts'
import { type Compared, compareWith, RefusedStatements } from './comparison.ts'
import { EarlyPolicies } from './early-policies.ts'
import { OutOfSyncMembers } from './out-of-sync.ts'
import { type Cut, Stalls } from './stalls.ts'
import { type Held, StatementIndex } from './statement-index.ts'

/** Delays before retrying a comparison; the last repeats. The first is short for peers that are still joining. */
const RETRY_MS = [250, 1_000, 4_000, 15_000]
/** How long the dialled side waits for the dialler to compare before doing so itself. */
const PATIENCE_MS = 3_000
/** How long this node starts no comparison with a member after a protocol violation. */
const PAUSE_MS = 60_000
/** One probe in this many is a comparison, which repairs any loss but takes 4 KB. */
const COMPARING_PROBE = 10
/** Statements queued for one member. Beyond this, a comparison is cheaper for those of the busiest issuers. */
const NEWS_MAX = 256
/** A member that lacks this many is offered the root's latest revocations at once: comparisons go by id, so a delegate could bury its own. */
const FAR_BEHIND = 64
/** Concurrent outbound comparisons, each of which holds about two frames in memory. Offers do not count, because they must not wait. */
const DRIVEN_MAX = 16
/** A comparison stops counting after this time, so that slow members cannot block the rest. */
const DRIVEN_MS_MAX = 2_000
/** Concurrent inbound streams across all members, except each one's first: whoever can invite could fill any shared limit, and so stay unrevoked. */
const ANSWERED_MAX = 64
/** Per member: a comparison and an offer, plus one of each that is closing. */
const STREAMS_MAX = 4
/** Per reply. Replies come from memory, but offered statements are verified first, at 0.2 ms each. */
const WAIT_MS_MAX = 20_000
/** Per comparison. The next one continues where it stopped. */
const SESSION_MS_MAX = 120_000
/** Per comparison, counting pages of ids and of statements. */
const REQUESTS_MAX = 4_096

/** The part of Membership used here. */
export type StatementStore = {
  readonly revocations: Pick<Revocations, 'count' | 'since' | 'voidable'>
  readonly policy: Policy | undefined
  succession(): Policy[]
  /** False when it was known. @throws {WireError} */
  takeRevocation(bytes: Uint8Array): boolean
  /** False when it is not newer. @throws {WireError} */
  takePolicy(bytes: Uint8Array): boolean
  isEarly(policy: Signed): boolean
  onChange(listener: () => void): () => void
}

export type StatementsOptions = {
  membership: StatementStore
  scope: Pick<NetworkScope, 'onPeer' | 'onPeerGone' | 'connected' | 'openStream' | 'handle' | 'unhandle'>
  /** Disconnects revoked members (Gate.recheck). Called before a new revocation is forwarded. */
  recheck: () => unknown
  cut: Cut
  log: Log
  /** A monotonic clock in milliseconds, for OutOfSyncMembers. */
  now?: () => number
}

type News = Stated & { readonly issuer: string; readonly isLabels: boolean }

type Peer = {
  readonly direction: Direction
  /** Per peer, or a false answer would keep this node from asking honest members for the same id. */
  refused: RefusedStatements
  isCompared: boolean
  isComparing: boolean
  /** Resolves to whether the member took the offer that is under way. */
  offering: Promise<boolean> | undefined
  /** To be offered next. */
  news: News[]
  /** By id. */
  policies: Set<string>
  failures: number
  probes: number
  /** How many statements it has lacked in comparisons. */
  lacked: number
  timer: NodeJS.Timeout | undefined
}

type Listener = (peerId: string, direction: Direction) => void

export class Statements implements AsyncDisposable {
  readonly outOfSync: OutOfSyncMembers
  readonly earlyPolicies = new EarlyPolicies(
    (policy) => this.#membership.isEarly(policy),
    (peerId) => this.#enqueue(peerId),
  )
  readonly #membership: StatementStore
  readonly #scope: StatementsOptions['scope']
  readonly #recheck: () => unknown
  readonly #stalls: Stalls
  readonly #log: Log
  readonly #index = new StatementIndex()
  readonly #slice = new TimeSlice()
  readonly #peers = new Map<string, Peer>()
  /** Comparisons waiting for a free slot. */
  readonly #queue = new Set<string>()
  readonly #paused = new Map<string, number>()
  readonly #listeners = new Set<Listener>()
  readonly #work = new Set<Promise<unknown>>()
  readonly #stopping = new AbortController()
  readonly #unlisten: (() => void)[] = []
  /** The sender of each statement that has not been forwarded yet. */
  readonly #sources = new Map<Uint8Array, string>()
  /** The policies when news was last forwarded, newest first. */
  #succession: Policy[]
  readonly #driven = new Set<Peer>()
  /** The member behind each inbound stream. */
  readonly #answering = new Map<Stream, string>()
  #isSpreadDue = false
  /** Whether a statement was refused for lack of room since the root last voided any. */
  #hasRefused = false
  /** How many of the store's revocations are in the index. */
  #indexed = 0

  private constructor({ membership, scope, recheck, cut, log, now }: StatementsOptions) {
    this.#membership = membership
    this.#scope = scope
    this.#recheck = recheck
    this.#stalls = new Stalls(cut)
    this.#log = log
    this.outOfSync = new OutOfSyncMembers(log, now)
    this.#indexNew()
    this.#succession = membership.succession()
  }

  static async start(options: StatementsOptions): Promise<Statements> {
    const statements = new Statements(options)
    const { scope, membership } = options
    await scope.handle(STATEMENTS_PROTOCOL, (stream, peerId) => statements.#answer(stream, peerId), {
      maxInboundStreams: STREAMS_MAX,
    })
    statements.#unlisten.push(
      membership.onChange(() => statements.#changed()),
      scope.onPeer((peerId, direction) => statements.#met(peerId, direction)),
      scope.onPeerGone((peerId) => statements.#gone(peerId)),
    )
    return statements
  }

  /**
   * Calls the listener each time a member has connected and compared statements, so that other protocols can start. Returns a function that
   * unsubscribes.
   */
  onCompared(listener: Listener): () => void {
    this.#listeners.add(listener)
    const present = [...this.#peers].filter(([, { isCompared }]) => isCompared)
    queueMicrotask(() => {
      for (const [peerId, peer] of present)
        if (this.#listeners.has(listener) && this.#peers.get(peerId) === peer) listener(peerId, peer.direction)
    })
    return () => void this.#listeners.delete(listener)
  }

  /** Whether statements have been compared since the member connected. */
  isCompared(peerId: string): boolean {
    return this.#peers.get(peerId)?.isCompared ?? false
  }

  /** Finds out whether statements still cross the connection, usually with an empty offer. */
  probe(peerId: string): void {
    const peer = this.#peers.get(peerId)
    // After a failure, another would only postpone the retry.
    if (peer === undefined || this.#stalls.has(peerId)) return
    if (++peer.probes % COMPARING_PROBE === 0) this.#enqueue(peerId)
    else this.#begin(this.#send(peerId, peer, { statements: [] }))
  }

  /** Forwards new statements now. Resolves to the connected members that have not acknowledged them within the time. */
  async unconfirmed(msMax: number): Promise<string[]> {
    this.#spread()
    const left = new Set(this.#scope.connected())
    const confirm = async (peerId: string) => {
      const peer = this.#peers.get(peerId)
      while (peer?.offering !== undefined) if (!(await peer.offering)) return
      if (peer !== undefined) left.delete(peerId)
    }
    await Promise.race([Promise.all([...left].map(confirm)), delay(msMax, undefined, { ref: false })])
    return [...left]
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new Error('the agent is stopping'))
    for (const unlisten of this.#unlisten) unlisten()
    for (const peerId of this.#peers.keys()) this.#gone(peerId)
    this.earlyPolicies[Symbol.dispose]()
    await this.#scope.unhandle(STATEMENTS_PROTOCOL)
    await Promise.all(this.#work)
  }

  #met(peerId: string, direction: Direction): void {
    this.#gone(peerId)
    const peer: Peer = {
      direction,
      refused: new RefusedStatements(),
      isCompared: false,
      isComparing: false,
      offering: undefined,
      news: [],
      policies: new Set(),
      failures: 0,
      probes: 0,
      lacked: 0,
      timer: undefined,
    }
    this.#peers.set(peerId, peer)
    if (direction === 'outbound') this.#enqueue(peerId)
    else this.#later(peerId, peer, PATIENCE_MS)
  }

  #gone(peerId: string): void {
    clearTimeout(this.#peers.get(peerId)?.timer)
    this.#peers.delete(peerId)
    this.outOfSync.forget(peerId)
    this.#stalls.forget(peerId)
    this.earlyPolicies.forget(peerId)
    this.#queue.delete(peerId)
  }

  /** Coalesces the changes of one event loop turn. */
  #changed(): void {
    if (this.#isSpreadDue) return
    this.#isSpreadDue = true
    setImmediate(() => {
      this.#isSpreadDue = false
      if (!this.#stopping.signal.aborted) this.#spread()
    })
  }

  #indexNew(): News[] {
    const arrived = this.#membership.revocations.since(this.#indexed)
    this.#indexed = this.#membership.revocations.count
    this.#index.update(held(arrived))
    if (this.#hasRefused && arrived.some(isEnding)) this.#askAgain()
    return arrived.map(({ statement, bytes }) => ({
      kind: kindOf(statement),
      bytes,
      issuer: hexOf(statement.issuer),
      isLabels: statement.scope === 'labels',
    }))
  }

  /** The root has made room, or exempted a statement that was refused. */
  #askAgain(): void {
    this.#hasRefused = false
    for (const [peerId, peer] of this.#peers) {
      peer.refused = new RefusedStatements()
      this.#enqueue(peerId)
    }
  }

  /** Forwards new statements. */
  #spread(): void {
    const fresh = this.#indexNew()
    const [before, after] = [this.#succession, this.#membership.succession()]
    const policies = after.filter((one, at) => (at === 0 ? one !== before[0] : !before.includes(one))).map(idOf)
    // The policy has ended with its delegation, but a member may hold it under another one.
    if ((after[0]?.statement.issued ?? 0) < (before[0]?.statement.issued ?? 0))
      for (const peerId of this.#peers.keys()) this.#enqueue(peerId)
    this.#succession = after
    if (fresh.length > 0) this.#recheck()
    if (fresh.length > 0 || policies.length > 0) {
      for (const peerId of this.#scope.connected()) {
        const peer = this.#peers.get(peerId)
        if (peer === undefined) continue
        peer.news.push(...fresh.filter(({ bytes }) => this.#sources.get(bytes) !== peerId))
        for (const id of policies) peer.policies.add(id)
        this.#offer(peerId, peer)
      }
    }
    this.#sources.clear()
  }

  #enqueue(peerId: string): void {
    if (this.#stopping.signal.aborted) return
    this.#queue.add(peerId)
    this.#drive()
  }

  #drive(): void {
    for (const peerId of this.#queue) {
      const peer = this.#peers.get(peerId)
      if (this.#driven.size >= DRIVEN_MAX) return
      if (peer?.isComparing) continue
      this.#queue.delete(peerId)
      if (peer === undefined) continue
      if (this.#isPaused(peerId)) {
        this.#later(peerId, peer, PAUSE_MS)
        continue
      }
      peer.isComparing = true
      this.#driven.add(peer)
      const release = () => {
        this.#driven.delete(peer)
        this.#drive()
      }
      const slow = setTimeout(release, DRIVEN_MS_MAX).unref()
      this.#begin(
        this.#compare(peerId, peer).finally(() => {
          peer.isComparing = false
          clearTimeout(slow)
          release()
        }),
      )
    }
  }

  async #compare(peerId: string, peer: Peer): Promise<void> {
    const succeeded = this.#stalls.comparing(peerId)
    const session = withTimeout(SESSION_MS_MAX, this.#stopping.signal)
    using signal = stepTimeouts(WAIT_MS_MAX, session)
    try {
      const result = await askPeer(this.#scope, { peerId, protocol: STATEMENTS_PROTOCOL, signal }, (frames) =>
        compareWith(new StatementsAsker(frames), this.#comparedBy(peerId), peer.refused, signal),
      )
      if (result.received + result.given > 0) this.#log.debug({ peerId, ...result }, 'statements.compared')
      succeeded()
      this.#compared(peerId, peer)
    } catch (error) {
      this.#failed(peerId, peer, error)
    }
  }

  /** Offers a member its queued statements, one page at a time. Issuers with the fewest go first, so that a delegate cannot bury its own revocation. */
  #offer(peerId: string, peer: Peer): void {
    const byIssuer = [...Map.groupBy(peer.news, ({ issuer }) => issuer).values()].sort((a, b) => a.length - b.length)
    peer.news = []
    for (const all of byIssuer) {
      const room = NEWS_MAX - peer.news.length
      // Ending a delegate can take as many statements of labels as the delegate likes.
      const urgent = all.length <= room ? all : all.filter(({ isLabels }) => !isLabels)
      if (urgent.length <= room) peer.news.push(...urgent)
      if (all.length > room) this.#enqueue(peerId)
    }
    const due = this.#succession.filter((one) => peer.policies.has(idOf(one)))
    peer.policies = new Set(due.map(idOf))
    if (peer.offering !== undefined || peer.news.length + due.length === 0) return
    const [statements = []] = statementPages(peer.news.map(({ kind, bytes }) => ({ kind, bytes })))
    const [policy] = due
    peer.news.splice(0, statements.length)
    if (policy !== undefined) peer.policies.delete(idOf(policy))
    peer.offering = this.#send(peerId, peer, { statements, policy: policy?.bytes }).finally(() => {
      peer.offering = undefined
      if (this.#peers.get(peerId) === peer) this.#offer(peerId, peer)
    })
    this.#begin(peer.offering)
  }

  /** A comparison cannot show that the member holds a void copy of a revocation. */
  async #offerVoidable(peerId: string, peer: Peer): Promise<void> {
    const voidable = held(this.#membership.revocations.voidable()).map(({ kind, bytes }) => ({ kind, bytes }))
    for (const statements of statementPages(voidable)) await this.#send(peerId, peer, { statements })
  }

  async #offerEndings(peerId: string, peer: Peer): Promise<void> {
    const endings = this.#membership.revocations.since(0).filter(isEnding).slice(-NEWS_MAX).reverse()
    for (const statements of statementPages(held(endings).map(({ kind, bytes }) => ({ kind, bytes }))))
      await this.#send(peerId, peer, { statements })
  }

  /** Resolves to whether the member has acknowledged the offer. */
  async #send(peerId: string, peer: Peer, offer: Offer): Promise<boolean> {
    // A slow offer counts as a failure but goes on, since a retry would start at the back of the same queue.
    const slow = setTimeout(() => this.#failed(peerId, peer, new Error('no reply to an offer')), WAIT_MS_MAX).unref()
    using timeouts = stepTimeouts(BACKLOG_MS_MAX, this.#stopping.signal)
    const signal = timeouts()
    try {
      await askPeer(this.#scope, { peerId, protocol: STATEMENTS_PROTOCOL, signal }, (frames) =>
        new StatementsAsker(frames).offer(offer, signal),
      )
      return true
    } catch (error) {
      this.#failed(peerId, peer, error)
      return false
    } finally {
      clearTimeout(slow)
    }
  }

  async #answer(stream: Stream, peerId: string): Promise<void> {
    const isFull = this.#answering.size >= ANSWERED_MAX && this.#answering.values().some((one) => one === peerId)
    if (this.#stopping.signal.aborted || isFull) {
      stream.abort(new Error('not now'))
      return
    }
    this.#answering.set(stream, peerId)
    const before = this.#peers.get(peerId)
    const ours = this.#comparedBy(peerId)
    const take = async (offer: Offer) => (await ours.takeAll(offer)).taken
    using signal = stepTimeouts(WAIT_MS_MAX, this.#stopping.signal)
    try {
      const { isCompared } = await exchange(stream, signal, (frames) =>
        answerStatements(frames, { ...ours, take }, { requestsMax: REQUESTS_MAX, signal }),
      )
      const peer = this.#peers.get(peerId)
      if (!isCompared || peer === undefined) return
      // What came between the summary and `#met` has been neither compared nor offered.
      if (peer === before) this.#compared(peerId, peer)
      else this.#enqueue(peerId)
    } catch (error) {
      this.#failed(peerId, this.#peers.get(peerId), error)
    } finally {
      this.#answering.delete(stream)
    }
  }

  /** The local side of an exchange with one peer. */
  #comparedBy(peerId: string): Compared {
    const index = this.#index
    return {
      digests: () => index.digests(),
      ids: (buckets, after) => index.ids(buckets, after),
      has: (id) => index.has(id),
      statement: (id) => {
        const peer = this.#peers.get(peerId)
        if (peer !== undefined && ++peer.lacked === FAR_BEHIND) this.#begin(this.#offerEndings(peerId, peer))
        return index.get(id)
      },
      policy: () => positioned(this.#membership.policy),
      takeAll: (offer) => this.#take(peerId, offer),
    }
  }

  async #take(peerId: string, { statements, policy }: Offer): Promise<{ taken: number; refused: number[] }> {
    const refused: number[] = []
    let taken = 0
    const take = async ([nth, { kind, bytes: given }]: [number, Stated]) => {
      await this.#slice.turn()
      this.#stopping.signal.throwIfAborted()
      if (this.#index.holds(given)) return
      // Copy it: the received bytes are a view of the frame.
      const bytes = Uint8Array.from(given)
      try {
        if (!this.#takeOne({ kind, bytes })) return
        taken++
        this.#sources.set(bytes, peerId)
      } catch (error) {
        // Over the storage limit or from a newer version. The sender cannot know that, so it is not at fault.
        if (!(error instanceof WireError && error.code === 'too-large')) throw faultOf(error)
        refused.push(nth)
        this.#hasRefused = true
      }
    }
    // A rename comes with the policy that moves the name's grants to the key. Without that, it would cut the member's tunnels.
    const { first = [], last = [] } = Object.groupBy(statements.entries(), ([, { kind }]) =>
      kind === NAME_CHANGE ? 'last' : 'first',
    )
    for (const entry of first) await take(entry)
    if (policy !== undefined && this.#takePolicy(peerId, Uint8Array.from(policy))) taken++
    for (const entry of last) await take(entry)
    // Disconnect revoked peers and forward the statements before replying to the sender.
    // Another stream may have stored one of these meanwhile, which the caller must find in the index.
    if (policy !== undefined || this.#membership.revocations.since(this.#indexed).length > 0 || taken > 0)
      this.#spread()
    return { taken, refused }
  }

  #takeOne({ kind, bytes }: Stated): boolean {
    if (isRevocation(kind)) return this.#membership.takeRevocation(bytes)
    throw new WireError('too-large', `unknown statement kind: ${kind}`)
  }

  #takePolicy(peerId: string, bytes: Uint8Array): boolean {
    try {
      return this.#membership.takePolicy(bytes)
    } catch (error) {
      // Its issuer was revoked or it is dated ahead of our clock, neither of which the peer need know.
      if (!(error instanceof WireError && error.code === 'refused')) throw error
      this.#log.debug({ peerId, reason: error.message }, 'policy.refused')
      if (error instanceof EarlyPolicyError && this.#peers.has(peerId)) this.earlyPolicies.note(peerId, error.policy)
      return false
    }
  }

  #compared(peerId: string, peer: Peer): void {
    // An offer may have failed since this comparison began, and only the retry makes up for that.
    const mustRetry = peer.failures > 0
    peer.failures = 0
    this.outOfSync.forget(peerId)
    if (this.#peers.get(peerId) !== peer || peer.isCompared) return
    if (!mustRetry) clearTimeout(peer.timer)
    peer.isCompared = true
    this.#begin(this.#offerVoidable(peerId, peer))
    // Without the policies that would take over, a member would store any older one that it is sent in their place.
    for (const policy of this.#succession.slice(1)) peer.policies.add(idOf(policy))
    this.#offer(peerId, peer)
    for (const listener of this.#listeners) listener(peerId, peer.direction)
  }

  /** Schedules another comparison if the peer is still connected. */
  #failed(peerId: string, peer: Peer | undefined, error: unknown): void {
    if (this.#stopping.signal.aborted) return
    this.#log.debug({ peerId, reason: reasonOf(error) }, 'statements.compare_failed')
    const isFault = error instanceof WireError && !['closed', 'refused', 'timeout'].includes(error.code)
    if (isFault) this.#pause(peerId)
    if (peer === undefined || this.#peers.get(peerId) !== peer) return
    this.outOfSync.failed(peerId, error)
    if (!isFault) this.#stalls.failed(peerId)
    const waitMs = isFault ? PAUSE_MS : (RETRY_MS[Math.min(peer.failures++, RETRY_MS.length - 1)] ?? PAUSE_MS)
    this.#later(peerId, peer, waitMs)
  }

  #later(peerId: string, peer: Peer, waitMs: number): void {
    clearTimeout(peer.timer)
    peer.timer = setTimeout(() => this.#enqueue(peerId), waitMs).unref()
  }

  #pause(peerId: string): void {
    const now = performance.now()
    for (const [other, until] of this.#paused) if (until <= now) this.#paused.delete(other)
    this.#paused.set(peerId, now + PAUSE_MS)
  }

  #isPaused(peerId: string): boolean {
    return (this.#paused.get(peerId) ?? 0) > performance.now()
  }

  /** Tracks work that disposal waits for. The promise must not reject. */
  #begin(work: Promise<unknown>): void {
    const settled = work.finally(() => this.#work.delete(settled))
    this.#work.add(settled)
  }
}

/** An unauthorised statement never becomes valid, so an honest peer would not forward it. */
function faultOf(error: unknown): unknown {
  if (!(error instanceof WireError && error.code === 'refused')) return error
  return new WireError('malformed', error.message, { cause: error })
}

function held(revocations: readonly Revocation[]): Held[] {
  return revocations.map(({ statement, bytes }) => ({ kind: kindOf(statement), id: statement.id, bytes }))
}

function idOf({ statement }: Policy): string {
  return hexOf(statement.id)
}

function positioned(policy: Policy | undefined): { position: PolicyPosition; bytes: Uint8Array } | undefined {
  if (policy === undefined) return undefined
  const { version, issued, id } = policy.statement
  return { position: { version, issued, id }, bytes: policy.bytes }
}
