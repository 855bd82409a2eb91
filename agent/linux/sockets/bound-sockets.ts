/** Lists this machine's listening sockets and their owners. It reads the tables in /proc only if it cannot ask the kernel. Without Linux, the list is empty. */

import { existsSync, readdirSync, readFileSync, readlinkSync } from 'node:fs'
import { isIPv4, isIPv6 } from 'node:net'
import { AgentError, reasonOf } from '../../base/error.ts'
import { pinnedHost } from '../../base/loopback-names.ts'
import { userName } from '../account-files.ts'
import { type BoundSocket, describeSockets, type Filter, listSockets, type Protocol } from './kernel-sockets.ts'

/** Below /proc/self they can be read even where the rest of /proc is hidden. */
const TABLES = { tcp: ['tcp', 'tcp6'], udp: ['udp', 'udp6'] } as const
/** A line: the local address and port, the other end's address, state, user and inode. */
const LINE_PATTERN = /^ *\d+: ([0-9A-F]+):([0-9A-F]{4}) ([0-9A-F]+):\S+ (\S\S) \S+ \S+ \S+ +(\d+) +\d+ (\d+) /gm
/** LISTEN for TCP, and for UDP a socket that is not connected. */
const OPEN = { tcp: 10, udp: 7 }
const SYN_SENT = 2
const LOOPBACK_PATTERN = /^((0{16}FFFF0000)?.{6}7F|0{24}01000000)$/
/** Bound to all addresses of this machine. */
const ALL_PATTERN = /^0+$/
/** The prefix of an IPv4 address on an IPv6 socket, as Java binds it. */
const MAPPED_PATTERN = /^0{16}FFFF0000/

export type { BoundSocket, Protocol }

/** Give the `port` where it is known: another user can make the whole list long and incomplete. */
export function boundSockets(protocol: Protocol, port = 0): BoundSocket[] {
  return socketsIn(protocol, { state: OPEN[protocol], port })
}

/** Sockets that are connecting to loopback. From a listener's port, they wait to intercept its clients: see exclusive-ports.ts. */
export function connectingToLoopback(port = 0): BoundSocket[] {
  return socketsIn('tcp', { state: SYN_SENT, port })
    .filter(({ to }) => LOOPBACK_PATTERN.test(to))
    .map(unmapped)
}

/** At any address, since a socket that is bound to all shows just one while it is connected. */
export function sharingUdpPort(port: number): BoundSocket[] {
  return socketsIn('udp', { port })
}

/** Whether a listener takes connections at the other socket's address and port. */
export function listensAt(listener: BoundSocket, { address, port }: BoundSocket): boolean {
  return listener.port === port && (listener.address === address || covers(listener.address, address))
}

function covers(wide: string, other: string): boolean {
  return ALL_PATTERN.test(wide) && wide.length >= other.length
}

function unmapped(socket: BoundSocket): BoundSocket {
  return { ...socket, address: socket.address.replace(MAPPED_PATTERN, '') }
}

function socketsIn(protocol: Protocol, filter: Filter): (BoundSocket & { to: string })[] {
  return listSockets(protocol, filter) ?? readSockets(protocol, filter)
}

function readSockets(protocol: Protocol, wanted: Filter): (BoundSocket & { to: string })[] {
  const lines = TABLES[protocol].flatMap((table) => [...readTable(table).matchAll(LINE_PATTERN)])
  return lines.flatMap(([, address = '', hexPort = '', to = '', hexState = '', uid, inode = '']) => {
    const [port, state] = [Number.parseInt(hexPort, 16), Number.parseInt(hexState, 16)]
    const isWanted = state === (wanted.state ?? state) && port === (wanted.port || port)
    return isWanted ? { protocol, address, port, uid: Number(uid), inode, to } : []
  })
}

/** What to tell the user about one of `connectingToLoopback`. */
export function interception({ port, uid }: BoundSocket): { message: string; next: string } {
  return {
    message: `a program of user ${userName(uid)} is set up to intercept connections to port ${port} on loopback`,
    next: `Find it with \`sudo ss -tnp 'sport = :${port}'\`, stop it, and reboot. Do not trust what came from that port.`,
  }
}

