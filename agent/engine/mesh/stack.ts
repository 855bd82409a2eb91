/**
 * Configures the host's libp2p modules, with the reason beside each setting. The goals: work on private addresses, with
 * one node or thousands; cost almost nothing when idle; and enforce every limit against strangers. What libp2p's
 * options cannot do is in patches/.
 *
 * Three libp2p behaviours are off. Redialling peers and dialling discovered ones are the connection manager's job, and
 * liveness.ts replaces pinging over streams.
 */
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import type { GossipSub, GossipSubComponents } from '@libp2p/gossipsub'
import { type Identify, type IdentifyPush, type IdentifyPushComponents, identify } from '@libp2p/identify'
import type { ConnectionGater, Ed25519PrivateKey, Libp2p } from '@libp2p/interface'
import type { KadDHT } from '@libp2p/kad-dht'
import { peerIdFromCID, peerIdFromString } from '@libp2p/peer-id'
import type { Ping } from '@libp2p/ping'
import { tcp } from '@libp2p/tcp'
import { createLibp2p, type Libp2pOptions } from 'libp2p'
import { base32 } from 'multiformats/bases/base32'
import { CID } from 'multiformats/cid'
import type { TakenPorts } from '../../linux/sockets/taken-ports.ts'
import { announced, byReach } from './addresses.ts'
import type { Gate } from './admission/gate.ts'
import type { Newcomers } from './admission/newcomers.ts'
import { standingOf } from './connections.ts'
import { makeGossip } from './gossip.ts'
import { makeIdentifyPush } from './identify-push.ts'
import { ADDRESSES_MAX } from './limits/protobuf.ts'
import { STREAMS_MAX } from './limits/stream-counts.ts'
import { inputGuards, type Strangers } from './limits/stream-input.ts'
import { mergeInLibp2p } from './patches/chunk-lists.ts'
import { checkComponents, confirmAddress, listenAddresses, stopReconnecting, useMiddleware } from './patches/libp2p.ts'
import { limitNegotiation } from './patches/negotiation.ts'
import { patchedNoise } from './patches/noise.ts'
import { patchPeerStore } from './patches/peer-store.ts'
import { patchedPing } from './patches/ping.ts'
import { readOnlyEd25519Keys } from './patches/public-keys.ts'
import { checkSamples } from './patches/samples.ts'
import { patchedYamux, WINDOW_BYTES_MAX } from './patches/yamux.ts'
import { BoundedDatastore, type Owners } from './peering/datastore.ts'
import { type DhtComponents, type DhtOptions, makeDht } from './peering/dht.ts'
import type { RelayTransport } from './relay/relay-transport.ts'
import { BACKLOG, withAcceptLimit } from './transports/accept-limit.ts'
import { eager } from './transports/eager-noise.ts'
import { withQueuedLookups } from './transports/queued-lookups.ts'
import type { Quic } from './transports/quic.ts'
import { withSparePort } from './transports/spare-port.ts'

/**
 * libp2p uses one global count and refuses the latest arrival. Instead, admission/newcomers.ts and connections.ts
 * enforce the limits.
 */
const UNLIMITED = Number.POSITIVE_INFINITY
/** Noise, the hello and yamux take three round trips. A peer that sends garbage or nothing is dropped after this. */
const UPGRADE_MS_MAX = 5_000
/** A dead address must not use up the dial; TCP alone would wait two minutes. */
export const DIAL_ADDRESS_MS_MAX = 4_000
const DIAL_MS_MAX = 10_000
/** A handshake costs 10 ms of CPU: sixteen at once leave the event loop usable. See also transports/dialler.ts. */
export const DIALS_MAX = 16
const DIALS_WAITING_MAX = 200
/** A peer on several networks has a handful of addresses; one that claims hundreds is not worth the time. */
export const ADDRESSES_PER_PEER_MAX = 16
/** Nothing heard on the socket for this long: liveness is off or broken, and the connection dead. */
const SOCKET_IDLE_MS = 120_000
/** Each is open for one round trip: the DHT, `agent ping` and its impatient user at once. */
const PINGS_MAX = 8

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
  newcomers: Pick<Newcomers, 'paced' | 'isMemberRange' | 'isMemberHost'>
  relays: Pick<RelayTransport, 'factory'>
  /** Undefined on platforms without QUIC. */
  quic: Pick<Quic, 'factory'> | undefined
  /** Charges strangers for their requests and responses in libp2p's own protocols. */
  strangers: Strangers
  /** Takes the addresses in the DHT's responses, and dials for its queries. */
  heard: DhtOptions['heard']
  /** Whether this much of other nodes' gossip may be passed on now. */
  mayRelay: (bytes: number) => boolean
  isBootstrap: (peerId: string) => boolean
  /** Whether the user, a bootstrap address or a token has named a host that is being dialled. */
  isUsersHost: (host: string) => boolean
  /** Whether to take part in the open network: its DHT and its gossip. */
  open: boolean
  /** Receives libp2p's own metrics. */
  metrics?: Libp2pOptions['metrics'] | undefined
}

