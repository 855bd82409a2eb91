/** Which members face the Internet. Such a machine is usually rented, and is attacked first, so data goes there only by choice or for want of another. */
import { isIPv4 } from 'node:net'
import { isPublicHost } from '../mesh/addresses.ts'
import type { Host } from '../mesh/host.ts'
import type { Network } from './network.ts'

export type FacesInternet = (peerId: string) => boolean

/** A cloud may hide a machine's public address from it, so the address at which this node has reached the machine counts too. */
export function exposureIn(network: Pick<Network, 'nodes'>, host: Pick<Host, 'links'>): FacesInternet {
  return (peerId) => {
    const dialled = host
      .links()
      .filter((link) => link.peerId === peerId && link.path === 'direct' && link.direction === 'outbound')
    return areExposed([...(network.nodes.get(peerId)?.addresses ?? []), ...dialled.map(({ address }) => address)])
  }
}

/** Most machines at home have a public IPv6 address, behind their router's firewall. So IPv6 counts only for a machine without IPv4. */
function areExposed(multiaddrs: readonly string[]): boolean {
  const hosts = multiaddrs.flatMap((address) => /^\/ip[46]\/([^/]+)/.exec(address)?.[1] ?? [])
  const ipv4 = hosts.filter((host) => isIPv4(host))
  return (ipv4.length > 0 ? ipv4 : hosts).some(isPublicHost)
}
