/**
 * The loopback proxy: SOCKS 5 and HTTP on one port, distinguished by the first byte. It only reaches services in this node's networks: see
 * destination.ts.
 */

import type { Socket as UdpSocket } from 'node:dgram'
import { once } from 'node:events'
import type { Server, Socket } from 'node:net'
import type { Log } from '../../../base/log.ts'
import { endWith, reset } from '../../../engine/tunnels/splice.ts'
import { listenError } from '../../../linux/sockets/bound-sockets.ts'
import { guardPort } from '../../../linux/sockets/exclusive-ports.ts'
import { listenOnIpv6Too } from '../../../linux/sockets/ipv6-loopback.ts'
import type { HttpAddress } from '../../../tools/config/values.ts'
import { containerFault } from '../../../tools/http/caller.ts'
import { ConnectionLimit } from '../../../tools/http/connection-limit.ts'
import { readInTurns } from '../../../tools/http/user-turns.ts'
import type { TunnelDialer } from '../tunnels/dialer.ts'
import type { Destinations } from './destination.ts'
import { httpProxy } from './http-proxy.ts'
import { SOCKS_VERSION } from './socks-messages.ts'
import { HANDSHAKE_MS_MAX, serveSocks } from './socks-session.ts'

/** A browser opens about 30, a load test a few hundred. Each costs at most two file descriptors. */
const CONNECTIONS_MAX = 1_024
const SOCKS_4 = 4
/** SOCKS 4: rejected or failed. */
const SOCKS_4_REJECTED = Uint8Array.of(0, 0x5b, 0, 0, 0, 0, 0, 0)

type Init = { destinations: Destinations; dialer: TunnelDialer; handshakeMs?: number; log: Log }
/** The connection handler for each protocol. */
type Handlers = { http: (socket: Socket) => void; socks: (socket: Socket) => void }

export class ServiceProxy implements AsyncDisposable {
  /** `127.0.0.1:7479`. */
  readonly address: string
  readonly #servers: readonly Server[]
  readonly #stop: AbortController
  readonly #connections: ConnectionLimit
  readonly #associations: ReadonlySet<UdpSocket>

  private constructor(
    address: string,
    servers: readonly Server[],
    stop: AbortController,
    connections: ConnectionLimit,
    associations: ReadonlySet<UdpSocket>,
  ) {
    this.address = address
    this.#servers = servers
    this.#stop = stop
    this.#connections = connections
    this.#associations = associations
  }

  /**
   * Listens until disposed.
   *
   * @throws {AgentError} `taken` when the port is in use.
   */
  static async start({ host, port, fds }: HttpAddress, init: Init): Promise<ServiceProxy> {
    const stop = new AbortController()
    const connections = new ConnectionLimit(CONNECTIONS_MAX)
    const associations = new Set<UdpSocket>()
    const { handshakeMs = HANDSHAKE_MS_MAX } = init
    const server = httpProxy({ ...init, handshakeMs }, stop.signal)
    const listeners = server.listeners('connection') as ((socket: Socket) => void)[]
    server.removeAllListeners('connection')
    const handlers: Handlers = {
      http: (socket) => {
        connections.use(socket, socket)
        for (const listener of listeners) listener.call(server, socket)
      },
      socks: (socket) => {
        connections.use(socket, socket)
        const gone = new AbortController()
        socket.once('close', () => gone.abort())
        void serveSocks(socket, { ...init, handshakeMs, associations }, AbortSignal.any([gone.signal, stop.signal]))
      },
    }
    server.on('connection', (socket: Socket) => {
      connections.add(socket, socket)
      readInTurns(socket)
      void serve(socket, handlers, handshakeMs)
    })
    try {
      await once(server.listen({ host, port, fd: fds?.tcp, exclusive: true }), 'listening')
    } catch (cause) {
      throw listenError({ what: 'the proxy', flag: '--proxy', host, port }, cause)
    }
    server.on('error', (error) => init.log.warn({ reason: error.message }, 'proxy.accept_failed'))
    const bound = server.address() as { address: string; port: number }
    const shown = bound.address.includes(':') ? `[${bound.address}]` : bound.address
    const guard = await guardPort(server, fds, init.log)
    stop.signal.addEventListener('abort', () => guard[Symbol.dispose]())
    const ipv6 = await listenOnIpv6Too(server, { fd: fds?.ipv6 }, init.log)
    return new ServiceProxy(`${shown}:${bound.port}`, ipv6 ? [server, ipv6] : [server], stop, connections, associations)
  }

  /** Where SOCKS clients send their datagrams. */
  get udpPlaces(): { host: string; port: number }[] {
    return [...this.#associations].map((udp) => udp.address()).map(({ address, port }) => ({ host: address, port }))
  }

  /** Stops listening and resets all connections. */
  async [Symbol.asyncDispose](): Promise<void> {
    const closed = Promise.all(this.#servers.map((server) => new Promise((resolve) => server.close(resolve))))
    this.#stop.abort()
    for (const socket of this.#connections) reset(socket)
    await closed
  }
}

/** Dispatches a connection by its first byte. */
async function serve(socket: Socket, handlers: Handlers, handshakeMs: number): Promise<void> {
  socket.on('error', () => undefined)
  if ((await containerFault(socket)) !== undefined || socket.destroyed) return void socket.destroy()
  const late = setTimeout(() => socket.destroy(), handshakeMs)
  socket.once('close', () => clearTimeout(late))
  const first = await firstByte(socket)
  clearTimeout(late)
  if (first === undefined) return void socket.destroy()
  if (first === SOCKS_4) return endWith(socket, SOCKS_4_REJECTED)
  if (first === SOCKS_VERSION) handlers.socks(socket)
  else handlers.http(socket)
}

/** Peeks without consuming. */
function firstByte(socket: Socket): Promise<number | undefined> {
  return new Promise((resolve) => {
    const done = (byte: number | undefined) => {
      socket.off('readable', look)
      socket.off('end', ended)
      socket.off('close', ended)
      resolve(byte)
    }
    const ended = () => done(undefined)
    const look = () => {
      const chunk = socket.read() as Buffer | null
      if (chunk === null) return
      socket.unshift(chunk)
      done(chunk[0])
    }
    socket.on('readable', look)
    socket.once('end', ended)
    socket.once('close', ended)
  })
}
