/**
 * Listens on a TCP port that no other user has bound. Node always sets SO_REUSEADDR, and so shares the port with sockets that were bound earlier and
 * do not listen. Their owner can intercept clients by a simultaneous open.
 *
 * SO_REUSEPORT tolerates only this user's sockets, and the closed connections of an earlier listener that had it too.
 */
import { closeSync } from 'node:fs'
import { getSystemErrorName } from 'node:util'
import { hasListener } from '../http/socket-owner.ts'

const AF_INET = 2
const SOCK = { stream: 1, nonBlocking: 0o4000, closeOnExec: 0o2000000 }
const SOL_SOCKET = 1
const SO = { reuseAddress: 2, reusePort: 15 }
const ON = Int32Array.of(1)
/** As in Node. */
const BACKLOG = 511

let loading: ReturnType<typeof loadLibc> | undefined

/** The descriptor, or undefined where libc is out of reach. `host` is an IPv4 address. @throws errors with a `code`, as `listen` does */
export async function listenExclusively(place: { host: string; port: number }): Promise<number | undefined> {
  loading ??= loadLibc()
  const libc = await loading.catch(() => undefined)
  if (libc === undefined || process.platform !== 'linux') return undefined
  const failure = (code: string) => Object.assign(new Error(`listen ${code}: ${place.host}:${place.port}`), { code })
  if (hasListener(place)) throw failure('EADDRINUSE')
  const address = Buffer.alloc(16)
  address.writeUInt16LE(AF_INET)
  address.writeUInt16BE(place.port, 2)
  address.set(place.host.split('.').map(Number), 4)
  const fd: number = libc.socket(AF_INET, SOCK.stream | SOCK.nonBlocking | SOCK.closeOnExec, 0)
  const set = (option: number) => libc.setsockopt(fd, SOL_SOCKET, option, ON, ON.byteLength) === 0
  const isBound = fd >= 0 && set(SO.reusePort) && libc.bind(fd, address, address.byteLength) === 0
  // Once it listens, nobody can join it. Its connections inherit the flag, so that they keep no later server from the port.
  if (isBound && libc.listen(fd, BACKLOG) === 0 && set(SO.reuseAddress)) return fd
  const code = getSystemErrorName(-libc.errno())
  if (fd >= 0) closeSync(fd)
  throw failure(code)
}

async function loadLibc() {
  const { default: koffi } = await import('koffi')
  const libc = koffi.load(null)
  return {
    errno: () => koffi.errno(),
    socket: libc.func('int socket(int domain, int type, int protocol)'),
    setsockopt: libc.func('int setsockopt(int fd, int level, int name, const void *value, uint32_t length)'),
    bind: libc.func('int bind(int fd, const void *address, uint32_t length)'),
    listen: libc.func('int listen(int fd, int backlog)'),
  }
}
