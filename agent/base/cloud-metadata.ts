/**
 * The addresses at which clouds give a machine its credentials and configuration, without authentication. No member may answer at them, and no member
 * or remote server may reach them through this machine. Their names are in reserved-names.ts.
 */
import { BlockList, isIPv4, SocketAddress } from 'node:net'

/** Written as `ip route` prints them. */
export const METADATA = {
  ipv4: [
    '169.254.0.0/16', // Most clouds, at various link-local addresses
    '100.100.100.200', // Alibaba
    '100.96.0.96', // Volcano Engine
    '168.63.129.16', // Azure
    '192.0.0.192', // Oracle Classic
  ],
  ipv6: [
    'fd00:ec2::/64', // AWS
    'fd20:ce::254', // Google
    'fd00:c1::a9fe:a9fe', // Oracle
    'fd00:42::42', // Scaleway
    'fd00:a9fe:a9fe::1', // Akamai
  ],
} as const

const ALL = [...METADATA.ipv4, ...METADATA.ipv6]
/** RFC 6052 forbids translating most of these, but a translator need not check. */
const BY_NAT64 = ['64:ff9b::', '64:ff9b:1::'].flatMap((prefix) =>
  METADATA.ipv4.map((one) => {
    const [first, bits = 32] = one.split('/')
    // In hexadecimal, since nft rejects the dotted form.
    return `${new SocketAddress({ address: prefix + first, family: 'ipv6' }).address}/${96 + Number(bits)}`
  }),
)
/** OpenStack's. It is not in METADATA, because no route leads to a link-local address. */
const LINK_LOCAL = 'fe80::a9fe:a9fe'
/** For a firewall: every address that leads there, whether or not a route can. */
export const ANY_METADATA = { ipv4: METADATA.ipv4, ipv6: [...METADATA.ipv6, ...BY_NAT64, LINK_LOCAL] } as const
const LIST = listOf([...ANY_METADATA.ipv4, ...ANY_METADATA.ipv6])

/** Also true for an IPv4 address that is mapped into IPv6, or into one of NAT64's well-known prefixes. */
export function isMetadata(address: string): boolean {
  return LIST.check(address, familyOf(address))
}

/** Whether a range includes one of the entries. */
export function coversMetadata(range: string): boolean {
  const list = listOf([range])
  return ALL.map((one) => one.replace(/\/.*/, '')).some((first) => list.check(first, familyOf(first)))
}

function listOf(ranges: readonly string[]): BlockList {
  const list = new BlockList()
  for (const [first = '', prefix] of ranges.map((one) => one.split('/')))
    if (prefix === undefined) list.addAddress(first, familyOf(first))
    else list.addSubnet(first, Number(prefix), familyOf(first))
  return list
}

function familyOf(address: string): 'ipv4' | 'ipv6' {
  return isIPv4(address) ? 'ipv4' : 'ipv6'
}
