/**
 * Configures the host's libp2p modules for a small private mesh on ordinary machines, with the reason beside each setting. The goals: work on private
 * addresses, with one node or thousands; cost almost nothing when idle; and enforce every limit against strangers.
 *
 * Three libp2p behaviours are disabled: redialling peers that the DHT tagged and dialling peers that it discovers, which are the connection manager's
 * job, and pinging over streams (see liveness.ts).
 */

import { randomBytes } from 'node:crypto'
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { yamux } from '@chainsafe/libp2p-yamux'
import type { GossipSub, GossipSubComponents } from '@libp2p/gossipsub'
import { type Identify, type IdentifyPush, type IdentifyPushComponents, identify } from '@libp2p/identify'
import {
  type Connection,
  type ConnectionGater,
  type Ed25519PrivateKey,
  type Libp2p,
  NotFoundError,
  type Peer,
  type PeerId,
  type PeerStore,
  type Stream,
  type StreamMiddleware,
} from '@libp2p/interface'
import { type KadDHT, kadDHT, MessageType, type QueryEvent } from '@libp2p/kad-dht'
import { peerIdFromCID, peerIdFromString } from '@libp2p/peer-id'
import { type Ping, ping } from '@libp2p/ping'
import { tcp } from '@libp2p/tcp'
import { lpStream } from '@libp2p/utils'
import type { Multiaddr } from '@multiformats/multiaddr'
import { createLibp2p, type Libp2pOptions } from 'libp2p'
import { base32 } from 'multiformats/bases/base32'
import { base58btc } from 'multiformats/bases/base58'
import { CID } from 'multiformats/cid'
import type { TakenPorts } from '../../linux/sockets/taken-ports.ts'
import { announced, byReach, decodable, fromStranger, PEER_ADDRESSES_MAX } from './addresses.ts'
import type { Gate } from './admission/gate.ts'
import type { Newcomers } from './admission/newcomers.ts'
import { standingOf } from './connections.ts'
import { makeGossip } from './gossip.ts'
import { makeIdentifyPush } from './identify-push.ts'
import { mergeInLibp2p } from './limits/chunk-lists.ts'
import { heldUntilOpen } from './limits/early-input.ts'
import { releasingStreams } from './limits/finished-streams.ts'
import { limitNegotiation, type Negotiators } from './limits/negotiation.ts'
import { limitedNoise } from './limits/noise-limits.ts'
import { ADDRESSES_MAX } from './limits/protobuf.ts'
import { readOnlyEd25519Keys } from './limits/public-keys.ts'
import { inputGuards, KAD_PROTOCOL, type KadPeer, peersIn, type Strangers } from './limits/stream-input.ts'
import { roomed, STREAMS_MAX } from './limits/stream-room.ts'
import { withBufferLimits } from './limits/yamux-buffers.ts'
import { BoundedDatastore, type Owners } from './peering/datastore.ts'
import { type RoutingTable, removeFrom } from './peering/dht-buckets.ts'
import { type LookupParts, steerLookups } from './peering/dht-lookups.ts'
import { DhtTable } from './peering/dht-table.ts'
import { DhtTurns, type Rpc } from './peering/dht-turns.ts'
import { guardPeerStore } from './peering/peer-store.ts'
import { answerPings } from './ping-answers.ts'
import type { RelayTransport } from './relay/relay-transport.ts'
import { BACKLOG, withAcceptLimit } from './transports/accept-limit.ts'
import { eager } from './transports/eager-noise.ts'
import { endable } from './transports/last-words.ts'
import { withQueuedLookups } from './transports/queued-lookups.ts'
import type { Quic } from './transports/quic.ts'
import { quick, thrifty, WINDOW_BYTES_MAX } from './transports/quick-channel.ts'
import { withSparePort } from './transports/spare-port.ts'

