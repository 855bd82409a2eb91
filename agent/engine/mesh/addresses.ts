/**
 * Which addresses this node announces, which of a peer's addresses it keeps, and in what order it dials them.
 *
 * A node announces loopback only if it has no other address; otherwise two agents on one machine use the machine's own address.
 * Every multiaddr that comes from a peer passes through `dialable`, and through `fromStranger` unless it is in a member's record or a token.
 *
 * Known gap: anyone in the open network can make this node start a handshake with a port on its LAN.
 */
import { BlockList, isIP, SocketAddress } from 'node:net'
import { networkInterfaces } from 'node:os'
import type { Address } from '@libp2p/interface'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { hexOf } from '../../../protocols/hex.ts'
import { isMetadata } from '../../base/cloud-metadata.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { DNS_LINK_ADDRESS, VPN_DEVICE } from '../../base/loopback-names.ts'

/** Multiaddr protocol codes: https://github.com/multiformats/multiaddr/blob/master/protocols.csv */
const CODE_IP4 = 4
const CODE_TCP = 6
const CODE_IP6 = 41
const CODE_UDP = 273
const CODE_P2P = 421

/** Two transports on sixteen IP addresses. At 25 bytes each, they keep a full DHT response under its limit (limits/stream-input.ts). */
export const PEER_ADDRESSES_MAX = 32
const PORT_MAX = 65_535
/** A host, a TCP or QUIC port, and optionally a peer id. */
const DIALABLE =
  /^\/(?:ip4\/[\d.]{7,15}|ip6\/[\da-fA-F:.]{2,45}|dns[46]?\/\w[\w.-]{0,252})\/(?:tcp\/([1-9]\d{0,4})|udp\/([1-9]\d{0,4})\/quic-v1)(?:\/p2p\/(\w{1,64}))?$/

/** The same without DNS names, as bytes in hexadecimal: ip4 or ip6, tcp or udp and quic-v1, and optionally p2p with an Ed25519 key. */
const NUMERIC_BYTES = /^(?:04.{8}|29.{32})(?:06.{4}|9102.{4}cd03)(?=(?:a50326.{76})?$)/

/** How long the list of local subnets is cached. */
const INTERFACES_MS_MAX = 1_000

/** Addresses with no route from anywhere else. IPv6 link-local ones mean nothing without the reader's interface name. */
const loopback = blocks(['127.0.0.0', 8, 'ipv4'], ['::1', 128, 'ipv6'])
const linkLocal = blocks(['fe80::', 10, 'ipv6'])
const privateUse = blocks(
  ['10.0.0.0', 8, 'ipv4'],
  ['172.16.0.0', 12, 'ipv4'],
  ['192.168.0.0', 16, 'ipv4'],
  ['169.254.0.0', 16, 'ipv4'],
  ['100.64.0.0', 10, 'ipv4'],
  ['fc00::', 7, 'ipv6'],
)
/** Addresses that identify no single machine: unspecified, multicast, reserved. */
const nonUnicast = blocks(
  ['0.0.0.0', 8, 'ipv4'],
  ['192.0.0.0', 24, 'ipv4'],
  ['198.18.0.0', 15, 'ipv4'],
  ['224.0.0.0', 3, 'ipv4'],
  ['::', 128, 'ipv6'],
  ['ff00::', 8, 'ipv6'],
)

/** No peer listens on these. Dialling an unspecified address would reach our own loopback. */
const undialable = blocks(
  ['0.0.0.0', 8, 'ipv4'],
  ['224.0.0.0', 4, 'ipv4'],
  ['255.255.255.255', 32, 'ipv4'],
  [DNS_LINK_ADDRESS, 32, 'ipv4'],
  ['::', 128, 'ipv6'],
  ['fe80::', 10, 'ipv6'],
  ['ff00::', 8, 'ipv6'],
)

/** The link-local addresses that clouds are known to use. */
const cloudsOnLink = blocks(
  ['169.254.0.0', 24, 'ipv4'],
  ['169.254.42.42', 32, 'ipv4'],
  ['169.254.169.0', 24, 'ipv4'],
  ['169.254.170.0', 24, 'ipv4'],
  ['169.254.255.0', 24, 'ipv4'],
)

type Claimed = readonly (Multiaddr | Uint8Array | string)[]

/** The allow-list: those of a peer's first addresses that are direct, name no other peer, and are valid both as text and as bytes. */
export function dialable(addresses: Claimed, peerId: string): Multiaddr[] {
  return addresses.slice(0, PEER_ADDRESSES_MAX).flatMap((claimed) => {
    try {
      const text = String(claimed instanceof Uint8Array ? multiaddr(claimed) : claimed)
      const [isMatch, tcp, udp, named = peerId] = DIALABLE.exec(text) ?? []
      if (!isMatch || Number(tcp ?? udp) > PORT_MAX || named !== peerId) return []
      const address = multiaddr(multiaddr(text).bytes)
      return isIn(undialable, address) || isClouds(hostIn(address)) ? [] : [address]
    } catch {
      return []
    }
  })
}

