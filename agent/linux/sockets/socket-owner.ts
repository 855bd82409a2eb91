/**
 * Asks the kernel who owns one socket (sock_diag(7)). That takes microseconds, while reading its whole table takes milliseconds. Headers are
 * little-endian, as on all machines that the agent runs on.
 */

import { readSync, writeSync } from 'node:fs'
import type { Socket } from 'node:net'
import { constants } from 'node:os'
import { AF, requireLibc, SOCK } from '../libc.ts'
import { addressInTable, boundSockets, isListenedOn, type Protocol } from './bound-sockets.ts'
import { IPPROTO, NETLINK, REPLY, REQUEST, REQUEST_BYTES } from './kernel-sockets.ts'

/**
 * ESTABLISHED, FIN_WAIT1, FIN_WAIT2, CLOSE_WAIT, LAST_ACK and CLOSING. Once a client is gone, the kernel reports another user's socket on its port
 * instead: one that listens, or one that is still connecting.
 */
export const CONNECTED_STATES = [1, 4, 5, 8, 9, 11]
/** FIN_WAIT2 and TIME_WAIT, in which a socket sends no more data. */
const FINISHED_STATES = [5, 6]
const LISTEN = 10
const LOOPBACK_DEVICE = 1

type End = { address: string; port: number }

const NOWHERE: End = { address: '0.0.0.0', port: 0 }

const reply = Buffer.alloc(1_024)
let opening: Promise<number> | undefined
/** The connection once it is open, for each protocol that the kernel answers for. */
const opened = new Map<Protocol, number>()

/** The user who holds the other end of an accepted connection open. Undefined if nobody on this machine does, or the kernel cannot tell. */
export async function ownerOfClient(socket: Socket): Promise<number | undefined> {
  const { remoteAddress = '', remotePort = 0, localAddress = '', localPort = 0 } = socket
  const [client, server] = [
    { address: remoteAddress, port: remotePort },
    { address: localAddress, port: localPort },
  ]
  return ownerOf(await connection(), IPPROTO.tcp, client, server)
}

export async function canAskAboutClients(): Promise<boolean> {
  await connection()
  return opened.has('tcp')
}

/** What has become of the client with these ends, as `endsOf` gives them. Call `canAskAboutClients` first. */
export function clientState(ends: string): 'absent' | 'finished' | 'alive' {
  const [client = '', clientPort = '', server = '', serverPort = ''] = ends.split(/[ :]/)
  const request = encodeRequest(
    IPPROTO.tcp,
    { address: client, port: Number.parseInt(clientPort, 16) },
    { address: server, port: Number.parseInt(serverPort, 16) },
  )
  if (!ask(opened.get('tcp') ?? -1, request)) return 'alive'
  if (reply.readUInt16LE(REPLY.type) !== NETLINK.byFamily)
    return reply.readInt32LE(REPLY.error) === -constants.errno.ENOENT ? 'absent' : 'alive'
  const state = reply.readUInt8(REPLY.state)
  if (state === LISTEN) return 'absent'
  return FINISHED_STATES.includes(state) ? 'finished' : 'alive'
}

/** A lookup of the user who would receive the reply to a datagram that `receiver` got. Undefined if the kernel cannot tell for UDP. */
export async function sendersAt(receiver: End): Promise<((sender: End) => number | undefined) | undefined> {
  const fd = await connection()
  // For UDP, the kernel takes the two ends in the other order.
  const ownerOfSender = (sender: End) => ownerOf(fd, IPPROTO.udp, receiver, sender)
  return ownerOfSender(receiver) === undefined ? undefined : ownerOfSender
}

