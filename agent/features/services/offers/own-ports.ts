/**
 * The agent's own ports, including forwards and the addresses of names, must never back a service. Tunnelled connections come from the agent's own
 * user, so a member with a grant for such a service could push images or use other services with this node's identity.
 *
 * Known gap: the temporary UDP ports of hole punching, port mapping and QUIC dials are not checked. Anyone can send to
 * those anyway.
 */

import { BlockList, isIP, SocketAddress } from 'node:net'
import { networkInterfaces } from 'node:os'
import { isMetadata } from '../../../base/cloud-metadata.ts'
import { pinnedHost } from '../../../base/loopback-names.ts'
import { isMetadataName } from '../../../base/reserved-names.ts'
import { readTable } from '../../../linux/sockets/bound-sockets.ts'

/** In fib_trie: an IPv4 address, and below it a line for each of its routes. */
const LEAF_PATTERN = /\|-- (\S+)\n((?: +\/.*\n)+)/g
const LOCAL_PATTERN = /\/(\d+) \S+ LOCAL/g
/** In ipv6_route: the destination, its prefix length, and six fields later the flags. */
const ROUTE_PATTERN = /^(\w{32}) (\w\w)(?: \w+){6} (\w{8}) /gm
/** RTF_LOCAL and RTF_ANYCAST. */
const LOCAL_FLAGS = 0x8010_0000

export type Place = { host: string; port: number; proto?: string | undefined }

/** `ports` are the agent's listening ports. Host names other than `localhost` must be resolved first. */
export function isOwnPort({ host, port }: Place, ports: readonly (number | undefined)[]): boolean {
  return ports.includes(port) && isThisMachine(addressOf(host))
}

/** Whether a connection to `place` reaches a listener that is bound to `bound`. */
export function reaches(place: Place, bound: Place): boolean {
  if (['0.0.0.0', '::'].includes(plainOf(bound.host))) return isOwnPort(place, [bound.port])
  return place.port === bound.port && addressOf(place.host) === addressOf(bound.host)
}

/** The address that a connection to the host arrives at, in its shortest form and without a zone (`%eth0`). */
export function addressOf(host: string): string {
  const plain = plainOf(host)
  if (plain === '::') return '::1'
  return plain === '0.0.0.0' ? '127.0.0.1' : pinnedHost(plain)
}

function plainOf(host: string): string {
  const bare = host.toLowerCase().replace(/%.*/, '')
  const shortest = isIP(bare) === 6 ? new SocketAddress({ address: bare, family: 'ipv6' }).address : bare
  return shortest.replace(/^::ffff:/, '')
}

export function ownPortReason({ host, port }: Place): string {
  return `${isIP(host) === 6 ? `[${host}]` : host}:${port} is a port of the agent itself, not of an application`
}

/** A cloud's metadata must not back a service either: it hands out this machine's credentials. */
export function metadataReason({ host }: Place): string | undefined {
  const address = addressOf(host)
  return (isIP(address) === 0 ? isMetadataName(address) : isMetadata(address))
    ? `${address} is reserved for a cloud's metadata service`
    : undefined
}

function isThisMachine(host: string): boolean {
  if (host === '::1' || host.startsWith('127.')) return true
  return isIP(host) !== 0 && localAddresses().check(host, isIP(host) === 4 ? 'ipv4' : 'ipv6')
}

/** What the kernel delivers to this machine. networkInterfaces() alone omits devices without a carrier, and ranges (`ip route add local`). */
function localAddresses(): BlockList {
  const local = new BlockList()
  // A UDP socket on all addresses also receives multicast.
  local.addSubnet('224.0.0.0', 4)
  local.addSubnet('ff00::', 8, 'ipv6')
  for (const [, address = '', routes = ''] of readTable('fib_trie').matchAll(LEAF_PATTERN))
    for (const [, bits] of routes.matchAll(LOCAL_PATTERN)) local.addSubnet(address, Number(bits))
  for (const [, hex = '', bits, flags] of readTable('ipv6_route').matchAll(ROUTE_PATTERN))
    if (Number(`0x${flags}`) & LOCAL_FLAGS) local.addSubnet(hex.replace(/.{4}\B/g, '$&:'), Number(`0x${bits}`), 'ipv6')
  // Only Linux has those tables.
  for (const { address, family } of Object.values(networkInterfaces()).flatMap((all) => all ?? []))
    local.addAddress(address, family === 'IPv4' ? 'ipv4' : 'ipv6')
  return local
}
