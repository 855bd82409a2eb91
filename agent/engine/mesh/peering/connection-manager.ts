/**
 * Keeps this node connected: dials bootstraps, discovered peers and remembered peers until there are enough, and closes
 * surplus connections.
 *
 * The node dials up to half of `maxPeers` and accepts inbound connections up to all of it, so every node of a large
 * network finds room; a small network is a full mesh. Surplus connections close after a grace period, in which a new
 * node can learn of others from its bootstrap. Bootstraps stay, and so do connections in use, except those of strangers
 * whose address range is above its share. A bootstrap that disconnects us is not redialled while there are enough other
 * peers.
 *
 * Members and strangers are counted separately, so strangers never displace members. Some strangers are always dialled,
 * in different sites if possible, because all inbound ones could belong to one attacker. So are strangers at a few
 * different hosts of the LAN. Address ranges with few peers are dialled first, and those with the most are trimmed
 * first.
 *
 * Members of a network with too few connections are wanted regardless of the limits: they are dialled first and never
 * trimmed.
 */

import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { withTimeout } from '../../../base/abort.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { backoffMs, Loop } from '../../../base/loop.ts'
import { hostIn, siteOf } from '../addresses.ts'
import type { Link } from '../connections.ts'
import type { Direction, Found, Host } from '../host.ts'
import { inTurns } from '../limits/yielding.ts'
import { Bootstraps, type BootstrapView } from './bootstraps.ts'
import { type Candidate, Candidates, spread } from './candidates.ts'
import type { PeerBook, Sighting } from './peer-book.ts'

const TICK_MS = 1_000
/** Peers that are discovered or lost within this time share one round of dialling, which looks at every candidate. */
const SOON_MS = 50
/** The share of maxPeers that the node dials; the rest is for inbound connections. */
const DIALLED_SHARE = 0.5
/** More would not improve connectivity: gossip uses six, and requests connect on demand. */
const DIALLED_MAX = 8
/** The share of outbound strangers that is dialled and kept regardless of inbound connections. */
const CHOSEN_SHARE = 0.5
/**
 * For each kind of peer, so that made-up peers delay no member. Each costs 10 ms of CPU on both ends; the queue of
 * peers can wait.
 */
const DIALS_MAX = 4
const DIAL_MS_MAX = 10_000
/**
 * A younger surplus connection stays, since the peer is still discovering others. Shorter than LASTED_MS in
 * candidates.ts.
 */
const GRACE_MS = 30_000
/** An address range's share of connections is never smaller: a household's machines may all arrive at once. */
const SHARE_MIN = 4
/** Closed in one tick: both ends may have a surplus, and should not both act on the same one. */
const TRIMMED_PER_TICK_MAX = 2
/** After either side trims a connection, the peer is not redialled for this long ... */
const DISMISSED_MS = 10 * 60_000
/** ... while at least so many others are connected: with fewer, it may have been a restart. */
const PEERS_ENOUGH = 4
/** Remembered peers loaded at startup; the DHT supplies the rest. */
const REMEMBERED_MAX = 64
/** Head start for remembered peers that this node has dialled. Longer than SECOND_MS in candidates.ts. */
const DIALLED_AHEAD_MS = 3_000
/** While more peers are needed: how soon a new peer is asked for others, and the longest interval when none turn up. */
const ASK = { firstMs: 500, longestMs: 30 * 60_000 }
/**
 * The first time we look for our neighbours in the DHT, and how often after that: it connects to up to twenty of them
 * for a while.
 */
const NEIGHBOURS_FIRST_MS = 60_000
const NEIGHBOURS_EVERY_MS = 60 * 60_000
/** With fewer peers known, every lookup meets most of them anyway. */
const NEIGHBOURS_AMONG = 40
const LOOKUP_MS_MAX = 10_000
/** How often our own addresses are polled: a laptop that moved is back within this time. */
const ADDRESSES_MS = 10_000

