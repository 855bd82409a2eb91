/** Sends datagrams to a Unix socket without blocking. Node cannot do this, so it calls libc. */
import { AF, requireLibc, SOCK, unixAddress } from '../../linux/libc.ts'

const SOCKADDR_UN_BYTES = 110

/** Returns false if there is no listener, the queue is full or the message is too large. */
export type Send = (message: Buffer) => boolean

/** Whether it is a path, or `@` and a name in the abstract namespace. */
export function isSocketAddress(address: string): boolean {
  return /^[@/]/.test(address) && sockaddrOf(address).byteLength <= SOCKADDR_UN_BYTES
}

/** Opens a socket for the life of the process. It stays unconnected, since the receiver may restart. @throws if koffi or libc is missing */
export function openDatagrams(address: string): Send {
  const libc = requireLibc()
  const to = sockaddrOf(address)
  const fd = libc.socket(AF.unix, SOCK.datagram | SOCK.closeOnExec, 0)
  return (message) => libc.send(fd, message, { to }) >= 0
}

function sockaddrOf(address: string): Buffer {
  return unixAddress(address.replace(/^@/, '\0'))
}