/** libp2p uses one global count and refuses the latest arrival. Instead, admission/newcomers.ts and connections.ts enforce the limits. */
const UNLIMITED = Number.POSITIVE_INFINITY
/** Noise, the hello and yamux take three round trips. A peer that sends garbage or nothing is dropped after this. */
const UPGRADE_MS_MAX = 5_000
/** A dead address must not use up the dial; TCP alone would wait two minutes. */
export const DIAL_ADDRESS_MS_MAX = 4_000
const DIAL_MS_MAX = 10_000
/** A handshake costs 10 ms of CPU: sixteen at once leave the event loop usable. Hearsay never enters this queue (transports/dialler.ts). */
export const DIALS_MAX = 16
const DIALS_WAITING_MAX = 200
/** A peer on several networks has a handful of addresses; one that claims hundreds is not worth the time. */
export const ADDRESSES_PER_PEER_MAX = 16
/** Nothing heard on the socket for this long: liveness is off or broken, and the connection dead. */
const SOCKET_IDLE_MS = 120_000

/**
 * The connection manager runs self-queries (findNeighbours). The library's first one, a second after startup, would connect every new node to twenty of
 * its bootstrap's peers.
 */
const KAD_SELF_QUERY_MS = 24 * 3_600_000
/** Each answers with up to 20 peers, some 3 KB. */
const ASKED_MAX = 3
/**
 * The library refreshes every 5 min what the self-query does not reach, at a few KB a peer, and has no option for it. The table also
 * learns from every connection and query.
 */
const KAD_REFRESH_MS = 60 * 60_000
/** So deep that no bucket is ever full. The library would refuse the newcomer, whoever it is; peering/dht-table.ts limits the table instead. */
const KAD_PREFIX_BITS = 256
/** Per response: twice what a lookup wants. The datastore puts them in a fair order. */
const PROVIDERS_LISTED_MAX = 40
/** From this node's own store, per lookup. With twenty there, which any stranger can arrange, the library would ask nobody. */
const PROVIDERS_STORED_MAX = 10
/** Shared equally among a response's peers: all that twenty can have. The library decodes them in one go. */
const RESPONSE_ADDRESSES_MAX = 20 * PEER_ADDRESSES_MAX
/** Addresses of a response that are processed in one turn, at about 0.1 ms each. A peer counts as PEER_COST more. */
const TURN_ADDRESSES = 64
const PEER_COST = 4

export type Services = {
  identify: Identify
  identifyPush: IdentifyPush
  ping: Ping
  /** Absent if the open network is off. */
  dht?: KadDHT
  /** Likewise. */
  pubsub?: GossipSub
}

export type StackOptions = {
  privateKey: Ed25519PrivateKey
  listen: readonly string[]
  taken?: TakenPorts | undefined
  userAgent: string
  gater: ConnectionGater
  gate: Pick<Gate, 'secure' | 'service' | 'isMember'>
  newcomers: Pick<Newcomers, 'paced' | 'isFamiliar' | 'isFamiliarHost'>
  relays: Pick<RelayTransport, 'factory'>
  /** Undefined on platforms without QUIC. */
  quic: Pick<Quic, 'factory'> | undefined
  /** Charges strangers for their responses in libp2p's own protocols. */
  strangers: Strangers
  /** Takes the addresses in the DHT's responses, and dials for its queries. */
  heard: Heard
  isBootstrap: (peerId: string) => boolean
  /** Whether the user, a bootstrap address or a token has named a host that is being dialled. */
  isUsersHost: (host: string) => boolean
  /** Whether to take part in the open network: its DHT and its gossip. */
  open: boolean
  /** Receives libp2p's own metrics. */
  metrics?: Libp2pOptions['metrics'] | undefined
}

type Heard = {
  note(from: Connection | undefined, peerId: string, addresses: Multiaddr[]): void
  dial(peer: PeerId, signal: AbortSignal): Promise<void>
}

