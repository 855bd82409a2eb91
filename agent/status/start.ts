/** `agent status`: one overview of the main features, and the warnings of all. */

import { type Caller, sees } from '../api/caller.ts'
import type { Context } from '../context.ts'
import type { DaemonConfig } from '../daemon/keys.ts'
import type { Loopback } from '../http/loopback.ts'
import type { Host } from '../mesh/host.ts'
import type { MetricTable } from '../metric.ts'
import { gauge, meter } from '../metric.ts'
import type { RunningNetworks } from '../networks/networks.ts'
import type { Part } from '../part.ts'
import { warningsOf } from '../part.ts'
import { shownTo } from '../routing/api.ts'
import { summaryOf } from '../systemd/supervision.ts'
import { VERSION } from '../version.ts'
import type { ConfinedStatus, Status } from './api.ts'
import { statusRoutes } from './api.ts'

type StatusDeps = {
  host: Pick<Host, 'peerId' | 'addresses' | 'connected'>
  networks: Pick<RunningNetworks, 'joined'>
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
    warningsOf(parts).map(({ code }) => [1, code]),
  ),
}

export function startStatus({ config }: Context<DaemonConfig>, deps: StatusDeps) {
  const { host, networks, loopback, peers, members, catalog, storage, routing, parts } = deps
  const status = (): Status => ({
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
    warnings: warningsOf(parts),
  })
  const statusFor = (caller: Caller): ConfinedStatus => {
    const whole = status()
    if (caller.kind === 'local') return whole
    const services = whole.services.map((one) => shownTo(caller, one))
    if (caller.confinedTo === undefined) return { ...whole, services, warnings: whole.warnings.map(withoutValues) }
    const { version, peerId, name, uptimeSeconds } = whole
    return {
      version,
      peerId,
      name,
      uptimeSeconds,
      networks: whole.networks.filter((network) => sees(caller, network.name)),
      peers: peers.list(caller.confinedTo),
      services: services.filter(({ network }) => sees(caller, network)),
      instances: whole.instances.filter(({ network }) => sees(caller, network)),
    }
  }
  /** One line, for `systemctl status`. */
  const summary = () =>
    summaryOf({
      peers: host.connected().length,
      networks: networks.joined().length,
      artifacts: catalog.catalogs.count().known,
    })
  const part: Part = { routes: statusRoutes(statusFor), metrics: meter(METRICS, parts) }
  return { summary, part }
}

/** An error in the configuration quotes the value, which may be a password. Some caches take a token in the path of their URL. */
function withoutValues(warning: Status['warnings'][number]): Status['warnings'][number] {
  if (warning.code === 'config.invalid') return { ...warning, message: 'the configuration has an error' }
  return { ...warning, message: warning.message.replace(/(:\/\/[^\s/]+\/)\S+/g, '$1[path]') }
}
