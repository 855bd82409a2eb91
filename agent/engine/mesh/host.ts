/**
 * This node's libp2p host: TCP with Noise and Yamux, and QUIC. stack.ts configures its modules, and the connection
 * manager decides which peers stay connected.
 *
 * Peers are identified by peer id strings, and streams are the only libp2p objects exposed to other folders. A peer
 * reported by `onPeer` has authenticated (Noise or TLS), passed the gate and completed identify.
 */

import { randomBytes } from 'node:crypto'
import { setTimeout as delay } from 'node:timers/promises'
import type { Connection, IdentifyResult, Libp2p, PeerId, Stream } from '@libp2p/interface'
import { peerIdFromString } from '@libp2p/peer-id'
import type { Multiaddr } from '@multiformats/multiaddr'
import { WireError } from '../../../protocols/error.ts'
import { Frames } from '../../../protocols/frame.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { Listeners } from '../../base/listeners.ts'
import type { Log } from '../../base/log.ts'
import type { NodeKey } from '../credentials/keys/node-key.ts'
import { fromStranger, hostIn, parseAddress, siteOf } from './addresses.ts'
import { Admission } from './admission/duplicates.ts'
import type { Gate } from './admission/gate.ts'
import { Newcomers, type Seen } from './admission/newcomers.ts'
import { Connections, groupOf, isBusy, isGone, type Link, standingOf } from './connections.ts'
import type { PubSub } from './gossip.ts'
import { Identifying } from './identifying.ts'
import { BufferTotals } from './limits/buffer-totals.ts'
import { limitOutput, type OutputLimit } from './limits/output-limit.ts'
import { type HandleOptions, ServedStreams } from './limits/served-streams.ts'
import { StrangersTime } from './limits/strangers-time.ts'
import { BACKLOG_MS_MAX, closedGracefully, Liveness } from './liveness.ts'
import { extendNegotiation } from './patches/connection.ts'
import { dialBeside } from './patches/libp2p.ts'
import { AddressClaims, BOOK } from './peering/address-claims.ts'
import { askPeers, findNeighbours } from './peering/dht.ts'
import { Lan } from './peering/lan.ts'
import { RelayTransport, relayedAddress } from './relay/relay-transport.ts'
import type { Relays } from './relay/relays.ts'
import {
  listeningPorts,
  makeStack,
  refreshAddresses,
  type Services,
  type StackOptions,
  startStack,
  stopStack,
} from './stack.ts'
import type { StreamHandler, Streams } from './streams.ts'
import { Dialler, type DiallerOptions } from './transports/dialler.ts'
import { Quic } from './transports/quic.ts'

/** Default for `max_peers`: enough for gossip and lookups in a network of thousands, at 0.2 MB each. */
const PEERS_MAX_DEFAULT = 24
/** For a dial whose caller set no narrower limit: several addresses, at DIAL_ADDRESS_MS each. */
const DIAL_MS_MAX = 10_000
/** A connection is replaced at most once when both sides dialled; the third is for a peer that restarted just then. */
const STREAM_TRIES_MAX = 3
/** Head start for a direct dial before a relay is tried in parallel. */
const RELAY_AFTER_MS = 300
/** libp2p closes what is open within half a second; the process must not hang on a peer that does not answer. */
const STOP_MS_MAX = 3_000
/**
 * https://github.com/libp2p/specs/blob/master/ping/ping.md. libp2p's service answers pings, but sends them over direct
 * connections only.
 */
const PING_PROTOCOL = '/ipfs/ping/1.0.0'
const PING_BYTES = 32

export type HostOptions = {
  key: Pick<NodeKey, 'libp2pKey' | 'peerId' | 'sign'>
  /** Multiaddrs to listen on; none makes a node that only dials. */
  listen: readonly string[]
  /** Decides whether a port that is in use is an error, as it is by default. */
  taken?: StackOptions['taken']
  mdns: boolean
  /** Admits peers. The caller disposes it. */
  gate: Pick<Gate, 'secure' | 'streamed' | 'gater' | 'service' | 'isMember' | 'revocationTest'>
  /** Whether to take part in the open network. Otherwise there is neither a DHT nor gossip here. */
  open: boolean
  /** Earlier addresses of members, which get priority when many peers connect. */
  seen?: readonly Seen[]
  log: Log
  maxPeers?: number
  /** Shown to peers, as `undernet/<version>`. */
  version?: string
  metrics?: StackOptions['metrics']
}

