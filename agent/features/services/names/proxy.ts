/**
 * The loopback proxy: SOCKS 5 and HTTP on one port, distinguished by the first byte. It only reaches services in this node's networks: see
 * destination.ts.
 */

import type { Socket as UdpSocket } from 'node:dgram'
import type { Socket } from 'node:net'
import type { Log } from '../../../base/log.ts'
import type { HttpAddress } from '../../../base/loopback-names.ts'
import { endWith, reset } from '../../../engine/tunnels/splice.ts'
import { listenError } from '../../../linux/sockets/bound-sockets.ts'
import { showHttp } from '../../../tools/config/values.ts'
import { ConnectionLimit } from '../../../tools/http/connection-limit.ts'
import { handOverTo, peek } from '../../../tools/http/handover.ts'
import { type Listener, listen } from '../../../tools/http/listener.ts'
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

export class ServiceProxy implements AsyncDisposable {
  /** `127.0.0.1:7479`. */
  readonly address: string
  readonly #listener: Listener
  readonly #stop: AbortController
  readonly #connections: ConnectionLimit
  readonly #associations: ReadonlySet<UdpSocket>

  private constructor(
    listener: Listener,
    stop: AbortController,
    connections: ConnectionLimit,
    associations: ReadonlySet<UdpSocket>,
  ) {
    this.address = showHttp(listener.address)
    this.#listener = listener
    this.#stop = stop
    this.#connections = connections
    this.#associations = associations
  }

  /**
   * Listens until disposed.
   *
   * @throws {AgentError} `taken` when the port is in use.
   */
  static async start(address: HttpAddress, init: Init): Promise<ServiceProxy> {
    const stop = new AbortController()
    const connections = new ConnectionLimit(CONNECTIONS_MAX)
    const associations = new Set<UdpSocket>()
    const { handshakeMs = HANDSHAKE_MS_MAX, log } = init
    const server = httpProxy({ ...init, handshakeMs }, stop.signal)
    const serveHttp = handOverTo(server)
    stop.signal.addEventListener('abort', () => server.close())
    const serve = async (socket: Socket) => {
      const [first] = (await peek(socket, () => true, handshakeMs)) ?? []
      if (first === undefined) return
      if (first === SOCKS_4) return endWith(socket, SOCKS_4_REJECTED)
      connections.use(socket, socket)
      if (first !== SOCKS_VERSION) return serveHttp(socket)
      const gone = new AbortController()
      socket.once('close', () => gone.abort())
      await serveSocks(socket, { ...init, handshakeMs, associations }, AbortSignal.any([gone.signal, stop.signal]))
    }
    try {
      const listener = await listen({
        address,
        ownership: 'guarded',
        isOnIpv6Too: true,
        callers: 'users',
        connections,
        serve,
        onError: (error) => log.warn({ reason: error.message }, 'proxy.accept_failed'),
        log,
      })
      return new ServiceProxy(listener, stop, connections, associations)
    } catch (cause) {
      stop.abort()
      throw listenError({ what: 'the proxy', flag: '--proxy', ...address }, cause)
    }
  }

  /** Where SOCKS clients send their datagrams. */
  get udpPlaces(): { host: string; port: number }[] {
    return [...this.#associations].map((udp) => udp.address()).map(({ address, port }) => ({ host: address, port }))
  }

  /** Stops listening and resets all connections. */
  async [Symbol.asyncDispose](): Promise<void> {
    const closed = this.#listener.close()
    this.#stop.abort()
    for (const socket of this.#connections) reset(socket)
    await closed
  }
}
