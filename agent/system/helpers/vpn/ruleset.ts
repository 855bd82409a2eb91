/**
 * The nftables rules of the VPN, as text that replaces our two tables in one transaction. They drop only what concerns the tunnel.
 *
 * Known gap: where another firewall exempts UDP from tracking, datagrams from low ports count as replies. Whoever may
 * use a route or exit can intercept what a host sends to a port from 61000 up, or in a protocol without ports.
 */
import { isIPv4 } from 'node:net'
import { IPV4_RANGE, ipv4Of, ipv6Of, prefixOf, VPN_PORT } from '../../../../protocols/vpn/addresses.ts'
import { PROBE_MAGIC } from '../../../../protocols/vpn/probe.ts'
import { METADATA } from '../../../base/cloud-metadata.ts'
import { VPN_DEVICE } from '../../../base/loopback-names.ts'
import { CLAMP_TCP } from './mtu.ts'
import { CONTAINER_DEVICES, MARK, TABLE } from './names.ts'
import type { Place, Ports, Wanted } from './wanted.ts'

/** nft needs about fifty times as much memory, and the helper's unit has 1 GiB. */
export const RULESET_BYTES_MAX = 8 * 1024 * 1024
/** An exit leads to the internet, not to the networks that its machine is in. */
const NOT_INTERNET = [
  '0.0.0.0/8',
  '10.0.0.0/8',
  '100.64.0.0/10',
  '127.0.0.0/8',
  '169.254.0.0/16',
  '172.16.0.0/12',
  '192.168.0.0/16',
  '224.0.0.0/3',
]
/** The first four bytes of WireGuard's messages. */
const WIREGUARD = ['0x01000000', '0x02000000', '0x03000000', '0x04000000']
const PROBE = `0x${PROBE_MAGIC.toString('hex')}`
/** Linux's default. */
const EPHEMERAL_PORT_MIN = 32_768
const TUNNEL = `"${VPN_DEVICE}"`
/** Only replies go by state, so that a revoked grant also cuts the connections that are open. */
const REPLIES = 'ct direction reply ct state established'
/** The conntrack label of flows that began in the tunnel. An intruder can swap addresses to plant one that seems to be ours, and it outlasts these rules. */
const INBOUND = 113
/** Errors about a connection, such as a packet that was too large. It must be one of the tunnel's. */
const ERRORS = 'meta l4proto { icmp, ipv6-icmp } ct state related accept'
const REFUSE = 'reject with icmpx type admin-prohibited'
/** No server uses these. A peer that kept its source port 53 would get a client's queries to this machine as replies (CVE-2021-3773). */
const NAT_PORTS = '61000-65535'

/** How rules name the ends of a flow in each of its directions. */
const REQUEST = {
  client: 'ip saddr',
  server: 'ip daddr',
  serverDevice: 'oifname',
  port: 'dport',
  echo: 'echo-request',
  refuse: REFUSE,
}
const REPLY = {
  client: 'ip daddr',
  server: 'ip saddr',
  serverDevice: 'iifname',
  port: 'sport',
  echo: 'echo-reply',
  refuse: 'drop',
}
type Direction = typeof REQUEST

/** How the kernel reaches an address. */
export type Way = { device: string; source: string; nextHop: string }

export type Machine = {
  /** To the sides of circuits, by address. */
  ways: ReadonlyMap<string, Way>
  /** Devices that forward only because of us, and so must forward nothing else. */
  forwarding: readonly string[]
  /** The user ids, or ranges of them, whose sockets carry the traffic of containers. */
  containerUids: readonly string[]
}

export const NO_RULES = ['inet', 'netdev'].map((it) => `table ${it} ${TABLE}\ndelete table ${it} ${TABLE}\n`).join('')

export function ownAddresses({ node, networks }: Wanted): string[] {
  const key = Buffer.from(node, 'hex')
  return [ipv4Of(key), ...networks.map((id) => ipv6Of(Buffer.from(id, 'hex'), key))]
}

export function rulesetOf(wanted: Wanted, { ways, forwarding, containerUids }: Machine): string {
  const tunnel = [
    ...sharedPort(wanted),
    ...sizes(),
    ...firewall(wanted),
    ...sending(wanted),
    ...contained(wanted, containerUids),
    ...router(wanted, forwarding),
  ]
  const relay = circuits(wanted, ways)
  return `${NO_RULES}${block(`table inet ${TABLE}`, tunnel)}\n${block(`table netdev ${TABLE}`, relay)}\n`
}