/** Builds the host, not started yet. */
export async function makeStack(options: StackOptions): Promise<Libp2p<Services>> {
  const hasIpv6 = await canUseIpv6()
  const isUsable = (address: string) =>
    (options.quic !== undefined || !address.includes('/quic-v1')) && (hasIpv6 || !address.startsWith('/ip6/::/'))
  const listen = options.listen.filter(isUsable)
  const { connectionEncrypter, connectionProtector } = eager(limitedNoise)
  const muxer = yamux({
    enableKeepAlive: false,
    maxInboundStreams: STREAMS_MAX,
    maxOutboundStreams: STREAMS_MAX,
    streamOptions: { maxStreamWindowSize: WINDOW_BYTES_MAX },
  })
  const node: Libp2p<Services> = (await createLibp2p({
    start: false,
    privateKey: options.privateKey,
    // Reveals neither the Node version nor the platform.
    nodeInfo: { name: 'undernet', userAgent: options.userAgent },
    ...(options.metrics !== undefined && { metrics: options.metrics }),
    datastore: new BoundedDatastore(ownersIn(() => node, options.gate)),
    // After an hour the default forgets the addresses of a peer that never left. The datastore is bounded by itself.
    peerStore: { maxAddressAge: Number.POSITIVE_INFINITY },
    addresses: { listen, announceFilter: (all) => announced(all).slice(0, ADDRESSES_MAX) },
    transports: [
      withSparePort(
        withAcceptLimit(
          withQueuedLookups(
            tcp({
              backlog: BACKLOG,
              inboundSocketInactivityTimeout: SOCKET_IDLE_MS,
              outboundSocketInactivityTimeout: SOCKET_IDLE_MS,
            }),
            options.isUsersHost,
          ),
          options.newcomers,
        ),
        options.taken,
      ),
      ...(options.quic === undefined ? [] : [options.quic.factory]),
      options.relays.factory,
    ],
    connectionProtector,
    connectionEncrypters: [options.newcomers.paced(options.gate.secure(quick(connectionEncrypter)))],
    streamMuxers: [heldUntilOpen(roomed(thrifty(endable(withBufferLimits(WINDOW_BYTES_MAX, muxer)))))],
    connectionGater: {
      ...options.gater,
      denyDialMultiaddr: () => false,
    },
    connectionManager: {
      maxConnections: UNLIMITED,
      maxIncomingPendingConnections: UNLIMITED,
      inboundConnectionThreshold: UNLIMITED,
      inboundUpgradeTimeout: UPGRADE_MS_MAX,
      inboundStreamProtocolNegotiationTimeout: UPGRADE_MS_MAX,
      outboundStreamProtocolNegotiationTimeout: UPGRADE_MS_MAX,
      dialTimeout: DIAL_MS_MAX,
      addressDialTimeout: DIAL_ADDRESS_MS_MAX,
      maxParallelDials: DIALS_MAX,
      maxDialQueueLength: DIALS_WAITING_MAX,
      maxPeerAddrsToDial: ADDRESSES_PER_PEER_MAX,
      addressSorter: byReach,
    },
    connectionMonitor: { enabled: false },
    services: {
      hello: options.gate.service,
      identify: identify(),
      identifyPush: (parts: IdentifyPushComponents) => makeIdentifyPush(parts, options.gate),
      ping: makePing,
      ...(options.open && {
        dht: (components: DhtComponents) => makeDht(components, options),
        pubsub: (parts: GossipSubComponents) =>
          makeGossip(parts, (peer, signal) =>
            options.strangers.turn(parts.connectionManager.getConnections(peer)[0], 0, signal),
          ),
      }),
    },
  })) as unknown as Libp2p<Services>
  // `node.use` does not work: libp2p appends the handler to the registered list for every inbound stream.
  componentsOf(node).registrar.getMiddleware = (protocol) => inputGuards(protocol, options.strangers)
  guardPeerStore(node)
  limitNegotiation(componentsOf(node))
  mergeInLibp2p()
  readOnlyEd25519Keys()
  return node
}

