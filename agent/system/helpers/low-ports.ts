/**
 * Ports below 1024 on the addresses of names. With CAP_NET_BIND_SERVICE, a compromised agent could bind them on any address and replace the system's
 * resolver. So a helper has that capability instead (services/names/install/low-ports-unit.ts): it binds only 127.64.0.0 and up, and passes the socket on.
 * It binds only TCP: the holder of a UDP socket can choose any source address (IP_PKTINFO), and so forge the resolver's answers.
 *
 * They exchange Unix datagrams. A request is the socket type, port and IPv4 address, in 7 bytes. The reply is one byte: an errno, or 0 with a
 * descriptor. Node cannot pass descriptors to an unrelated process, so both sides call libc through koffi. The structures are those of 64-bit Linux.
 *
 * Known gap: a compromised agent can send from the ports that it is given, so other programs must not trust low source
 * ports, as NFS does.
 */

import { randomUUID } from 'node:crypto'
import { closeSync } from 'node:fs'
import { constants } from 'node:os'
import { setTimeout as delay } from 'node:timers/promises'
import { getSystemErrorName } from 'node:util'
import { FIRST_OCTET, FIRST_UNPRIVILEGED_PORT } from '../../base/loopback-names.ts'
import { AF, inetAddress, type Libc, MSG, requireLibc, SO, SOCK, SOL_SOCKET, unixAddress } from '../../linux/libc.ts'

/** The helper exits after this long without a request. systemd starts it again for the next one. */
const IDLE_SECONDS = 10n
/** It also exits after this long in all, so that requests cannot keep a version running that an upgrade has replaced. */
const LIFE_MS_MAX = 60_000
/** Includes the helper's start on a busy machine. */
const REPLY_MS_MAX = 10_000
const POLL_MS = 2
const REQUEST_BYTES = 7

const SOCKADDR_UN_BYTES = 110
const { EACCES, EAGAIN, EINTR } = constants.errno

export type LowPort = { address: string; port: number }

/**
 * Returns the descriptor of a bound TCP socket from the helper that listens at `path`. Undefined if this user cannot reach one.
 *
 * @throws an error with the `code` of the failed bind, or ETIMEDOUT
 */
export async function bindLowPort(path: string, { address, port }: LowPort): Promise<number | undefined> {
  const libc = requireLibc()
  const channel = libc.socket(AF.unix, SOCK.datagram | SOCK.closeOnExec, 0)
  if (channel < 0) throw systemError(libc.errno())
  try {
    const request = Buffer.from([SOCK.stream, port >> 8, port & 0xff, ...address.split('.').map(Number)])
    // Not one that the kernel picks: any user can take those, and it searches them one by one.
    const own = unixAddress(`\0${randomUUID()}`)
    // Connect before taking an address for the reply, so that nobody else can send one.
    if (libc.connect(channel, unixAddress(path)) < 0) return undefined
    if (libc.bind(channel, own) < 0 || libc.send(channel, request) < 0) throw systemError(libc.errno())
    const status = Buffer.alloc(1)
    for (const deadlineMs = performance.now() + REPLY_MS_MAX; ; await delay(POLL_MS)) {
      const reply = libc.receive(channel, status)
      if (reply?.descriptor !== undefined) return reply.descriptor
      if (reply !== undefined) throw systemError(status.readUInt8() || constants.errno.EMFILE)
      if (performance.now() > deadlineMs) throw systemError(constants.errno.ETIMEDOUT)
    }
  } finally {
    closeSync(channel)
  }
}

/** The helper: answers requests on the socket that systemd passed as standard input, until it is idle or old. */
export function serveLowPorts(): void {
  const libc = requireLibc()
  const idle = new BigInt64Array([IDLE_SECONDS, 0n])
  libc.setsockopt(0, SOL_SOCKET, SO.receiveTimeout, idle)
  while (performance.now() < LIFE_MS_MAX) {
    const [request, sender] = [Buffer.alloc(REQUEST_BYTES), Buffer.alloc(SOCKADDR_UN_BYTES)]
    const senderBytes = Uint32Array.of(SOCKADDR_UN_BYTES)
    const length = libc.recvfrom(0, request, REQUEST_BYTES, MSG.truncate, sender, senderBytes)
    if (length < 0) {
      const errno = libc.errno()
      if (errno === EAGAIN) return
      if (errno === EINTR) continue
      throw systemError(errno)
    }
    const { fd, errno } = length === REQUEST_BYTES && isAllowed(request) ? bound(libc, request) : { errno: EACCES }
    libc.send(0, Buffer.of(errno), { to: sender.subarray(0, senderBytes[0]), descriptor: fd })
    if (fd !== undefined) closeSync(fd)
  }
}

function isAllowed(request: Buffer): boolean {
  const port = request.readUInt16BE(1)
  const isName = request.readUInt8(3) === 127 && request.readUInt8(4) >= FIRST_OCTET
  // A socket with port 0 could be disconnected and bound again.
  return request.readUInt8(0) === SOCK.stream && isName && port > 0 && port < FIRST_UNPRIVILEGED_PORT
}

function bound(libc: Libc, request: Buffer): { fd?: number; errno: number } {
  const address = inetAddress(request.subarray(3).join('.'), request.readUInt16BE(1))
  if (!isUnicast(libc, address)) return { errno: EACCES }
  const fd = libc.socket(AF.inet, SOCK.stream, 0)
  if (fd < 0) return { errno: libc.errno() }
  // This only ignores closed connections.
  libc.setsockopt(fd, SOL_SOCKET, SO.reuseAddress, Int32Array.of(1))
  if (libc.bind(fd, address) === 0) return { fd, errno: 0 }
  const errno = libc.errno()
  closeSync(fd)
  return { errno }
}

/**
 * A TCP socket that is bound to a broadcast address has no source address, so connecting it would move it to any of the machine's.
 * Which addresses those are depends on the routes, so ask the kernel: it refuses to connect a UDP socket to one.
 */
function isUnicast(libc: Libc, address: Buffer): boolean {
  const probe = libc.socket(AF.inet, SOCK.datagram, 0)
  if (probe < 0) return false
  const isConnected = libc.connect(probe, address) === 0
  closeSync(probe)
  return isConnected
}

function systemError(errno: number): Error {
  const code = getSystemErrorName(-errno)
  return Object.assign(new Error(`the helper for ports below 1024 failed with ${code}`), { code })
}
