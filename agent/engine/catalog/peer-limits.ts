/**
 * In-memory state per peer: gossip rate, protocol violations, whether it accepts offers, and how its syncs went; and clock
 * offsets per voter. Bounded: the least recently seen peers are forgotten first.
 */
import { BoundedMap } from '../../../protocols/bounded-map.ts'

/** Rate and burst of gossiped records per peer. Any excess has to wait for a sync. */
const GOSSIP_PER_SECOND = 50
const GOSSIP_BURST = 2_000
/** A member's record costs less of that budget, or pushing many tags would crowd out presence and service renewals. */
const MEMBER_COST = 1 / 20
/** Strangers can spend the budget of an honest forwarder, so its own records and members' have a reserve of this share. */
const RESERVE_SHARE = 1 / 10
/** How long a peer is ignored after a protocol violation. */
const PAUSE_MS = 5 * 60_000
/** How long to stop offering others' records to a peer that refused most: its clock is wrong or its store is full. */
const DEAF_MS = 10 * 60_000
/** Older clock samples are discarded, since our own clock may have been set. */
const CLOCK_MS = 10 * 60_000
const PEERS_MAX = 1_024

type Peer = {
  tokens: number
  reserve: number
  tokensAt: number
  pausedUntil: number
  deafUntil: number
  syncs: number
}

export class PeerLimits {
  readonly #now: () => number
  readonly #peers = new BoundedMap<string, Peer>(PEERS_MAX)
  /** Kept apart from the peers, so that made-up keys cannot displace votes. */
  readonly #clocks = new BoundedMap<string, { offsetMs: number; at: number }>(PEERS_MAX)

  constructor(now: () => number) {
    this.#now = now
  }

  /** Whether any of the peer's gossip budget is left. */
  mayGossip(peerId: string, mayUseReserve: () => boolean): boolean {
    const peer = this.#peer(peerId)
    const now = this.#now()
    const earned = (Math.max(0, now - peer.tokensAt) / 1_000) * GOSSIP_PER_SECOND
    peer.tokens = Math.min(GOSSIP_BURST, peer.tokens + earned)
    peer.reserve = Math.min(GOSSIP_BURST * RESERVE_SHARE, peer.reserve + earned * RESERVE_SHARE)
    peer.tokensAt = now
    return peer.tokens > 0 || (peer.reserve > 0 && mayUseReserve())
  }

  chargeGossip(peerId: string, isMember = false): void {
    const peer = this.#peer(peerId)
    peer[peer.tokens > 0 ? 'tokens' : 'reserve'] -= isMember ? MEMBER_COST : 1
  }

  pause(peerId: string): void {
    this.#peer(peerId).pausedUntil = this.#now() + PAUSE_MS
  }

  isPaused(peerId: string): boolean {
    return isWithin(this.#peers.get(peerId)?.pausedUntil, this.#now(), PAUSE_MS)
  }

  noteDeaf(peerId: string): void {
    this.#peer(peerId).deafUntil = this.#now() + DEAF_MS
  }

  isDeaf(peerId: string): boolean {
    return isWithin(this.#peers.get(peerId)?.deafUntil, this.#now(), DEAF_MS)
  }

  noteSync(peerId: string, isComplete: boolean): void {
    const peer = this.#peer(peerId)
    peer.syncs = isComplete ? peer.syncs + 1 : 0
  }

  /** How many of this node's syncs with the peer have completed in a row. */
  syncsOf(peerId: string): number {
    return this.#peers.get(peerId)?.syncs ?? 0
  }

  /** Replaces the voter's earlier vote. */
  noteClock(voter: string, offsetMs: number): void {
    this.#clocks.set(voter, { offsetMs, at: this.#now() })
  }

  /** Median of the recent votes. */
  clockOffsetMs(): number | undefined {
    const now = this.#now()
    const offsets = [...this.#clocks.values()].flatMap(({ offsetMs, at }) =>
      Math.abs(now - at) <= CLOCK_MS ? [offsetMs] : [],
    )
    offsets.sort((a, b) => a - b)
    const [low, high] = [offsets[(offsets.length - 1) >> 1], offsets[offsets.length >> 1]]
    // When the two middle values differ, the one closer to our clock is more likely to be right.
    return low !== undefined && high !== undefined && Math.abs(low) < Math.abs(high) ? low : high
  }

  #peer(peerId: string): Peer {
    const peer = this.#peers.get(peerId) ?? {
      tokens: GOSSIP_BURST,
      reserve: GOSSIP_BURST * RESERVE_SHARE,
      tokensAt: this.#now(),
      pausedUntil: 0,
      deafUntil: 0,
      syncs: 0,
    }
    this.#peers.set(peerId, peer)
    return peer
  }
}

/** Whether `until` is in the future, but not so far that the clock must have jumped. */
function isWithin(until: number | undefined, now: number, spanMs: number): boolean {
  return until !== undefined && until > now && until <= now + spanMs
}
