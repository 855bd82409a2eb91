/** The addresses of the VPN. All are derived from keys, so nothing is allocated. See spec.md. */
import { createHash } from 'node:crypto'
import { SocketAddress } from 'node:net'
import { addressText, overlaps, type Range, rangeIn, rangeText, sizeOf } from '../vpc/range.ts'

/** WireGuard's UDP port, on which probes also arrive. */
export const VPN_PORT = 7480
/** The UDP ports that a relay gives to circuits. They are above those that Linux picks by itself. */
export const CIRCUIT_PORTS = { first: 61_000, last: 61_999 }
/** Reserved by RFC 1112, so that no LAN and no other VPN uses it. */
export const IPV4_RANGE = '240.0.0.0/4'
/** No route may overlap these: this network, loopback, link-local, multicast, and the VPN's own range. */
const UNROUTABLE = ['0.0.0.0/8', '127.0.0.0/8', '169.254.0.0/16', '224.0.0.0/3'].map((one) => rangeIn(one) as Range)

/** The /48 of a network. */
export function prefixOf(network: Uint8Array): string {
  return `${ipv6Text(Buffer.concat([prefixBytes(network), Buffer.alloc(10)]))}/48`
}

/** `key` is the member's raw Ed25519 key. The first bit after the prefix is set; the other half belongs to VPCs. */
export function ipv6Of(network: Uint8Array, key: Uint8Array): string {
  const host = digest('undernet/vpn/ipv6\0', key).subarray(0, 10)
  host.writeUInt8(host.readUInt8(0) | 0x80, 0)
  return ipv6Text(Buffer.concat([prefixBytes(network), host]))
}

/** A container's address. A VPC has a /64, and each of its hosts a /112, which begins at number 0. */
export function vpcAddressOf(network: Uint8Array, vpc: string, key: Uint8Array, number: number): string {
  const bytes = Buffer.concat([prefixBytes(network), Buffer.alloc(10)])
  bytes.writeUInt16BE(digest('undernet/vpn/vpc\0', Buffer.from(vpc)).readUInt16BE(0) & 0x7fff, 6)
  digest('undernet/vpn/host\0', key).copy(bytes, 8, 0, 6)
  bytes.writeUInt16BE(number, 14)
  return ipv6Text(bytes)
}

/** The same in every network. It avoids 255.0.0.0/8, which has the broadcast address. */
export function ipv4Of(key: Uint8Array): string {
  return addressText(0xf000_0000 + (digest('undernet/vpn/ipv4\0', key).readUInt32BE(0) % 0x0f00_0000))
}

/** Why the text cannot be the subnet of a route; undefined if it can. */
export function subnetFault(text: string): string | undefined {
  const range = rangeIn(text)
  if (range === undefined) return 'must be an IPv4 range like 192.168.7.0/24'
  if (rangeText(range) !== text) return `must be written ${rangeText(range)}`
  const taken = UNROUTABLE.find((one) => overlaps(one, range))
  return taken && `must not overlap ${rangeText(taken)}`
}

/** Whether `outer` has every address of `inner`. False if either is no IPv4 range. */
export function contains(outer: string, inner: string): boolean {
  const [a, b] = [rangeIn(outer), rangeIn(inner)]
  return a !== undefined && b !== undefined && overlaps(a, b) && sizeOf(a) >= sizeOf(b)
}

function prefixBytes(network: Uint8Array): Buffer {
  return Buffer.concat([Uint8Array.of(0xfd), digest('undernet/vpn/prefix\0', network).subarray(0, 5)])
}

function digest(domain: string, bytes: Uint8Array): Buffer {
  return createHash('sha256').update(domain).update(bytes).digest()
}

/** In the form of RFC 5952, which `ip` prints too. */
function ipv6Text(bytes: Buffer): string {
  return new SocketAddress({ family: 'ipv6', address: bytes.toString('hex').replace(/.{4}(?!$)/g, '$&:') }).address
}