/**
 * Lets the agent's probes use WireGuard's port, and WireGuard use punched holes. Ports are rewritten without state, outside of what connection
 * tracking and other firewalls see: for them there is one flow, which the probes have opened.
 */
function sharedPort({ holes, probePort, sources }: Wanted): string[] {
  const leaving = holes.map(
    ({ address, port, localPort }) =>
      `udp sport ${VPN_PORT} ip daddr ${address} udp dport ${port} udp sport set ${localPort}`,
  )
  const arriving = holes.map(
    ({ address, port, localPort }) =>
      `udp dport ${localPort} ip saddr ${address} udp sport ${port} udp dport set ${VPN_PORT}`,
  )
  return [
    chain('leaving', 'filter hook output priority -310', [
      `udp sport ${probePort} oifname != "lo" udp sport set ${VPN_PORT}`,
      ...leaving,
    ]),
    chain('arriving', 'filter hook input priority 310', [
      'iifname "lo" accept',
      ...arriving,
      `udp dport ${VPN_PORT} iifname != ${TUNNEL} @th,64,32 != ${set(WIREGUARD)} udp dport set ${probePort}`,
      ...(sources === undefined ? [] : onlyFrom(sources)),
    ]),
  ]
}

/** See mtu.ts. Routers may split other large packets of the kernel's WireGuard, but wireguard-go forbids that, and Linux 7.3 lets no rule clear the flag. */
function sizes(): string[] {
  return [
    chain('sized_in', 'filter hook prerouting priority -150', [`iifname ${TUNNEL} ${CLAMP_TCP}`]),
    chain('sized_out', 'filter hook postrouting priority -150', [`oifname ${TUNNEL} ${CLAMP_TCP}`]),
  ]
}

/** WireGuard refuses an initiation that is older than the last, so one that was kept back is useless. */
function onlyFrom(sources: readonly Place[]): string[] {
  const byFamily = Map.groupBy(sources, ({ address }) => (isIPv4(address) ? 'ip' : 'ip6'))
  return [
    ...byFamily.entries().map(([family, places]) => {
      const elements = places.map(({ address, port }) => `${address} . ${port}`)
      return `udp dport ${VPN_PORT} ${family} saddr . udp sport ${set(elements)} accept`
    }),
    `udp dport ${VPN_PORT} @th,64,32 != ${WIREGUARD[0]} drop`,
  ]
}

