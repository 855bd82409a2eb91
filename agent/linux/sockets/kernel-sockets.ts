/**
 * Asks Linux about sockets without the tables in /proc. Any user can make those take quadratic time to read, or skip lines by closing sockets meanwhile.
 * Structures are little-endian, as on all machines that the agent runs on.
 */

import { closeSync, fstatSync, readSync, writeSync } from 'node:fs'
import { AF, libc, SO, SOCK, SOL_SOCKET } from '../libc.ts'

export const IPPROTO = { tcp: 6, udp: 17 }
/** See sock_diag(7). */
export const NETLINK = { sockDiag: 4, byFamily: 20, request: 1, dump: 0x300, done: 3 }
/** Offsets in nlmsghdr and the inet_diag_req_v2 after it. */
export const REQUEST = {
  type: 4,
  flags: 6,
  family: 16,
  protocol: 17,
  states: 20,
  ports: 24,
  from: 28,
  to: 44,
  device: 60,
  cookie: 64,
}
export const REQUEST_BYTES = 72
/** Offsets in nlmsghdr and the inet_diag_msg after it. */
export const REPLY = { type: 4, error: 16, family: 16, state: 17, port: 20, address: 24, to: 40, uid: 80, inode: 84 }
/** Without TCP_BOUND_INACTIVE (13), for which newer kernels list the sockets of every port. */
const ALL_STATES = (1 << 13) - 1
/** The kernel sends at most half of this at once. */
const REPLIES_BYTES = 64 * 1024
const TCP_NOTSENT_LOWAT = 25
/** Indices in the value of SO_MEMINFO. */
const MEMINFO = { received: 0, unacknowledged: 5, count: 6 }
const SOCKADDR_BYTES = 28

export type Protocol = keyof typeof IPPROTO
/** Addresses are written as in /proc. */
export type BoundSocket = { protocol: Protocol; address: string; port: number; uid: number; inode: string }
/** `state` is one of the kernel's TCP states, which UDP uses too. Port 0 stands for all. */
export type Filter = { state?: number; port?: number }

/** Each with the address of its other end. Undefined if the kernel cannot be asked. A list of more than a few dozen can still miss some. */
export function listSockets(
  protocol: Protocol,
  { state, port = 0, toPort = 0 }: Filter & { toPort?: number },
): (BoundSocket & { to: string; state: number })[] | undefined {
  const fd: number =
    libc?.socket(AF.netlink, SOCK.datagram | SOCK.nonBlocking | SOCK.closeOnExec, NETLINK.sockDiag) ?? -1
  if (fd < 0) return undefined
  const request = Buffer.alloc(REQUEST_BYTES)
  request.writeUInt32LE(REQUEST_BYTES)
  request.writeUInt16LE(NETLINK.byFamily, REQUEST.type)
  request.writeUInt16LE(NETLINK.request | NETLINK.dump, REQUEST.flags)
  request[REQUEST.protocol] = IPPROTO[protocol]
  request.writeInt32LE(state === undefined ? ALL_STATES : 1 << state, REQUEST.states)
  request.writeUInt16BE(port, REQUEST.ports)
  request.writeUInt16BE(toPort, REQUEST.ports + 2)
  try {
    return [AF.inet, AF.inet6].flatMap((family) => {
      request[REQUEST.family] = family
      writeSync(fd, request)
      return Array.from(repliesOn(fd), (reply) => ({
        protocol,
        address: addressAt(reply, REPLY.address, family),
        port: reply.readUInt16BE(REPLY.port),
        uid: reply.readUInt32LE(REPLY.uid),
        inode: String(reply.readUInt32LE(REPLY.inode)),
        to: addressAt(reply, REPLY.to, family),
        state: reply.readUInt8(REPLY.state),
      }))
    })
  } catch {
    // Probably the kernel lacks the module for this protocol.
    return undefined
  } finally {
    closeSync(fd)
  }
}

/** Those of this process's descriptors that listen, or for UDP are bound and not connected. Undefined if libc is out of reach. */
export function describeSockets(fds: readonly number[]): (BoundSocket & { fd: number })[] | undefined {
  if (libc === undefined) return undefined
  const { getpeername, getsockname } = libc
  const name = Buffer.alloc(SOCKADDR_BYTES)
  return fds.flatMap((fd) => {
    const option = (which: number) => optionOf(fd, SOL_SOCKET, which)
    const protocol = (['tcp', 'udp'] as const).find((one) => IPPROTO[one] === option(SO.protocol))
    if (protocol === undefined || (protocol === 'tcp' && option(SO.isListening) !== 1)) return []
    if (getpeername(fd, name, Uint32Array.of(SOCKADDR_BYTES)) === 0) return []
    if (getsockname(fd, name, Uint32Array.of(SOCKADDR_BYTES)) !== 0) return []
    const [family, port] = [name.readUInt16LE(), name.readUInt16BE(2)]
    if (![AF.inet, AF.inet6].includes(family) || port === 0) return []
    try {
      const { uid, ino } = fstatSync(fd)
      return {
        protocol,
        address: addressAt(name, family === AF.inet ? 4 : 8, family),
        port,
        uid,
        inode: String(ino),
        fd,
      }
    } catch {
      // Another thread has closed it.
      return []
    }
  })
}

/** The kernel's memory for a TCP socket's data, in both directions; 0 if it cannot be asked. */
export function queuedBytes(fd: number): number {
  const values = new Uint32Array(MEMINFO.count)
  libc?.getsockopt(fd, SOL_SOCKET, SO.memory, values)
  return (values[MEMINFO.received] ?? 0) + (values[MEMINFO.unacknowledged] ?? 0)
}

/** Makes writes wait while this much is queued for the other end's window to open. */
export function limitUnsent(fd: number, bytes: number): void {
  setOption(fd, IPPROTO.tcp, TCP_NOTSENT_LOWAT, bytes)
}

/** An integer option. Undefined if the descriptor has none by that name. */
export function optionOf(fd: number, level: number, name: number): number | undefined {
  const value = new Int32Array(1)
  return libc?.getsockopt(fd, level, name, value) === 0 ? value[0] : undefined
}

/** Does nothing if the kernel lacks the option. */
export function setOption(fd: number, level: number, name: number, value: number): void {
  libc?.setsockopt(fd, level, name, Int32Array.of(value))
}

/** Makes closing the socket a reset. Otherwise the kernel keeps its unsent data for minutes. */
export function discardOnClose(fd: number): void {
  libc?.setsockopt(fd, SOL_SOCKET, SO.linger, Int32Array.of(1, 0))
}

/** Each is valid until the next is taken. The kernel produces them during the reads, so those never wait. */
function* repliesOn(fd: number): Generator<Buffer> {
  const buffer = Buffer.alloc(REPLIES_BYTES)
  for (;;) {
    for (
      let rest = buffer.subarray(0, readSync(fd, buffer));
      rest.length > 0;
      rest = rest.subarray(rest.readUInt32LE())
    ) {
      const type = rest.readUInt16LE(REPLY.type)
      if (type === NETLINK.done && rest.readInt32LE(REPLY.error) === 0) return
      if (type !== NETLINK.byFamily) throw new Error('the kernel cannot list these sockets')
      yield rest
    }
  }
}

function addressAt(bytes: Buffer, at: number, family: number): string {
  const address = Buffer.from(bytes.subarray(at, at + (family === AF.inet ? 4 : 16)))
  return address.swap32().toString('hex').toUpperCase()
}
