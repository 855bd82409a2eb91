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
import { FIRST_UNPRIVILEGED_PORT } from '../../base/loopback-names.ts'

/** Other programs, such as resolvers, use lower loopback addresses. */
export const FIRST_OCTET = 64
/** The helper exits after this long without a request. systemd starts it again for the next one. */
const IDLE_SECONDS = 10n
/** It also exits after this long in all, so that requests cannot keep a version running that an upgrade has replaced. */
const LIFE_MS_MAX = 60_000
/** Includes the helper's start on a busy machine. */
const REPLY_MS_MAX = 10_000
const POLL_MS = 2
const REQUEST_BYTES = 7

const [AF_UNIX, AF_INET] = [1, 2]
const [SOCK_STREAM, SOCK_DGRAM] = [1, 2]
const SOCK_CLOEXEC = 0o2000000
const [SOL_SOCKET, SCM_RIGHTS, SO_REUSEADDR, SO_RCVTIMEO] = [1, 1, 2, 20]
const [MSG_TRUNC, MSG_DONTWAIT, MSG_CMSG_CLOEXEC] = [0x20, 0x40, 0x40000000]
const SOCKADDR_UN_BYTES = 110
/** A cmsghdr, then one descriptor and padding. */
const [HEADER_BYTES, RIGHTS_BYTES, CONTROL_BYTES] = [16, 20, 24]
const { EACCES, EAGAIN, EINTR } = constants.errno

type Libc = Awaited<ReturnType<typeof loadLibc>>
export type LowPort = { address: string; port: number }

let loading: Promise<Libc> | undefined

/**
 * Returns the descriptor of a bound TCP socket from the helper that listens at `path`. Undefined if this user cannot reach one.
 *
 * @throws an error with the `code` of the failed bind, or ETIMEDOUT
 */
export async function bindLowPort(path: string, { address, port }: LowPort): Promise<number | undefined> {
  loading ??= loadLibc()
  const libc = await loading
  const channel: number = libc.socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0)
  if (channel < 0) throw systemError(libc.errno())
  try {
    const helper = Buffer.concat([family(AF_UNIX), Buffer.from(`${path}\0`)])
    const request = Buffer.from([SOCK_STREAM, port >> 8, port & 0xff, ...address.split('.').map(Number)])
    // Not one that the kernel picks: any user can take those, and it searches them one by one.
    const own = Buffer.concat([family(AF_UNIX), Buffer.from(`\0${randomUUID()}`)])
    // Connect before taking an address for the reply, so that nobody else can send one.
    if (libc.connect(channel, helper, helper.byteLength) < 0) return undefined
    if (libc.bind(channel, own, own.byteLength) < 0 || libc.send(channel, request, REQUEST_BYTES, MSG_DONTWAIT) < 0)
      throw systemError(libc.errno())
    const [status, control] = [Buffer.alloc(1), Buffer.alloc(CONTROL_BYTES)]
    const deadlineMs = performance.now() + REPLY_MS_MAX
    while (libc.recvmsg(channel, message(status, control), MSG_DONTWAIT | MSG_CMSG_CLOEXEC) < 0) {
      if (performance.now() > deadlineMs) throw systemError(constants.errno.ETIMEDOUT)
      await delay(POLL_MS)
    }
    // The kernel drops a descriptor for which this process has no room.
    if (control.readUInt32LE() !== RIGHTS_BYTES) throw systemError(status.readUInt8() || constants.errno.EMFILE)
    return control.readInt32LE(HEADER_BYTES)
  } finally {
    closeSync(channel)
  }
}

/** The helper: answers requests on the socket that systemd passed as standard input, until it is idle or old. */
export async function serveLowPorts(): Promise<void> {
  const libc = await loadLibc()
  const idle = new BigInt64Array([IDLE_SECONDS, 0n])
  libc.setsockopt(0, SOL_SOCKET, SO_RCVTIMEO, idle, idle.byteLength)
  while (performance.now() < LIFE_MS_MAX) {
    const [request, sender] = [Buffer.alloc(REQUEST_BYTES), Buffer.alloc(SOCKADDR_UN_BYTES)]
    const senderBytes = Uint32Array.of(SOCKADDR_UN_BYTES)
    const length = libc.recvfrom(0, request, REQUEST_BYTES, MSG_TRUNC, sender, senderBytes)
    if (length < 0) {
      const errno = libc.errno()
      if (errno === EAGAIN) return
      if (errno === EINTR) continue
      throw systemError(errno)
    }
    const { fd, errno } = length === REQUEST_BYTES && isAllowed(request) ? bound(libc, request) : { errno: EACCES }
    const control = fd === undefined ? Buffer.alloc(0) : rightsTo(fd)
    libc.sendmsg(0, message(Buffer.of(errno), control, sender.subarray(0, senderBytes[0])), MSG_DONTWAIT)
    if (fd !== undefined) closeSync(fd)
  }
}

