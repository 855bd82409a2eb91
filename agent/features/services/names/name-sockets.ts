/**
 * The TCP and UDP sockets of names: binds them, and carries what arrives into tunnels. name-listeners.ts decides which
 * sockets exist.
 *
 * Any local program but Podman may connect, as with the agent's other entry points: grants apply to nodes, not users.
 */
import { createSocket, type Socket as UdpSocket } from 'node:dgram'
import { once } from 'node:events'
import type { Socket } from 'node:net'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { sendTo } from '../../../base/udp.ts'
import { endWith, reset, splice } from '../../../engine/tunnels/splice.ts'
import type { LowPort } from '../../../system/helpers/low-ports.ts'
import { ConnectionLimit } from '../../../tools/http/connection-limit.ts'
import { listen } from '../../../tools/http/listener.ts'
import { readChecked } from '../browser/checked-reader.ts'
import type { ServiceNames } from '../services.ts'
import { DatagramFlows, expectClient, noteListener } from '../tunnels/datagram-flows.ts'
import type { Target, TunnelDialer } from '../tunnels/dialer.ts'
import { type Destinations, siteOf } from './destination.ts'

export const HTTP_PORT = 80
/** Across all names. */
const CONNECTIONS_MAX = 2_048
/** Deadline for opening a tunnel, across all instances tried. */
const DIAL_MS_MAX = 30_000
/** How long the helper for low ports is left alone after it timed out, since all names wait for it. */
const HELPER_REST_MS = 60_000

export type Listener = AsyncDisposable & { readonly port: number; readonly isUdp: boolean }

/** A name as one of its sockets sees it. */
export type ServedName = {
  name: string
  address: string
  target: Target
  /** Called for each connection and datagram. False if the socket only refuses. */
  admits: () => boolean
  countConnections: (change: 1 | -1) => void
  isWeb: () => boolean
}

export type NameSocketsInit = {
  services: ServiceNames
  forwarded: Destinations['forwarded']
  webHosts: () => readonly string[]
  dialer: TunnelDialer
  /** Returns the descriptor of a TCP socket that this process may not bind itself, or undefined if nobody can. */
  bindLowPort: (wanted: LowPort) => Promise<number | undefined>
  log: Log
}

export class NameSockets implements Disposable {
  readonly #init: NameSocketsInit
  readonly #now: () => number
  readonly #stopping = new AbortController()
  readonly #connections = new ConnectionLimit(CONNECTIONS_MAX)
  #helperTimeout: { error: unknown; atMs: number } | undefined

  constructor(init: NameSocketsInit, now: () => number) {
    this.#init = init
    this.#now = now
  }

  async listenTcp(served: ServedName, port: number): Promise<Listener> {
    const { log } = this.#init
    const { address: host, name } = served
    const listener = await this.#bind({ address: host, port }, (fd) =>
      listen({
        address: { host, port, ...(fd !== undefined && { fds: { tcp: fd } }) },
        ownership: 'exclusive',
        callers: 'users-or-gone',
        connections: this.#connections,
        serve: (socket) => (served.admits() ? this.#carry(served, socket, port) : reset(socket)),
        refuse: (socket, error) => this.#refuse(served, socket, error),
        onError: (error) => log.warn({ name, reason: error.message }, 'names.accept_failed'),
        log,
      }),
    )
    // Existing connections stay open.
    return { port, isUdp: false, [Symbol.asyncDispose]: async () => void listener.close() }
  }

  async listenUdp(served: ServedName, port: number): Promise<Listener> {
    const { log, dialer } = this.#init
    const { address } = served
    const socket = await bindUdp(address, port)
    noteListener(socket)
    const flows = new DatagramFlows((error) => log.info({ name: served.name, reason: error.message }, 'names.refused'))
    socket.on('message', (bytes, from) => {
      if (!served.admits()) return
      const open = (signal: AbortSignal) => {
        expectClient(from)
        return dialer.openDatagrams(served.target, signal)
      }
      flows.send(`${from.address} ${from.port}`, bytes, open, (reply) => sendTo(socket, reply, from))
    })
    socket.on('error', (error) => log.warn({ name: served.name, reason: error.message }, 'names.accept_failed'))
    const close = async () => {
      flows[Symbol.dispose]()
      socket.close()
    }
    return { port, isUdp: true, [Symbol.asyncDispose]: close }
  }

  /** Cuts all connections and dials. The callers close their listeners. */
  [Symbol.dispose](): void {
    this.#stopping.abort()
    for (const socket of this.#connections) reset(socket)
  }

  /** Calls `bind`, and once more with a descriptor if the port needs a privilege. */
  async #bind<T>(wanted: LowPort, bind: (fd?: number) => Promise<T>): Promise<T> {
    try {
      return await bind()
    } catch (error) {
      const isLow = (error as NodeJS.ErrnoException).code === 'EACCES'
      const fd = isLow ? await this.#askHelper(wanted) : undefined
      if (fd === undefined) throw error
      return await bind(fd)
    }
  }

  async #askHelper(wanted: LowPort): Promise<number | undefined> {
    const last = this.#helperTimeout
    if (last && Math.abs(this.#now() - last.atMs) < HELPER_REST_MS) throw last.error
    try {
      return await this.#init.bindLowPort(wanted)
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === 'ETIMEDOUT') this.#helperTimeout = { error, atMs: this.#now() }
      throw error
    }
  }

  async #carry(served: ServedName, socket: Socket, port: number): Promise<void> {
    const { log, dialer } = this.#init
    this.#connections.use(socket, socket)
    served.countConnections(1)
    const gone = new AbortController()
    socket.once('close', () => {
      served.countConnections(-1)
      gone.abort()
    })
    const tunnel = await dialer.open(served.target, withTimeout(DIAL_MS_MAX, gone.signal, this.#stopping.signal))
    await splice(socket, tunnel, readChecked(socket, siteOf(served.target, this.#init, log), port))
  }

  #refuse({ name, isWeb }: ServedName, socket: Socket, error: unknown): void {
    if (socket.destroyed) return
    this.#init.log.info({ name, reason: reasonOf(error) }, 'names.refused')
    if (socket.localPort === HTTP_PORT && isWeb()) sendErrorPage(socket, error)
    else reset(socket)
  }
}

async function bindUdp(address: string, port: number): Promise<UdpSocket> {
  const socket = createSocket('udp4')
  try {
    await once(socket.bind({ address, port, exclusive: true }), 'listening')
    return socket
  } catch (error) {
    socket.close()
    throw error
  }
}

/** The page names nothing, because the request's Host has not been checked. */
function sendErrorPage(socket: Socket, error: unknown): void {
  const [status, why] =
    error instanceof AgentError && error.code === 'not-allowed'
      ? ['403 Forbidden', 'This machine is not allowed to use this service.']
      : ['502 Bad Gateway', 'This service is not responding.']
  const text = `${why} To see why, run "agent trace" with its name.\n`
  const fields = ['Content-Type: text/plain', `Content-Length: ${text.length}`, 'Connection: close']
  endWith(socket, `HTTP/1.1 ${status}\r\n${fields.join('\r\n')}\r\n\r\n${text}`)
}
