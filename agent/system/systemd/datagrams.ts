/** Sends datagrams to a Unix socket without blocking. Node cannot do this, so it calls libc's sendto through koffi. */

/** As in <sys/socket.h> of Linux. */
const AF_UNIX = 1
const SOCK_DGRAM = 2
const SOCK_CLOEXEC = 0o2000000
const MSG_DONTWAIT = 0x40
const MSG_NOSIGNAL = 0x4000
/** sockaddr_un: a family of two bytes, then the path. */
const PATH_BYTES_MAX = 108

/** Returns false if there is no listener, the queue is full or the message is too large. */
export type Send = (message: Buffer) => boolean

/** Whether it is a path, or `@` and a name in the abstract namespace. */
export function isSocketAddress(address: string): boolean {
  return /^[@/]/.test(address) && pathOf(address).byteLength <= PATH_BYTES_MAX
}

/** Opens a socket for the life of the process. It stays unconnected, since the receiver may restart. @throws if koffi or libc is missing */
export async function openDatagrams(address: string): Promise<Send> {
  const sockaddr = Buffer.concat([Buffer.from(new Uint16Array([AF_UNIX]).buffer), pathOf(address)])
  const { default: koffi } = await import('koffi')
  // libc is already loaded in this process, whatever its file name.
  const libc = koffi.load(null)
  const socket = libc.func('int socket(int domain, int type, int protocol)')
  const sendto = libc.func(
    'intptr_t sendto(int fd, const void *bytes, size_t length, int flags, const void *address, uint32_t addressLength)',
  )
  const fd: number = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0)
  return (message) =>
    Number(sendto(fd, message, message.byteLength, MSG_NOSIGNAL | MSG_DONTWAIT, sockaddr, sockaddr.byteLength)) >= 0
}

/** An abstract name starts with a NUL and is not NUL-terminated. */
function pathOf(address: string): Buffer {
  return Buffer.from(address.startsWith('@') ? `\0${address.slice(1)}` : `${address}\0`)
}
