/** What the helper for the VPN creates on a machine, and where it is found. Imports nothing. */

export const NET_UNIT = 'undernet-net'
export const NET_SOCKET = `/run/${NET_UNIT}.sock`
/** Only root may write it: see allowed.ts. */
export const ALLOW_FILE = '/etc/undernet/vpn.allow'
/** In the helper's state directory. */
export const WANTED_FILE = 'wanted.json'
/** The name of the nftables tables. */
export const TABLE = 'undernet'
/** Begins the names of the devices that lead to containers. */
export const CONTAINER_DEVICES = 'unvpc'
export const ROUTE_TABLE = 30_062
/** Marks WireGuard's own packets, so that they never enter the tunnel. */
export const MARK = 30_062
/**
 * For the agent's probes and holes, whose datagrams nftables rewrites. Neither servers nor Linux pick these, so a compromised agent cannot divert
 * another program's.
 */
export const AGENT_PORTS = { first: 62_000, last: 64_999 }