/** False on a kernel without IPv6, where the default addresses would keep the agent from starting. */
async function canUseIpv6(): Promise<boolean> {
  const socket = createSocket('udp6')
  try {
    await once(socket.bind(0, '::1'), 'listening')
    return true
  } catch (error) {
    return (error as NodeJS.ErrnoException).code !== 'EAFNOSUPPORT'
  } finally {
    socket.close()
  }
}

/** Starts the host. Rejects with libp2p's error when it cannot listen. */
export async function startStack(node: Libp2p<Services>): Promise<void> {
  await node.start()
  const { connectionManager } = componentsOf(node)
  // This queue redials peers that the DHT tagged as close, regardless of our connection manager.
  connectionManager.reconnectQueue.stop()
  await refreshAddresses(node)
}

/** Resolves when the host has stopped, or after `waitMs`. */
export async function stopStack(node: Libp2p<Services>, waitMs: number): Promise<void> {
  const stopped = Promise.withResolvers<void>()
  const patience = setTimeout(stopped.resolve, waitMs)
  Promise.resolve(node.stop()).then(stopped.resolve, stopped.reject)
  try {
    await stopped.promise
  } finally {
    clearTimeout(patience)
  }
}

/**
 * Announces our current addresses. libp2p reads them only when a listener starts, and omits public ones until AutoNAT confirms them, but an address on
 * our own interface needs no confirmation.
 */
export async function refreshAddresses(node: Libp2p<Services>): Promise<void> {
  const { addressManager, transportManager } = componentsOf(node)
  for (const address of transportManager.getAddrs()) {
    if (address.getComponents()[0] !== undefined) addressManager.confirmObservedAddr(address, { type: 'transport' })
  }
  await node.peerStore.patch(node.peerId, {
    multiaddrs: node.getMultiaddrs().map((address) => address.decapsulate(`/p2p/${node.peerId.toString()}`)),
  })
}

/** The ports of all listeners, announced or not. */
export function listeningPorts(node: Libp2p<Services>): number[] {
  const addresses = componentsOf(node).transportManager.getAddrs()
  return addresses.map((address) => Number(/\/(?:tcp|udp)\/(\d+)/.exec(address.toString())?.[1]))
}

/** Dials exactly this address, in parallel with other dials. libp2p's own dial would merge with one under way to the same peer. */
export async function dialBeside(node: Libp2p<Services>, address: Multiaddr, signal: AbortSignal): Promise<Connection> {
  return await componentsOf(node).transportManager.dial(address, { signal })
}

/**
 * Asks up to ASKED_MAX connected peers for peers close to this node and to a random key, without dialling. Results arrive as `peer:discovery` events.
 * Does nothing without a DHT.
 */
export async function askPeers(node: Libp2p<Services>, signal: AbortSignal): Promise<void> {
  const { dht } = node.services
  if (dht === undefined) return
  const asked = sample(node.getPeers(), ASKED_MAX)
  const { network } = dht as unknown as KadParts
  const path = { index: 0, queued: 0, running: 0, total: 0 }
  await Promise.all(
    asked.map(async (peer, index) => {
      const key = index === 0 ? node.peerId.toMultihash().bytes : randomBytes(32)
      for await (const _ of network.sendRequest(peer, { type: MessageType.FIND_NODE, key }, { signal, path })) {
        // An error is an event, too, and a peer that does not answer tells us nothing.
      }
    }),
  )
}

/** Connects to this node's closest peers in the DHT, so that provider records can be found in large networks. Does nothing without a DHT. */
export async function findNeighbours(node: Libp2p<Services>, signal: AbortSignal): Promise<void> {
  const { dht } = node.services
  if (dht === undefined) return
  for await (const _ of dht.getClosestPeers(node.peerId.toMultihash().bytes, { signal })) {
    // They are in the routing table now.
  }
}

