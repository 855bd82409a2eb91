/**
 * Calls into libc, for what Node does not offer. No other file loads koffi. Calls return what the C function returns.
 *
 * Structures are laid out for 64-bit little-endian Linux. This file imports nothing of the agent, since the gateway of
 * containers and the privileged helpers load it too.
 */
import { getSystemErrorName } from 'node:util'

/** From <sys/socket.h>. */
export const AF = { unix: 1, inet: 2, inet6: 10, netlink: 16 }
export const SOCK = { stream: 1, datagram: 2, raw: 3, nonBlocking: 0o4000, closeOnExec: 0o2000000 }
export const MSG = { truncate: 0x20, dontWait: 0x40, noSignal: 0x4000, closeOnExec: 0x4000_0000 }
export const SOL_SOCKET = 1
export const SO = {
  reuseAddress: 2,
  type: 3,
  linger: 13,
  reusePort: 15,
  peerCredentials: 17,
  receiveTimeout: 20,
  attachFilter: 26,
  isListening: 30,
  protocol: 38,
  memory: 55,
  device: 62,
  passRights: 83,
}
const SCM_RIGHTS = 1
/** A cmsghdr, then one descriptor and padding. */
const CONTROL = { headerBytes: 16, usedBytes: 20, bytes: 24 }

/** A sock_fprog. */
export type FilterProgram = { length: number; filter: Uint32Array }
export type Libc = Awaited<ReturnType<typeof load>>

/** Undefined if koffi has no native code for this machine. */
export const libc = await load().catch(() => undefined)

/** For work that cannot do without libc. */
export function requireLibc(): Libc {
  if (libc === undefined) throw new Error('koffi, through which the agent calls libc, cannot be loaded on this machine')
  return libc
}

/** A sockaddr_un. A name in the abstract namespace starts with a NUL, and a path ends with one. */
export function unixAddress(name: string): Buffer {
  return Buffer.concat([Buffer.of(AF.unix, 0), Buffer.from(name.startsWith('\0') ? name : `${name}\0`)])
}

/** A sockaddr_in. */
export function inetAddress(host: string, port: number): Buffer {
  return Buffer.from([AF.inet, 0, port >> 8, port & 0xff, ...host.split('.').map(Number), ...Buffer.alloc(8)])
}

async function load() {
  const { default: koffi } = await import('koffi')
  // libc is already loaded in this process, whatever its file name.
  const library = koffi.load(null)
  const declare = (prototype: string) => library.func(prototype)
  const call = (prototype: string): ((...values: unknown[]) => number) => declare(prototype)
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
  const sendmsg = library.func('sendmsg', 'intptr_t', ['int', koffi.pointer(msghdr), 'int'])
  const recvmsg = library.func('recvmsg', 'intptr_t', ['int', koffi.pointer(msghdr), 'int'])
  const sockFprog = koffi.struct({ length: 'uint16_t', filter: 'void *' })
  const setFilter = library.func('setsockopt', 'int', ['int', 'int', 'int', koffi.pointer(sockFprog), 'uint32_t'])
  const withAddress = (name: string) => {
    const bound = call(`int ${name}(int fd, const void *address, uint32_t length)`)
    return (fd: number, address: Buffer) => bound(fd, address, address.byteLength)
  }
  const setsockopt = call('int setsockopt(int fd, int level, int name, const void *value, uint32_t length)')
  const getsockopt = call('int getsockopt(int fd, int level, int name, void *value, void *length)')
  return {
    /** Declares a further function by its C prototype. @throws if this process has no such function */
    declare,
    errno: () => koffi.errno(),
    /** The name of errno, such as `EACCES`. */
    errorCode: () => getSystemErrorName(-koffi.errno()),
    socket: call('int socket(int family, int type, int protocol)'),
    socketpair: call('int socketpair(int family, int type, int protocol, void *fds)'),
    bind: withAddress('bind'),
    connect: withAddress('connect'),
    listen: call('int listen(int fd, int backlog)'),
    getsockname: call('int getsockname(int fd, void *address, void *length)'),
    getpeername: call('int getpeername(int fd, void *address, void *length)'),
    recvfrom: call('intptr_t recvfrom(int fd, void *bytes, size_t length, int flags, void *from, void *fromBytes)'),
    setsockopt: (fd: number, level: number, name: number, value: ArrayBufferView) =>
      setsockopt(fd, level, name, value, value.byteLength),
    getsockopt: (fd: number, level: number, name: number, value: ArrayBufferView) =>
      getsockopt(fd, level, name, value, Uint32Array.of(value.byteLength)),

    attachFilter: (fd: number, program: FilterProgram): number =>
      setFilter(fd, SOL_SOCKET, SO.attachFilter, program, koffi.sizeof(sockFprog)),
    /** libc has no wrapper for it, so the caller passes the number of the system call. */
    seccomp: (call: number, mode: number, flags: number, program: FilterProgram): number =>
      Number(
        library.func('syscall', 'long', ['long', 'long', 'long', koffi.pointer(sockFprog)])(call, mode, flags, program),
      ),

    /** Sends one message without waiting, to `to` unless the socket is connected, and perhaps with a descriptor. */
    send(fd: number, bytes: Buffer, { to, descriptor }: { to?: Buffer; descriptor?: number | undefined } = {}): number {
      const rights = descriptor === undefined ? [] : [CONTROL.usedBytes, 0, SOL_SOCKET, SCM_RIGHTS, descriptor, 0]
      const control = Buffer.from(Int32Array.from(rights).buffer)
      return Number(sendmsg(fd, message(bytes, control, to), MSG.dontWait | MSG.noSignal))
    },

    /**
     * Receives one message into `bytes` without waiting. Undefined on an error, or if none has arrived. The kernel drops
     * a descriptor for which this process has no room.
     */
    receive(fd: number, bytes: Buffer): { descriptor: number | undefined } | undefined {
      const control = Buffer.alloc(CONTROL.bytes)
      if (Number(recvmsg(fd, message(bytes, control), MSG.dontWait | MSG.closeOnExec)) < 0) return undefined
      const hasOne = control.readUInt32LE() === CONTROL.usedBytes
      return { descriptor: hasOne ? control.readInt32LE(CONTROL.headerBytes) : undefined }
    },
  }
}

/** The value of a msghdr. */
function message(bytes: Buffer, control: Buffer, name: Buffer = Buffer.alloc(0)) {
  const [nameBytes, controlBytes] = [name.byteLength, control.byteLength]
  return { name, nameBytes, part: { bytes, length: bytes.byteLength }, parts: 1, control, controlBytes, flags: 0 }
}