export type KeptHost = Pick<
  Host,
  | 'peerId'
  | 'addresses'
  | 'addressesOf'
  | 'dial'
  | 'reach'
  | 'recall'
  | 'senderOf'
  | 'sourceOf'
  | 'dropSpare'
  | 'hangUp'
  | 'isConnected'
  | 'isDirect'
  | 'links'
  | 'askPeers'
  | 'findNeighbours'
  | 'onFound'
  | 'onPeer'
  | 'onPeerGone'
  | 'refreshAddresses'
  | 'useAnnounced'
  | 'useBootstraps'
>

export type ConnectionManagerOptions = {
  host: KeptHost
  book: PeerBook
  bootstrap: readonly string[]
  maxPeers: number
  /** Whether a peer is wanted regardless of the limits. Also called for connected peers. */
  wants?: (peerId: string) => boolean
  /** Whether a peer is known to share a closed network with us. Members are counted separately and remembered first. */
  isMember?: (peerId: string) => boolean
  log: Log
  random?: () => number
}

/** `rendezvous`: the DHT lists it where a network's members meet, which anyone there can claim. */
type Kind = 'member' | 'rendezvous' | 'stranger'

type Arrival = Pick<Link, 'group' | 'direction' | 'connectedMs'>

export class ConnectionManager implements AsyncDisposable {
  readonly #host: KeptHost
  readonly #book: PeerBook
  readonly #log: Log
  readonly #maxPeers: number
  readonly #wants: (peerId: string) => boolean
  readonly #isMember: (peerId: string) => boolean
  readonly #random: () => number
  readonly #candidates: Candidates
  readonly #bootstraps: Bootstraps
  readonly #stopping = new AbortController()
  readonly #dialling = new Map<string, Kind>()
  readonly #arrivals = new Map<string, Arrival>()
  readonly #unlisten: (() => void)[] = []
  /** Work begun by a tick and not awaited by it. */
  readonly #work = new Set<Promise<void>>()
  readonly #ticks = new Loop(() => this.#tick(), { keepsAlive: true })
  /** How often peers were asked for more peers since the last one connected. */
  #asks = 0
  #askDueMs = Number.POSITIVE_INFINITY
  #neighboursDueMs: number
  #addresses: string
  #addressesDueMs: number

  private constructor(options: ConnectionManagerOptions) {
    this.#host = options.host
    this.#book = options.book
    this.#log = options.log
    this.#maxPeers = options.maxPeers
    this.#wants = options.wants ?? (() => false)
    this.#isMember = options.isMember ?? (() => false)
    this.#random = options.random ?? Math.random
    this.#candidates = new Candidates(this.#host.peerId, this.#random, this.#isMember, this.#host)
    this.#bootstraps = new Bootstraps(this.#host, this.#log, this.#random)
    this.#addresses = this.#host.addresses().join()
    this.#addressesDueMs = Date.now() + ADDRESSES_MS
    this.#neighboursDueMs = Date.now() + NEIGHBOURS_FIRST_MS * (0.5 + this.#random())
  }

