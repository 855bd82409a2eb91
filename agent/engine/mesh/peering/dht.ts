/**
 * The open network's DHT: @libp2p/kad-dht, set up for private addresses and for networks of one node or thousands.
 *
 * The library gets restricted views of the host's components, so that it dials only for a query and reveals no peer of
 * a closed network. What neither options nor views can do is in patches/kad-dht-*.ts.
 */
import { randomBytes } from 'node:crypto'
import { type Connection, type Libp2p, NotFoundError, type PeerId, type PeerStore } from '@libp2p/interface'
import { type KadDHT, kadDHT } from '@libp2p/kad-dht'
import type { Ping } from '@libp2p/ping'
import type { Multiaddr } from '@multiformats/multiaddr'
import { PEER_ADDRESSES_MAX } from '../addresses.ts'
import { KAD_PROTOCOL, type Strangers } from '../limits/stream-input.ts'
import { patchRequests } from '../patches/kad-dht-requests.ts'
import { askForClosest, patchResponses } from '../patches/kad-dht-responses.ts'
import { patchRouting, removeFromTable } from '../patches/kad-dht-routing.ts'
import { DhtTable } from './dht-table.ts'
import { sample } from './sample.ts'

/**
 * The connection manager runs self-queries (`findNeighbours`). The library's first one, a second after the start, would
 * connect every new node to twenty of its bootstrap's peers.
 */
const SELF_QUERY_MS = 24 * 3_600_000
/** Silent peers would stretch the library's adaptive timeout to a minute, which is longer than any lookup. */
const REQUEST_MS_MAX = 10_000
/** So deep that no bucket is ever full. The library would refuse any newcomer; dht-table.ts chooses instead. */
const PREFIX_BITS = 256
/** Each answers with up to 20 peers, some 3 KB. */
const ASKED_MAX = 3

export type DhtComponents = Parameters<ReturnType<typeof kadDHT>>[0]

export type DhtOptions = {
  strangers: Strangers
  isMember: (peerId: string) => boolean
  isBootstrap: (peerId: string) => boolean
  heard: {
    /** Takes the addresses in a response. */
    note: (from: Connection | undefined, peerId: string, addresses: Multiaddr[]) => void
    /** Dials for a query, in place of libp2p's dial queue. */
    dial(peer: PeerId, signal: AbortSignal): Promise<void>
  }
}

/** For libp2p's `services`. */
export function makeDht(components: DhtComponents, { strangers, isMember, isBootstrap, heard }: DhtOptions): KadDHT {
  const connections = (peer?: PeerId) => components.connectionManager.getConnections(peer)
  const table = new DhtTable({
    connections,
    isMember,
    isBootstrap,
    onRemoved: (peer) => void removeFromTable(dht, peer),
  })
  components.events.addEventListener('peer:disconnect', ({ detail }) => table.disconnected(detail))
  const views = {
    ping: connectedPeersOnly(components, table),
    peerStore: participantsOnly(components.peerStore),
    connectionManager: diallingBy(heard, components.connectionManager),
  }
  const dht: KadDHT = kadDHT({
    protocol: KAD_PROTOCOL,
    // The default waits for a public address, and drops private ones.
    clientMode: false,
    peerInfoMapper: ({ id, multiaddrs }) => ({ id, multiaddrs: multiaddrs.slice(0, PEER_ADDRESSES_MAX) }),
    // The default makes a lone node's query hang for 180 s.
    allowQueryWithZeroPeers: true,
    querySelfInterval: SELF_QUERY_MS,
    initialQuerySelfInterval: SELF_QUERY_MS,
    // Alpha 10 asks half of a small network at once; 3 is what Kademlia was designed with.
    alpha: 3,
    prefixLength: PREFIX_BITS,
    networkDialTimeout: { maxTimeout: REQUEST_MS_MAX },
  })(overridden(components, views))
  const ownAddresses = () => components.addressManager.getAddresses()
  patchRequests(dht, strangers)
  patchResponses(dht, { strangers, connections, ownAddresses, onNamed: heard.note })
  patchRouting(dht, table, components.peerId)
  return dht
}

/**
 * Asks a few connected peers for peers close to this node and to random keys, without dialling. Results arrive as
 * `peer:discovery` events.
 */
export async function askPeers(
  dht: KadDHT,
  node: Pick<Libp2p, 'peerId' | 'getPeers'>,
  signal: AbortSignal,
): Promise<void> {
  const keyOf = (nth: number) => (nth === 0 ? node.peerId.toMultihash().bytes : randomBytes(32))
  await Promise.all(sample(node.getPeers(), ASKED_MAX).map((peer, nth) => askForClosest(dht, peer, keyOf(nth), signal)))
}

/** Connects to this node's closest peers, so that provider records can be found in large networks. */
export async function findNeighbours(dht: KadDHT, self: PeerId, signal: AbortSignal): Promise<void> {
  for await (const _ of dht.getClosestPeers(self.toMultihash().bytes, { signal })) {
    // The peers are in the routing table now.
  }
}

/**
 * The DHT pings each discovered peer before adding it to its table, which would connect every node to every other. Here
 * only connected peers pass, if `table` has a place for them. Others enter when a query connects to them.
 */
function connectedPeersOnly(components: DhtComponents, table: DhtTable): Pick<Ping, 'ping'> {
  return {
    ping: async (peer, options) => {
      const connections = components.connectionManager.getConnections(peer as PeerId)
      if (connections.length === 0) throw new Error('not connected')
      // liveness.ts watches direct connections. The DHT pings once, and would never ask a peer that was busy then.
      const rttMs = connections.some(({ direct }) => direct) ? 0 : await components.ping.ping(peer, options)
      if (!table.admit(peer as PeerId)) throw new Error('no place in the routing table')
      return rttMs
    },
  }
}

function diallingBy(heard: DhtOptions['heard'], manager: DhtComponents['connectionManager']): typeof manager {
  const openStream = async (peer: PeerId, protocol: string, options: { signal: AbortSignal }) => {
    const open = () => {
      const usable = manager
        .getConnections(peer)
        .filter(({ status, limits }) => status === 'open' && limits === undefined)
      return usable.find(({ direct }) => direct) ?? usable[0]
    }
    if (open() === undefined) await heard.dial(peer, options.signal)
    const connection = open()
    if (connection === undefined) throw new Error('the connection closed immediately')
    return await connection.newStream(protocol, options)
  }
  return overridden(manager, { openStream })
}

/**
 * The DHT reveals any known peer on request. Peers that take no part in it are here for a closed network, and neither
 * their addresses nor their presence may leak.
 */
function participantsOnly(peerStore: PeerStore): PeerStore {
  const get: PeerStore['get'] = async (id, options) => {
    const peer = await peerStore.get(id, options)
    if (!peer.protocols.includes(KAD_PROTOCOL)) throw new NotFoundError('not in the DHT')
    return peer
  }
  const getInfo: PeerStore['getInfo'] = async (id, options) => {
    const peer = await get(id, options)
    return { id: peer.id, multiaddrs: peer.addresses.map(({ multiaddr }) => multiaddr) }
  }
  return overridden(peerStore, { get, getInfo })
}

/** A view of the object with some members replaced. */
function overridden<T extends object>(target: T, members: Record<string, unknown>): T {
  return new Proxy(target, {
    get: (_target, name) => {
      const member: unknown = members[String(name)] ?? Reflect.get(target, name)
      return typeof member === 'function' ? member.bind(target) : member
    },
  })
}
