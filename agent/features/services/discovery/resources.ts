/**
 * Maps services to xDS v3 resources: a cluster and its endpoints for each service, a listener and routes for proxyless clients (gRPC), and a single
 * Envoy listener that routes to all `http` services by Host.
 *
 * A service can be requested by any form of its name, even `web` on a node in one network. A request without names gets the services that
 * are listed (listing.ts).
 */
import { createHash } from 'node:crypto'
import type { Directory, Endpoint, Service } from './directory.ts'
import { NAMES_LENGTH_MAX, NAMES_MAX } from './listing.ts'
import type { Json } from './protobuf.ts'
import { CONNECTION_MANAGER, type ResourceKind, ROUTER, TYPE_URLS } from './xds-schema.ts'

/** A host name and a port. Any other character can double the memory that a name takes. */
const NAME = /^[ -~]{1,260}$/
/** Where Envoy serves all `http` services if it gets its listeners from the agent. */
const ENVOY_LISTENER = { name: 'undernet', address: '127.0.0.1', port: 7480 } as const
/** The agent's cluster name in Envoy's REST configuration. Envoy sends it as the Host, so it must be a loopback name. */
const REST_CLUSTER = 'localhost'
/** Opening a tunnel may involve several instances, so it takes longer than a plain connect. */
const CONNECT_TIMEOUT = '15s'
/** Envoy's REST polling interval. Changes should propagate within a second. */
const REFRESH_DELAY = '0.5s'
/** Forms of one service's name in a request. Each gets a copy of its endpoints, and changing the case gives thousands. */
const SPELLINGS_MAX = 8

/** `ads` for streaming clients. */
export type Way = 'ads' | 'rest'
type Resource = Json & { '@type': string }
export type Snapshot = { version: string; resources: Resource[] }

/** The named resources of one kind, or all of them. The version changes exactly when they do. */
export async function snapshotOf(
  kind: ResourceKind,
  names: readonly string[] | 'all',
  way: Way,
  directory: Directory,
): Promise<Snapshot> {
  const resources = names === 'all' ? await allOf(kind, way, directory) : await namedOf(kind, names, way, directory)
  const version = createHash('sha256').update(JSON.stringify(resources)).digest('hex').slice(0, 16)
  return { version, resources }
}

/** The names of a request that get an answer, in order. */
export function boundedNames(names: readonly string[]): string[] {
  let length = 0
  return [...new Set(names.filter((name) => NAME.test(name)))]
    .sort()
    .slice(0, NAMES_MAX)
    .filter((name) => {
      length += name.length
      return length <= NAMES_LENGTH_MAX
    })
}

async function allOf(kind: ResourceKind, way: Way, directory: Directory): Promise<Resource[]> {
  if (kind === 'listeners') return [envoyListener(way)]
  const services = directory.list()
  if (kind === 'routes') return [envoyRoutes(services)]
  return await Promise.all(services.map((service) => resourceOf(kind, service.name, service, way, directory)))
}

async function namedOf(
  kind: ResourceKind,
  names: readonly string[],
  way: Way,
  directory: Directory,
): Promise<Resource[]> {
  const found: Resource[] = []
  const spellings = new Map<string, number>()
  for (const name of new Set(names)) {
    if (name === ENVOY_LISTENER.name && kind === 'listeners') found.push(envoyListener(way))
    else if (name === ENVOY_LISTENER.name && kind === 'routes') found.push(envoyRoutes(directory.list()))
    else {
      const service = await directory.find(name.replace(/:\d{1,5}$/, ''))
      if (service !== undefined) {
        const count = spellings.get(service.name) ?? 0
        spellings.set(service.name, count + 1)
        if (count < SPELLINGS_MAX) found.push(await resourceOf(kind, name, service, way, directory))
      }
      // Send an empty list for a missing service. Otherwise the client would keep its old endpoints.
      else if (kind === 'endpoints') found.push({ '@type': TYPE_URLS.endpoints, cluster_name: name, endpoints: [] })
    }
  }
  return found
}