/** Those that a process holds, each with its descriptor. */
export function socketsOf(pid: number | 'self', protocol: Protocol): (BoundSocket & { fd: number })[] {
  const directory = `/proc/${pid}/fd`
  const fds = existsSync(directory) ? readdirSync(directory).map(Number) : []
  const own = pid === 'self' ? describeSockets(fds) : undefined
  if (own !== undefined) return own.filter((socket) => socket.protocol === protocol)
  const byInode = new Map(boundSockets(protocol).map((socket) => [socket.inode, socket]))
  return fds.flatMap((fd) => {
    const socket = byInode.get(inodeOf(fd, pid))
    return socket === undefined ? [] : { ...socket, fd }
  })
}

/** The inode of a descriptor's socket. Empty if it is none, or has been closed. */
export function inodeOf(fd: number, pid: number | 'self' = 'self'): string {
  try {
    return /^socket:\[(\d+)\]$/.exec(readlinkSync(`/proc/${pid}/fd/${fd}`, 'latin1'))?.[1] ?? ''
  } catch {
    return ''
  }
}

/** Whether a socket is bound to exactly this address and port. */
export function isBoundTo({ address, port }: BoundSocket, place: { host: string; port: number }): boolean {
  return port === place.port && address === addressInTable(place.host)
}

/** Whether one of the sockets listens on exactly this loopback address and port. */
export function isListenedOn(place: { host: string; port: number }, sockets: readonly BoundSocket[]): boolean {
  return sockets.some((socket) => isBoundTo(unmapped(socket), place))
}

/** The TCP sockets that accept connections to 127.0.0.1. */
export function acceptingOnLoopback(): BoundSocket[] {
  return boundSockets('tcp').filter(
    (socket) => ALL_PATTERN.test(socket.address) || isListenedOn({ host: '127.0.0.1', port: socket.port }, [socket]),
  )
}

/** The sockets that keep others from binding this address and port. */
export function socketsOn(protocol: Protocol, place: { host: string; port: number }): BoundSocket[] {
  const wanted = addressInTable(place.host)
  const overlaps = (address: string) => covers(address, wanted) || covers(wanted, address.replace(MAPPED_PATTERN, ''))
  return boundSockets(protocol, place.port).filter(
    (socket) => isListenedOn(place, [socket]) || (socket.port === place.port && overlaps(socket.address)),
  )
}

/** Describes the owner of a port that is in use: `a program of user alice`. */
export function holderOf(protocol: Protocol, place: { host: string; port: number }): string {
  const [holder] = socketsOn(protocol, place)
  return holder === undefined ? 'another program' : `a program of user ${userName(holder.uid)}`
}

type Wish = { what: string; flag: string; host: string; port: number }

/** Explains why the agent cannot listen on a loopback address, which user holds it, and what to do. */
export function listenError({ what, flag, host, port }: Wish, cause: unknown): AgentError {
  const { code, syscall } = cause as NodeJS.ErrnoException
  const other = `or choose another port with ${flag} HOST:PORT, or ${flag} off.`
  if (code !== 'EADDRINUSE')
    return new AgentError('failed', `${what} cannot listen on ${host}:${port}: ${reasonOf(cause)}`, {
      cause,
      next: `Make that address available, ${other}`,
    })
  // For TCP the failing call is `listen`.
  const holder = holderOf(syscall === 'bind' ? 'udp' : 'tcp', { host, port })
  return new AgentError('taken', `${what} cannot listen on ${host}:${port}: ${holder} already does`, {
    cause,
    next: `Find the program with \`sudo ss -ltunp 'sport = :${port}'\` and stop it, ${other}`,
  })
}

/** One of the kernel's network tables. */
export function readTable(name: string): string {
  try {
    return readFileSync(`/proc/self/net/${name}`, 'latin1')
  } catch {
    // No Linux, or no IPv6.
    return ''
  }
}

/** The tables print an address as 32-bit words in host byte order. Empty for a host name. */
export function addressInTable(host: string): string {
  if (isIPv6(host)) return ipv6Bytes(host).swap32().toString('hex').toUpperCase()
  const address = pinnedHost(host)
  if (!isIPv4(address)) return ''
  const bytes = address.split('.').map(Number)
  return Buffer.from(bytes.reverse()).toString('hex').toUpperCase()
}

function ipv6Bytes(host: string): Buffer {
  // The URL parser rewrites a dotted ending in hexadecimal.
  const halves = new URL(`http://[${host.replace(/%.*/, '')}]`).hostname.slice(1, -1).split('::')
  const [head = '', tail = ''] = halves.map((half) =>
    half.replace(/(\w+):?/g, (_, group: string) => group.padStart(4, '0')),
  )
  return Buffer.from(head + tail.padStart(32 - head.length, '0'), 'hex')
}
