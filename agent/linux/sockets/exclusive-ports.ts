/**
 * Keeps other users out of a loopback port that the agent listens on. A listener alone does not: whoever binds a second socket to a TCP port can
 * intercept its clients by a simultaneous open, whoever shares a UDP port receives its datagrams, and whoever has it at another address can forge its replies.
 *
 * Known gap: a user who binds the port first, without listening, is not seen. Debian's 6.1.0-47 also lets the TCP ULP
 * `smc` past the guard.
 */

import { randomInt } from 'node:crypto'
import type { Socket as UdpSocket } from 'node:dgram'
import { closeSync } from 'node:fs'
import { type AddressInfo, createServer, isIPv4, type Server } from 'node:net'
import type { Log } from '../../base/log.ts'
import { FIRST_UNPRIVILEGED_PORT, type HttpAddress } from '../../base/loopback-names.ts'
import { descriptorOf, udpDescriptorOf } from '../../base/node-internals.ts'
import { AF, inetAddress, type Libc, SO, SOCK, SOL_SOCKET, libc as system } from '../libc.ts'
import { sharingUdpPort } from './bound-sockets.ts'
import { hasListener } from './socket-owner.ts'

const DEVICE = { any: 0, loopback: 1, missing: 2 ** 31 - 1 }
/** As in Node. */
const BACKLOG = 511

type Place = { host: string; port: number }

const libc = system && withDefaults(system)

/**
 * Listens on a TCP port that no other user has bound. Node always sets SO_REUSEADDR, and so shares the port with sockets that were bound earlier and
 * do not listen. SO_REUSEPORT tolerates only this user's sockets, and the closed connections of an earlier listener that had it too.
 *
 * Returns the descriptor, or undefined where libc is out of reach. `host` is an IPv4 address.
 *
 * @throws errors with a `code`, as `listen` does
 */
export async function listenExclusively(place: Place): Promise<number | undefined> {
  if (libc === undefined) return undefined
  const failure = (code: string) => Object.assign(new Error(`listen ${code}: ${place.host}:${place.port}`), { code })
  if (hasListener(place)) throw failure('EADDRINUSE')
  const fd = libc.socket()
  const isBound = fd >= 0 && libc.set(fd, SO.reusePort, true) && libc.bind(fd, place)
  // Once it listens, nobody can join it. Its connections inherit the flag, so that they keep no later server from the port.
  if (isBound && libc.listen(fd) && libc.set(fd, SO.reuseAddress, true)) return fd
  const code = libc.error()
  if (fd >= 0) closeSync(fd)
  throw failure(code)
}

/**
 * On most kernels, any user can bind a listener's port at a multicast address, and connect from there with the source address 127.0.0.1.
 * A guard prevents that: it holds the port at all other addresses.
 */
export function needsGuard({ host, port }: Place): boolean {
  return host === '127.0.0.1' && port >= FIRST_UNPRIVILEGED_PORT
}

/** Guards the port of a listening server until disposed. If systemd holds the port, the guard is systemd's too (system/systemd/socket-unit.ts). */
export async function guardPort(server: Server, fds: HttpAddress['fds'], log: Log): Promise<Disposable> {
  const stack = new DisposableStack()
  // A port with a guard can be shared by root, and so by two socket units while an address moves between them. Clients arrive at either.
  if (fds?.twin !== undefined) {
    const twin = createServer({ allowHalfOpen: true, noDelay: true }, (socket) => server.emit('connection', socket))
    twin.on('error', (error) => server.emit('error', error)).listen({ fd: fds.twin })
    stack.defer(() => void twin.close())
  }
  const { address: host, port } = server.address() as AddressInfo
  if (libc === undefined || fds?.tcp !== undefined || !needsGuard({ host, port })) return stack
  const listener = descriptorOf(server)
  const guard = libc.socket()
  if (guard >= 0) stack.defer(() => closeSync(guard))
  // The guard never listens. It tolerates the listener and closed connections while it binds, and nobody afterwards.
  const share = (isOn: boolean) =>
    libc.set(listener, SO.reusePort, isOn) &&
    libc.set(guard, SO.reusePort, isOn) &&
    libc.set(guard, SO.reuseAddress, isOn)
  if (!(share(true) && libc.bind(guard, { host: '0.0.0.0', port })))
    log.warn({ port, reason: libc.error() }, 'ports.guard_failed')
  share(false)
  return stack
}

/** Whether the kernel skips its check for conflicts after a harmless bind with SO_REUSEPORT, which defeats every guard. Debian's 6.1.0-50 does, 6.1.0-59 does not. */
export async function skipsBindChecks(): Promise<boolean> {
  if (libc === undefined) return false
  using stack = new DisposableStack()
  const place = { host: '127.0.0.1', port: randomInt(FIRST_UNPRIVILEGED_PORT, 2 ** 16) }
  return [DEVICE.loopback, DEVICE.missing, DEVICE.any].every((device) => {
    const fd = libc.socket()
    if (fd >= 0) stack.defer(() => closeSync(fd))
    return (
      libc.set(fd, SO.reusePort, device !== DEVICE.loopback) && libc.set(fd, SO.device, device) && libc.bind(fd, place)
    )
  })
}

/**
 * Binds a socket to an inherited descriptor. systemd and libuv set SO_REUSEADDR on that, which lets any user bind the same port and receive
 * the datagrams. Returns whether the flag is cleared.
 */
export async function adoptUdp(socket: UdpSocket, fd: number): Promise<boolean> {
  socket.bind({ fd, exclusive: true })
  return libc?.set(fd, SO.reuseAddress, false) === true
}

/**
 * Holds a UDP server's port at all other addresses until disposed. The guard is never read, so it serves nobody. It cannot be limited to the
 * loopback device, since a socket on another one can still send there. `isShared` says whether another socket got to the port first.
 */
export async function guardUdpPort(server: UdpSocket, inherited?: number): Promise<Disposable & { isShared: boolean }> {
  const stack = new DisposableStack()
  const { address: host, port } = server.address()
  const isExposed = isIPv4(host) && host !== '0.0.0.0' && port >= FIRST_UNPRIVILEGED_PORT
  if (libc === undefined || !isExposed) return Object.assign(stack, { isShared: false })
  const own = inherited ?? udpDescriptorOf(server)
  const guard = libc.socket(SOCK.datagram)
  if (guard >= 0) stack.defer(() => closeSync(guard))
  // SO_REUSEPORT admits no other user meanwhile, but systemd's socket is root's.
  const option = inherited === undefined ? SO.reusePort : SO.reuseAddress
  const share = (isOn: boolean) => libc.set(own, option, isOn) && libc.set(guard, option, isOn)
  const isBound = share(true) && libc.bind(guard, { host: '0.0.0.0', port })
  share(false)
  return Object.assign(stack, { isShared: !isBound || sharingUdpPort(port).length > 2 })
}

/** The calls for IPv4 sockets, with booleans for results. */
function withDefaults({ errorCode, socket, setsockopt, listen, bind }: Libc) {
  return {
    error: errorCode,
    socket: (type = SOCK.stream) => socket(AF.inet, type | SOCK.nonBlocking | SOCK.closeOnExec, 0),
    set: (fd: number, name: number, value: boolean | number) =>
      setsockopt(fd, SOL_SOCKET, name, Int32Array.of(+value)) === 0,
    listen: (fd: number) => listen(fd, BACKLOG) === 0,
    bind: (fd: number, { host, port }: Place) => bind(fd, inetAddress(host, port)) === 0,
  }
}