/** The resource carries the name that the client requested. */
async function resourceOf(
  kind: ResourceKind,
  name: string,
  service: Service,
  way: Way,
  directory: Directory,
): Promise<Resource> {
  const type = { '@type': TYPE_URLS[kind] }
  if (kind === 'endpoints') {
    const endpoints = await directory.endpointsOf(service)
    return { ...type, cluster_name: name, endpoints: localitiesOf(endpoints, directory.zoneIn(service.network)) }
  }
  if (kind === 'clusters') {
    return {
      ...type,
      name,
      type: 'EDS',
      eds_cluster_config: { eds_config: configSource(way) },
      connect_timeout: CONNECT_TIMEOUT,
      lb_policy: 'ROUND_ROBIN',
      // A connection that a program has used is no longer checked for web pages (services/browser/checked-reader.ts).
      connection_pool_per_downstream_connection: true,
    }
  }
  if (kind === 'listeners') return { ...type, name, api_listener: { api_listener: connectionManager(name, way) } }
  return { ...type, name, virtual_hosts: [virtualHost(name, ['*'])] }
}

/** Endpoints in this node's zone have priority. Other zones are the fallback. */
function localitiesOf(endpoints: readonly Endpoint[], zone: string | undefined): Json[] {
  // Instances with weight 0 are standbys, used only if there are no others.
  const weighted = endpoints.filter(({ instance }) => instance.weight > 0)
  const byZone = Map.groupBy(weighted.length > 0 ? weighted : endpoints, ({ instance }) => instance.zone ?? '')
  const isSplit = zone !== undefined && byZone.has(zone) && byZone.size > 1
  const groups = [...byZone].sort(([a], [b]) => (a < b ? -1 : 1))
  return groups.map(([name, members]) => ({
    locality: { zone: name },
    lb_endpoints: members.map(lbEndpoint),
    load_balancing_weight: members.reduce((sum, { instance }) => sum + Math.max(1, instance.weight), 0),
    priority: isSplit && name !== zone ? 1 : 0,
  }))
}

function lbEndpoint({ instance, address, port }: Endpoint): Json {
  return {
    endpoint: { address: socketAddress(address, port) },
    health_status: instance.state === 'healthy' ? 'HEALTHY' : 'UNKNOWN',
    load_balancing_weight: Math.max(1, instance.weight),
  }
}

function envoyListener(way: Way): Resource {
  const filter = {
    name: 'envoy.filters.network.http_connection_manager',
    typed_config: connectionManager(ENVOY_LISTENER.name, way),
  }
  return {
    '@type': TYPE_URLS.listeners,
    name: ENVOY_LISTENER.name,
    address: socketAddress(ENVOY_LISTENER.address, ENVOY_LISTENER.port),
    filter_chains: [{ filters: [filter] }],
  }
}

function envoyRoutes(services: readonly Service[]): Resource {
  const hosts = services.filter(({ isHttp }) => isHttp).map(({ name }) => virtualHost(name, [name, `${name}:*`]))
  return { '@type': TYPE_URLS.routes, name: ENVOY_LISTENER.name, virtual_hosts: hosts }
}

function virtualHost(cluster: string, domains: string[]): Json {
  // Disable Envoy's default timeout of 15 s, since a response may be a stream.
  return { name: cluster, domains, routes: [{ match: { prefix: '/' }, route: { cluster, timeout: '0s' } }] }
}

function connectionManager(routes: string, way: Way): Resource {
  return {
    '@type': CONNECTION_MANAGER,
    stat_prefix: routes,
    rds: { config_source: configSource(way), route_config_name: routes },
    http_filters: [{ name: 'envoy.filters.http.router', typed_config: { '@type': ROUTER } }],
    upgrade_configs: [{ upgrade_type: 'websocket' }],
  }
}

function configSource(way: Way): Json {
  if (way === 'ads') return { ads: {}, resource_api_version: 'V3' }
  const source = { api_type: 'REST', cluster_names: [REST_CLUSTER], refresh_delay: REFRESH_DELAY }
  return { api_config_source: { ...source, transport_api_version: 'V3' }, resource_api_version: 'V3' }
}

function socketAddress(address: string, port: number): Json {
  return { socket_address: { address, port_value: port } }
}
