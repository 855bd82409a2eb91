/**
 * Asks the kernel who owns one socket (sock_diag(7)). That takes microseconds, while reading its whole table takes milliseconds. Headers are
 * little-endian, as on all machines that the agent runs on.
 */
import { readSync, writeSync } from 'node:fs'
import { isIPv4, type Socket } from 'node:net'
import { addressInTable } from '../bound-sockets.ts'

const AF = { inet: 2, inet6: 10, netlink: 16 }
const SOCK = { datagram: 2, nonBlocking: 0o4000, closeOnExec: 0o2000000 }
const NETLINK_SOCK_DIAG = 4
const SOCK_DIAG_BY_FAMILY = 20
const NLM_F_REQUEST = 1
const IPPROTO = { tcp: 6, udp: 17 }
const TCP_LISTEN = 10
const LOOPBACK_DEVICE = 1
/** Offsets in nlmsghdr and the inet_diag_req_v2 after it. */
const REQUEST = { type: 4, flags: 6, family: 16, protocol: 17, ports: 24, from: 28, to: 44, device: 60, cookie: 64 }
const REQUEST_BYTES = 72
/** Offsets in nlmsghdr and the inet_diag_msg after it. */
const REPLY = { type: 4, state: 17, uid: 80, inode: 84 }

type End = { address: string; port: number }

const reply = Buffer.alloc(1_024)
let opening: Promise<number> | undefined

/** The user who holds the other end of an accepted connection open. Undefined if nobody on this machine does, or the kernel cannot tell. */
export async function ownerOfClient(socket: Socket): Promise<number | undefined> {
  const { remoteAddress = '', remotePort = 0, localAddress = '', localPort = 0 } = socket
  const [client, server] = [
    { address: remoteAddress, port: remotePort },
    { address: localAddress, port: localPort },
  ]
  return ownerOf(await connection(), IPPROTO.tcp, client, server)
}

/** A lookup of the user who would receive the reply to a datagram that `receiver` got. Undefined if the kernel cannot tell for UDP. */
export async function sendersAt(receiver: End): Promise<((sender: End) => number | undefined) | undefined> {
  const fd = await connection()
  // For UDP, the kernel takes the two ends in the other order.
  const ownerOfSender = (sender: End) => ownerOf(fd, IPPROTO.udp, receiver, sender)
  return ownerOfSender(receiver) === undefined ? undefined : ownerOfSender
}

function ownerOf(fd: number, protocol: number, first: End, second: End): number | undefined {
  try {
    // The kernel has answered by the time that the write returns.
    writeSync(fd, requestFor(protocol, first, second))
    readSync(fd, reply)
  } catch {
    return undefined
  }
  // If the client is gone, the kernel reports a server that listens on its port.
  const isFound = reply.readUInt16LE(REPLY.type) === SOCK_DIAG_BY_FAMILY && reply[REPLY.state] !== TCP_LISTEN
  return isFound && reply.readUInt32LE(REPLY.inode) !== 0 ? reply.readUInt32LE(REPLY.uid) : undefined
}

/** For the life of the process. Negative if there is none. */
function connection(): Promise<number> {
  opening ??= open().catch(() => -1)
  return opening
}

async function open(): Promise<number> {
  const { default: koffi } = await import('koffi')
  const socket = koffi.load(null).func('int socket(int domain, int type, int protocol)')
  return socket(AF.netlink, SOCK.datagram | SOCK.nonBlocking | SOCK.closeOnExec, NETLINK_SOCK_DIAG) as number
}

function requestFor(protocol: number, first: End, second: End): Buffer {
  const [from = '', to = ''] = [first.address, second.address].map((one) => one.replace(/^::ffff:/, ''))
  const bytesOf = (address: string) => Buffer.from(addressInTable(address), 'hex').swap32()
  const request = Buffer.alloc(REQUEST_BYTES)
  request.writeUInt32LE(REQUEST_BYTES)
  request.writeUInt16LE(SOCK_DIAG_BY_FAMILY, REQUEST.type)
  request.writeUInt16LE(NLM_F_REQUEST, REQUEST.flags)
  request[REQUEST.family] = isIPv4(from) ? AF.inet : AF.inet6
  request[REQUEST.protocol] = protocol
  request.writeUInt16BE(first.port, REQUEST.ports)
  request.writeUInt16BE(second.port, REQUEST.ports + 2)
  bytesOf(from).copy(request, REQUEST.from)
  bytesOf(to).copy(request, REQUEST.to)
  // Matches sockets that are bound to that device, and those that are bound to none.
  request.writeUInt32LE(LOOPBACK_DEVICE, REQUEST.device)
  // INET_DIAG_NOCOOKIE.
  return request.fill(0xff, REQUEST.cookie)
}