function makePing(components: Parameters<ReturnType<typeof ping>>[0]): Ping {
  // Each open for one round trip: the DHT, `agent ping` and its impatient user at once.
  const service = ping({ maxInboundStreams: 8, maxOutboundStreams: 8 })(components)
  return Object.assign(service, { handlePing: answerPings })
}

type DhtComponents = Parameters<ReturnType<typeof kadDHT>>[0]

function makeDht(components: DhtComponents, options: StackOptions): KadDHT {
  const table = new DhtTable({
    connections: (peer) => components.connectionManager.getConnections(peer),
    isMember: options.gate.isMember,
    isBootstrap: options.isBootstrap,
    onRemoved: (peer) => void removeFrom(parts.routingTable, peer),
  })
  components.events.addEventListener('peer:disconnect', ({ detail }) => table.disconnected(detail))
  const turns = new DhtTurns((peer, signal) =>
    options.strangers.turn(components.connectionManager.getConnections(peer)[0], 0, signal),
  )
  const dht = kadDHT({
    protocol: KAD_PROTOCOL,
    // The default waits for a public address, and drops private ones.
    clientMode: false,
    peerInfoMapper: ({ id, multiaddrs }) => ({ id, multiaddrs: multiaddrs.slice(0, PEER_ADDRESSES_MAX) }),
    // The default makes a lone node's query hang for 180 s.
    allowQueryWithZeroPeers: true,
    querySelfInterval: KAD_SELF_QUERY_MS,
    initialQuerySelfInterval: KAD_SELF_QUERY_MS,
    // Alpha 10 asks half of a small network at once; 3 is what Kademlia was designed with.
    alpha: 3,
    prefixLength: KAD_PREFIX_BITS,
    // Silent peers would stretch the adaptive timeout to a minute, so that no lookup lasts long enough to see them fail.
    networkDialTimeout: { maxTimeout: DIAL_MS_MAX },
  })(connectedOnly(components, options.heard, table, turns))
  const parts: KadParts = dht as unknown as KadParts
  parts.routingTableRefresh.refreshInterval = KAD_REFRESH_MS
  filterResponses(parts, components, options)
  limitProviders(parts)
  filterAnnouncements(parts)
  turns.pace(parts.rpc)
  parts.rpc.onIncomingStream = releasingStreams(parts.rpc.onIncomingStream.bind(parts.rpc))
  steerLookups(parts, table, components.peerId)
  // Agents store no values. Without a handler, the library resets the stream.
  delete parts.rpc.handlers.PUT_VALUE
  return dht
}

/**
 * Filters the addresses in a response, which a lookup resolves and dials directly, bypassing the peer store. Reports the peers in the sender's turns: the
 * library would report them all at once, which takes over half a second for the largest response.
 */
function filterResponses(parts: KadParts, components: DhtComponents, { strangers, heard }: StackOptions): void {
  const { network } = parts
  const own = () => components.addressManager.getAddresses()
  network._writeReadMessage = async (stream, request, options) => {
    const connection = components.connectionManager.getConnections().find(({ streams }) => streams.includes(stream))
    // The library's own reading decodes every address at once.
    const reader = lpStream(stream)
    await network._writeMessage(stream, request, options)
    const response = { type: request.type, ...peersIn((await reader.read(options)).subarray()) }
    if (response.providers.length > PROVIDERS_LISTED_MAX)
      response.providers = sample(response.providers, PROVIDERS_LISTED_MAX)
    let cost = TURN_ADDRESSES
    const peers = [...response.closer, ...response.providers]
    for (const peer of peers) {
      if (cost >= TURN_ADDRESSES) {
        await strangers.turn(connection)
        cost = 0
      }
      const listed = decodable(peer.multiaddrs).slice(0, RESPONSE_ADDRESSES_MAX / peers.length)
      cost += PEER_COST + listed.length
      const peerId = base58btc.baseEncode(peer.id)
      const multiaddrs = fromStranger(listed, peerId, own)
      peer.multiaddrs = multiaddrs.map(({ bytes }) => bytes)
      const detail = { id: peerIdFromString(peerId), multiaddrs }
      heard.note(connection, peerId, multiaddrs)
      // The event stores the addresses. Those stored for a connected peer count as its own.
      if (components.connectionManager.getConnections(detail.id).length > 0) await parts.onPeerConnect(detail)
      else network.safeDispatchEvent('peer', { detail })
    }
    return response
  }
}