function firewall(wanted: Wanted): string[] {
  const [ipv4 = '', ...ipv6] = ownAddresses(wanted)
  const ranges = wanted.networks.map((id) => prefixOf(Buffer.from(id, 'hex')))
  const prefixes = set(ranges)
  const vpcs = prefixes.replaceAll('/48', '/49')
  const elsewhere = `iifname != { ${TUNNEL}, "lo" }`
  const peers = wanted.peers.flatMap(({ addresses }) => addresses.filter((address) => isIPv4(address)))
  return [
    // Linux accepts a packet for any of its addresses on any device, and at priority -400 it joins fragments from different devices.
    chain('spoofed', 'filter hook prerouting priority -450', [
      `ip6 daddr ${prefixes} ${elsewhere} drop`,
      `ip6 saddr ${prefixes} ${elsewhere} drop`,
      // Grants go by the source alone, so one in a second network would open this machine's address in the first.
      ...ranges.map((range) => `iifname ${TUNNEL} ip6 daddr ${range} ip6 saddr != ${range} drop`),
      `ip daddr ${ipv4} ${elsewhere} drop`,
      `ip saddr ${set([ipv4, ...peers])} ${elsewhere} drop`,
      // An exit may send from any address. ICMP passes, since some routers report errors from a link-local one.
      `iifname ${TUNNEL} ip saddr ${set(METADATA.ipv4)} meta l4proto != icmp drop`,
      `iifname ${TUNNEL} ip saddr != ${IPV4_RANGE} jump routed`,
      // Packets of VPCs pass from device to device (container-links.ts), so none that comes here is for this machine.
      `iifname "${CONTAINER_DEVICES}*" drop`,
      `ip6 saddr ${vpcs} drop`,
    ]),
    // Any local user can choose an IPv6 source, and could pose as a member, or plant a flow whose replies need no grant.
    chain('forged', 'filter hook output priority -450', [`ip6 saddr ${prefixes} ip6 saddr != ${set(ipv6)} drop`]),
    // A route or an exit may cover the LAN, whose hosts it must not impersonate. Errors pass, since the routers beyond it can have the same addresses.
    block('chain routed', [
      'icmp type { destination-unreachable, time-exceeded } return',
      wanted.uses.length > 0 ? 'fib saddr . iif oif missing drop' : 'drop',
    ]),
    // A peer can make the kernel forget a connection. If the next packet of our server began a new one, the peer's would pass as replies.
    chain('outgoing', 'filter hook postrouting priority 0', [
      `oifname ${TUNNEL} ct state new tcp flags & (syn | ack) != syn drop`,
      // Once a peer's address is this machine's, a local reply to its flow would get the mapped address as its source.
      `oifname != ${TUNNEL} ip daddr ${IPV4_RANGE} ct direction reply ct label ${INBOUND} drop`,
      // Any local user can choose the device of a packet, and its IPv6 source.
      `oifname "${CONTAINER_DEVICES}*" drop`,
      `ip6 saddr ${vpcs} drop`,
    ]),
    chain('labelled', 'filter hook prerouting priority -190', [
      `iifname ${TUNNEL} ct state new ct label set ${INBOUND}`,
    ]),
    chain('incoming', 'filter hook input priority 0', [
      `iifname != ${TUNNEL} accept`,
      `ct label & ${INBOUND} != ${INBOUND} ${REPLIES} jump replied`,
      ...[`ip daddr ${ipv4}`, `ip6 daddr ${set(ipv6)}`, `ct label ${INBOUND}`].map((ours) => `${ours} ${ERRORS}`),
      `ip6 daddr ${set(ipv6)} jump granted`,
      `ip daddr ${ipv4} jump granted`,
      // This machine's own addresses in what it offers need the grant for that too.
      `ip daddr != ${ipv4} jump offered`,
      REFUSE,
    ]),
    block('chain replied', reachable(wanted, REPLY)),
    block('chain offered', routable(wanted, REQUEST, { device: '', verdict: 'jump granted' })),
    block(
      'chain granted',
      wanted.input.flatMap(({ from, ports }) => among(from, 'saddr').flatMap((source) => accepting(source, ports))),
    ),
  ]
}

/** The receiver checks the grants too, but one that ignored the policy would get what a client sends, such as its password. */
function sending(wanted: Wanted): string[] {
  const [ipv4] = ownAddresses(wanted)
  return [
    chain('sending', 'filter hook output priority 0', [
      `oifname != ${TUNNEL} accept`,
      'icmp type { destination-unreachable, time-exceeded } accept',
      'icmpv6 type { destination-unreachable, packet-too-big, time-exceeded } accept',
      'ct direction reply jump replying',
      'ct state untracked jump untracked',
      ...reachable(wanted, REQUEST),
      REFUSE,
    ]),
    // A stream of replies needs no requests to stay open. Without their grant they pass only where this machine may send anyway, except to guests.
    block('chain replying', [
      // A peer can plant a flow in which our SYN would be a reply.
      'tcp flags & (syn | ack) == syn return',
      `ip saddr != ${ipv4} goto serving`,
      'jump served',
      ...among(guestsOf(wanted), 'daddr').map((match) => `${match} drop`),
    ]),
    // The machine's own firewall may exempt a server from tracking. With UDP, only the port tells it from a client.
    block('chain untracked', [`udp sport >= ${EPHEMERAL_PORT_MIN} return`, 'jump replying']),
    block('chain serving', [...routable(wanted, REPLY, { device: '', verdict: 'jump served' }), 'drop']),
    block(
      'chain served',
      wanted.input.flatMap(({ from, ports }) =>
        among(from, 'daddr').flatMap((match) => accepting(match, ports, REPLY)),
      ),
    ),
  ]
}

function guestsOf({ output, peers }: Wanted): string[] {
  const members = new Set(output.flatMap(({ to }) => to))
  return peers.flatMap(({ addresses }) => addresses.filter((one) => !members.has(one)))
}

