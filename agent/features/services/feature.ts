/** Services and tunnels among the members of closed networks. */

import { counter, gauge, type MetricTable, meter } from '../../base/metric.ts'
import type { Context } from '../../engine/context.ts'
import type { Host } from '../../engine/mesh/host.ts'
import type { AdmissionControl } from '../../engine/networks/admission-control.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Part } from '../../feature.ts'
import { serviceRoutes } from './api.ts'
import { DefaultPlaces } from './default-places.ts'
import type { RoutingConfig } from './keys.ts'
import { addressOf, isOwnPort, type Place, reaches } from './offers/own-ports.ts'
import { ServiceRequests } from './requests.ts'
import { Router, type RoutingDeps } from './router.ts'
import type { Flows } from './tunnels/flows.ts'
import { ForwardedPorts } from './tunnels/forwarded-ports.ts'

type Deps = {
  host: Host
  admission: AdmissionControl
  networks: RunningNetworks
  sockets: RoutingDeps['sockets']
  parts: readonly Part[]
}
type Metered = { flows: Flows; api: ServiceRequests }

export const METRICS: MetricTable<Metered> = {
  undernet_services: gauge('Services, by whether this node offers them.', ['network', 'offered'], ({ api }) =>
    api.services().services.map(({ network, offer }) => [1, network, String(offer !== null)]),
  ),
  undernet_service_instances: gauge('Service instances, by state.', ['network', 'state'], ({ api }) =>
    api.instances().map(({ network, state }) => [1, network, state]),
  ),
  undernet_tunnels: gauge('Open tunnels; out means that this node dialled.', ['direction', 'carrier'], ({ flows }) =>
    flows.list().map(({ direction, carrier }) => [1, direction, carrier]),
  ),
  undernet_tunnels_opened_total: counter('Tunnels opened.', ['direction'], total('opened')),
  undernet_tunnel_sent_bytes_total: counter('Bytes sent through tunnels.', ['direction'], total('sentBytes')),
  undernet_tunnel_received_bytes_total: counter('Bytes received from tunnels.', ['direction'], total('receivedBytes')),
}

export function startRouting({ config, db, log, stack }: Context<RoutingConfig>, deps: Deps) {
  const { host, admission, networks, sockets, parts } = deps
  const { gate, audit } = admission
  const isOwn = (place: Place) =>
    parts.some(
      (one) =>
        isOwnPort(place, one.ports?.() ?? []) ||
        (place.proto === 'udp' && isOwnPort(place, one.udpPorts?.() ?? [])) ||
        (place.proto === 'udp' && one.udpPlaces?.().some((bound) => reaches(place, bound))) ||
        one.hasAddress?.(addressOf(place.host)),
    )
  const places = new DefaultPlaces(db, networks)
  const forwarded = new ForwardedPorts(db, log)
  const router = stack.use(
    new Router({ host, gate, audit, networks, places, forwarded, sockets, isOwnPort: isOwn, log }),
  )
  const api = new ServiceRequests({
    router,
    networks,
    self: host.peerId,
    networkName: (network) => network && admission.networks.find(network).name,
    ping: (peerId, signal) => host.ping(peerId, signal),
    log,
  })
  const part: Part<RoutingConfig> = {
    routes: serviceRoutes(api),
    metrics: meter(METRICS, { flows: router.flows, api }),
    warnings: () => router.warnings(),
    async join(network, stack) {
      if (network instanceof ClosedNetwork) stack.use(await router.route(network))
    },
    withdraw: ({ name }) => router.get(name)?.offers.withdrawAll() ?? 0,
    forget: (id) => places.forget(id),
    open: () => router.configure(config),
    configure: (next) => void router.configure(next),
  }
  /** For `agent status`. */
  const overview = () => ({ services: api.services().services, instances: api.instances() })
  return { router, overview, forward: api.forward.bind(api), part }
}

function total(field: 'opened' | 'sentBytes' | 'receivedBytes') {
  return ({ flows }: Metered) => Object.entries(flows.totals()).map(([way, totals]) => [totals[field], way] as const)
}
