/**
 * Replicates records between this node and its peers, from start() until disposed.
 *
 * Our own records are gossiped immediately; received gossip is validated before it is forwarded. Gossip is lossy and misses
 * offline nodes, so nodes also sync: on connecting, shortly afterwards, and with up to three random peers every 30 seconds. Records
 * learned in a sync are passed on, by gossip if there are few and by further syncs if there are many, so that a partition heals
 * quickly even through a single node.
 *
 * Wire format and limits: protocols/records/spec.md. A misbehaving peer has its stream closed, is logged at debug and is paused.
 */

import { setImmediate as nextTurn } from 'node:timers/promises'
import type { Stream } from '@libp2p/interface'
import { WireError } from '../../../protocols/error.ts'
import { paceFrames } from '../../../protocols/frame.ts'
import {
  answerRecords,
  type OfferResult,
  RECORDS_PROTOCOL,
  type RecordHoldings,
  RecordsAsker,
} from '../../../protocols/records/exchange.ts'
import { parseRecord } from '../../../protocols/records/record.ts'
import { onAbort, stepTimeouts, withTimeout } from '../../base/abort.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { every } from '../../base/loop.ts'
import { peerIdOf, publisherOf } from '../credentials/keys/peer-id.ts'
import { closedSignal } from '../mesh/limits/closed-streams.ts'
import { exchange } from '../mesh/requests.ts'
import type { Streams } from '../mesh/streams.ts'
import { PeerLimits } from './peer-limits.ts'
import type { Records } from './records.ts'
import { acceptInTurns, isDeaf, isFault, RefusedIds, recountInTurns, type SyncStore, syncWith } from './sync.ts'

/** Time between syncs with random peers. */
const INTERVAL_MS = 30_000
/** Sync times after connecting. Records published before gossip was set up would otherwise wait for INTERVAL_MS. */
const CONNECTED_MS = [0, 2_000, 6_000]
/** Up to this many records learned in a sync are gossiped; more trigger a sync with every peer. */
const GOSSIPED_MAX = 64
/** Larger records cannot use a peer's gossip reserve, since finding their publisher would cost too much. */
const RESERVED_BYTES_MAX = 8 * 1024
/** A peer's gossip is behind when this much of it waits here. */
const BACKLOG_BYTES = 256 * 1024
/** A sync follows this long after a peer's gossip was behind or dropped. */
const CATCH_UP_MS = 10_000
/** Jittered delay before a round of syncs, so that triggers coalesce. */
const ROUND_MS = 500
/** Time between rounds in the open network, where a few small records can make every peer send megabytes of positions. */
const OPEN_ROUND_GAP_MS = 5_000
/** Concurrent outgoing and incoming syncs. Each holds about two frames in memory. */
const DRIVEN_MAX = 4
const ANSWERED_MAX = 32
/** In the open network, a sync gives way to waiting ones after this long. It keeps what it has received. */
const TURN_MS = 10_000
/** The same when a member waits. A stranger's rank does not shorten it: on a busy node, honest syncs would keep displacing each other. */
const OUTRANKED_TURN_MS = 1_000
/** Per connection: one active sync and one that is ending. */
const STREAMS_MAX = 2
/** Timeout per response. Responses come from memory and an index, within milliseconds. */
const WAIT_MS_MAX = 20_000
/** With `upload_rate`: at the lowest rate, ANSWERED_MAX responses of this size still arrive in that time. */
const LIMITED_ANSWER_BYTES = 32 * 1024
/** Timeout per sync: enough for SESSION_BYTES_MAX (sync.ts) on a slow link. The next sync continues. */
const SESSION_MS_MAX = 180_000
/** Per sync: 10,000 publishers in batches of 256, plus pages of records. */
const REQUESTS_MAX = 4_096

export type Gossip = {
  /** How many peers it was sent to. */
  publish(bytes: Uint8Array, options?: { isRelayed: boolean }): Promise<number>
  subscribe(
    validate: (bytes: Uint8Array, fromPeerId: string) => Verdict,
    maySend: (peerId: string, bytes: Uint8Array, backlogBytes: number) => boolean,
  ): void
}
/** Forward it; drop it without penalty; drop it and penalise the sender. */
export type Verdict = 'accept' | 'ignore' | 'reject'

