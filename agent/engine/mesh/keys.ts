/** Configuration keys for the mesh: listening, peer discovery and NAT traversal. */

import { isIP } from 'node:net'
import {
  boolean,
  integer,
  isHarmless,
  type KeyTable,
  type Kind,
  list,
  optionalPort,
  PORT_MAX,
  quoted,
  type ValuesOf,
} from '../../tools/config/values.ts'

/** Each peer costs a connection, pings and gossip; far fewer are enough to keep the network connected. */
const MAX_PEERS_DEFAULT = 24
/** Enough for a fleet's gateway; with more, one process spends all its time on pings. */
const MAX_PEERS_MAX = 1_000
/** The same number that bulk connections use on TCP. */
const STUN_PORT = 7_476
const LISTEN_PATTERN = /^\/(ip4|ip6)\/([^/]+)\/(?:tcp\/(\d+)|udp\/(\d+)\/quic-v1)$/
const DIAL_PATTERN =
  /^\/(ip4|ip6|dns|dns4|dns6)\/([^/]+)\/(?:tcp\/(\d+)|udp\/(\d+)\/quic-v1)(\/p2p\/[1-9A-HJ-NP-Za-km-z]+)?$/

const listenAddress: Kind<string> = {
  form: { is: 'text', what: 'a multiaddr like /ip4/0.0.0.0/tcp/7477', pattern: LISTEN_PATTERN },
  read(raw) {
    const [, family, host, tcp, udp] = LISTEN_PATTERN.exec(String(raw)) ?? []
    if (isHost(family, host) && Number(tcp ?? udp) <= PORT_MAX) return raw as string
    throw new Error(
      `must be a multiaddr like /ip4/0.0.0.0/tcp/7477 or /ip4/0.0.0.0/udp/7477/quic-v1, not ${quoted(raw)}${multiaddrHint(raw)}`,
    )
  },
  show: (value) => value,
}

const dialAddress: Kind<string> = {
  form: { is: 'text', what: 'a multiaddr like /ip4/192.0.2.1/tcp/7477', pattern: DIAL_PATTERN },
  read(raw) {
    const [, family, host, tcp, udp] = DIAL_PATTERN.exec(String(raw)) ?? []
    const port = Number(tcp ?? udp)
    if (isHost(family, host) && port >= 1 && port <= PORT_MAX) return raw as string
    throw new Error(
      `must be a multiaddr like /ip4/192.0.2.1/tcp/7477 or /dns/node.example/tcp/7477, not ${quoted(raw)}${multiaddrHint(raw)}`,
    )
  },
  show: (value) => value,
}

export const MESH_KEYS = {
  listen: {
    field: 'listen',
    kind: list(listenAddress),
    byDefault: () => [
      '/ip4/0.0.0.0/tcp/7477',
      '/ip6/::/tcp/7477',
      '/ip4/0.0.0.0/udp/7477/quic-v1',
      '/ip6/::/udp/7477/quic-v1',
    ],
    help: 'address to listen on for peers, like /ip4/0.0.0.0/tcp/7477',
  },
  bootstrap: {
    field: 'bootstrap',
    kind: list(dialAddress),
    byDefault: () => [],
    reloads: true,
    help: 'address of a peer to stay connected to, like /ip4/192.0.2.7/tcp/7477',
  },
  mdns: {
    field: 'mdns',
    kind: boolean,
    byDefault: () => true,
    help: 'find peers on the local network',
  },
  max_peers: {
    field: 'maxPeers',
    kind: integer(1, MAX_PEERS_MAX),
    byDefault: () => MAX_PEERS_DEFAULT,
    help: 'number of peer connections to maintain',
  },
  port_mapping: {
    field: 'portMapping',
    kind: boolean,
    // Opt-in, because it opens the firewall to the whole Internet.
    byDefault: () => false,
    help: 'ask the router to forward this node’s ports, using NAT-PMP or UPnP',
  },
  relay: {
    field: 'relay',
    kind: boolean,
    byDefault: () => true,
    help: 'relay traffic between members that cannot reach each other directly',
  },
  punch: {
    field: 'punch',
    kind: boolean,
    byDefault: () => true,
    help: 'upgrade relayed connections to direct ones by UDP hole punching',
  },
  reflect: {
    field: 'reflectPort',
    kind: optionalPort,
    byDefault: () => STUN_PORT,
    help: 'UDP port of the STUN server for members (the port below it is used too), 0 for any, or off',
  },
} as const satisfies KeyTable

export type MeshConfig = ValuesOf<typeof MESH_KEYS>

function isHost(family: string | undefined, host: string | undefined): boolean {
  if (family === undefined || host === undefined) return false
  if (family === 'ip4') return isIP(host) === 4
  if (family === 'ip6') return isIP(host) === 6
  return /^[0-9a-z]([0-9a-z.-]*[0-9a-z])?$/i.test(host)
}

/** Suggests the equivalent multiaddr for `host:port`. */
function multiaddrHint(raw: unknown): string {
  const [, host, port] = /^\[?([^/\s]+?)\]?:(\d+)$/.exec(String(raw)) ?? []
  if (host === undefined || !isHarmless(host)) return ''
  const family = { 0: 'dns', 4: 'ip4', 6: 'ip6' }[isIP(host) as 0 | 4 | 6]
  return `; write /${family}/${host}/tcp/${port}`
}