export type Direction = 'inbound' | 'outbound'

/** A discovered peer and its unverified addresses. */
export type Found = { peerId: string; addresses: Multiaddr[]; by: 'lan' | 'dht' }

export class Host implements Streams, AsyncDisposable {
  readonly peerId: string
  /** Whether a connected peer shares a closed network with this node. */
  readonly isMember: (peerId: string) => boolean
  /** Whether the user has fetched a stranger's content by name: see catalog/used-publishers.ts. */
  readonly wasOfUse = (peerId: string): boolean => this.#wasOfUse(peerId) && !this.isMember(peerId)
  readonly #node: Libp2p<Services>
  readonly #log: Log
  readonly #liveness: Liveness
  readonly #connections: Connections
  readonly #dialler: Dialler
  readonly #addressClaims = new AddressClaims()
  /** For Relays. */
  readonly relayTransport: RelayTransport
  /** For hole punching; undefined if QUIC is unavailable. */
  readonly quic: Quic | undefined
  /** Tracks which connections have completed identify. */
  readonly #identifying: Identifying
  /** The connection reported to `onPeer` for each peer. */
  readonly #reported = new Map<string, Connection>()
  readonly #onPeer = new Listeners<[peerId: string, direction: Direction]>()
  readonly #onGone = new Listeners<[peerId: string, wasGraceful: boolean]>()
  readonly #onFound = new Listeners<[found: Found]>()
  /** Each peer's latest connection, which the disconnect event does not include. */
  readonly #latest = new Map<string, Connection>()
  readonly #strangersTime: StrangersTime
  readonly #bufferTotals: BufferTotals
  #outputLimit: OutputLimit | undefined
  #lan: Lan | undefined
  #relays: Pick<Relays, 'knows' | 'reach'> | undefined
  #announced: DiallerOptions['announced'] = () => undefined
  #isBootstrap: StackOptions['isBootstrap'] = () => false
  /** The addresses of each `dial` that is under way. */
  readonly #usersDials = new Set<readonly Multiaddr[]>()
  #wasOfUse: (peerId: string) => boolean = () => false