export type Peers = Streams & {
  onPeer(listener: (peerId: string, direction: 'inbound' | 'outbound') => void): () => void
  /** Open network only: resolves when more work may be done for this peer. Strangers decide how much there is, so it counts as theirs. */
  chargedTurn?(peerId: string, signal?: AbortSignal): Promise<void>
  /** Open network only: whether the peer also shares a closed network with this node. */
  isMember?(peerId: string): boolean
  /** Open network only: the address range at which this node dialled the peer; undefined if it did not. */
  dialledRange?(peerId: string): string | undefined
  /** Open network only: a stranger's address range. */
  groupOf?(peerId: string): string | undefined
  /** Open network only: whether `upload_rate` slows what the peer is sent. */
  isOutputLimited?(peerId: string): boolean
  wasOfUse?(peerId: string): boolean
}

export type ReplicatorOptions = {
  records: SyncStore & Pick<Records, 'accept' | 'onChange' | 'isMember'>
  gossip: Gossip
  peers: Peers
  /** Closed networks only: fires when a stranger may have become a member. */
  members?: { onChange(listener: () => void): () => void }
  log: Log
  /** From 0 to 1, for jitter and the choice of peers. */
  random?: () => number
  intervalMs?: number
}

export class Replicator implements AsyncDisposable {
  readonly #records: ReplicatorOptions['records']
  readonly #gossip: Gossip
  readonly #peers: Peers
  readonly #log: Log
  readonly #random: () => number
  readonly #intervalMs: number
  readonly #stopping = new AbortController()
  readonly #refused = new RefusedIds()
  readonly #limits: PeerLimits
  /** Peers to compare with next, in order of arrival. */
  readonly #queue = new Set<string>()
  /** Followed publishers that were asked within the last interval. */
  readonly #followed = new Set<string>()
  /** Peers whose gossip was behind or dropped within CATCH_UP_MS. */
  readonly #behind = new Set<string>()
  readonly #driving = new Map<string, Promise<void>>()
  readonly #timers = new Set<NodeJS.Timeout>()
  readonly #publishing = new Set<Promise<unknown>>()
  /** Address ranges take turns at one slot, since strangers can earn any rank. This peer has it. */
  #unranked: string | undefined
  #isRoundDue = false
  #hasSynced = false
  /** No round starts before this time, by `performance.now()`. */
  #nextRoundMs = 0

  private constructor({ records, gossip, peers, log, random, intervalMs }: ReplicatorOptions) {
    this.#records = records
    this.#gossip = gossip
    this.#peers = peers
    this.#log = log
    this.#random = random ?? Math.random
    this.#intervalMs = intervalMs ?? INTERVAL_MS
    this.#limits = new PeerLimits(() => records.now())
  }