/** What may pass in one direction of a flow that this machine has begun. */
function reachable(wanted: Wanted, direction: Direction): string[] {
  const { output, reached, uses } = wanted
  const { server, refuse } = direction
  const field = direction === REQUEST ? 'daddr' : 'saddr'
  // The narrowest route takes a packet.
  const subnets = reached.toSorted((a, b) => Number(b.to.split('/')[1]) - Number(a.to.split('/')[1]))
  return [
    ...output.flatMap(({ to, ports }) => among(to, field).flatMap((match) => accepting(match, ports, direction))),
    ...among(guestsOf(wanted), field).map((match) => `${match} accept`),
    ...subnets.flatMap(({ to, ports }) =>
      ports
        ? [...accepting(`${server} ${to}`, ports, direction), `${server} ${to} ${refuse}`]
        : `${server} ${to} accept`,
    ),
    // WireGuard would also give an exit what is meant for an absent member, or for a subnet that has lost its router.
    ...(uses.includes('exit') ? [`${server} != ${set(NOT_INTERNET)} accept`] : []),
  ]
}

/** A rootless container's traffic leaves through ordinary sockets, and would have the machine's grants. It may only reply, and use an exit. */
function contained({ uses }: Wanted, uids: readonly string[]): string[] {
  if (uids.length === 0) return []
  return [
    chain(
      'sent',
      'filter hook output priority 0',
      uids.map((uid) => `oifname ${TUNNEL} meta skuid ${uid} goto contained`),
    ),
    block('chain contained', [
      `${REPLIES} accept`,
      ...(uses.includes('exit')
        ? [
            ...uses.flatMap((to) => (to === 'exit' ? [] : `ip daddr ${to} ${REFUSE}`)),
            `ip daddr != ${set(NOT_INTERNET)} accept`,
          ]
        : []),
      REFUSE,
    ]),
  ]
}

/** The denials and grants of what this machine offers. `device` is a further condition for grants. */
function routable(
  { offers, forward, denied }: Wanted,
  direction: Direction,
  { device, verdict }: { device: string; verdict: string },
): string[] {
  const { client, server, refuse } = direction
  const real = new Map(offers.map(({ to, as = to }) => [as, to]))
  const granted = forward.flatMap(({ from, to, ports }) => {
    const source = from.filter((one) => isIPv4(one))
    const target =
      to === 'exit'
        ? `${server} != ${set(NOT_INTERNET)}`
        : `ct original ip daddr ${to} ${server} ${real.get(to) as string}`
    const match = `${client} ${set(source)} ${target} ${device}`
    return source.length === 0 ? [] : ports ? accepting(match, ports, direction, verdict) : [`${match} ${verdict}`]
  })
  const refused = denied.flatMap(({ from, to, ports }) => {
    const match = `${client} ${set(from)} ct original ip daddr ${to}`
    const kinds = ports ? [...kindsOf(ports, 'icmp', direction), 'meta l4proto != { tcp, udp, icmp }'] : ['']
    return kinds.map((kind) => `${match} ${kind} ${refuse}`)
  })
  return [`${server} ${set(METADATA.ipv4)} ${refuse}`, ...refused, ...granted]
}

/** What may be forwarded in one direction of a flow. Replies are checked too, since a stream of them needs no requests to stay open. */
function forwardable(wanted: Wanted, direction: Direction): string[] {
  const { client, server, serverDevice, refuse } = direction
  const routed = routable(wanted, direction, { device: `${serverDevice} != ${TUNNEL}`, verdict: 'accept' })
  const visiting = wanted.guests.flatMap(({ from, to, ports }) =>
    to.length === 0
      ? []
      : accepting(`${client} ${from} ${server} ${set(to)} ${serverDevice} ${TUNNEL}`, ports, direction),
  )
  return [...routed, ...visiting, refuse]
}

