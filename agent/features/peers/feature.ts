/** Peers: keeps this node connected to them, relays for members, and answers `agent peers` and `agent ping`. */

import { multiaddr } from '@multiformats/multiaddr'
import { withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { gauge, type MetricTable, meter } from '../../base/metric.ts'
import { VERSION } from '../../base/version.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import type { Context } from '../../engine/context.ts'
import { parseAddress } from '../../engine/mesh/addresses.ts'
import type { Host } from '../../engine/mesh/host.ts'
import type { MeshConfig } from '../../engine/mesh/keys.ts'
import type { Reach } from '../../engine/mesh/nat/reach.ts'
import type { BootstrapView } from '../../engine/mesh/peering/bootstraps.ts'
import { ConnectionManager } from '../../engine/mesh/peering/connection-manager.ts'
import { MDNS_PORT } from '../../engine/mesh/peering/lan-socket.ts'
import type { Mesh } from '../../engine/mesh/start.ts'
import type { AdmissionControl } from '../../engine/networks/admission-control.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { Meeting } from '../../engine/statements/meeting.ts'
import type { Part } from '../../feature.ts'
import { socketsOf } from '../../linux/sockets/bound-sockets.ts'
import type { Caller } from '../../tools/api/caller.ts'
import type { Router } from '../services/router.ts'
import { Anchors } from './anchors.ts'
import { peerRoutes } from './api.ts'
import { findPeer } from './find-peer.ts'
import type { PeerView, PingResult } from './schemas.ts'
import { peerChecks, peerWarnings } from './warnings.ts'

const PING_MS_MAX = 10_000
/** Reported even when zero: an alert on the number of peers must not fall silent when the last one goes. */
const NO_PEERS = ['direct', 'relay'].flatMap((path) => ['in', 'out'].map((way) => [0, path, way] as const))

type PeersDeps = Mesh & { reach: Reach; admission: AdmissionControl; networks: RunningNetworks; router: Router }

export const METRICS: MetricTable<PeersDeps & { bootstraps: () => BootstrapView[] }> = {
  undernet_peers: gauge('Connected peers, by path (direct or relay) and direction.', ['path', 'direction'], (deps) => [
    ...NO_PEERS,
    ...listPeers(deps).map(({ path, direction }) => [1, path, direction] as const),
  ]),
  undernet_peer_round_trip_median_seconds: gauge('Median round trip to peers, once measured.', [], ({ host }) => {
    const seconds = roundTrips(host)
    return seconds[Math.floor(seconds.length / 2)]
  }),
  undernet_peer_round_trip_max_seconds: gauge('Longest round trip to a peer, once measured.', [], ({ host }) =>
    roundTrips(host).at(-1),
  ),
  undernet_bootstraps: gauge('Configured bootstrap peers, by state.', ['state'], ({ bootstraps }) =>
    bootstraps().map(({ state }) => [1, state]),
  ),
  undernet_relayed_connections: gauge(
    'Connections that this node relays for members.',
    [],
    ({ traversal }) => traversal.carriedCount,
  ),
  undernet_clock_offset_seconds: gauge("Median of the peers' clocks minus ours, once known.", [], ({ networks }) => {
    const offsetMs = networks.clockOffsetMs()
    return offsetMs && offsetMs / 1_000
  }),
}

export function startPeers({ config, log }: Context<MeshConfig>, deps: PeersDeps) {
  const { host, book, reach, admission, networks } = deps
  const { bootstrap, maxPeers, mdns } = config
  /** Dials nobody until the networks run. */
  let connections: ConnectionManager | undefined
  const anchors = new WeakMap<ClosedNetwork, Anchors>()
  const hear = (peerId: string, addresses: readonly string[] = []) =>
    connections?.hear(peerId, addresses.map(multiaddr))
  const bootstraps = () => connections?.bootstraps() ?? []
  const list = (confinedTo?: Caller['confinedTo']) =>
    confinedTo === undefined ? listPeers(deps) : confined(listPeers(deps), confinedTo, networks)
  const hostPorts = [...socketsOf('self', 'udp').map(({ port }) => port), ...(mdns ? [MDNS_PORT] : [])]
  const part: Part<MeshConfig> = {
    routes: peerRoutes({ peers: list, ping: (peer, signal) => ping(peer, deps, signal) }),
    metrics: meter(METRICS, { ...deps, bootstraps }),
    ports: () => host.ports(),
    udpPorts: () => [...hostPorts, ...deps.traversal.stunPorts],
    warnings: () =>
      peerWarnings({
        uptimeSeconds: process.uptime(),
        peerCount: host.connected().length,
        copyAddress: host.copyAddress,
        hasNetwork: admission.networks.first() !== undefined,
        mdns,
        open: admission.isOpen,
        bootstraps: bootstraps(),
        clockOffsetMs: networks.clockOffsetMs(),
      }),
    checks() {
      const byPeer = new Map(
        networks.closed().flatMap(({ nodes }) => nodes.list().map((node) => [node.peerId, node.version])),
      )
      byPeer.delete(host.peerId)
      return peerChecks({
        uptimeSeconds: process.uptime(),
        peers: list(),
        version: VERSION,
        versions: [...byPeer.values()],
      })
    },
    async join(network, stack) {
      if (!(network instanceof ClosedNetwork)) return
      const { membership, nodes, log } = network
      await relayIn(network, deps, stack)
      // Peers that refused this node as a stranger may be members of this network.
      connections?.retry()
      stack.defer(nodes.onAddresses(hear))
      anchors.set(network, stack.use(new Anchors(network, host)))
      const providers = networks.get(OPEN_NETWORK_ID)?.providers
      const connectedCount = () => network.connected().length
      if (providers !== undefined) stack.use(Meeting.start({ membership, providers, hear, connectedCount, log }))
    },
    open(stack) {
      const wants = (peerId: string) =>
        networks.closed().some((network) => network.wants(peerId) || anchors.get(network)?.keeps(peerId))
      const isMember = (peerId: string) =>
        admission.gate.isMember(peerId) || networks.closed().some(({ members }) => members.get(peerId) !== undefined)
      connections = stack.use(ConnectionManager.start({ host, book, bootstrap, maxPeers, wants, isMember, log }))
      reach.onNetworkChange(connections)
      // The networks have started already.
      for (const { nodes } of networks.closed())
        for (const { peerId, addresses } of nodes.list()) hear(peerId, addresses)
    },
    validate(next) {
      for (const address of next.bootstrap) parseAddress(address)
    },
    configure: (next) => connections?.setBootstrap(next.bootstrap),
  }
  return { list, part }
}

async function relayIn(
  network: ClosedNetwork,
  { traversal, admission }: PeersDeps,
  stack: AsyncDisposableStack,
): Promise<void> {
  const { id, scope, membership, members, nodes } = network
  stack.use(
    await traversal.serve(id, {
      scope,
      isMember: (peerId) => members.get(peerId) !== undefined,
      issues: (peerId) => members.get(peerId)?.issues === true,
      relaysOf: (peerId) => nodes.get(peerId)?.relays ?? [],
      mayUse: (peerId) => {
        const member = network.memberOf(peerId)
        return member !== undefined && membership.decide(member, membership.self, 'relay:use').allowed
      },
    }),
  )
  // A grant can go with the policy, with a label, or with the certificate that the peer presents.
  const recheck = () => traversal.recheck(id)
  stack.defer(membership.onChange(recheck))
  stack.defer(admission.gate.onProven(recheck))
}

/** The longest connected first. */
function listPeers({ host, networks, admission }: PeersDeps): PeerView[] {
  const links = host.links().sort((a, b) => a.connectedMs - b.connectedMs)
  return links.map(({ peerId, address, path, relay, direction, rttMs, connectedMs }) => ({
    peerId,
    name: networks.nameOf(peerId),
    address,
    path,
    relay: relay === undefined ? null : { peerId: relay, name: networks.nameOf(relay) },
    direction: direction === 'inbound' ? 'in' : 'out',
    rttMs: rttMs ?? null,
    connectedSeconds: Math.max(0, Math.round((Date.now() - connectedMs) / 1_000)),
    networks: admission.sharedWith(peerId),
  }))
}

/** The peers as one network knows them. A relay of another network is hidden, and so is the address, which names it. */
function confined(
  peers: PeerView[],
  { id, name }: { id: string; name: string },
  networks: RunningNetworks,
): PeerView[] {
  const nameOf = (peerId: string) => networks.getClosed(id)?.names.nameOf(peerId) ?? null
  return peers
    .filter((peer) => peer.networks.includes(name))
    .map(({ relay, ...peer }) => {
      const shown = { ...peer, name: nameOf(peer.peerId), networks: [name], relay: null }
      if (relay === null) return shown
      const relayName = nameOf(relay.peerId)
      return relayName === null ? { ...shown, address: '' } : { ...shown, relay: { ...relay, name: relayName } }
    })
}

async function ping(peer: string, { host, networks, router }: PeersDeps, signal: AbortSignal): Promise<PingResult> {
  const { services, dialer } = router
  const target = peer.startsWith('/') ? peer : findPeer(peer, { networks, services, dialer, self: host.peerId })
  try {
    const { peerId, rttMs, address } = await host.ping(target, withTimeout(PING_MS_MAX, signal))
    const isStranger = !networks.closed().some((one) => one.memberOf(peerId) ?? one.members.get(peerId))
    const { path } = router.linkOf(peerId)
    return { peerId, name: networks.nameOf(peerId), address, path, rttMs, ...(isStranger && { isStranger }) }
  } catch (cause) {
    signal.throwIfAborted()
    if (cause instanceof AgentError) throw cause
    throw new AgentError('failed', `${peer} does not answer: ${reasonOf(cause)}`, {
      cause,
      next: 'Check that its agent is running and its port is open. `agent peers` shows who is connected.',
    })
  }
}

/** In seconds, the shortest first. */
function roundTrips(host: Host): number[] {
  const seconds = host.links().flatMap(({ rttMs }) => (rttMs === undefined ? [] : [rttMs / 1_000]))
  return seconds.sort((a, b) => a - b)
}