/** Call before decoding a stranger's addresses: a made-up one can take a millisecond, and a message holds hundreds. Drops their peer ids, the slowest part. */
export function decodable(addresses: readonly Uint8Array[]): Uint8Array[] {
  return addresses.slice(0, PEER_ADDRESSES_MAX).flatMap((bytes) => {
    const [bare] = NUMERIC_BYTES.exec(hexOf(bytes)) ?? []
    return bare === undefined ? [] : [bytes.subarray(0, bare.length / 2)]
  })
}

/** A stranger must not point us at loopback, unless that is all we have ourselves, nor at a DNS name, which could resolve to it. */
export function fromStranger(addresses: Claimed, peerId: string, own: () => Multiaddr[]): Multiaddr[] {
  const numeric = dialable(addresses, peerId).filter((address) => hostIn(address) !== undefined)
  const remote = numeric.filter((address) => !isLoopback(address))
  return remote.length === numeric.length || own().every(isLoopback) ? numeric : remote
}

/** The listen addresses to announce. */
export function announced(addresses: Multiaddr[]): Multiaddr[] {
  const mayBeVpn = addresses.some((address) => /^(fd|2[45]\d\.)/.test(hostIn(address) ?? ''))
  const vpn = mayBeVpn ? (networkInterfaces()[VPN_DEVICE] ?? []) : []
  const hidden = new Set<string | undefined>([DNS_LINK_ADDRESS, ...vpn.map(({ address }) => address)])
  const routable = addresses.filter((address) => !isIn(linkLocal, address) && !hidden.has(hostIn(address)))
  const remote = routable.filter((address) => !isLoopback(address))
  return remote.length > 0 ? remote : routable
}

export function isLoopback(address: Multiaddr): boolean {
  return isIn(loopback, address)
}

/** Whether datagrams to an IP address stay on this machine, or go to many, or go to a cloud's metadata. */
export function isUndialable(host: string): boolean {
  return isClouds(host) || [loopback, undialable].some((list) => list.check(host, isIP(host) === 4 ? 'ipv4' : 'ipv6'))
}

/** Whether an IP address is publicly routable. */
export function isPublicHost(host: string): boolean {
  const family = isIP(host)
  if (family === 0 || isMetadata(host)) return false
  return ![loopback, linkLocal, privateUse, nonUnicast].some((list) => list.check(host, family === 4 ? 'ipv4' : 'ipv6'))
}

/** Whether a socket address currently belongs to this machine. */
export function isOurs(address: string): boolean {
  const host = address.split('%')[0]?.replace(/^::ffff:(?=\d+\.)/i, '')
  return Object.values(networkInterfaces()).some((all) => all?.some((one) => one.address === host))
}

/** Whether an IP address is loopback or on a local subnet. */
export function isNear(address: string): boolean {
  const [host = ''] = address.split('%')
  const family = isIP(host)
  if (family === 0) return false
  // Parsing costs more than checking, and a list parses a string each time.
  const parsed = new SocketAddress({ address: host, family: family === 4 ? 'ipv4' : 'ipv6' })
  return [loopback, linkLocal, localNetworks()].some((list) => list.check(parsed))
}

/** Sorts for dialling: an address on one of our own networks first, then public ones, other private ones, loopback. */
export function byReach(a: Address, b: Address): -1 | 0 | 1 {
  const rank = (address: Multiaddr): number => {
    if (isLoopback(address)) return 3
    if (isIn(localNetworks(), address)) return 0
    return isIn(privateUse, address) ? 2 : 1
  }
  return Math.sign(rank(a.multiaddr) - rank(b.multiaddr)) as -1 | 0 | 1
}

/** The peer id at the end of a multiaddr. */
export function peerIdIn(address: Multiaddr): string | undefined {
  return address.getComponents().findLast((component) => component.code === CODE_P2P)?.value
}

/** The IP address that a multiaddr begins with; undefined for names, and for addresses that mean nothing without an interface. */
export function hostIn(address: Multiaddr): string | undefined {
  const [first] = address.getComponents()
  return first?.code === CODE_IP4 || first?.code === CODE_IP6 ? first.value : undefined
}

