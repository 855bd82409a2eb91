/** Names for this machine, as seen locally and from its containers. They do not exist in public DNS, so only an attacker on the LAN can rebind them. */

/** Debian's /etc/hosts has the first two, Podman and Docker the others. */
const FIXED_NAMES = new Set(['ip6-localhost', 'ip6-loopback', 'host.containers.internal', 'host.docker.internal'])

/** Expects a lowercase host name without a port. */
export function isLoopbackName(name: string): boolean {
  return /(^|\.)localhost$/.test(name) || FIXED_NAMES.has(name)
}

/** The host to listen on or connect to. `localhost` has two addresses, and another user could take the one that a server leaves free. */
export function pinnedHost(host: string): string {
  return /(^|\.)localhost(\.localdomain)?\.?$/i.test(host) ? '127.0.0.1' : host
}

/** The address of the interface in services/names/install/dns-unit.ts, which no other machine can reach: the IPv4 dummy address of RFC 7600. */
export const DNS_LINK_ADDRESS = '192.0.0.8'

/** Linux's default: only root binds lower ports. */
export const FIRST_UNPRIVILEGED_PORT = 1_024

/** Where the agent listens unless configured otherwise. systemd holds these addresses for the service. */
export const DEFAULT_ADDRESSES = { http: '127.0.0.1:7478', proxy: '127.0.0.1:7479', dns: '127.0.0.1:7453' }

/** Where the DNS filter asks the service: see services/names/install/low-ports-unit.ts. Below 512, where RPC programs pick no ports. */
export const RESOLVER_PLACE = { host: '127.0.0.1', port: 453 }
/** Where systemd-resolved asks that filter: see system/helpers/dns-filter.ts. */
export const DNS_FILTER_PLACE = { host: '127.0.0.1', port: 454 }

/** The VPN's device. The mesh ignores its addresses, since the VPN depends on the mesh. */
export const VPN_DEVICE = 'undernet0'

export type HttpAddress = {
  host: string
  port: number
  /** Descriptors of sockets that are bound to it already: see system/systemd/held-sockets.ts. `ipv6` is for the same TCP port on ::1. */
  fds?: { tcp?: number; udp?: number; ipv6?: number; twin?: number }
}

/** The second byte of the first address whose name may use ports below 1024. Other programs, such as resolvers, use lower loopback addresses. */
export const FIRST_OCTET = 64