/** Builds the host, not started yet. @throws {TypeError} when a library no longer fits its patches */
export async function makeStack(options: StackOptions): Promise<Libp2p<Services>> {
  const hasIpv6 = await canUseIpv6()
  const isUsable = (address: string) =>
    (options.quic !== undefined || !address.includes('/quic-v1')) && (hasIpv6 || !address.startsWith('/ip6/::/'))
  const listen = options.listen.filter(isUsable)
  const { connectionEncrypter, connectionProtector } = eager(patchedNoise)
  const node: Libp2p<Services> = await createLibp2p<Services>({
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
      tcpTransport(options),
      ...(options.quic === undefined ? [] : [options.quic.factory]),
      options.relays.factory,
    ],
    connectionProtector,
    connectionEncrypters: [options.newcomers.paced(options.gate.secure(connectionEncrypter))],
    streamMuxers: [patchedYamux({ streamsMax: STREAMS_MAX, windowBytesMax: WINDOW_BYTES_MAX })],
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
    services: servicesOf(options),
  })
  checkComponents(node)
  checkSamples(node)
  useMiddleware(node, (protocol) => inputGuards(protocol, options.strangers))
  patchPeerStore(node)
  limitNegotiation(node)
  mergeInLibp2p()
  readOnlyEd25519Keys()
  return node
}

function tcpTransport({ isUsersHost, newcomers, taken }: StackOptions): ReturnType<typeof tcp> {
  const plain = tcp({
    backlog: BACKLOG,
    inboundSocketInactivityTimeout: SOCKET_IDLE_MS,
    outboundSocketInactivityTimeout: SOCKET_IDLE_MS,
  })
  const resolving = withQueuedLookups(plain, isUsersHost)
  return withSparePort(withAcceptLimit(resolving, newcomers), taken)
}

function servicesOf({ gate, strangers, heard, isBootstrap, mayRelay, open }: StackOptions) {
  return {
    hello: gate.service,
    identify: identify(),
    identifyPush: (components: IdentifyPushComponents) => makeIdentifyPush(components, gate),
    ping: patchedPing({ maxInboundStreams: PINGS_MAX, maxOutboundStreams: PINGS_MAX }),
    ...(open && {
      dht: (components: DhtComponents) =>
        makeDht(components, { strangers, heard, isBootstrap, isMember: gate.isMember }),
      pubsub: (components: GossipSubComponents) =>
        makeGossip(components, {
          turn: (peer, signal) => strangers.turn(components.connectionManager.getConnections(peer)[0], 0, signal),
          mayRelay,
        }),
    }),
  }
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
  stopReconnecting(node)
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
 * Announces our current addresses. libp2p reads them only when a listener starts, and omits public ones until AutoNAT
 * confirms them, but an address on our own interface needs no confirmation.
 */
export async function refreshAddresses(node: Libp2p<Services>): Promise<void> {
  for (const address of listenAddresses(node)) {
    if (address.getComponents()[0] !== undefined) confirmAddress(node, address)
  }
  await node.peerStore.patch(node.peerId, {
    multiaddrs: node.getMultiaddrs().map((address) => address.decapsulate(`/p2p/${node.peerId.toString()}`)),
  })
}

/** The ports of all listeners, announced or not. */
export function listeningPorts(node: Libp2p<Services>): number[] {
  const addresses = listenAddresses(node)
  return addresses.map((address) => Number(/\/(?:tcp|udp)\/(\d+)/.exec(address.toString())?.[1]))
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