function router(wanted: Wanted, forwarding: readonly string[]): string[] {
  const { offers, guests } = wanted
  const fromMembers = `iifname ${TUNNEL} ip saddr ${IPV4_RANGE}`
  const offered = offers.map(({ to }) => (to === 'exit' ? `ip daddr != ${set(NOT_INTERNET)}` : `ip daddr ${to}`))
  const mapped = offers.flatMap(({ to, as }) =>
    as === undefined ? [] : [`iifname ${TUNNEL} dnat ip prefix to ip daddr map { ${as} : ${to} }`],
  )
  return [
    chain('forwarded', 'filter hook forward priority 0', [
      `iifname != ${TUNNEL} oifname != ${TUNNEL} goto unrelated`,
      'tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu',
      ...[`oifname ${TUNNEL}`, ...offered].map((to) => `${to} ct label ${INBOUND} ${ERRORS}`),
      'ct direction reply goto answered',
      `iifname != ${TUNNEL} drop`,
      ...forwardable(wanted, REQUEST),
    ]),
    block('chain answered', [`oifname != ${TUNNEL} drop`, ...forwardable(wanted, REPLY)]),
    block(
      'chain unrelated',
      forwarding.map((device) => `iifname "${device}" meta nfproto ipv4 drop`),
    ),
    ...(mapped.length === 0 ? [] : [chain('mapped', 'nat hook prerouting priority -110', mapped)]),
    ...(offers.length + guests.length === 0
      ? []
      : [
          chain('masqueraded', 'nat hook postrouting priority 90', [
            `${fromMembers} meta l4proto { tcp, udp, sctp } masquerade to :${NAT_PORTS}`,
            `${fromMembers} masquerade`,
          ]),
        ]),
  ]
}

/** At ingress, where neither `ip_forward` nor another firewall has a say. So it passes only WireGuard's messages and probes. `fwd` counts down the TTL. */
function circuits({ circuits: all }: Wanted, ways: Machine['ways']): string[] {
  const turns = all.flatMap(([a, b]) =>
    (
      [
        [a, b],
        [b, a],
      ] as const
    ).flatMap(([from, to]) => {
      const [arrival, way] = [ways.get(from.address), ways.get(to.address)]
      if (arrival === undefined || way === undefined) return []
      const rule = [
        `ip saddr ${from.address} ip daddr ${arrival.source} udp sport ${from.port}`,
        `@th,64,32 ${set([...WIREGUARD, PROBE])}`,
        `ip saddr set ${way.source} ip daddr set ${to.address} udp sport set ${to.localPort} udp dport set ${to.port}`,
        `meta mark set ${MARK} fwd ip to ${way.nextHop} device "${way.device}"`,
      ].join(' ')
      return [[from.localPort, { device: arrival.device, port: from.localPort, rule }] as const]
    }),
  )
  const byPort = [...new Map(turns).values()]
  return [
    ...byPort.map(({ port, rule }) => block(`chain port${port}`, [rule])),
    ...[...Map.groupBy(byPort, ({ device }) => device)].map(([device, own], index) =>
      chain(`device${index}`, `filter hook ingress device "${device}" priority 0`, [
        `udp dport vmap ${set(own.map(({ port }) => `${port} : goto port${port}`))}`,
      ]),
    ),
  ]
}

function among(addresses: readonly string[], field: 'saddr' | 'daddr'): string[] {
  const families = Map.groupBy(addresses, (address) => (isIPv4(address) ? 'ip' : 'ip6'))
  return [...families].map(([family, all]) => `${family} ${field} ${set(all)}`)
}

function accepting(match: string, ports: Ports, direction = REQUEST, verdict = 'accept'): string[] {
  return kindsOf(ports, match.startsWith('ip6') ? 'icmpv6' : 'icmp', direction).map(
    (kind) => `${match} ${kind} ${verdict}`,
  )
}

function kindsOf({ ping, tcp, udp }: Ports, icmp: 'icmp' | 'icmpv6', { port, echo }: Direction): string[] {
  const ports = Object.entries({ tcp, udp }).flatMap(([protocol, ranges]) => {
    const texts = ranges.map(([first, last]) => (first === last ? String(first) : `${first}-${last}`))
    return texts.length === 0 ? [] : [`${protocol} ${port} ${set(texts)}`]
  })
  return [...(ping ? [`${icmp} type ${echo}`] : []), ...ports]
}

function set(items: readonly string[]): string {
  return `{ ${[...new Set(items)].join(', ')} }`
}

function chain(name: string, type: string, rules: readonly string[]): string {
  return block(`chain ${name}`, [`type ${type};`, ...rules])
}

function block(head: string, lines: readonly string[]): string {
  return [`${head} {`, ...lines, '}'].join('\n')
}
