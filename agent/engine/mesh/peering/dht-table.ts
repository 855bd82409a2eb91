/**
 * Decides which peers stay in the DHT's routing table, and which of them are used for a key. kad-dht goes by distance alone, and keys are free: twenty
 * keys from one address would be all that a lookup asks and all that a response names.
 *
 * Each site (addresses.ts) has a share of the table and of every selection. Places that no other site needs go to any, so many nodes on one LAN still work.
 * Sites are those that we observed, since a peer can announce any address.
 */
import { hash } from 'node:crypto'
import type { Connection, PeerId } from '@libp2p/interface'
import { peerIdFromString } from '@libp2p/peer-id'
import { siteOf } from '../addresses.ts'
import { groupOf } from '../connections.ts'
import { inTurns } from '../limits/yielding.ts'

/** About as many as the library's own buckets hold. Each request sorts them. */
export const ENTRIES_MAX = 1_024
/** In a full table, a peer that we have never dialled counts this many times against its site: it may not be reachable at all. */
const UNDIALLED_WEIGHT = 4
/** Kademlia's k: the peers in a selection. */
const CLOSEST_MAX = 20
/** A site's share of those, once for its proven peers and once for the rest. */
const SITE_SHARE = 3
/** Places that go to proven peers however far they are, so that keys which came and went cannot fill a selection even from many sites. */
const PROVEN_PLACES = 5
/** A lookup has nine requests under way, so it asks all of these at once. */
const TRUSTED_MAX = 8

export type DhtTableOptions = {
  /** Those with one peer, or all. */
  connections(peer?: PeerId): Connection[]
  isMember(peerId: string): boolean
  isBootstrap(peerId: string): boolean
  onRemoved(peer: PeerId): void
}

/** `position` is the start of the peer's place in the DHT's key space. `hasFailed`: it is connected, but did not answer the last request. */
type Entry = { peer: PeerId; peerId: string; position: number; site: string; wasDialled: boolean; hasFailed: boolean }

export class DhtTable {
  readonly #options: DhtTableOptions
  /** In order of last contact. */
  readonly #entries = new Map<string, Entry>()

  constructor(options: DhtTableOptions) {
    this.#options = options
  }

  /** Adds or renews a connected peer, and says whether it has a place. */
  admit(peer: PeerId): boolean {
    const connections = this.#options.connections(peer)
    const connection = connections.find(({ direct }) => direct) ?? connections[0]
    if (connection === undefined) return false
    const peerId = peer.toString()
    const wasDialled = connection.direction === 'outbound' || this.#entries.get(peerId)?.wasDialled === true
    const [position, site] = [positionOf(peer.toMultihash().bytes), siteOf(groupOf(connection))]
    this.#entries.delete(peerId)
    // A decoded peer id keeps the whole message that it came in.
    const copy = peerIdFromString(peerId)
    this.#entries.set(peerId, { peer: copy, peerId, position, site, wasDialled, hasFailed: false })
    if (this.#entries.size > ENTRIES_MAX) this.#evict()
    return this.#entries.has(peerId)
  }

  /** Removes a peer that did not answer. One that is connected may only be busy: it comes last until it answers or leaves. */
  failed(peer: PeerId): void {
    const entry = this.#entries.get(peer.toString())
    if (entry === undefined) return
    entry.hasFailed = true
    if (this.#options.connections(peer).length === 0) this.#remove(entry)
  }

  disconnected(peer: PeerId): void {
    const entry = this.#entries.get(peer.toString())
    if (entry?.hasFailed) this.#remove(entry)
  }

  /** Connected bootstraps and members in turns, closest first. */
  trusted(position: number): PeerId[] {
    const connected = this.#connected()
    const all = this.#byDistance(position, (peerId) => connected.has(peerId) && this.#isTrusted(peerId))
    all.sort((a, b) => Number(a.hasFailed) - Number(b.hasFailed))
    return inTurns(all, ({ peerId }) => String(this.#options.isBootstrap(peerId)))
      .slice(0, TRUSTED_MAX)
      .map(({ one }) => one.peer)
  }

  /**
   * The closest peers within their sites' shares, and others for the spare places. A peer is proven if it is connected or we have dialled it. Membership
   * does not count here, because responses would reveal it.
   */
  closest(position: number, isEligible: (peerId: string) => boolean = () => true): { fair: PeerId[]; spare: PeerId[] } {
    const connected = this.#connected()
    const isProven = ({ peerId, wasDialled }: Entry) => wasDialled || connected.has(peerId)
    const all = this.#byDistance(position, isEligible)
    const working = all.filter(({ hasFailed }) => !hasFailed)
    const turns = inTurns(working, (entry) => `${entry.site} ${isProven(entry)}`)
    const shares = new Set(turns.filter(({ held }) => held <= SITE_SHARE).map(({ one }) => one))
    const shared = working.filter((entry) => shares.has(entry))
    const fair = [...new Set([...shared.filter(isProven).slice(0, PROVEN_PLACES), ...shared])].slice(0, CLOSEST_MAX)
    const spare = [...working.filter((entry) => !shares.has(entry)), ...all.filter(({ hasFailed }) => hasFailed)]
    return {
      fair: fair.map(({ peer }) => peer),
      spare: spare.slice(0, CLOSEST_MAX - fair.length).map(({ peer }) => peer),
    }
  }

  /** The site that holds the most loses its least useful peer. Members and bootstraps stay. */
  #evict(): void {
    const connected = this.#connected()
    const worth = ({ peerId, wasDialled, hasFailed }: Entry) =>
      hasFailed ? 0 : 1 + Number(connected.has(peerId)) + 2 * Number(wasDialled)
    const all = [...this.#entries.values()].reverse().sort((a, b) => worth(b) - worth(a))
    const strangers = all.filter(({ peerId }) => !this.#isTrusted(peerId))
    const weightOf = ({ wasDialled }: Entry) => (wasDialled ? 1 : UNDIALLED_WEIGHT)
    const leaving = inTurns(strangers, ({ site }) => site, weightOf).at(-1)?.one ?? all.at(-1)
    if (leaving !== undefined) this.#remove(leaving)
  }

  #remove({ peer, peerId }: Entry): void {
    this.#entries.delete(peerId)
    this.#options.onRemoved(peer)
  }

  #byDistance(position: number, isEligible: (peerId: string) => boolean): Entry[] {
    const distanceOf = (entry: Entry) => (entry.position ^ position) >>> 0
    return [...this.#entries.values()]
      .filter(({ peerId }) => isEligible(peerId))
      .sort((a, b) => distanceOf(a) - distanceOf(b))
  }

  #connected(): Set<string> {
    return new Set(this.#options.connections().map(({ remotePeer }) => remotePeer.toString()))
  }

  #isTrusted(peerId: string): boolean {
    return this.#options.isMember(peerId) || this.#options.isBootstrap(peerId)
  }
}

/** The first 32 bits of a key's place in the DHT, which are enough to order a table of this size. */
export function positionOf(key: Uint8Array): number {
  return hash('sha256', key, 'buffer').readUInt32BE()
}