  /** Begins at once; does not wait for a peer. @throws {AgentError} `usage` for a bootstrap that is not a multiaddr. */
  static start(options: ConnectionManagerOptions): ConnectionManager {
    const connectionManager = new ConnectionManager(options)
    connectionManager.#bootstraps.set(options.bootstrap)
    connectionManager.#recall()
    options.host.useAnnounced((peerId) => connectionManager.#candidates.announced(peerId))
    options.host.useBootstraps((peerId) => connectionManager.#bootstraps.has(peerId))
    connectionManager.#unlisten.push(
      connectionManager.#host.onFound((found) => connectionManager.#found(found)),
      connectionManager.#host.onPeer((peerId, direction) => connectionManager.#connected(peerId, direction)),
      connectionManager.#host.onPeerGone((peerId, wasGraceful) => connectionManager.#gone(peerId, wasGraceful)),
    )
    for (const { peerId, direction } of connectionManager.#host.links()) connectionManager.#connected(peerId, direction)
    connectionManager.#tick()
    return connectionManager
  }

  /** Connected peers, longest connected first. */
  peers(): Link[] {
    return this.#host.links().sort((a, b) => a.connectedMs - b.connectedMs)
  }

  bootstraps(): BootstrapView[] {
    return this.#bootstraps.views()
  }

  /** Replaces the bootstraps, as a reload of the configuration does. @throws {AgentError} `usage` */
  setBootstrap(addresses: readonly string[]): void {
    this.#bootstraps.set(addresses)
    this.#tick()
  }

  /** Records a member's reported addresses, or the host's last known ones if none are given. */
  hear(peerId: string, addresses: readonly Multiaddr[]): void {
    this.#begin(this.#hear(peerId, addresses))
  }

  async #hear(peerId: string, addresses: readonly Multiaddr[]): Promise<void> {
    const known = addresses.length > 0 ? addresses : await this.#host.addressesOf(peerId)
    this.#candidates.hear(peerId, known, 'network', Date.now(), addresses.length > 0)
    this.#tick()
  }

  /** Stops dialling, and waits for the dials in flight. Connections stay until the host is disposed. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#ticks[Symbol.dispose]()
    for (const unlisten of this.#unlisten) unlisten()
    this.#stopping.abort()
    for (const link of this.#host.links()) await this.#remember(link.peerId, link)
    await Promise.all(this.#work)
  }

  #recall(): void {
    const now = Date.now()
    const known = this.#book.recent(REMEMBERED_MAX)
    const othersMs = known.some(({ isMember, wasDialled }) => wasDialled && !isMember) ? now + DIALLED_AHEAD_MS : now
    for (const { peerId, addresses, isMember, wasDialled } of known) {
      const own = addresses.map(multiaddr)
      this.#host.recall(peerId, own)
      this.#candidates.hear(peerId, own, 'book', isMember || wasDialled ? now : othersMs)
    }
  }

  #found({ peerId, addresses, by }: Found): void {
    this.#candidates.hear(peerId, addresses, by, Date.now())
    this.#ticks.wake(SOON_MS)
  }

  #connected(peerId: string, direction: Direction): void {
    const links = this.#host.links()
    const arrival = {
      group: links.find((link) => link.peerId === peerId)?.group ?? '',
      direction,
      connectedMs: Date.now(),
    }
    this.#arrivals.set(peerId, arrival)
    this.#log.info({ peerId, direction }, 'peer.connected')
    this.#begin(this.#remember(peerId, arrival))
    if (links.length >= this.#wanted) return
    this.#asks = 0
    this.#askDueMs = Math.min(this.#askDueMs, Date.now() + ASK.firstMs)
  }

  #gone(peerId: string, wasGraceful: boolean): void {
    const now = Date.now()
    const arrival = this.#arrivals.get(peerId)
    // Do not log connections that never completed identify: any stranger can cause those.
    if (arrival === undefined) return
    this.#arrivals.delete(peerId)
    const sinceMs = arrival.connectedMs
    this.#begin(Promise.try(() => this.#book.credit(peerId, now - sinceMs)))
    this.#log.info({ peerId, seconds: Math.round((now - sinceMs) / 1_000) }, 'peer.gone')
    this.#candidates.lost(peerId, now - sinceMs, now)
    if (wasGraceful && this.#hasEnough(peerId, this.#host.links())) {
      const untilMs = now + DISMISSED_MS * (0.5 + this.#random())
      this.#candidates.dismiss(peerId, untilMs)
      this.#bootstraps.rest(peerId, untilMs)
    }
    this.#ticks.wake(SOON_MS)
  }

  /** Whether this node can do without a peer for a while. Strangers never make up for a member. */
  #hasEnough(peerId: string | undefined, links: readonly Link[]): boolean {
    if (peerId === undefined || !this.#isMember(peerId)) return links.length >= PEERS_ENOUGH
    return !this.#wants(peerId) && links.filter((link) => this.#isMember(link.peerId)).length >= PEERS_ENOUGH
  }

  get #wanted(): number {
    return Math.min(DIALLED_MAX, Math.ceil(this.#maxPeers * DIALLED_SHARE))
  }

  #tick(): void {
    this.#ticks.wake(TICK_MS)
    const now = Date.now()
    const links = this.#host.links()
    if (now >= this.#addressesDueMs) this.#watchAddresses(now)
    this.#begin(this.#bootstraps.tend(now, (peerId) => this.#hasEnough(peerId, links), this.#stopping.signal))
    this.#host.dropSpare()
    this.#dialDue(now, links)
    this.#trim(now, links)
    if (links.length > 0) this.#lookAround(now, links)
  }

  #dialDue(now: number, links: readonly Link[]): void {
    const free = { member: DIALS_MAX, rendezvous: DIALS_MAX, stranger: DIALS_MAX }
    for (const kind of this.#dialling.values()) free[kind]--
    const room = this.#roomFor(links)
    const extras = this.#extraRoom(links, DIALS_MAX - free.stranger)
    const isExtra = (one: Candidate) => kindOf(one) === 'stranger' && extras.some(({ fits }) => fits(one))
    const paths = new Map(links.map(({ peerId, path }) => [peerId, path]))
    // Keep trying for a direct path.
    const isWanted = (one: Candidate) =>
      paths.get(one.peerId) === 'relay' || (kindOf(one) !== 'stranger' && this.#wants(one.peerId))
    const skip = (candidate: Candidate) =>
      free[kindOf(candidate)] <= 0 ||
      (paths.has(candidate.peerId) && paths.get(candidate.peerId) !== 'relay') ||
      this.#dialling.has(candidate.peerId) ||
      (room[kindOf(candidate)] <= 0 && !isWanted(candidate) && !isExtra(candidate))
    const alone = { strangers: links.length === 0, members: !links.some(({ peerId }) => this.#isMember(peerId)) }
    const due = this.#candidates.due(now, ({ isMember }) => (isMember ? alone.members : alone.strangers), skip)
    const wanted = due.filter(isWanted)
    const others = Map.groupBy(
      due.filter((one) => !wanted.includes(one)),
      kindOf,
    )
    const connected = links.map(({ group }) => group)
    const strangers = this.#bySource(spread(others.get('stranger') ?? [], connected))
    const extra = extras.flatMap(({ fits, count }) => strangers.filter(fits).slice(0, count))
    const chosen = [
      ...wanted,
      ...(others.get('member') ?? []).slice(0, room.member),
      ...this.#bySource(others.get('rendezvous') ?? []).slice(0, room.rendezvous),
      ...(room.stranger > 0 ? strangers.slice(0, room.stranger) : new Set(extra)),
    ]
    for (const candidate of chosen) if (free[kindOf(candidate)]-- > 0) this.#begin(this.#dial(candidate))
  }

  /**
   * Which strangers to dial although there are enough. A peer can get itself dialled, so neither one site nor one host
   * of the LAN may take all places.
   */
  #extraRoom(links: readonly Link[], dialling: number): { count: number; fits: (one: Candidate) => boolean }[] {
    const sites = this.#dialledSites(links)
    const senders = new Set(links.map(({ peerId }) => this.#host.senderOf(peerId)).filter(Boolean))
    const isElsewhere = ({ ranges }: Candidate) => !ranges.some((range) => sites.has(siteOf(range)))
    const isOtherHost = ({ peerId, source }: Candidate) => source === 'lan' && !senders.has(this.#host.senderOf(peerId))
    return [
      { count: this.#chosenMax - dialling - sites.size, fits: isElsewhere },
      { count: this.#chosenMax - dialling - senders.size, fits: isOtherHost },
    ].filter(({ count }) => count > 0)
  }

  /**
   * Reorders so that the sources that named the candidates take turns, as do the senders within the LAN's. The dials
   * under way count.
   */
  #bySource(due: readonly Candidate[]): Candidate[] {
    const underWay = [...this.#dialling.keys()].map((peerId) => ({ peerId }))
    const ordered = (all: readonly Candidate[], groupOf: (peerId: string) => string) =>
      inTurns<Candidate | { peerId: string }>([...underWay, ...all], ({ peerId }) => groupOf(peerId)).flatMap(
        ({ one }) => ('addresses' in one ? [one] : []),
      )
    const bySender = ordered(due, (peerId) => this.#host.senderOf(peerId))
    return ordered(bySender, (peerId) => this.#host.sourceOf(peerId))
  }

  /** How many more peers of each kind to dial. */
  #roomFor(links: readonly Link[]): Record<Kind, number> {
    const strangers = links.filter(({ peerId }) => !this.#isMember(peerId))
    const dialled = (kind: Kind) => [...this.#dialling.values()].filter((one) => one === kind).length
    const member = this.#wanted - (links.length - strangers.length) - dialled('member')
    const room = Math.max(this.#wanted - strangers.length, this.#chosenMax - this.#chosen(strangers).length)
    return { member, rendezvous: member - dialled('rendezvous'), stranger: room - dialled('stranger') }
  }

  get #chosenMax(): number {
    return Math.ceil(this.#wanted * CHOSEN_SHARE)
  }

  #dialledSites(links: readonly Link[]): Set<string> {
    const dialled = links.filter(({ peerId, direction }) => direction === 'outbound' && !this.#isMember(peerId))
    return new Set(dialled.map(({ group }) => siteOf(group)))
  }

  /** Strangers that this node dialled: one of each site in turn, those connected for longest first. */
  #chosen(strangers: readonly Link[]): Link[] {
    const chosen = strangers.filter(({ direction }) => direction === 'outbound')
    chosen.sort((a, b) => a.connectedMs - b.connectedMs)
    return inTurns(chosen, ({ group }) => siteOf(group))
      .slice(0, this.#chosenMax)
      .map(({ one }) => one)
  }

  async #dial(candidate: Candidate): Promise<void> {
    const { peerId, addresses } = candidate
    this.#dialling.set(peerId, kindOf(candidate))
    try {
      await this.#host.reach(peerId, addresses, withTimeout(DIAL_MS_MAX, this.#stopping.signal))
      // If only a relay reached it, the direct dial failed.
      if (!this.#host.isDirect(peerId)) this.#candidates.failed(peerId, Date.now())
    } catch (error) {
      this.#log.debug({ peerId, reason: reasonOf(error) }, 'dial.failed')
      this.#candidates.failed(peerId, Date.now())
    } finally {
      this.#dialling.delete(peerId)
    }
  }

  /** Members may fill all of `maxPeers`. Strangers get the rest, but at least as many places as the node dials. */
  #trim(now: number, links: readonly Link[]): void {
    if (links.length <= this.#maxPeers) return
    const members = links.filter(({ peerId }) => this.#isMember(peerId))
    const strangers = links.filter(({ peerId }) => !this.#isMember(peerId))
    const room = Math.max(this.#maxPeers - members.length, this.#wanted)
    const sites = new Set(strangers.map(({ group }) => siteOf(group))).size
    // A range that is alone takes nothing from others.
    const share = sites > 1 ? Math.max(SHARE_MIN, room / sites) : Number.POSITIVE_INFINITY
    const leaving = [
      ...this.#surplus(now, strangers, { room, share, chosen: this.#chosen(strangers) }),
      ...this.#surplus(now, members, { room: this.#maxPeers, share: Number.POSITIVE_INFINITY, chosen: [] }),
    ]
    for (const { peerId } of leaving.slice(0, TRIMMED_PER_TICK_MAX)) {
      this.#log.debug({ peerId }, 'peer.trimmed')
      this.#begin(this.#host.hangUp(peerId).then(() => this.#candidates.dismiss(peerId, Date.now() + DISMISSED_MS)))
    }
  }

  /**
   * The links to close, from the fullest ranges and their fullest addresses. A busy or young one is spared within its
   * range's share, and no other range pays for that.
   */
  #surplus(now: number, links: readonly Link[], limits: { room: number; share: number; chosen: Link[] }): Link[] {
    const { room, share, chosen } = limits
    if (links.length <= room) return []
    const isKept = (link: Link) =>
      chosen.includes(link) || this.#bootstraps.has(link.peerId) || this.#wants(link.peerId)
    const isSettled = (link: Link) => !link.busy && now - link.connectedMs > GRACE_MS
    const byWorth = links
      // Both ends may have a surplus, so choose randomly among equals.
      .map((link) => ({
        link,
        worth: (isKept(link) ? 4 : Number(!isSettled(link)) + Number(link.busy)) + this.#random(),
      }))
      .sort((a, b) => b.worth - a.worth)
      .map(({ link }) => link)
    const byHost = inTurns(byWorth, ({ address }) => hostIn(multiaddr(address)) ?? '').map(({ one }) => one)
    const byRange = inTurns(byHost, ({ group }) => group).map(({ one }) => one)
    return inTurns(byRange, ({ group }) => siteOf(group))
      .filter(({ one }) => !isKept(one))
      .reverse()
      .slice(0, links.length - room)
      .flatMap(({ one, held }) => (isSettled(one) || held > share ? [one] : []))
  }

  #lookAround(now: number, links: readonly Link[]): void {
    const signal = () => withTimeout(LOOKUP_MS_MAX, this.#stopping.signal)
    // Peers that dial in must not keep this node from finding its own.
    const members = links.filter(({ peerId, direction }) => direction === 'outbound' && this.#isMember(peerId))
    const dialled = members.length + this.#dialledSites(links).size
    if (now >= this.#askDueMs && (links.length < this.#wanted || dialled < this.#chosenMax)) {
      this.#askDueMs = now + backoffMs(ASK, ++this.#asks) * (1 + this.#random())
      this.#begin(this.#host.askPeers(signal()))
    }
    if (now >= this.#neighboursDueMs) {
      this.#neighboursDueMs = now + NEIGHBOURS_EVERY_MS * (0.5 + this.#random())
      if (this.#candidates.size >= NEIGHBOURS_AMONG) this.#begin(this.#host.findNeighbours(signal()))
    }
  }

  #watchAddresses(now: number): void {
    this.#addressesDueMs = now + ADDRESSES_MS
    if (this.#host.addresses().join() !== this.#addresses) this.networkChanged()
  }

  /** Restarts discovery after a network change or sleep. */
  networkChanged(): void {
    this.#addresses = this.#host.addresses().join()
    this.#log.info({ addresses: this.#host.addresses() }, 'addresses.changed')
    this.retry()
    this.#begin(this.#host.refreshAddresses())
  }

  /** Ends the back-off of all known peers. */
  retry(): void {
    this.#bootstraps.forgive()
    this.#candidates.forgive(Date.now())
  }

  async #remember(peerId: string, { group, direction, connectedMs }: Arrival): Promise<void> {
    const sighting: Sighting = { isMember: this.#isMember(peerId), wasDialled: direction === 'outbound', group }
    const addresses = await this.#host.addressesOf(peerId)
    this.#candidates.hear(peerId, addresses, 'book', Date.now())
    this.#book.remember(peerId, addresses.map(String), sighting, Date.now())
    this.#book.credit(peerId, Date.now() - connectedMs)
  }

  /** Runs work that the tick does not wait for, and dispose does. */
  #begin(work: Promise<void>): void {
    const settled = work
      .catch((error: unknown) => {
        this.#log.debug({ reason: reasonOf(error) }, 'peers.dial_round_failed')
      })
      .finally(() => this.#work.delete(settled))
    this.#work.add(settled)
  }
}

function kindOf({ isMember, source }: Candidate): Kind {
  if (isMember) return 'member'
  return source === 'network' ? 'rendezvous' : 'stranger'
}
