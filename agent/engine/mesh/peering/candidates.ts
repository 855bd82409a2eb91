/**
 * Dial candidates from the LAN, the peer book, the DHT and other members, each with the time of its next attempt. It
 * does no I/O and has no clock, so that its rules are easy to test: back-off with jitter, priority, and a size limit.
 */

import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { backoffMs } from '../../../base/loop.ts'
import { hostIn, isPublicHost, rangeOf } from '../addresses.ts'
import { isFirstToDial } from '../admission/duplicates.ts'
import type { AddressClaims } from './address-claims.ts'

/** Far more than a node keeps connected. Whoever named the most loses one, failed candidates first, but no member. */
const CANDIDATES_MAX = 1_000
const ADDRESSES_MAX = 16
const BACKOFF_FIRST_MS = 1_000
/** Beyond this a peer that came back should have dialled us. */
const BACKOFF_MAX_MS = 5 * 60_000
/** For a node without peers, which others have no way to find. */
const BACKOFF_ALONE_MAX_MS = 15_000
/**
 * Two peers discover each other at the same moment (mDNS). The larger peer id waits this long, so that only one dials.
 */
const SECOND_MS = 1_500
/**
 * A connection that lasted this long was a good one, and is dialled again at once when it breaks. Longer than the
 * connection manager's GRACE_MS.
 */
const LASTED_MS = 60_000
const REDIAL_MS = 500
/** Members that have failed this often take turns, so that none waits for the others to fail as often. */
const FAILURES_RANKED_MAX = 3

export type Source = 'lan' | 'network' | 'book' | 'dht'
const ORDER: readonly Source[] = ['lan', 'network', 'book', 'dht']

export type Candidate = {
  readonly peerId: string
  addresses: Multiaddr[]
  /** Those that the peer itself gave. Anyone can add to `addresses`. */
  own: Multiaddr[]
  /** Looked up when it is heard of, which costs too much to repeat for every candidate in every round. */
  isMember: boolean
  /** The ranges of `addresses`, kept for the same reason. */
  ranges: string[]
  /** Whose share of the list it uses: a source in the sense of address-claims.ts. */
  readonly namedBy: string
  source: Source
  failures: number
  /** Not dialled before this time. */
  dueMs: number
  heardMs: number
  /**
   * From when a member may be dialled early, because the LAN or the DHT has news of it. Anyone can make that up, so
   * members that are due go first.
   */
  sightedMs?: number | undefined
}

type Origins = Pick<AddressClaims, 'sourceOf' | 'senderOf'>

export class Candidates {
  readonly #self: string
  readonly #random: () => number
  readonly #isMember: (peerId: string) => boolean
  readonly #addressClaims: Origins
  readonly #known = new Map<string, Candidate>()

  constructor(
    self: string,
    random: () => number = Math.random,
    isMember: (peerId: string) => boolean = () => false,
    addressClaims: Origins = { sourceOf: () => '', senderOf: () => '' },
  ) {
    this.#addressClaims = addressClaims
    this.#isMember = isMember
    this.#self = self
    this.#random = random
  }

  get size(): number {
    return this.#known.size
  }

