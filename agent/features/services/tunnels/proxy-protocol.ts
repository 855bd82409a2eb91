/**
 * Builds the header that identifies the caller to an application: HAProxy's PROXY protocol, version 2.
 *
 * The source is the member's address if it is connected directly, and UNSPEC otherwise. Its identity goes into TLVs from the custom range: 0xE0 for
 * the member's name, 0xE1 for its peer id and 0xE2 for the network. Applications skip TLVs that they do not know.
 */
import { isIP } from 'node:net'

const SIGNATURE = Buffer.from('0d0a0d0a000d0a515549540a', 'hex')
/** Version 2, command PROXY. */
const VERSION_PROXY = 0x21
const UNSPEC = 0x00
const TCP_IPV4 = 0x11
const TCP_IPV6 = 0x21
const MEMBER_NAME = 0xe0
const PEER_ID = 0xe1
const NETWORK_NAME = 0xe2

/** For a health check: version 2, command LOCAL, and no addresses. */
export const LOCAL_HEADER = Buffer.concat([SIGNATURE, Buffer.of(0x20, UNSPEC, 0, 0)])

export type Caller = {
  name: string
  peerId: string
  network: string
  /** The source address. Undefined unless the connection is direct. */
  address: { host: string; port: number } | undefined
}

/** `to` is where the application listens. */
export function proxyHeader(
  { name, peerId, network, address }: Caller,
  to: { host: string; port: number },
): Uint8Array {
  const [family, addresses] = addressBlock(address, to)
  const fields = [field(MEMBER_NAME, name), field(PEER_ID, peerId), field(NETWORK_NAME, network)]
  const rest = Buffer.concat([addresses, ...fields])
  const head = Buffer.alloc(4)
  head.writeUInt8(VERSION_PROXY, 0)
  head.writeUInt8(family, 1)
  head.writeUInt16BE(rest.byteLength, 2)
  return Buffer.concat([SIGNATURE, head, rest])
}

function addressBlock(from: Caller['address'], to: { host: string; port: number }): [family: number, Buffer] {
  const kind = from === undefined ? 0 : isIP(from.host)
  if (from === undefined || kind === 0) return [UNSPEC, Buffer.alloc(0)]
  // The header has a single address family. If the two ends differ, the IPv4 address is mapped into IPv6.
  const isV4 = kind === 4 && isIP(to.host) !== 6
  const ports = Buffer.alloc(4)
  ports.writeUInt16BE(from.port, 0)
  ports.writeUInt16BE(to.port, 2)
  const host = isIP(to.host) === 0 ? (isV4 ? '127.0.0.1' : '::1') : to.host
  const bytes = isV4 ? bytesOfV4 : bytesOfV6
  return [isV4 ? TCP_IPV4 : TCP_IPV6, Buffer.concat([bytes(from.host), bytes(host), ports])]
}

function field(type: number, text: string): Buffer {
  const value = Buffer.from(text)
  const head = Buffer.alloc(3)
  head.writeUInt8(type, 0)
  head.writeUInt16BE(value.byteLength, 1)
  return Buffer.concat([head, value])
}

function bytesOfV4(host: string): Buffer {
  return Buffer.from(host.split('.').map(Number))
}

function bytesOfV6(host: string): Buffer {
  if (isIP(host) === 4) return Buffer.concat([Buffer.from('00000000000000000000ffff', 'hex'), bytesOfV4(host)])
  const [, v4] = /:(\d+\.\d+\.\d+\.\d+)$/.exec(host) ?? []
  const hex =
    v4 === undefined
      ? host
      : host.replace(
          v4,
          bytesOfV4(v4)
            .toString('hex')
            .replace(/^(....)/, '$1:'),
        )
  const [left = '', right] = hex.split('::')
  const words = (text: string) =>
    text
      .split(':')
      .filter((word) => word !== '')
      .map((word) => Number.parseInt(word, 16))
  const before = words(left)
  const after = right === undefined ? [] : words(right)
  const all = [...before, ...Array<number>(Math.max(0, 8 - before.length - after.length)).fill(0), ...after]
  const bytes = Buffer.alloc(16)
  for (const [at, word] of all.slice(0, 8).entries()) bytes.writeUInt16BE(word, at * 2)
  return bytes
}