function isAllowed(request: Buffer): boolean {
  const port = request.readUInt16BE(1)
  const isName = request.readUInt8(3) === 127 && request.readUInt8(4) >= FIRST_OCTET
  // A socket with port 0 could be disconnected and bound again.
  return request.readUInt8(0) === SOCK_STREAM && isName && port > 0 && port < FIRST_UNPRIVILEGED_PORT
}

function bound(libc: Libc, request: Buffer): { fd?: number; errno: number } {
  const address = Buffer.concat([family(AF_INET), request.subarray(1), Buffer.alloc(8)])
  if (!isUnicast(libc, address)) return { errno: EACCES }
  const fd: number = libc.socket(AF_INET, SOCK_STREAM, 0)
  if (fd < 0) return { errno: libc.errno() }
  // This only ignores closed connections.
  libc.setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, Int32Array.of(1), 4)
  if (libc.bind(fd, address, address.byteLength) === 0) return { fd, errno: 0 }
  const errno = libc.errno()
  closeSync(fd)
  return { errno }
}

/**
 * A TCP socket that is bound to a broadcast address has no source address, so connecting it would move it to any of the machine's.
 * Which addresses those are depends on the routes, so ask the kernel: it refuses to connect a UDP socket to one.
 */
function isUnicast(libc: Libc, address: Buffer): boolean {
  const probe: number = libc.socket(AF_INET, SOCK_DGRAM, 0)
  if (probe < 0) return false
  const isConnected = libc.connect(probe, address, address.byteLength) === 0
  closeSync(probe)
  return isConnected
}

function rightsTo(fd: number): Buffer {
  return Buffer.from(Int32Array.of(RIGHTS_BYTES, 0, SOL_SOCKET, SCM_RIGHTS, fd, 0).buffer)
}

function family(number: number): Buffer {
  return Buffer.from(Uint16Array.of(number).buffer)
}

function message(bytes: Buffer, control: Buffer, name: Buffer = Buffer.alloc(0)) {
  const [nameBytes, controlBytes] = [name.byteLength, control.byteLength]
  return { name, nameBytes, part: { bytes, length: bytes.byteLength }, parts: 1, control, controlBytes, flags: 0 }
}

function systemError(errno: number): Error {
  const code = getSystemErrorName(-errno)
  return Object.assign(new Error(`the helper for ports below 1024 failed with ${code}`), { code })
}

async function loadLibc() {
  const { default: koffi } = await import('koffi')
  const libc = koffi.load(null)
  const iovec = koffi.struct({ bytes: 'void *', length: 'size_t' })
  const msghdr = koffi.struct({
    name: 'void *',
    nameBytes: 'uint32_t',
    part: koffi.pointer(iovec),
    parts: 'size_t',
    control: 'void *',
    controlBytes: 'size_t',
    flags: 'int',
  })
  return {
    errno: () => koffi.errno(),
    socket: libc.func('int socket(int domain, int type, int protocol)'),
    setsockopt: libc.func('int setsockopt(int fd, int level, int name, const void *value, uint32_t length)'),
    bind: libc.func('int bind(int fd, const void *address, uint32_t length)'),
    connect: libc.func('int connect(int fd, const void *address, uint32_t length)'),
    send: libc.func('intptr_t send(int fd, const void *bytes, size_t length, int flags)'),
    recvfrom: libc.func(
      'intptr_t recvfrom(int fd, void *bytes, size_t length, int flags, void *from, void *fromBytes)',
    ),
    sendmsg: libc.func('sendmsg', 'intptr_t', ['int', koffi.pointer(msghdr), 'int']),
    recvmsg: libc.func('recvmsg', 'intptr_t', ['int', koffi.pointer(msghdr), 'int']),
  }
}
