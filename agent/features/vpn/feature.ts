/** A VPN among the members of a network: WireGuard carries the packets, and the mesh finds its paths. */
import { VPN_PORT } from '../../../protocols/vpn/addresses.ts'
import { VPN_PROTOCOL } from '../../../protocols/vpn/exchange.ts'
import type { Context } from '../../engine/context.ts'
import type { MeshConfig } from '../../engine/mesh/keys.ts'
import type { Reach } from '../../engine/mesh/nat/reach.ts'
import type { Traversal } from '../../engine/mesh/nat/traversal.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { TunnelStream } from '../../engine/tunnels/tunnel-stream.ts'
import type { Part } from '../../feature.ts'
import type { Zones } from '../services/names/dns-zone.ts'
import { vpnRoutes } from './api.ts'
import { VpnContainers } from './containers.ts'
import { guestsIn, guestWarnings } from './guest-names.ts'
import type { VpnConfig } from './keys.ts'
import { VpnRequests } from './requests.ts'
import { Settings } from './settings.ts'
import { Site } from './site.ts'
import { checksOf, machineNamed, warningsOf } from './views.ts'
import type { VpcPlan } from './vpc-plan.ts'
import { Vpn } from './vpn.ts'

/** Per member, one for packets and some for circuits that are being built; and for all members of a network together. */
const STREAMS = { maxInboundStreams: 16, maxStreams: 1_024 }

type Deps = { networks: RunningNetworks; traversal: Pick<Traversal, 'stun'>; reach: Pick<Reach, 'onAddresses'> }

export function startVpn(
  { config, db, key, log }: Context<VpnConfig & Pick<MeshConfig, 'relay' | 'punch'>>,
  { networks, traversal: { stun }, reach }: Deps,
): { part: Part; machine: Zones['machine']; containers: VpnContainers } {
  const sites = new Map<string, Site>()
  const vpcs = new Map<string, VpcPlan>()
  const vpn = new Vpn({ key, settings: new Settings(db), sites, vpcs, config, stun, networks, log })
  const stored = () => Object.keys({ ...vpn.choices.networks, ...vpn.choices.earlier })
  const part: Part = {
    routes: vpnRoutes(new VpnRequests(vpn)),
    async join(network, stack) {
      if (!(network instanceof ClosedNetwork)) return
      const site = stack.use(new Site(network, () => void vpn.tunnel?.apply()))
      sites.set(network.id, site)
      stack.defer(() => void sites.delete(network.id))
      const isGuest = (name: string) => guestsIn(vpn, network.id).includes(name)
      stack.use(network.reserveNames(isGuest))
      stack.use(network.known.heedGuests(isGuest))
      // Members may have been judged before this part joined.
      for (const name of guestsIn(vpn, network.id)) network.membership.recheckName(name)
      stack.defer(network.scope.onPeer(() => vpn.tunnel?.memberArrived()))
      await network.scope.handle(
        VPN_PROTOCOL,
        async (stream, peerId) => {
          const tunnel = vpn.choices.networks[network.id] && vpn.tunnel
          if (tunnel === undefined) stream.abort(new Error('the VPN is down'))
          else await tunnel.accept(site, peerId, new TunnelStream(stream))
        },
        STREAMS,
      )
      stack.defer(() => network.scope.unhandle(VPN_PROTOCOL))
    },
    withdraw: ({ id }) => sites.get(id)?.withdraw() ?? 0,
    // A failure shows as a warning, and is retried.
    forget: (id) => (stored().includes(id) ? vpn.down(id, { forget: true }).catch(() => undefined) : undefined),
    storedFor: stored,
    open(stack) {
      stack.use(vpn).open()
      stack.defer(reach.onAddresses(() => vpn.tunnel?.networkChanged()))
    },
    udpPorts: () => (vpn.tunnel ? [VPN_PORT, ...vpn.tunnel.ports] : []),
    warnings: () => [...warningsOf(vpn), ...sites.values().flatMap((site) => guestWarnings(vpn, site))],
    checks: () => checksOf(vpn),
  }
  const machine: Zones['machine'] = (name, network) => {
    const site = sites.values().find((one) => one.network.name === network)
    return site && machineNamed(vpn, site, name)
  }
  return { part, machine, containers: new VpnContainers(vpn, vpcs) }
}