  static async start(options: ReplicatorOptions): Promise<Replicator> {
    const replicator = new Replicator(options)
    const { records, gossip, peers, members } = options
    await peers.handle(RECORDS_PROTOCOL, (stream, peerId) => replicator.#answer(stream, peerId), {
      maxInboundStreams: STREAMS_MAX,
      maxStreams: ANSWERED_MAX,
    })
    const unlisten = records.onChange((changes) => {
      for (const { kind, name, cause, record } of changes) {
        if (cause === 'put' && record) void replicator.#publish(record.bytes, { isRelayed: false })
        replicator.#log.debug({ kind, name, cause }, 'record.changed')
      }
    })
    const unlistenPeers = peers.onPeer((peerId, direction) => {
      if (direction === 'outbound') replicator.#met(peerId)
    })
    const unlistenMembers = members?.onChange(() => replicator.#refused.forget())
    onAbort(replicator.#stopping.signal, () => {
      unlisten()
      unlistenPeers()
      unlistenMembers?.()
    })
    gossip.subscribe(
      (bytes, from) => replicator.#validate(bytes, from),
      (...message) => replicator.#mayGossip(...message),
    )
    replicator.#compareNowAndThen()
    return replicator
  }

  /** Stops accepting streams, aborts running syncs and flushes pending gossip, such as the presence withdrawal. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new Error('the agent is stopping'))
    for (const timer of this.#timers) clearTimeout(timer)
    await this.#peers.unhandle(RECORDS_PROTOCOL)
    await Promise.all([...this.#driving.values(), ...this.#publishing])
  }

  /** Whether any sync has finished, whichever side began it. */
  get hasSynced(): boolean {
    return this.#hasSynced
  }

  /** Median of the peers' clocks minus ours; undefined if none is known. */
  clockOffsetMs(): number | undefined {
    return this.#limits.clockOffsetMs()
  }

  /**
   * Syncs with a publisher that was of use, at most once per interval, and dials it if necessary. The nodes in between may have no room for its
   * records. Call it for as long as the user waits for them.
   */
  follow(peerId: string): void {
    if (this.#followed.has(peerId) || !this.#peers.wasOfUse?.(peerId)) return
    this.#followed.add(peerId)
    this.#after(this.#intervalMs, () => this.#followed.delete(peerId))
    void this.syncNow(peerId)
  }

  /** Syncs with a peer that the user has named, without waiting for a slot, and dials it if necessary. Resolves whatever the outcome. */
  async syncNow(peerId: string): Promise<void> {
    if (this.#stopping.signal.aborted || this.#limits.isPaused(peerId)) return
    await (this.#driving.get(peerId) ?? this.#begin(peerId))
  }

  /** What a peer relays for strangers can delay or crowd out its own records. In a sync, those come first. */
  #mayGossip(from: string, bytes: Uint8Array, backlogBytes: number): boolean {
    const isAllowed = this.#limits.mayGossip(from, () => this.#comesFirst(bytes, from))
    if ((!isAllowed || backlogBytes > BACKLOG_BYTES) && !this.#records.isClosed && !this.#behind.has(from)) {
      this.#behind.add(from)
      this.#after(CATCH_UP_MS, () => {
        this.#behind.delete(from)
        this.#enqueue(from)
      })
    }
    return isAllowed
  }

  /** Whether the record claims to be the forwarder's own or a member's. An honest forwarder has checked that, and another spends its own reserve. */
  #comesFirst(bytes: Uint8Array, from: string): boolean {
    if (this.#records.isClosed || bytes.byteLength > RESERVED_BYTES_MAX) return false
    try {
      const { publisher } = parseRecord(bytes)
      return this.#records.isMember(publisher) || peerIdOf(publisher) === from
    } catch {
      return false
    }
  }

  #validate(bytes: Uint8Array, from: string): Verdict {
    if (this.#stopping.signal.aborted) return 'ignore'
    this.#limits.chargeGossip(from, this.#records.isClosed)
    try {
      const acceptance = this.#records.accept(bytes)
      if (acceptance === 'new') return 'accept'
      return isFault(acceptance) ? 'reject' : 'ignore'
    } catch (error) {
      this.#log.error({ reason: reasonOf(error) }, 'record.store_failed')
      return 'ignore'
    }
  }

  /** Never rejects. */
  async #publish(bytes: Uint8Array, options: { isRelayed: boolean }): Promise<void> {
    if (this.#stopping.signal.aborted) return
    const publishing = this.#gossip
      .publish(bytes, options)
      .catch((error) => this.#log.debug({ reason: reasonOf(error) }, 'record.gossip_failed'))
      .finally(() => this.#publishing.delete(publishing))
    this.#publishing.add(publishing)
    await publishing
  }

  #met(peerId: string): void {
    for (const waitMs of CONNECTED_MS) this.#after(waitMs, () => this.#enqueue(peerId))
  }

  #compareNowAndThen(): void {
    this.#after(this.#intervalMs * (0.75 + this.#random() / 2), () => {
      const connected = this.#peers.connected()
      // Peers that come and go could otherwise fill the queue faster than it empties.
      for (const gone of this.#queue.difference(new Set(connected))) this.#queue.delete(gone)
      for (const peerId of this.#partnersAmong(connected)) this.#enqueue(peerId)
      this.#compareNowAndThen()
    })
  }

  /** One member, one peer that this node dialled or has used, and one other. Keys are free, so each address range has the same chance. */
  #partnersAmong(connected: readonly string[]): string[] {
    const peers = this.#peers
    const tierOf = (peerId: string) =>
      this.#isMember(peerId) ? 'member' : peers.dialledRange?.(peerId) || peers.wasOfUse?.(peerId) ? 'known' : 'other'
    const anyOf = <T>(all: readonly T[] = []) => all[Math.floor(this.#random() * all.length)]
    return [...Map.groupBy(connected, tierOf).values()].flatMap((tier) => {
      const ranges = Map.groupBy(tier, (peerId) => peers.groupOf?.(peerId))
      return anyOf(anyOf([...ranges.values()])) ?? []
    })
  }

  #enqueue(peerId: string): void {
    if (this.#stopping.signal.aborted || this.#limits.isPaused(peerId)) return
    this.#queue.add(peerId)
    this.#drive()
  }

  #drive(): void {
    while (this.#driving.size < DRIVEN_MAX) {
      const peerId = this.#next()
      if (peerId === undefined) return
      this.#queue.delete(peerId)
      // Otherwise a stranger could hang up in order to be dialled.
      if (!this.#isMember(peerId) && !this.#peers.connected().includes(peerId)) continue
      if (this.#unranked === undefined) this.#takeTurn(peerId)
      void this.#begin(peerId)
    }
  }

  /** Gives the peer the unranked slot, and sends the rest of its address range to the back of the queue. */
  #takeTurn(peerId: string): void {
    this.#unranked = peerId
    const range = this.#peers.groupOf?.(peerId)
    if (range === undefined) return
    for (const other of [...this.#queue].filter((one) => this.#peers.groupOf?.(one) === range)) {
      this.#queue.delete(other)
      this.#queue.add(other)
    }
  }

  #begin(peerId: string): Promise<void> {
    const driven = this.#compare(peerId).finally(() => {
      this.#driving.delete(peerId)
      if (this.#unranked === peerId) this.#unranked = undefined
      this.#drive()
    })
    this.#driving.set(peerId, driven)
    return driven
  }

  /** The waiting peer of the highest rank; among equals, or for the unranked slot, the one that has waited longest. */
  #next(): string | undefined {
    let next: string | undefined
    for (const peerId of this.#queue) {
      if (this.#driving.has(peerId)) continue
      if (this.#unranked === undefined) return peerId
      if (next === undefined || this.#rankOf(peerId) > this.#rankOf(next)) next = peerId
    }
    return next
  }

  /** Members come first, then peers that were of use, then those that have been reliable for longest. One stalled sync costs a stranger its rank. */
  #rankOf(peerId: string): number {
    if (this.#isMember(peerId)) return Number.POSITIVE_INFINITY
    return this.#peers.wasOfUse?.(peerId) ? Number.MAX_SAFE_INTEGER : this.#limits.syncsOf(peerId)
  }

  #isMember(peerId: string): boolean {
    return this.#records.isClosed || this.#peers.isMember?.(peerId) === true
  }

  /** Each member has a vote. Keys are free and anyone can connect, so strangers have one per address range that this node dialled. */
  #noteClock(peerId: string, offsetMs: number): void {
    const voter = this.#isMember(peerId) ? peerId : this.#peers.dialledRange?.(peerId)
    if (voter !== undefined) this.#limits.noteClock(voter, offsetMs)
  }

  /** Runs one sync. Never rejects. */
  async #compare(peerId: string): Promise<void> {
    const displaced = new AbortController()
    const signal = withTimeout(SESSION_MS_MAX, this.#stopping.signal, displaced.signal)
    let runningMs = 0
    using _patience = every(OUTRANKED_TURN_MS, () => {
      runningMs += OUTRANKED_TURN_MS
      const next = this.#driving.size >= DRIVEN_MAX && !this.#records.isClosed ? this.#next() : undefined
      if (next === undefined) return
      if (runningMs >= TURN_MS || (peerId !== this.#unranked && this.#isMember(next) && !this.#isMember(peerId)))
        displaced.abort(new WireError('timeout', 'other peers are waiting'))
    })
    try {
      const stream = await this.#peers.openStream(peerId, RECORDS_PROTOCOL, signal)
      if (!this.#records.isClosed) paceFrames(stream, () => this.#peers.chargedTurn?.(peerId, signal))
      const { received, accepted, refused, clockOffsetMs } = await exchange(stream, signal, async (frames) => {
        const result = await syncWith(new RecordsAsker(frames), this.#records, {
          peer: publisherOf(peerId),
          refused: this.#refused,
          isOffering: !this.#limits.isDeaf(peerId),
          onReceived: (records, turn) => this.#spread(records, turn),
          onCutShort: () => this.#planRound(),
          turn: () => this.#turn(peerId, signal),
          signal,
        })
        if (isDeaf(result)) this.#limits.noteDeaf(peerId)
        return result
      })
      this.#hasSynced = true
      this.#limits.noteSync(peerId, true)
      if (clockOffsetMs !== undefined) this.#noteClock(peerId, clockOffsetMs)
      if (received + accepted + refused > 0)
        this.#log.debug({ peerId, received, accepted, refused }, 'records.compared')
    } catch (error) {
      this.#limits.noteSync(peerId, false)
      if (!displaced.signal.aborted) this.#failed(peerId, error)
    }
  }

  async #answer(stream: Stream, peerId: string): Promise<void> {
    if (this.#stopping.signal.aborted || this.#limits.isPaused(peerId)) {
      stream.abort(new Error('not now'))
      return
    }
    const closed = closedSignal(stream)
    const turn = () => this.#turn(peerId, closed)
    using signal = stepTimeouts(WAIT_MS_MAX, this.#stopping.signal)
    try {
      const answerBytesMax = this.#peers.isOutputLimited?.(peerId) ? LIMITED_ANSWER_BYTES : undefined
      const limits = { requestsMax: REQUESTS_MAX, answerBytesMax, turn, signal }
      await exchange(stream, signal, async (frames) => {
        await answerRecords(frames, this.#holdingsFor(peerId, turn), limits)
        this.#hasSynced = true
      })
    } catch (error) {
      this.#failed(peerId, error)
    }
  }

  #holdingsFor(peerId: string, turn: () => Promise<void>): RecordHoldings {
    const records = this.#records
    return {
      network: records.network,
      now: records.now,
      recount: () => recountInTurns(records, turn),
      bucketDigests: () => records.bucketDigests(),
      publishers: (buckets) => records.publishers(buckets),
      sliceDigests: (publisher) => records.sliceDigests(publisher),
      positions: (publisher, slice) => records.positions(publisher, slice),
      fetch: (id) => records.fetch(id),
      offer: (list) => this.#take(list, turn),
      onClock: (peerNow) => this.#noteClock(peerId, peerNow - records.now()),
    }
  }

  async #take(list: Uint8Array[], turn: () => Promise<void>): Promise<OfferResult> {
    const acceptances = await acceptInTurns(this.#records, list, { turn, onCutShort: () => this.#planRound() })
    const fresh = list.filter((_, nth) => acceptances[nth] === 'new')
    await this.#spread(fresh, turn)
    const kept = acceptances.filter((acceptance) => acceptance === 'known' || acceptance === 'older').length
    return { accepted: fresh.length, refused: list.length - fresh.length - kept }
  }

  /** Yields between batches of a peer's input. In the open network, the signal ends the work. */
  async #turn(peerId: string, signal: AbortSignal): Promise<void> {
    await (this.#peers.chargedTurn?.(peerId, signal) ?? nextTurn())
  }

  /** Passes newly learned records on to other peers, in the turns of the one that brought them. */
  async #spread(fresh: Uint8Array[], turn: () => Promise<void>): Promise<void> {
    if (fresh.length > GOSSIPED_MAX) return this.#planRound()
    try {
      for (const [nth, bytes] of fresh.entries()) {
        if (nth > 0) await turn()
        await this.#publish(bytes, { isRelayed: true })
      }
    } catch (error) {
      this.#planRound()
      throw error
    }
  }

  /** For records that were stored but not gossiped. Later copies count as known, so only a sync passes them on. */
  #planRound(): void {
    if (this.#isRoundDue) return
    this.#isRoundDue = true
    const gapMs = Math.max(0, this.#nextRoundMs - performance.now())
    this.#after(gapMs + ROUND_MS * (0.5 + this.#random()), () => {
      this.#isRoundDue = false
      if (!this.#records.isClosed) this.#nextRoundMs = performance.now() + OPEN_ROUND_GAP_MS
      for (const peerId of this.#peers.connected()) this.#enqueue(peerId)
    })
  }

  #failed(peerId: string, error: unknown): void {
    if (this.#stopping.signal.aborted) return
    this.#log.debug({ peerId, reason: reasonOf(error) }, 'records.compare_failed')
    // A timeout is no violation: a third party can cause it, by filling the link.
    if (error instanceof WireError && !['closed', 'refused', 'timeout'].includes(error.code)) this.#limits.pause(peerId)
  }

  #after(waitMs: number, act: () => void): void {
    if (this.#stopping.signal.aborted) return
    const timer = setTimeout(() => {
      this.#timers.delete(timer)
      act()
    }, waitMs).unref()
    this.#timers.add(timer)
  }
}
