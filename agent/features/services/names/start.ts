/** How programs on this machine reach services by name: loopback addresses, a DNS server, and an HTTP and SOCKS proxy. */

import { AgentError } from '../../../base/error.ts'
import { DNS_FILTER_PLACE, type HttpAddress } from '../../../base/loopback-names.ts'
import type { Context } from '../../../engine/context.ts'
import type { Part } from '../../../feature.ts'
import type { TakenPorts } from '../../../linux/sockets/taken-ports.ts'
import { RESOLVER_RECORDS_MAX } from '../../../tools/dns/message.ts'
import { DnsServer } from '../../../tools/dns/server.ts'
import { domainOf } from '../internal-names.ts'
import type { Router } from '../router.ts'
import { nameRoutes } from './api.ts'
import { dnsConf } from './client-conf.ts'
import { fromZones, type Zones } from './dns-zone.ts'
import type { NamesConfig } from './keys.ts'
import { LoopbackNames } from './names.ts'
import { ServiceProxy } from './proxy.ts'
import type { DnsConfView } from './schemas.ts'

/** `resolver` is a second address for the DNS server. */
export function startNames(
  { config, db, key, log }: Context<NamesConfig>,
  { router, machine, taken }: { router: Router; machine: Zones['machine']; taken: TakenPorts },
  resolver: HttpAddress | undefined,
) {
  let current = config
  const webHosts = () => current.webHosts
  const names = new LoopbackNames({ db, router, config, webHosts, self: key.peerId, log })
  let proxy: ServiceProxy | undefined
  let dns: DnsServer | undefined
  const part: Part<NamesConfig> = {
    configure(next) {
      current = next
    },
    hasAddress: (address) => names.hasAddress(address),
    routes: nameRoutes({ list: () => names.list(), dnsConf: () => resolverConf(dns, router, names) }),
    warnings: () => [...names.warnings(), ...(dns?.warnings ?? [])],
    ports: () => [
      config.proxy?.port,
      config.dns?.port,
      Number(proxy?.address.split(':').at(-1)),
      dns?.address.port,
      resolver?.port,
      resolver && DNS_FILTER_PLACE.port,
    ],
    udpPlaces: () => proxy?.udpPlaces ?? [],
    async open(stack) {
      stack.use(names)
      const { dialable: services, dialer, forwarded } = router
      const networks = () => router.networks().map(({ name }) => name)
      const nameAt = (address: string) => names.nameAt(address)
      const isStarting = () => router.expectsOffers
      const destinations = { services, forwarded, networks, nameAt, webHosts, isStarting }
      proxy =
        config.proxy &&
        stack.use(
          await taken.unlessTaken(
            'proxy',
            config.proxy.port,
            ServiceProxy.start(config.proxy, { destinations, dialer, log }),
          ),
        )
      const zones = {
        networks,
        services,
        machine,
        hold: (name: string) => names.hold(name),
        nameAt,
        isStarting,
        get reverseZone() {
          return names.reverseZone
        },
      }
      for (const place of [config.dns, resolver]) {
        const respond = fromZones(zones, place === resolver ? RESOLVER_RECORDS_MAX : undefined)
        const server =
          place && stack.use(await taken.unlessTaken('dns', place.port, DnsServer.start(place, respond, log)))
        dns ??= server
      }
      await names.resume()
    },
  }
  return { addresses: names, part }
}

/** The lines that point this machine's resolver at the agent. */
export function resolverConf(
  dns: Pick<DnsServer, 'address'> | undefined,
  router: Pick<Router, 'networks'>,
  names: Pick<LoopbackNames, 'reverseZone'>,
): DnsConfView {
  if (dns === undefined) {
    throw new AgentError('failed', 'the DNS server is off (dns = off), so a resolver has nothing to ask', {
      next: 'Set dns = "127.0.0.1:7453" in the configuration (or with --dns), and restart the agent.',
    })
  }
  const domains = router.networks().map(({ name }) => domainOf(name))
  if (domains.length === 0) {
    throw new AgentError('failed', 'this node is not in any closed network, so there are no names', {
      next: 'Create one with `agent network create`, or join one with `agent join`.',
    })
  }
  return dnsConf(dns.address, domains, names.reverseZone ?? null)
}