/** Whether a program listens on exactly this IPv4 address and port; `::` counts as 0.0.0.0. It reads the whole table, which any user can inflate, only if it cannot ask. */
export function hasListener(place: { host: string; port: number }, protocol: Protocol = 'tcp'): boolean {
  void connection()
  const fd = opened.get(protocol)
  const end = { address: place.host, port: place.port }
  const request = protocol === 'tcp' ? requestFor(IPPROTO.tcp, end, NOWHERE) : requestFor(IPPROTO.udp, NOWHERE, end)
  if (fd === undefined || !ask(fd, request)) {
    const sockets = boundSockets(protocol, place.port)
    return place.host === '0.0.0.0' ? sockets.some(({ address }) => /^0+$/.test(address)) : isListenedOn(place, sockets)
  }
  // An IPv6 socket has an IPv4 address in its last four bytes.
  const at = REPLY.address + (reply[REPLY.family] === AF.inet6 ? 12 : 0)
  return reply.readUInt16LE(REPLY.type) === NETLINK.byFamily && reply.subarray(at, at + 4).join('.') === place.host
}

/** Whether `reply` has the answer. */
function ask(fd: number, request: Buffer): boolean {
  try {
    // The kernel has answered by the time that the write returns.
    writeSync(fd, request)
    readSync(fd, reply)
    return true
  } catch {
    return false
  }
}

function ownerOf(fd: number, protocol: number, first: End, second: End): number | undefined {
  if (!ask(fd, requestFor(protocol, first, second))) return undefined
  const isConnected = protocol === IPPROTO.udp || CONNECTED_STATES.includes(reply.readUInt8(REPLY.state))
  const isFound = reply.readUInt16LE(REPLY.type) === NETLINK.byFamily && isConnected
  return isFound && reply.readUInt32LE(REPLY.inode) !== 0 ? reply.readUInt32LE(REPLY.uid) : undefined
}

/** For the life of the process. Negative if there is none. */
function connection(): Promise<number> {
  opening ??= open().catch(() => -1)
  return opening
}

async function open(): Promise<number> {
  const fd = requireLibc().socket(AF.netlink, SOCK.datagram | SOCK.nonBlocking | SOCK.closeOnExec, NETLINK.sockDiag)
  for (const protocol of ['tcp', 'udp'] as const) {
    // A lookup fails alike for a missing socket and a missing kernel module. A listing of no states has one reply, which tells.
    const request = requestFor(IPPROTO[protocol], NOWHERE, NOWHERE)
    request.writeUInt16LE(NETLINK.request | NETLINK.dump, REQUEST.flags)
    if (ask(fd, request) && reply.readUInt16LE(REPLY.type) === NETLINK.done && reply.readInt32LE(REPLY.error) === 0)
      opened.set(protocol, fd)
  }
  return fd
}

function requestFor(protocol: number, first: End, second: End): Buffer {
  const inTable = ({ address, port }: End) => ({ address: addressInTable(address.replace(/^::ffff:/, '')), port })
  return encodeRequest(protocol, inTable(first), inTable(second))
}

/** Takes addresses as the kernel's tables write them. */
function encodeRequest(protocol: number, first: End, second: End): Buffer {
  const bytesOf = ({ address }: End) => Buffer.from(address, 'hex').swap32()
  const request = Buffer.alloc(REQUEST_BYTES)
  request.writeUInt32LE(REQUEST_BYTES)
  request.writeUInt16LE(NETLINK.byFamily, REQUEST.type)
  request.writeUInt16LE(NETLINK.request, REQUEST.flags)
  request[REQUEST.family] = bytesOf(first).byteLength > 4 ? AF.inet6 : AF.inet
  request[REQUEST.protocol] = protocol
  request.writeUInt16BE(first.port, REQUEST.ports)
  request.writeUInt16BE(second.port, REQUEST.ports + 2)
  bytesOf(first).copy(request, REQUEST.from)
  bytesOf(second).copy(request, REQUEST.to)
  // Matches sockets that are bound to that device, and those that are bound to none.
  request.writeUInt32LE(LOOPBACK_DEVICE, REQUEST.device)
  // INET_DIAG_NOCOOKIE.
  return request.fill(0xff, REQUEST.cookie)
}
