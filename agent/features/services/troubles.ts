/** Which services of a network are down or partly down, on any member. One that is drained is down on purpose. */
import { adviceIn } from '../../base/advice.ts'
import type { Reported } from '../../tools/health/trouble.ts'
import type { Offers } from './offers/offers.ts'
import type { OfflineServices } from './offers/offline.ts'
import { type Instance, isUsable } from './services.ts'
import type { RoutedNetwork } from './tunnels/service-dialer.ts'

type Routed = Pick<RoutedNetwork, 'name' | 'instances' | 'ownName' | 'lapse'> & {
  offers: Pick<Offers, 'list'>
  offline: Pick<OfflineServices, 'list'>
  online: (service: string) => Instance[]
}

export function serviceTroubles(routed: Routed, self: string): Reported[] {
  const { name: network, instances, offers } = routed
  const hasUsable = (service: string) => routed.online(service).some(isUsable)
  const trouble = (service: string, peerId: string, fields: Reported): Reported => ({
    ...fields,
    severity: hasUsable(service) ? 'warning' : 'down',
    network,
    about: { kind: 'service', name: service, peerId },
    own: peerId === self,
    next: adviceIn(network, fields.next),
  })
  // From the offers, since a full disk or the policy may keep them from being announced.
  const own = offers
    .list()
    .filter(({ state }) => state === 'ill')
    .map(({ name, why, isDeclared }) =>
      trouble(name, self, {
        code: 'service.unhealthy',
        message: `${name} on ${routed.ownName()} is down: ${why}`,
        next: `Check its application, or ${isDeclared ? 'remove the service from the configuration' : `run \`agent service rm ${name}\``}.`,
      }),
    )
  // To a machine that is no longer a member all others look offline, and it has a warning of its own.
  if (routed.lapse() !== undefined) return own
  const ill = instances
    .services()
    .flatMap((service) => routed.online(service))
    .filter(({ state, peerId }) => state === 'ill' && peerId !== self)
    .map(({ service, node, peerId }) =>
      trouble(service, peerId, {
        code: 'service.unhealthy',
        message: `${service} on ${node} is down: it fails its health check`,
        next: `\`agent status\` on ${node} shows why.`,
      }),
    )
  const offline = [...Map.groupBy(routed.offline.list(), ({ service }) => service)].flatMap(([service, all]) => {
    if (all[0] === undefined || hasUsable(service)) return []
    const { node, peerId } = all[0]
    return trouble(service, peerId, {
      code: 'service.offline',
      message: `${service} is down: ${node}${all.length > 1 ? ` and ${all.length - 1} more are` : ' is'} offline`,
      next: `Check that ${node} is switched on and its agent is running. If the service is no longer needed, \`agent service rm ${service}\` forgets it here.`,
    })
  })
  return [...own, ...ill, ...offline]
}
