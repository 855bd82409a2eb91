/**
 * Sets up routes and links in the gateway's network namespace, and reads its sockets. It does what these commands do, over netlink, because
 * machines differ in which of `ip`, `nft` and `iptables` they have:
 *
 *     ip route replace local RANGE dev lo src SOURCE
 *
 *     ip address add ADDRESS/64 dev DEVICE nodad preferred_lft 0
 *     ip link set DEVICE up
 *
 * Constants are from linux/rtnetlink.h.
 */

import { existsSync, readFileSync } from 'node:fs'
import type { Socket } from 'node:net'
import { descriptorOf } from '../../../../base/node-internals.ts'
import { AF, requireLibc } from '../../../../linux/libc.ts'
import type { Sockets } from './greeting.ts'
import { ask, FLAG, field, ipv4, message, NETLINK } from './netlink.ts'

const ROUTE = { add: 24, replace: 0x100, localTable: 255, static: 4, hostScope: 254, local: 2, loopback: 1 }
const ROUTE_FIELD = { destination: 1, device: 4, source: 7 }
const ADDRESS = { add: 20, prefix: 64, noDad: 0x2, local: 2, lifetimes: 6, forever: 0xffff_ffff }
const LINK = { set: 19, up: 0x1 }
const SO_ORIGINAL_DST = { level: 0, name: 80 }
/** As /proc/net/tcp writes them. Open are ESTABLISHED, SYN_RECV and CLOSE_WAIT, in which a reply may still be due. */
const TCP = { listening: '0A', open: ['01', '03', '08'], loopback: /^(?:(?:0{16}FFFF0000)?.{6}7F|0{24}01000000)$/ }
const PORTS_MAX = 1_024

const libc = requireLibc()
const indexOf = libc.declare('unsigned int if_nametoindex(const char *name)')
const parseAddress = libc.declare('int inet_pton(int family, const char *text, void *bytes)')

/** Makes a range like `10.7.0.128/25` local. Packets to it are sent from `source`. @throws if the kernel refuses */
export function claim(range: string, source: string): void {
  const [address = '', prefix] = range.split('/')
  const kind = [ROUTE.localTable, ROUTE.static, ROUTE.hostScope, ROUTE.local]
  ask(NETLINK.route, 'add a route', [
    message(ROUTE.add, FLAG.create | ROUTE.replace | FLAG.ack, [
      Buffer.from([AF.inet, Number(prefix), 0, 0, ...kind, 0, 0, 0, 0]),
      field(ROUTE_FIELD.destination, ipv4(address)),
      field(ROUTE_FIELD.device, Buffer.from([ROUTE.loopback, 0, 0, 0])),
      field(ROUTE_FIELD.source, ipv4(source)),
    ]),
  ])
}

/** Leaves out those on loopback. */
export function sockets(): Sockets {
  const all = ['/proc/self/net/tcp', '/proc/self/net/tcp6']
    .filter(existsSync)
    .flatMap((path) => [...readFileSync(path, 'latin1').matchAll(/^ *\d+: (\w+):(\w+) \S+ (\w+)/gm)])
    .flatMap(([, address = '', port = '', state = '']) =>
      TCP.loopback.test(address) ? [] : { port: Number.parseInt(port, 16), state },
    )
  const ports = new Set(all.filter(({ state }) => state === TCP.listening).map(({ port }) => port))
  const clients = all.filter(({ port, state }) => ports.has(port) && TCP.open.includes(state)).length
  return { ports: [...ports].slice(0, PORTS_MAX), clients }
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
  const found = Buffer.alloc(16)
  if (libc.getsockopt(descriptorOf(socket), SO_ORIGINAL_DST.level, SO_ORIGINAL_DST.name, found) !== 0) return undefined
  return { address: found.subarray(4, 8).join('.'), port: found.readUInt16BE(2) }
}