/** The address range that one customer typically gets (an IPv4 /24 or an IPv6 /56), as a key for quotas. More ranges cost an attacker money. */
export function rangeOf(host: string): string {
  const address = host.replace(/%.*$/, '').replace(/^(?:::ffff:|64:ff9b::)(?=\d+\.)/i, '')
  if (isIP(address) !== 6) return address.slice(0, address.lastIndexOf('.'))
  const [before = [], after = []] = address.split('::').map((part) => (part === '' ? [] : part.split(':')))
  const zeros = Array.from({ length: 8 - before.length - after.length }, () => '0')
  const [a = 0, b = 0, c = 0, d = 0, e = 0, f = 0, g = 0, h = 0] = [...before, ...zeros, ...after].map((word) =>
    Number.parseInt(word, 16),
  )
  // 6to4 gives each IPv4 address a /48.
  if (a === 0x2002) return [b >> 8, b & 0xff, c >> 8].join('.')
  // A Teredo client chooses the bits after these.
  if (a === 0x2001 && b === 0) return '2001:0:0:0'
  // Behind NAT64, all of IPv4 is in one /96, and so it is as mapped addresses.
  const isMapped = a + b + c + d + e === 0 && f === 0xffff
  if (isMapped || (a === 0x64 && b === 0xff9b && c === 0)) return [g >> 8, g & 0xff, h >> 8].join('.')
  return [a, b, c, d & 0xff00].map((word) => word.toString(16)).join(':')
}

/** These cost nothing: any local user can bind all of 127/8. */
export function isLocalRange(range: string): boolean {
  return range.startsWith('127.')
}

/** The /48 around an IPv6 range: tunnel brokers give one away, with its 256 ranges. Any other group is its own site. */
export function siteOf(range: string): string {
  return /^((?:[\da-f]+:){3})[\da-f]+$/.exec(range)?.[1] ?? range
}

/** Who gets an equal part of a site's share: an address of a /24, or a /56 of a /48, since its owner has any number of addresses. */
export function tenantOf(host: string): string {
  const range = rangeOf(host)
  return siteOf(range) === range ? host : range
}

/** The transport and port of an IPv4 address; undefined for loopback and for IPv6, which has no NAT. */
export function portIn(address: Multiaddr): { transport: 'tcp' | 'udp'; port: number } | undefined {
  const [host, transport] = address.getComponents()
  if (host?.code !== CODE_IP4 || isLoopback(address)) return undefined
  if (transport?.code !== CODE_TCP && transport?.code !== CODE_UDP) return undefined
  return { transport: transport.code === CODE_TCP ? 'tcp' : 'udp', port: Number(transport.value) }
}

/** Parses a multiaddr from user input. @throws {AgentError} `usage` */
export function parseAddress(text: string): Multiaddr {
  try {
    return multiaddr(text)
  } catch (cause) {
    throw new AgentError('usage', `${text} is not a multiaddr: ${reasonOf(cause)}`, {
      cause,
      next: 'Write it like /ip4/192.0.2.7/tcp/7477 or /dns4/host.example/tcp/7477/p2p/12D3Koo...',
    })
  }
}

/** Whether a cloud's metadata may be there. Machines on a LAN without DHCP take addresses from the same link-local range. */
function isClouds(host: string | undefined): boolean {
  if (host === undefined || !isMetadata(host)) return false
  return !host.startsWith('169.254.') || cloudsOnLink.check(host) || !localNetworks().check(host)
}

function isIn(list: BlockList, address: Multiaddr): boolean {
  const host = address.getComponents().find(({ code }) => code === CODE_IP4 || code === CODE_IP6)?.value
  const family = host === undefined ? 0 : isIP(host)
  return host !== undefined && family !== 0 && list.check(host, family === 4 ? 'ipv4' : 'ipv6')
}

let local = { list: new BlockList(), readMs: Number.NEGATIVE_INFINITY }

function localNetworks(): BlockList {
  if (performance.now() - local.readMs < INTERFACES_MS_MAX) return local.list
  const list = new BlockList()
  local = { list, readMs: performance.now() }
  for (const { address, cidr, family, internal } of Object.values(networkInterfaces()).flatMap((all) => all ?? [])) {
    if (!internal && cidr !== null) {
      list.addSubnet(address, Number(cidr.split('/')[1]), family === 'IPv4' ? 'ipv4' : 'ipv6')
    }
  }
  return list
}

function blocks(...subnets: [address: string, prefix: number, family: 'ipv4' | 'ipv6'][]): BlockList {
  const list = new BlockList()
  for (const [address, prefix, family] of subnets) list.addSubnet(address, prefix, family)
  return list
}

/** Appends the peer id unless the address has one. */
export function withPeer(address: Multiaddr, peer: { toString(): string }): Multiaddr {
  return peerIdIn(address) === undefined ? address.encapsulate(`/p2p/${peer.toString()}`) : address
}