/** The library decodes all of a provider's addresses before the peer store sees them. */
function filterAnnouncements({ rpc }: KadParts): void {
  const handler = rpc.handlers.ADD_PROVIDER
  const handle = handler.handle.bind(handler)
  handler.handle = (peer, message) => {
    for (const provider of message.providers) provider.multiaddrs = decodable(provider.multiaddrs)
    return handle(peer, message)
  }
}

/** The library lists every provider of a key, and fails the request if a lookup fails for any reason but an unknown peer. It omits those without addresses. */
function limitProviders({ providers, contentRouting, rpc }: KadParts): void {
  const all = providers.getProviders.bind(providers)
  providers.getProviders = async (...query) => (await all(...query)).slice(0, PROVIDERS_LISTED_MAX)
  const getProviders = async (...query: unknown[]) => (await all(...query)).slice(0, PROVIDERS_STORED_MAX)
  contentRouting.providers = withThese(providers, { getProviders })
  const handler = rpc.handlers.GET_PROVIDERS
  const { peerStore } = handler
  handler.peerStore = { get: (id) => peerStore.get(id).catch(() => ({ id, addresses: [] })) }
}

function sample<One>(peers: One[], count: number): One[] {
  return peers
    .map((peer) => ({ peer, rank: Math.random() }))
    .sort((a, b) => a.rank - b.rank)
    .slice(0, count)
    .map(({ peer }) => peer)
}

/**
 * The DHT pings each discovered peer before adding it to its table, which would connect every node to every other. Here only connected peers pass, if
 * `table` has a place for them; others enter the table when a query connects to them. A direct connection needs no ping, since liveness.ts watches it: the DHT tries once, and would
 * never ask a peer that was busy at that moment. Queries connect through `heard`, not through libp2p's dial queue.
 */
function connectedOnly(components: DhtComponents, heard: Heard, table: DhtTable, turns: DhtTurns): DhtComponents {
  const quietPing: Pick<Ping, 'ping'> = {
    ping: async (peer, options) => {
      const connections = components.connectionManager.getConnections(peer as PeerId)
      if (connections.length === 0) throw new Error('not connected')
      const rttMs = connections.some(({ direct }) => direct) ? 0 : await components.ping.ping(peer, options)
      if (!table.admit(peer as PeerId)) throw new Error('no place in the routing table')
      return rttMs
    },
  }
  const openStream = async (peer: PeerId, protocol: string, options: { signal: AbortSignal }) => {
    const open = () => {
      const all = components.connectionManager.getConnections(peer)
      const usable = all.filter(({ status, limits }) => status === 'open' && limits === undefined)
      return usable.find(({ direct }) => direct) ?? usable[0]
    }
    if (open() === undefined) await heard.dial(peer, options.signal)
    const connection = open()
    if (connection === undefined) throw new Error('the connection closed immediately')
    return await connection.newStream(protocol, options)
  }
  const connectionManager = withThese(components.connectionManager, { openStream })
  return withThese(components, {
    ping: quietPing,
    peerStore: participantsOf(components.peerStore, turns),
    connectionManager,
  })
}

/** The same object with some members overridden. */
function withThese<T extends object>(target: T, others: Record<string, unknown>): T {
  return new Proxy(target, {
    get: (_target, name) => {
      const own: unknown = others[String(name)] ?? Reflect.get(target, name)
      return typeof own === 'function' ? own.bind(target) : own
    },
  })
}

