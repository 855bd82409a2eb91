/**
 * Remembers who named which addresses for a peer. A source is a stranger's site (addresses.ts), a member, or the LAN.
 * Each source's addresses are dialled separately, so false addresses for an honest peer cannot hide its true ones.
 *
 * The LAN's claims are kept by sender, in a table of their own, because a host there can take any number of addresses.
 */
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { withPeer } from '../addresses.ts'
import { sample } from './sample.ts'

/** Twice the connection manager's candidates, at up to 3 KB each. The source with the most loses its oldest. */
const CLAIMS_MAX = 2_048
/** Hundreds of agents, each in both address families. */
const LAN_CLAIMS_MAX = 1_024
/** A sender that missed two queries (lan.ts) has moved. Its claim gives way to the next one for that peer. */
const LAN_STALE_MS = 25 * 60_000
/**
 * Sources whose claims are tried in one dial, and as many senders on the LAN. They are drawn at random, so that neither
 * the first nor the last can hide the rest.
 */
const SOURCES_MAX = 8
/** The source of addresses whose claim was replaced or evicted. */
const UNKNOWN = 'unknown'
/**
 * The source for the peer book's addresses. Without one, a stranger could make them the last of its own series just by
 * naming them.
 */
export const BOOK = 'book'
const LAN = 'lan'

export type Claim = { source: string; addresses: Multiaddr[] }
type Noted = { source: string; texts: string[]; notedMs: number }

export class AddressClaims {
  readonly #peers = new ClaimTable(CLAIMS_MAX)
  readonly #lan = new ClaimTable(LAN_CLAIMS_MAX)

  /** Replaces what the source said of this peer before. The addresses must have passed `fromStranger`. */
  note(source: string, peerId: string, addresses: readonly Multiaddr[]): void {
    this.#peers.note(source, peerId, addresses)
  }

  /** Like `note`, for an mDNS response from the IP address `sender`. */
  noteLan(sender: string, peerId: string, addresses: readonly Multiaddr[]): void {
    const staleMs = Date.now() - LAN_STALE_MS
    for (const { source, notedMs } of this.#lan.about(peerId)) if (notedMs < staleMs) this.#lan.forget(source, peerId)
    this.#lan.note(sender, peerId, addresses)
  }

  /** The LAN if the peer was announced there, and otherwise the first source that named it. */
  sourceOf(peerId: string): string {
    if (this.#lan.about(peerId).next().value !== undefined) return LAN
    return this.#peers.about(peerId).next().value?.source ?? UNKNOWN
  }

  /** Of the hosts on the LAN that announced the peer, the one that has announced the fewest. Empty if there is none. */
  senderOf(peerId: string): string {
    const fewer = (one: string, { source }: Noted) =>
      one === '' || this.#lan.countOf(source) < this.#lan.countOf(one) ? source : one
    return this.#lan.about(peerId).reduce(fewer, '')
  }

  /** What was said of a peer, and those of `others` that no source answers for. All addresses end in the peer id. */
  claims(peerId: string, others: readonly Multiaddr[]): Claim[] {
    const [byLan, byPeers] = [[...this.#lan.about(peerId)], [...this.#peers.about(peerId)]]
    const bare = (address: Multiaddr | string) => String(address).replace(`/p2p/${peerId}`, '')
    const claimed = new Set([...byLan, ...byPeers].flatMap(({ texts }) => texts.map(bare)))
    const unclaimed = [...new Set(others.map(bare))].filter((address) => !claimed.has(address))
    const drawn = [
      ...sample(byLan, SOURCES_MAX).map(({ texts }) => ({ source: LAN, texts })),
      ...sample(byPeers, SOURCES_MAX),
    ]
    if (unclaimed.length > 0) drawn.push({ source: UNKNOWN, texts: unclaimed })
    return drawn.map(({ source, texts }) => ({
      source,
      addresses: texts.map((one) => withPeer(multiaddr(one), peerId)),
    }))
  }
}

class ClaimTable {
  /** By peer and source. */
  readonly #claims = new Map<string, Map<string, Noted>>()
  /** Peers by source, oldest first. */
  readonly #named = new Map<string, Set<string>>()
  readonly #countMax: number
  #count = 0

  constructor(countMax: number) {
    this.#countMax = countMax
  }

  note(source: string, peerId: string, addresses: readonly Multiaddr[]): void {
    if (addresses.length === 0) return
    this.forget(source, peerId)
    const claims = this.#claims.get(peerId) ?? new Map<string, Noted>()
    this.#claims.set(peerId, claims.set(source, { source, texts: addresses.map(String), notedMs: Date.now() }))
    this.#named.set(source, (this.#named.get(source) ?? new Set<string>()).add(peerId))
    if (++this.#count <= this.#countMax) return
    const [fullest, [oldest = '']] = this.#named.entries().reduce((a, b) => (b[1].size > a[1].size ? b : a))
    this.forget(fullest, oldest)
  }

  /** Oldest first. */
  about(peerId: string): IteratorObject<Noted, undefined> {
    return (this.#claims.get(peerId) ?? []).values()
  }

  countOf(source: string): number {
    return this.#named.get(source)?.size ?? 0
  }

  forget(source: string, peerId: string): void {
    const [claims, named] = [this.#claims.get(peerId), this.#named.get(source)]
    if (!claims?.delete(source)) return
    this.#count--
    named?.delete(peerId)
    if (claims.size === 0) this.#claims.delete(peerId)
    if (named?.size === 0) this.#named.delete(source)
  }
}
