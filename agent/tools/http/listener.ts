/**
 * The TCP listener for every port at which the agent serves this machine's programs. Its policy says how the port is
 * kept from other users, who may connect, and how many connections there may be.
 *
 * Web pages are told from programs by their requests, so that check belongs to `serve`, which knows the protocol.
 */
import { once } from 'node:events'
import { type AddressInfo, createServer, type Server, type Socket } from 'node:net'
import { AgentError } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import type { HttpAddress } from '../../base/loopback-names.ts'
import { guardPort, listenExclusively } from '../../linux/sockets/exclusive-ports.ts'
import { isOnIpv6Too, listenOnIpv6Too } from '../../linux/sockets/ipv6-loopback.ts'
import { containerFault } from './caller.ts'
import type { ConnectionLimit } from './connection-limit.ts'
import { refuseTwins } from './twin-sockets.ts'

const SOCKET_OPTIONS = { allowHalfOpen: true, pauseOnConnect: true, noDelay: true }

type Place = { host: string; port: number }

export type ListenPolicy = {
  /** Port 0 picks a free port. Descriptors in `fds` are used instead of binding. */
  address: HttpAddress
  /**
   * How other users are kept from intercepting clients (exclusive-ports.ts).
   *
   * - `guarded`: a port on 127.0.0.1 is also held at all other addresses.
   * - `exclusive`: binding fails if another user has bound the same IPv4 address and port, even without listening.
   * - `plain`: an ordinary bind, which leaves the port free at other addresses.
   */
  ownership: 'guarded' | 'exclusive' | 'plain'
  /** A listener on 127.0.0.1 or 0.0.0.0 also takes its port on ::1, where most clients look for `localhost` first. */
  isOnIpv6Too?: boolean
  /** For a port at which callers have rights of their own: see twin-sockets.ts. */
  refusesTwins?: boolean
  /** Returns a server that already listens there, if there is one. That server is used, and stays open afterwards. */
  borrow?: ((place: Place) => Server | undefined) | undefined
  /**
   * Who may connect on loopback (`containerFault` in caller.ts).
   *
   * - `users`: local users, but not Podman's user or its containers.
   * - `users-or-gone`: also a client that has closed its socket, so that its user is unknown.
   * - `anyone`: no check. `serve` checks each request, or gives nothing away.
   */
  callers: 'users' | 'users-or-gone' | 'anyone'
  /** Several listeners may share one limit. */
  connections: ConnectionLimit
  /** Takes over an admitted connection, which is paused and allows half-closes. */
  serve: (socket: Socket) => void | Promise<void>
  /** Ends a connection whose caller was refused (`not-allowed`), or for which `serve` threw. By default, closes it. */
  refuse?: (socket: Socket, error: unknown) => void
  /** For a failure to accept, such as a lack of descriptors. The listener stays open. */
  onError: (error: Error) => void
  log: Log
}

export type Listener = {
  readonly address: Place
  /** Whether it also listens on ::1. */
  readonly hasIpv6: boolean
  readonly isBorrowed: boolean
  /** Stops listening at once, and leaves connections open. Resolves when those on its own servers have closed. */
  close(): Promise<void>
}

/** @throws errors with a `code`, as `Server.listen` does */
export async function listen(policy: ListenPolicy): Promise<Listener> {
  const { host, port, fds } = policy.address
  const { log } = policy
  using stack = new DisposableStack()
  const closing: Promise<unknown>[] = []
  const own = (server: Server) => stack.adopt(server, () => closing.push(new Promise((done) => server.close(done))))
  const onConnection = (socket: Socket) => void admit(socket, policy)
  const borrow = (place: Place) => {
    const server = policy.borrow?.(place)?.on('connection', onConnection)
    stack.defer(() => server?.off('connection', onConnection))
    return server
  }

  const borrowed = borrow({ host, port })
  const server = borrowed ?? own(createServer(SOCKET_OPTIONS, onConnection))
  if (borrowed === undefined) await bind(server, policy)
  const bound = server.address() as AddressInfo
  if (policy.ownership === 'guarded') stack.use(await guardPort(server, fds, log))
  let ipv6: Server | undefined
  if (policy.isOnIpv6Too && isOnIpv6Too(bound.address)) {
    ipv6 = borrow({ host: '::1', port })
    if (ipv6 === undefined) {
      ipv6 = await listenOnIpv6Too(server, { ...SOCKET_OPTIONS, fd: fds?.ipv6 }, log)
      if (ipv6 !== undefined) own(ipv6)
    }
  }

  const opened = stack.move()
  return {
    address: { host: bound.address, port: bound.port },
    hasIpv6: ipv6 !== undefined,
    isBorrowed: borrowed !== undefined,
    async close() {
      opened.dispose()
      await Promise.all(closing)
    },
  }
}

async function bind(server: Server, { address, ownership, refusesTwins, onError }: ListenPolicy): Promise<void> {
  const { host, port, fds } = address
  if (refusesTwins) await refuseTwins(server, port)
  const fd = fds?.tcp ?? (ownership === 'exclusive' ? await listenExclusively({ host, port }) : undefined)
  await once(server.listen({ host, port, fd, exclusive: true }), 'listening')
  server.on('error', onError)
}

async function admit(socket: Socket, { callers, connections, serve, refuse }: ListenPolicy): Promise<void> {
  // Whoever serves the connection learns of a failure from `close`.
  socket.on('error', () => undefined)
  connections.add(socket, socket)
  try {
    const mayHangUp = callers === 'users-or-gone'
    const fault = callers === 'anyone' ? undefined : await containerFault(socket, { mayHangUp })
    if (socket.destroyed) return
    if (fault !== undefined) throw new AgentError('not-allowed', fault)
    await serve(socket)
  } catch (error) {
    if (refuse === undefined) socket.destroy()
    else refuse(socket, error)
  }
}