/**
 * Restricts the DHT's view of the peer store to DHT participants, because it reveals any known peer on request. Other peers are there for a closed
 * network, and neither their addresses nor their presence may leak.
 */
function participantsOf(peerStore: PeerStore, turns: DhtTurns): PeerStore {
  const get: PeerStore['get'] = async (id, options) => {
    await turns.step()
    const peer = await peerStore.get(id, options)
    if (!peer.protocols.includes(KAD_PROTOCOL)) throw new NotFoundError('not in the DHT')
    // An address is encoded on first use, which would otherwise be for the whole response at once.
    for (const { multiaddr } of peer.addresses) void multiaddr.bytes
    return peer
  }
  const getInfo: PeerStore['getInfo'] = async (id, options) => {
    const peer = await get(id, options)
    return { id: peer.id, multiaddrs: peer.addresses.map(({ multiaddr }) => multiaddr) }
  }
  return withThese(peerStore, { get, getInfo })
}

/** Pins the peer store's own entry, and those of connected peers. */
function ownersIn(node: () => Libp2p<Services>, gate: Pick<Gate, 'isMember'>): Owners {
  return {
    pinned: () => new Set([node().peerId, ...node().getPeers()].map((peer) => `/peers/${peer.toCID().toString()}`)),
    standingOf: (name) => {
      const peer = name.startsWith(base32.prefix) ? peerIdFromCID(CID.parse(name)) : peerIdFromString(name)
      if (peer.equals(node().peerId)) return { isMember: true, group: peer.toString() }
      const [connection] = node().getConnections(peer)
      return connection && standingOf(connection, gate)
    },
  }
}

/** kad-dht's parts, which its interface does not show (16.x). */
type KadParts = LookupParts & {
  routingTable: RoutingTable
  network: KadNetwork
  /** Offers a peer to the routing table. */
  onPeerConnect(peer: { id: PeerId; multiaddrs: Multiaddr[] }): Promise<void>
  routingTableRefresh: { refreshInterval: number }
  providers: { getProviders(...query: unknown[]): Promise<PeerId[]> }
  contentRouting: { providers: KadParts['providers'] }
  rpc: Rpc & {
    handlers: {
      PUT_VALUE?: unknown
      ADD_PROVIDER: { handle(peer: PeerId, message: { providers: KadPeer[] }): Promise<unknown> }
      GET_PROVIDERS: { peerStore: { get(id: PeerId): Promise<Pick<Peer, 'id' | 'addresses'>> } }
    }
  }
}

type KadNetwork = {
  safeDispatchEvent(type: 'peer', event: { detail: { id: PeerId; multiaddrs: Multiaddr[] } }): void
  _writeMessage(stream: Stream, request: { type: unknown }, options: { signal?: AbortSignal }): Promise<void>
  _writeReadMessage(
    stream: Stream,
    request: { type: unknown },
    options: { signal?: AbortSignal },
  ): Promise<ReturnType<typeof peersIn>>
  sendRequest(
    to: PeerId,
    message: { type: MessageType; key: Uint8Array },
    options: { signal: AbortSignal; path: { index: number; queued: number; running: number; total: number } },
  ): AsyncIterable<QueryEvent>
}

/** libp2p's parts, which its interface does not show (public in the class, 3.x). */
type Components = Negotiators & {
  registrar: { getMiddleware(protocol: string): StreamMiddleware[] }
  connectionManager: { reconnectQueue: { stop(): void } }
  addressManager: { confirmObservedAddr(address: Multiaddr, options: { type: 'transport' }): void }
  transportManager: {
    getAddrs(): Multiaddr[]
    dial(address: Multiaddr, options: { signal: AbortSignal }): Promise<Connection>
  }
}

function componentsOf(node: Libp2p<Services>): Components {
  return (node as unknown as { components: Components }).components
}