  private constructor(
    node: Libp2p<Services>,
    relayTransport: RelayTransport,
    quic: Quic | undefined,
    liveness: Liveness,
    strangersTime: StrangersTime,
    { gate, maxPeers = PEERS_MAX_DEFAULT, log }: HostOptions,
  ) {
    this.peerId = node.peerId.toString()
    this.isMember = gate.isMember
    this.#node = node
    this.relayTransport = relayTransport
    this.#liveness = liveness
    const { identify } = node.services
    this.#identifying = new Identifying({ ask: (connection, how) => identify.identify(connection, how), log })
    this.quic = quic
    const isPunched = (connection: Connection) => quic?.isPunched(connection) === true
    const isBootstrap = (peerId: string) => this.#isBootstrap(peerId)
    this.#connections = new Connections({ node, liveness, gate, isBootstrap, isPunched, maxPeers })
    const isDirect = (peer: PeerId) => this.#connections.isDirect(peer)
    const announced = (peerId: string) => this.#announced(peerId)
    this.#dialler = new Dialler({
      node,
      hasQuic: quic !== undefined,
      isDirect,
      addressClaims: this.#addressClaims,
      announced,
      log,
    })
    this.#strangersTime = strangersTime
    this.#bufferTotals = new BufferTotals(gate, log)
    this.#log = log
  }

  /**
   * Resolves when the node listens.
   *
   * @throws {AgentError} `taken` when another process has a port, `usage` for an address that cannot be listened on,
   * `not-allowed`
   *   for a port that needs privileges.
   */
  static async start(options: HostOptions): Promise<Host> {
    const { key, gate, log } = options
    for (const address of options.listen) parseAddress(address)
    const admission = new Admission(key.peerId, log)
    const liveness = new Liveness(log, isBusy)
    const relays = new RelayTransport()
    const strangersTime = new StrangersTime(gate)
    const newcomers = new Newcomers(gate, (cpuMs) => strangersTime.charge(cpuMs), options.seen)
    const [turn, memberRanges] = [() => strangersTime.urgentTurn(), () => newcomers.memberRanges()]
    const quic = await Quic.load({ privateKey: key.libp2pKey, gate, turn, memberRanges, taken: options.taken, log })
    const node: Libp2p<Services> = await makeStack({
      privateKey: key.libp2pKey,
      listen: options.listen,
      taken: options.taken,
      userAgent: `undernet/${options.version ?? '0'}`,
      gater: newcomers.gater({ ...gate.gater(), ...admission.gater() }),
      gate,
      newcomers,
      relays,
      quic,
      strangers: strangersTime,
      heard: {
        note: (from, peerId, addresses) => host.#noteClaim(from, peerId, addresses),
        dial: (peer, signal) => host.#dialler.dialQueried(peer, signal),
      },
      mayRelay: (bytes) => host.#outputLimit?.mayRelay(bytes) ?? true,
      isBootstrap: (peerId) => host.#isBootstrap(peerId),
      isUsersHost: (name) => host.#isUsersHost(name),
      open: options.open,
      metrics: options.metrics,
    })
    admission.guard({
      connections: (peer) => node.getConnections(peer),
      isAlive: (connection, waitMs) => liveness.isAlive(connection, waitMs),
    })
    const host = new Host(node, relays, quic, liveness, strangersTime, options)
    host.#listenTo(node)
    try {
      await startStack(node)
    } catch (error) {
      await host[Symbol.asyncDispose]()
      throw listenError(error)
    }
    if (options.mdns) {
      host.#lan = Lan.start({
        key,
        addresses: () => host.addresses(),
        heard: (sighting, sender) => host.#reportFound({ ...sighting, by: 'lan' }, sender),
        log,
      })
    }
    log.info({ peerId: host.peerId, addresses: host.addresses() }, 'host.started')
    return host
  }

  /** Peers whose new TCP connections keep stalling. */
  stalledPeers(): string[] {
    return this.#dialler.stalledPeers()
  }

  /** The address of another machine on the LAN that claims this node's peer id. */
  get copyAddress(): string | undefined {
    return this.#lan?.copyAddress
  }

  /** For Topic.join: gossip of the open network; undefined when this node takes no part in that. */
  get pubsub(): PubSub | undefined {
    return this.#node.services.pubsub
  }

  /** For Providers; undefined when this node takes no part in the open network. */
  get dht(): Services['dht'] {
    return this.#node.services.dht
  }

  /** The announced addresses, including the peer id. */
  addresses(): string[] {
    return this.#node.getMultiaddrs().map(String)
  }

  ports(): number[] {
    return listeningPorts(this.#node)
  }

  connected(): string[] {
    return this.#node.getPeers().map(String)
  }

  isConnected(peerId: string): boolean {
    return this.#open(peerIdFromString(peerId)) !== undefined
  }

  /** See `Liveness.mayBeCongested`. */
  mayBeCongested(peerId: string): boolean {
    const connection = this.#open(peerIdFromString(peerId))
    return connection !== undefined && this.#liveness.mayBeCongested(connection)
  }

  /**
   * Whose share a connected peer uses: its own if it is a member, and otherwise that of its address range (/24, /48) or
   * relay.
   */
  groupOf(peerId: string): string | undefined {
    const connection = this.#open(peerIdFromString(peerId))
    return connection && siteOf(standingOf(connection, this).group)
  }

  /** Dials the peer if necessary, as `openStream` does. */
  async ensureConnected(peerId: string, signal: AbortSignal): Promise<void> {
    await this.#connect(peerIdFromString(peerId), signal)
  }

  /**
   * The address range (/24, /48) or relay of a connection that this node opened to the peer; undefined if there is
   * none.
   */
  dialledRange(peerId: string): string | undefined {
    const dialled = this.#node
      .getConnections(peerIdFromString(peerId))
      .find(({ direction }) => direction === 'outbound')
    return dialled && siteOf(groupOf(dialled))
  }

  /** Whether the peer has a connection that is not relayed. */
  isDirect(peerId: string): boolean {
    return this.#connections.isDirect(peerIdFromString(peerId))
  }

  /**
   * Resolves when the peer's input may be processed: strangers take turns within a share of the event loop's time.
   * `costMs` is charged for work that follows later.
   */
  turn(peerId: string, costMs = 0): Promise<void> {
    return this.#strangersTime.turn(this.#open(peerIdFromString(peerId)), costMs)
  }

  /** Like `turn`, but within the strangers' share even if the peer is a member. Rejects when the signal fires. */
  chargedTurn(peerId: string, signal?: AbortSignal): Promise<void> {
    return this.#strangersTime.chargedTurn(this.#open(peerIdFromString(peerId)), signal)
  }

  /**
   * Like `turn`, for somebody in this address range who is no peer. Rejects when the signal fires, or if too much is
   * waiting.
   */
  rangeTurn(range: string, signal: AbortSignal, isKnown: boolean): Promise<void> {
    return this.#strangersTime.rangeTurn(range, signal, isKnown)
  }

  /**
   * Starts a TLS handshake with an unknown peer in a turn of the strangers' time. Returns a function that cancels it.
   */
  handshake(begin: () => void): () => void {
    return this.#strangersTime.handshake(begin)
  }

  /** One for each peer. */
  links(): Link[] {
    return this.#connections.links()
  }

  /** Aborts unresponsive connections after a network change. */
  dropDead(): void {
    this.#connections.dropDead()
  }

  /** Closes idle relayed connections to peers that have a stable direct one. */
  dropSpare(): void {
    this.#connections.dropSpare()
  }

  /** Opens an extra QUIC connection so that the peer observes our source address. */
  touchQuic(peerId: string, host: string, signal: AbortSignal): Promise<void> {
    return this.#dialler.touch(peerIdFromString(peerId), host, signal)
  }

  /** Sets the relays for peers that cannot be dialled directly. */
  useRelays(relays: Pick<Relays, 'knows' | 'reach'>): void {
    this.#relays = relays
  }

  /** Sets where to look up whether a peer that is not connected is a member, and the addresses that it gave. */
  useAnnounced(announced: DiallerOptions['announced']): void {
    this.#announced = announced
  }

  /** Sets where to look up whether a peer is a configured bootstrap, which the DHT asks first. */
  useBootstraps(isBootstrap: StackOptions['isBootstrap']): void {
    this.#isBootstrap = isBootstrap
  }

  /** Sets where to look up whether a peer was of use. */
  useWasOfUse(wasOfUse: (peerId: string) => boolean): void {
    this.#wasOfUse = wasOfUse
  }

  /** Sets what the output of all streams waits for. */
  useOutputLimit(limit: OutputLimit): void {
    this.#outputLimit = limit
  }

  isOutputLimited(peerId: string): boolean {
    return this.#outputLimit?.appliesTo(peerId) === true
  }

  /** For Relays: ensures a direct connection. */
  async connectDirect(peerId: string, signal: AbortSignal): Promise<void> {
    if (!this.isDirect(peerId)) await this.#dialler.dialKnown(peerIdFromString(peerId), signal)
  }

  /** For Relays: connects to a peer through another one. */
  async dialRelayed(relay: string, peer: string, signal: AbortSignal): Promise<void> {
    await dialBeside(this.#node, relayedAddress(relay, peer), signal)
  }

  /**
   * The remote IP address of a direct connection. Undefined for a hole-punched one, since no other traffic can use that
   * path.
   */
  hostOf(peerId: string): string | undefined {
    const connection = this.#open(peerIdFromString(peerId))
    if (connection === undefined || !connection.direct || this.quic?.isPunched(connection)) return undefined
    return hostIn(connection.remoteAddr)
  }

  /** Reports each peer that connects from now on, once it is usable. Returns an unsubscribe function. */
  onPeer(listener: (peerId: string, direction: Direction) => void): () => void {
    return this.#onPeer.add(listener)
  }

  /** Reports each peer that disconnects; `wasGraceful` if the peer itself closed the connection cleanly. */
  onPeerGone(listener: (peerId: string, wasGraceful: boolean) => void): () => void {
    return this.#onGone.add(listener)
  }

  /** Reports peers discovered on the LAN or in the DHT, possibly more than once. */
  onFound(listener: (found: Found) => void): () => void {
    return this.#onFound.add(listener)
  }

  /**
   * Opens a stream. If needed, dials the peer's last known addresses and then those in the DHT. The caller closes or
   * aborts the stream.
   */
  async openStream(peerId: string, protocol: string, signal: AbortSignal): Promise<Stream> {
    const peer = peerIdFromString(peerId)
    for (let tries = 1; ; tries++) {
      const connection = await this.#connect(peer, signal)
      try {
        const stream = await connection.newStream(protocol, { signal, runOnLimitedConnection: true })
        this.#strangersTime.pace(stream, connection)
        return stream
      } catch (cause) {
        signal.throwIfAborted()
        // Retry if the connection lost to a simultaneous dial, closed gracefully, or the peer restarted.
        if (tries < STREAM_TRIES_MAX && (await isGone(connection, cause, signal))) continue
        // libp2p may reject with the close event instead of an error.
        throw cause instanceof Error ? cause : new Error('the connection closed while opening a stream', { cause })
      }
    }
  }

  /** Serves a protocol. The handler must close its stream; if it throws, the stream is reset. */
  async handle(protocol: string, handler: StreamHandler, options: HandleOptions): Promise<void> {
    const served = new ServedStreams(options)
    await this.#node.handle(
      protocol,
      async (stream, connection) => {
        const peerId = connection.remotePeer.toString()
        try {
          const standing = standingOf(connection, this)
          if (!served.admits(stream, standing)) throw new Error('too many streams')
          this.#strangersTime.pace(stream, connection)
          await served.run(stream, standing, () => handler(stream, peerId))
        } catch (error) {
          this.#log.debug({ peerId, protocol, reason: reasonOf(error) }, 'stream.failed')
          stream.abort(error instanceof Error ? error : new Error(String(error)))
        }
      },
      { ...options, runOnLimitedConnection: true },
    )
  }

  async unhandle(protocol: string): Promise<void> {
    await this.#node.unhandle(protocol)
  }

  /** Measures the round trip to a peer id or multiaddr, dialling it if needed. */
  async ping(target: string, signal: AbortSignal): Promise<{ peerId: string; address: string; rttMs: number }> {
    const peerId = target.startsWith('/') ? await this.dial([parseAddress(target)], signal) : target
    await this.#connect(peerIdFromString(peerId), signal, true)
    const stream = await this.openStream(peerId, PING_PROTOCOL, signal)
    const rttMs = await pingOn(stream, signal)
    const address = this.links().find((link) => link.peerId === peerId)?.address ?? ''
    return { peerId, address, rttMs }
  }

  /**
   * Dials one peer by addresses from the user or a token, and resolves with its peer id, also when it was connected
   * before.
   */
  dial(addresses: readonly Multiaddr[], signal: AbortSignal): Promise<string> {
    const entry = [...addresses]
    this.#usersDials.add(entry)
    return this.#dialler.dial(addresses, signal).finally(() => this.#usersDials.delete(entry))
  }

  #isUsersHost(name: string): boolean {
    return [...this.#usersDials].flat().some((address) => address.getComponents()[0]?.value === name)
  }

  /** See `Dialler.dialUnqueued`. */
  dialUnqueued(addresses: readonly Multiaddr[], signal: AbortSignal): Promise<string> {
    return this.#dialler.dialUnqueued(addresses, signal)
  }

  /**
   * Dials a peer of which others gave these addresses. Falls back to a relay, if one may reach the peer, when dialling
   * is slow or fails.
   */
  async reach(peerId: string, heard: readonly Multiaddr[], signal: AbortSignal): Promise<void> {
    const dial = (limited: AbortSignal) => this.#dialler.dialHeard(peerIdFromString(peerId), heard, limited)
    await (this.isConnected(peerId) ? dial(signal) : this.#reach(peerId, dial, signal))
  }

  /** Who named a peer first: see peering/address-claims.ts. */
  sourceOf(peerId: string): string {
    return this.#addressClaims.sourceOf(peerId)
  }

  /** Who announced a peer on the LAN: see peering/address-claims.ts. */
  senderOf(peerId: string): string {
    return this.#addressClaims.senderOf(peerId)
  }

  /** Has every dial of the peer try these addresses, from an earlier run. */
  recall(peerId: string, addresses: readonly Multiaddr[]): void {
    this.#addressClaims.note(BOOK, peerId, addresses)
  }

  /** The addresses that a peer has announced. */
  async addressesOf(peerId: string): Promise<Multiaddr[]> {
    const peer = peerIdFromString(peerId)
    if (!(await this.#node.peerStore.has(peer))) return []
    return (await this.#node.peerStore.get(peer)).addresses.map(({ multiaddr }) => multiaddr)
  }

  /** Closes the connection to a peer gracefully. */
  async hangUp(peerId: string): Promise<void> {
    await this.#node.hangUp(peerIdFromString(peerId), { signal: AbortSignal.timeout(STOP_MS_MAX) })
  }

  /**
   * Asks a few connected peers for more peers and reports new ones to `onFound`, without dialling. Open network only.
   */
  async askPeers(signal: AbortSignal): Promise<void> {
    if (this.dht !== undefined) await askPeers(this.dht, this.#node, signal)
  }

  /** Connects to the peers that are closest to this node in the DHT. Only in the open network. */
  async findNeighbours(signal: AbortSignal): Promise<void> {
    if (this.dht !== undefined) await findNeighbours(this.dht, this.#node.peerId, signal)
  }

  /** Queries the LAN, and announces our addresses to peers if they changed. */
  async refreshAddresses(): Promise<void> {
    this.#lan?.ask()
    await refreshAddresses(this.#node)
  }

  /** Closes all connections and stops listening. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.#lan?.[Symbol.asyncDispose]()
    this.#liveness[Symbol.dispose]()
    this.#identifying[Symbol.dispose]()
    await stopStack(this.#node, STOP_MS_MAX)
    await this.quic?.[Symbol.asyncDispose]()
  }

  #listenTo(node: Libp2p<Services>): void {
    // The gate may have forgotten a peer by the time its connection is reported closed.
    const ofMembers = new WeakSet<Connection>()
    node.addEventListener('connection:open', ({ detail }) => {
      if (this.isMember(detail.remotePeer.toString())) ofMembers.add(detail)
      // On a slow link each reply waits behind the transfers, and a revocation must still get through.
      const isSlowMember = () => this.#liveness.mayBeCongested(detail) && this.isMember(detail.remotePeer.toString())
      extendNegotiation(detail, BACKLOG_MS_MAX, isSlowMember)
      this.#liveness.watch(detail)
      this.#identifying.watch(detail)
      this.#latest.set(detail.remotePeer.toString(), detail)
      this.#connections.makeRoomFor(detail)
      this.#strangersTime.watch(detail)
      this.#bufferTotals.watch(detail)
      limitOutput(detail, () => this.#outputLimit)
    })
    node.addEventListener('peer:identify', ({ detail }) => {
      const peerId = detail.peerId.toString()
      const addresses = fromStranger(detail.listenAddrs, peerId, () => node.getMultiaddrs())
      this.#noteClaim(detail.connection, peerId, addresses)
      this.#reportPeer(detail)
    })
    node.addEventListener('peer:disconnect', ({ detail }) => {
      const peerId = detail.toString()
      const connection = this.#latest.get(peerId)
      this.#latest.delete(peerId)
      this.#reported.delete(peerId)
      this.#onGone.emit(peerId, connection !== undefined && closedGracefully(connection))
    })
    node.addEventListener('connection:close', ({ detail }) => {
      if (this.#liveness.isDead(detail)) this.#dialler.noteStalled(detail, ofMembers.has(detail))
      this.#moveOn(detail)
    })
    node.addEventListener('peer:discovery', ({ detail }) => {
      this.#reportFound({ peerId: detail.id.toString(), addresses: detail.multiaddrs, by: 'dht' })
    })
  }

  /** Identify also reports what a peer pushes later. */
  #reportPeer({ connection }: Pick<IdentifyResult, 'connection'>): void {
    const peerId = connection.remotePeer.toString()
    if (connection.status !== 'open') return
    this.#identifying.add(connection)
    if (this.#reported.get(peerId)?.status === 'open') return
    this.#reported.set(peerId, connection)
    this.#onPeer.emit(peerId, connection.direction)
  }

  /** When a connection closes, reports the peer again on its remaining connection so that protocols restart there. */
  #moveOn(connection: Connection): void {
    if (this.#reported.get(connection.remotePeer.toString()) !== connection) return
    const other = this.#open(connection.remotePeer)
    if (other !== undefined && this.#identifying.has(other)) this.#reportPeer({ connection: other })
  }

  #reportFound(found: Found, lanSender?: string): void {
    const addresses = fromStranger(found.addresses, found.peerId, () => this.#node.getMultiaddrs())
    if (found.peerId === this.peerId || addresses.length === 0) return
    if (lanSender !== undefined) this.#addressClaims.noteLan(lanSender, found.peerId, addresses)
    this.#onFound.emit({ ...found, addresses })
  }

  #noteClaim(from: Connection | undefined, peerId: string, addresses: Multiaddr[]): void {
    this.#addressClaims.note(from === undefined ? 'gone' : siteOf(standingOf(from, this).group), peerId, addresses)
  }

  async #connect(peer: PeerId, signal: AbortSignal, isNeeded = false): Promise<Connection> {
    const open = this.#open(peer)
    if (open !== undefined) return open
    try {
      await this.#reach(peer.toString(), (limited) => this.#dialler.dialKnown(peer, limited, isNeeded), signal)
      const connection = this.#open(peer)
      if (connection !== undefined) return connection
      throw new Error('the connection closed immediately')
    } catch (cause) {
      signal.throwIfAborted()
      throw new AgentError('failed', `${peer.toString()} cannot be reached: ${reasonOf(cause)}`, {
        cause,
        next: 'Run `agent peers` to list connected peers, or `agent ping` to try again.',
      })
    }
  }

  /** Dials directly, and through a relay when that takes long or fails. Resolves when there is a connection. */
  async #reach(peerId: string, dial: (signal: AbortSignal) => Promise<unknown>, signal: AbortSignal): Promise<void> {
    const limited = withTimeout(DIAL_MS_MAX, signal)
    const relays = this.#relays
    const direct = dial(limited)
    if (relays === undefined || !relays.knows(peerId)) return void (await direct)
    const isDirect = direct.then(
      () => true,
      () => false,
    )
    const carry = async () => {
      const isThere = await Promise.race([isDirect, delay(RELAY_AFTER_MS, false, { ref: false })])
      if (!isThere && !this.isConnected(peerId)) await relays.reach(peerId, limited)
    }
    await Promise.any([direct, carry()]).catch(({ errors }: AggregateError) => {
      throw errors[0]
    })
  }

  #open(peer: PeerId): Connection | undefined {
    return this.#connections.open(peer)
  }
}

/** Measures one round trip in milliseconds and closes the stream. @throws {WireError} `closed`, `malformed` */
async function pingOn(stream: Stream, signal: AbortSignal): Promise<number> {
  try {
    const frames = new Frames(stream)
    const sent = randomBytes(PING_BYTES)
    const startMs = performance.now()
    await frames.writeBytes(sent, signal)
    const back = await frames.readBytes(PING_BYTES, signal)
    const rttMs = performance.now() - startMs
    if (!sent.equals(back)) throw new WireError('malformed', 'the ping reply does not match the request')
    void stream.close().catch(() => undefined)
    return rttMs
  } catch (error) {
    stream.abort(error as Error)
    throw error
  }
}

/** Says which address could not be listened on, and what to do about it. */
function listenError(error: unknown): unknown {
  const text = reasonOf(error)
  const taken = /EADDRINUSE[^\n]*?:(\d+)\s*$/m.exec(text)
  if (taken !== null) {
    return new AgentError('taken', `port ${taken[1]} is in use by another process`, {
      cause: error,
      next: 'Stop the other process, or start the agent with another --listen address, such as /ip4/0.0.0.0/tcp/7577.',
    })
  }
  const [, code, where] = /listen (EACCES|EADDRNOTAVAIL)[^\n]*? ([^\s]+)\s*$/m.exec(text) ?? []
  if (code === 'EACCES') {
    return new AgentError('not-allowed', `listening on ${where} needs privileges`, {
      cause: error,
      next: 'Choose a port above 1023 with --listen.',
    })
  }
  if (code === 'EADDRNOTAVAIL') {
    return new AgentError('usage', `${where} is not an address of this machine`, {
      cause: error,
      next: 'Use /ip4/0.0.0.0/tcp/7477 with --listen for all addresses, or one of this machine.',
    })
  }
  return error
}
