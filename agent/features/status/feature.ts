/** `agent status`: one overview of the main features, and the warnings of all. */

import { gauge, type MetricTable, meter } from '../../base/metric.ts'
import { VERSION } from '../../base/version.ts'
import type { Context } from '../../engine/context.ts'
import type { Host } from '../../engine/mesh/host.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { type Part, reportsOf } from '../../feature.ts'
import { summaryOf } from '../../system/systemd/supervision.ts'
import { type Caller, sees } from '../../tools/api/caller.ts'
import type { DaemonConfig } from '../../tools/config/common-keys.ts'
import type { Health, Trouble } from '../../tools/health/schemas.ts'
import { healthOf, ranked } from '../../tools/health/trouble.ts'
import type { Loopback } from '../../tools/http/loopback.ts'
import { shownTo } from '../services/schemas.ts'
import { statusRoutes } from './api.ts'
import { firstStep, memberTroubles, rootKeyNotices } from './members.ts'
import type { ConfinedStatus, Status } from './schemas.ts'

type StatusDeps = {
  host: Pick<Host, 'peerId' | 'addresses' | 'connected'>
  networks: Pick<RunningNetworks, 'joined' | 'closed' | 'failed'>
  loopback: Pick<Loopback, 'url'>
  peers: { list(confinedTo?: Caller['confinedTo']): Status['peers'] }
  members: { overview(): Status['networks'] }
  catalog: { catalogs: { count(): Status['artifacts'] } }
  storage: { overview(): Status['content'] }
  routing: { overview(): Pick<Status, 'services' | 'instances'> }
  parts: readonly Part[]
}

export const METRICS: MetricTable<readonly Part[]> = {
  undernet_warnings: gauge('Warnings that agent status shows now, by code.', ['code'], (parts) =>
    ranked(reportsOf(parts)).flatMap(({ code, severity }) => (severity === 'notice' ? [] : [[1, code] as const])),
  ),
  undernet_troubles: gauge(
    'The same with notices, by severity (down, warning or notice). The network is empty for this machine as a whole.',
    ['code', 'severity', 'network'],
    (parts) => ranked(reportsOf(parts)).map(({ code, severity, network = '' }) => [1, code, severity, network]),
  ),
}

export function startStatus({ config }: Context<DaemonConfig>, deps: StatusDeps) {
  const { host, networks, loopback, peers, members, catalog, storage, routing, parts } = deps
  const healthFor = (caller: Caller): Health => {
    const troubles = ranked(reportsOf(parts).filter(({ network }) => sees(caller, network)))
    const namesNetworks = caller.confinedTo === undefined && networks.closed().length > 1
    return healthOf(caller.kind === 'local' ? troubles : troubles.map(withoutValues), { namesNetworks })
  }
  const status = (caller: Caller): Status => ({
    version: VERSION,
    peerId: host.peerId,
    name: config.name,
    uptimeSeconds: Math.round(process.uptime()),
    listen: host.addresses(),
    http: loopback.url ?? null,
    networks: members.overview(),
    peers: peers.list(),
    artifacts: catalog.catalogs.count(),
    content: storage.overview(),
    ...routing.overview(),
    ...healthFor(caller),
  })
  const statusFor = (caller: Caller): ConfinedStatus => {
    const whole = status(caller)
    if (caller.kind === 'local') return whole
    const services = whole.services.map((one) => shownTo(caller, one))
    if (caller.confinedTo === undefined) return { ...whole, services }
    const { version, peerId, name, uptimeSeconds, health, warnings, notices } = whole
    return {
      version,
      peerId,
      name,
      uptimeSeconds,
      networks: whole.networks.filter((network) => sees(caller, network.name)),
      peers: peers.list(caller.confinedTo),
      services: services.filter(({ network }) => sees(caller, network)),
      instances: whole.instances.filter(({ network }) => sees(caller, network)),
      health,
      warnings,
      notices,
    }
  }
  /** One line, for `systemctl status`. */
  const summary = () =>
    summaryOf({
      peers: host.connected().length,
      networks: networks.joined().length,
      artifacts: catalog.catalogs.count().known,
    })
  const part: Part = {
    routes: statusRoutes(statusFor),
    metrics: meter(METRICS, parts),
    warnings: () => [
      ...(host.connected().length === 0 && networks.failed().length === 0 ? firstStep(networks.closed()) : []),
      ...networks.closed().flatMap((network) => [...memberTroubles(network), ...rootKeyNotices(network)]),
    ],
  }
  return { summary, part }
}

/** An error in the configuration quotes the value, which may be a password. Some caches take a token in the path of their URL. */
function withoutValues(warning: Trouble): Trouble {
  if (warning.code === 'config.invalid') return { ...warning, message: 'the configuration has an error' }
  return { ...warning, message: warning.message.replace(/(:\/\/[^\s/]+\/)\S+/g, '$1[path]') }
}
