/** `agent netcheck` on a running agent. */

import type { Reach } from '../../engine/mesh/nat/reach.ts'
import type { Mesh } from '../../engine/mesh/start.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Part } from '../../feature.ts'
import { netcheckRoutes } from './api.ts'
import { Netcheck } from './netcheck.ts'

type Deps = Pick<Mesh, 'host' | 'traversal'> & { reach: Pick<Reach, 'mapping'>; networks: RunningNetworks }

export function startNetcheck({ host, traversal, reach, networks }: Deps): Part {
  const netcheck = new Netcheck({
    links: () => host.links(),
    stalledPeers: () => host.stalledPeers(),
    reflect: (signal) => traversal.stun.ask(signal),
    mapping: () => reach.mapping(),
    relays: () =>
      networks.closed().flatMap((network) =>
        network
          .connected()
          .filter((peerId) => host.isDirect(peerId))
          .flatMap((peerId) => {
            const { membership, members } = network
            const member = members.get(peerId)
            if (member === undefined) return []
            const { allowed } = membership.decide(membership.self, member, 'relay:use')
            return [{ peerId, network: membership.name, allowed }]
          }),
      ),
    nameOf: (peerId) => networks.nameOf(peerId),
    clockOffsetMs: () => networks.clockOffsetMs(),
  })
  return { routes: netcheckRoutes((signal) => netcheck.check(signal)) }
}