  /**
   * Records a peer and its addresses. A LAN sighting or a new address resets the back-off, but a member's only on its
   * own word. `isOwn`: the peer itself gave them.
   */
  hear(
    peerId: string,
    addresses: readonly Multiaddr[],
    source: Source,
    nowMs: number,
    isOwn = source === 'network' || source === 'book',
  ): void {
    if (peerId === this.#self || addresses.length === 0) return
    const politeMs = nowMs + (isFirstToDial(this.#self, peerId) ? 0 : SECOND_MS + this.#random() * REDIAL_MS)
    const isMember = (isOwn && source === 'network') || this.#isMember(peerId)
    const known = this.#known.get(peerId)
    if (known === undefined) {
      if (this.#known.size >= CANDIDATES_MAX) this.#dropWorst()
      this.#known.set(peerId, {
        peerId,
        addresses: merge(addresses, []),
        own: isOwn ? merge(addresses, []) : [],
        isMember,
        ranges: rangesOf(addresses.slice(0, ADDRESSES_MAX)),
        namedBy: this.#addressClaims.sourceOf(peerId),
        source,
        failures: 0,
        dueMs: politeMs,
        heardMs: nowMs,
      })
      return
    }
    const hasMoved = source === 'network' && addresses.some((one) => !known.addresses.some((old) => old.equals(one)))
    // Anyone can make claims in the DHT or on the LAN, so they never displace known addresses. The dialler also gets
    // them from address-claims.ts.
    const isClaim = source === 'dht' || source === 'lan'
    known.addresses = isClaim ? merge(known.addresses, addresses) : merge(addresses, known.addresses)
    known.ranges = rangesOf(known.addresses)
    if (isOwn) known.own = merge(addresses, known.own)
    known.isMember ||= isMember
    known.source = sourceAfter(known, source)
    if (known.isMember && !isOwn) {
      if (source === 'lan' || hasMoved) known.sightedMs ??= politeMs
      return
    }
    known.heardMs = nowMs
    if (source === 'lan' || hasMoved) {
      known.failures = Math.min(known.failures, 1)
      known.dueMs = Math.min(known.dueMs, politeMs)
    }
  }

  /** The addresses that a member itself gave; undefined for a stranger. */
  announced(peerId: string): readonly Multiaddr[] | undefined {
    const known = this.#known.get(peerId)
    return known?.isMember || this.#isMember(peerId) ? (known?.own ?? []) : undefined
  }

  /** The peers to dial now, best first. `isAlone`: no peer of that kind is connected. */
  due(nowMs: number, isAlone: (candidate: Candidate) => boolean, skip: (candidate: Candidate) => boolean): Candidate[] {
    const all = [...this.#known.values()].filter((candidate) => !skip(candidate))
    const isDue = (one: Candidate) => one.dueMs <= nowMs || (isAlone(one) && this.#isLate(one, nowMs))
    const sighted = all.filter((one) => one.sightedMs !== undefined && one.sightedMs <= nowMs && !isDue(one))
    return all
      .filter(isDue)
      .map((candidate) => ({ candidate, rank: this.#rank(candidate) }))
      .sort((a, b) => a.rank - b.rank || a.candidate.heardMs - b.candidate.heardMs)
      .map(({ candidate }) => candidate)
      .concat(sighted.sort((a, b) => a.heardMs - b.heardMs))
  }

  failed(peerId: string, nowMs: number): void {
    const known = this.#known.get(peerId)
    if (known === undefined) return
    known.failures++
    known.sightedMs = undefined
    known.heardMs = nowMs
    known.dueMs = nowMs + redialMs(known.failures, BACKOFF_MAX_MS, this.#random)
  }

  /**
   * The connection closed after `lastedMs`. A short one counts as a failure: the peer has no room, or keeps crashing.
   */
  lost(peerId: string, lastedMs: number, nowMs: number): void {
    const known = this.#known.get(peerId)
    if (known === undefined) return
    if (lastedMs < LASTED_MS) {
      this.failed(peerId, nowMs)
      return
    }
    known.failures = 0
    known.sightedMs = undefined
    known.dueMs = nowMs + REDIAL_MS * (1 + this.#random())
  }

  /** Leaves a peer alone for a while. */
  dismiss(peerId: string, untilMs: number): void {
    const known = this.#known.get(peerId)
    if (known === undefined) return
    known.dueMs = untilMs
    known.sightedMs = undefined
  }

  /** Makes all candidates due within a few seconds, after our own network changed. */
  forgive(nowMs: number): void {
    for (const known of this.#known.values()) {
      known.failures = 0
      known.dueMs = Math.min(known.dueMs, nowMs + this.#random() * 3_000)
    }
  }

  /**
   * Nearest source, fewest failures, then at random. A member's source may be a stranger's claim, so it counts only
   * until a dial has failed.
   */
  #rank({ isMember, source, failures }: Candidate): number {
    if (isMember && failures > 0) return ORDER.length * 100 + Math.min(failures, FAILURES_RANKED_MAX)
    return ORDER.indexOf(source) * 100 + Math.min(failures, 90) + this.#random()
  }

  #isLate(candidate: Candidate, nowMs: number): boolean {
    return nowMs - candidate.heardMs > BACKOFF_ALONE_MAX_MS
  }

  #dropWorst(): void {
    const strangers = [...this.#known.values()].filter(({ isMember }) => !isMember)
    const ofSource = fullest(strangers, ({ namedBy }) => namedBy)
    let worst: Candidate | undefined
    for (const one of fullest(ofSource, ({ peerId }) => this.#addressClaims.senderOf(peerId))) {
      const isWorse = worst === undefined || (one.failures - worst.failures || worst.heardMs - one.heardMs) > 0
      if (isWorse) worst = one
    }
    if (worst !== undefined) this.#known.delete(worst.peerId)
  }
}

/**
 * Reorders round-robin by address range, starting with the ranges least represented in `connected` (one entry per
 * peer), because Sybil peers cluster in a few ranges. The LAN counts as one range and goes first.
 */
export function spread(due: readonly Candidate[], connected: Iterable<string>): Candidate[] {
  const counts = new Map<string, number>()
  const add = (range: string) => counts.set(range, (counts.get(range) ?? 0) + 1)
  for (const range of connected) add(range)
  const ranked = due.map((candidate) => {
    if (candidate.source === 'lan') return { candidate, nth: -1 }
    const { ranges } = candidate
    const nth = Math.max(0, ...ranges.map((range) => counts.get(range) ?? 0))
    ranges.forEach(add)
    return { candidate, nth }
  })
  return ranked.sort((a, b) => a.nth - b.nth).map(({ candidate }) => candidate)
}

/** The candidates of the largest groups. */
function fullest(all: readonly Candidate[], groupOf: (one: Candidate) => string): Candidate[] {
  const shares = [...Map.groupBy(all, groupOf).values()]
  const most = Math.max(...shares.map(({ length }) => length))
  return shares.filter(({ length }) => length === most).flat()
}

/** The nearer source. A claim on the LAN must not take a possible member's places among the dials away. */
function sourceAfter({ isMember, source }: Candidate, heard: Source): Source {
  if (!isMember && [source, heard].includes('network')) return 'network'
  return ORDER.indexOf(heard) < ORDER.indexOf(source) ? heard : source
}

/** A candidate's address ranges. Unrelated peers often share the same private addresses. */
function rangesOf(addresses: readonly Multiaddr[]): string[] {
  const hosts = addresses.map(hostIn).filter((host) => host !== undefined)
  const outside = hosts.filter(isPublicHost)
  return [...new Set((outside.length > 0 ? outside : hosts).map(rangeOf))]
}

/** Doubles from one second up to `maxMs`, with a jitter of 50 to 100 % so that retries spread out. */
export function redialMs(failures: number, maxMs: number, random: () => number): number {
  const fullMs = backoffMs({ firstMs: BACKOFF_FIRST_MS, longestMs: maxMs }, failures)
  return fullMs * (0.5 + random() / 2)
}

/**
 * New addresses first, without duplicates. They are copies: a decoded address keeps the whole message that it came in.
 */
function merge(fresh: readonly Multiaddr[], old: readonly Multiaddr[]): Multiaddr[] {
  return [...new Set([...fresh, ...old].map(String))].slice(0, ADDRESSES_MAX).map((text) => multiaddr(text))
}
