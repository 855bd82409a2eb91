/**
 * Makes the gateway's network namespace accept TCP connections to any port of a range of addresses, or sets up a link in it. It does what these
 * commands do, over netlink, because machines differ in which of `ip`, `nft` and `iptables` they have:
 *
 *     ip route add local RANGE dev lo
 *     nft 'table ip gateway { chain all { type nat hook prerouting priority -100; redirect to :PORT; }; }'
 *
 *     ip address add ADDRESS/64 dev DEVICE nodad preferred_lft 0
 *     ip link set DEVICE up
 *
 * Constants are from linux/rtnetlink.h and linux/netfilter/nf_tables.h. Headers are little-endian, as on all machines that the agent runs on.
 */
import { closeSync, readSync, writeSync } from 'node:fs'
import type { Socket } from 'node:net'
import { getSystemErrorName } from 'node:util'
import koffi from 'koffi'

const AF = { inet: 2, inet6: 10, netlink: 16 }
const SOCK_RAW = 3
const NETLINK = { route: 0, netfilter: 12 }
const FLAG = { request: 0x1, ack: 0x4, create: 0x400, nested: 0x8000 }
const ROUTE = { add: 24, localTable: 255, static: 4, hostScope: 254, local: 2, destination: 1, device: 4, loopback: 1 }
const ADDRESS = { add: 20, prefix: 64, noDad: 0x2, local: 2, lifetimes: 6, forever: 0xffff_ffff }
const LINK = { set: 19, up: 0x1 }
const NFT = { subsystem: 10, begin: 16, end: 17, table: 0xa00, chain: 0xa03, rule: 0xa06, register: 1 }
const SO_ORIGINAL_DST = { level: 0, name: 80 }
const HEADER_BYTES = 16

const libc = koffi.load(null)
const openSocket = libc.func('int socket(int family, int type, int protocol)')
const getOption = libc.func('int getsockopt(int fd, int level, int name, void *value, void *length)')
const indexOf = libc.func('unsigned int if_nametoindex(const char *name)')
const parseAddress = libc.func('int inet_pton(int family, const char *text, void *bytes)')

/** `range` is like `10.7.0.128/25`. @throws if the kernel refuses */
export function capture(range: string, port: number): void {
  const [address = '', prefix] = range.split('/')
  const route = [
    AF.inet,
    Number(prefix),
    0,
    0,
    ROUTE.localTable,
    ROUTE.static,
    ROUTE.hostScope,
    ROUTE.local,
    0,
    0,
    0,
    0,
  ]
  ask(NETLINK.route, 'add a route', [
    message(ROUTE.add, FLAG.create | FLAG.ack, [
      Buffer.from(route),
      field(ROUTE.destination, Buffer.from(address.split('.').map(Number))),
      field(ROUTE.device, Buffer.from([ROUTE.loopback, 0, 0, 0])),
    ]),
  ])
  const batch = Buffer.from([0, 0, 0, NFT.subsystem])
  const inTable = [Buffer.from([AF.inet, 0, 0, 0]), text(1, 'gateway')]
  const expression = (name: string, ...fields: Buffer[]) => nest(1, text(1, name), nest(2, ...fields))
  const portValue = field(1, Buffer.from([port >> 8, port & 255]))
  const redirect = [
    expression('immediate', number(1, NFT.register), nest(2, portValue)),
    expression('redir', number(1, NFT.register)),
  ]
  // Only failures and the rule are acknowledged, so the first reply tells the outcome.
  ask(NETLINK.netfilter, 'redirect connections with nf_tables', [
    message(NFT.begin, 0, [batch]),
    message(NFT.table, FLAG.create, inTable),
    message(NFT.chain, FLAG.create, [
      ...inTable,
      text(3, 'all'),
      nest(4, number(1, 0), number(2, -100)),
      text(7, 'nat'),
    ]),
    message(NFT.rule, FLAG.create | FLAG.ack, [...inTable, text(2, 'all'), nest(4, ...redirect)]),
    message(NFT.end, 0, [batch]),
  ])
}

/**
 * The address is deprecated, so that glibc tries a name's IPv4 address first, as musl, Go and Java do anyway. The kernel still uses it.
 * @throws if the kernel refuses
 */
export function setUpLink(device: string, address: string): void {
  const words = (...values: number[]) => Buffer.from(Uint32Array.from(values).buffer)
  const index = indexOf(device) as number
  const bytes = Buffer.alloc(16)
  parseAddress(AF.inet6, address, bytes)
  ask(NETLINK.route, 'add an IPv6 address', [
    message(ADDRESS.add, FLAG.create | FLAG.ack, [
      Buffer.from([AF.inet6, ADDRESS.prefix, ADDRESS.noDad, 0]),
      words(index),
      field(ADDRESS.local, bytes),
      field(ADDRESS.lifetimes, words(0, ADDRESS.forever, 0, 0)),
    ]),
  ])
  ask(NETLINK.route, 'bring up a link', [message(LINK.set, FLAG.ack, [words(0, index, LINK.up, LINK.up)])])
}

/** Where a captured connection was going. Undefined if it is gone. */
export function destinationOf(socket: Socket): { address: string; port: number } | undefined {
  const { fd } = (socket as unknown as { _handle: { fd: number } })._handle
  const found = Buffer.alloc(16)
  const length = new Uint32Array([found.byteLength])
  if (getOption(fd, SO_ORIGINAL_DST.level, SO_ORIGINAL_DST.name, found, length) !== 0) return undefined
  return { address: found.subarray(4, 8).join('.'), port: found.readUInt16BE(2) }
}

function ask(protocol: number, what: string, messages: Buffer[]): void {
  const fd = openSocket(AF.netlink, SOCK_RAW, protocol) as number
  if (fd < 0) throw new Error(`cannot ${what}: ${getSystemErrorName(-koffi.errno())}`)
  const reply = Buffer.alloc(4_096)
  writeSync(fd, Buffer.concat(messages))
  readSync(fd, reply)
  closeSync(fd)
  const status = reply.readInt32LE(HEADER_BYTES)
  if (status !== 0) throw new Error(`cannot ${what}: ${getSystemErrorName(status)}`)
}

function message(type: number, flags: number, parts: Buffer[]): Buffer {
  const bytes = Buffer.concat([Buffer.alloc(HEADER_BYTES), ...parts])
  bytes.writeUInt32LE(bytes.byteLength)
  bytes.writeUInt16LE(type, 4)
  bytes.writeUInt16LE(FLAG.request | flags, 6)
  return bytes
}

function field(type: number, value: Buffer): Buffer {
  const bytes = Buffer.concat([Buffer.alloc(4), value, Buffer.alloc(-value.byteLength & 3)])
  bytes.writeUInt16LE(4 + value.byteLength)
  bytes.writeUInt16LE(type, 2)
  return bytes
}

function nest(type: number, ...fields: Buffer[]): Buffer {
  return field(FLAG.nested | type, Buffer.concat(fields))
}

function text(type: number, value: string): Buffer {
  return field(type, Buffer.from(`${value}\0`))
}

function number(type: number, value: number): Buffer {
  const bytes = Buffer.alloc(4)
  bytes.writeInt32BE(value)
  return field(type, bytes)
}
