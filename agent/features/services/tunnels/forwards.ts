/**
 * Forwards a local port to a service, from start() until disposed. It binds to loopback by default, because anyone who can connect to the port uses
 * the service with this node's identity.
 */

import { createSocket, type Socket as DatagramSocket } from 'node:dgram'
import { once } from 'node:events'
import { isIPv6, type Server, type Socket } from 'node:net'
import type { Duplex } from 'node:stream'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { pinnedHost } from '../../../base/loopback-names.ts'
import { SHARED_SERVICE } from '../../../base/reserved-names.ts'
import { sendTo } from '../../../base/udp.ts'
import { waitWhile } from '../../../engine/networks/catching-up.ts'
import { reset, splice } from '../../../engine/tunnels/splice.ts'
import { holderOf, type Protocol } from '../../../linux/sockets/bound-sockets.ts'
import { hasIpv6Loopback, isOnIpv6Too } from '../../../linux/sockets/ipv6-loopback.ts'
import { showHttp } from '../../../tools/config/values.ts'
import { ConnectionLimit } from '../../../tools/http/connection-limit.ts'
import { type Listener, listen } from '../../../tools/http/listener.ts'
import { readChecked } from '../browser/checked-reader.ts'
import { answerOf } from '../browser/web-pages.ts'
import { type Place, reaches } from '../offers/own-ports.ts'
import type { ForwardEvent } from '../schemas.ts'
import type { Proto, ServiceNames } from '../services.ts'
import { DatagramFlows, expectClient, noteListener } from './datagram-flows.ts'
import type { Target, TunnelDialer } from './dialer.ts'
import type { ForwardedPorts } from './forwarded-ports.ts'

/** Deadline for opening a tunnel. Clients typically time out after about a minute. */
const OPEN_MS_MAX = 30_000
/** Per forward. Each connection costs two file descriptors, one at each end. */
const CONNECTIONS_MAX = 4_096
/** Reports of a forward's refused connections are throttled to a readable rate. */
const REPORT_MS_MIN = 1_000

/** A browser has sent its request, and read the answer, by then. */
const ANSWER_MS_MAX = 2_000

/** Loopback outside 127.0.0.0/16, where other services have their addresses. */
const OTHERS_LOOPBACK = /^(::ffff:)?127\.(?!0\.)/

export type ForwardOptions = {
  /** `web`, `web.home`, `web.nas.home.internal`. */
  name: string
  host: string
  /** 0 picks a free port. */
  port: number
  /** By default that of the service, or TCP if it is not known yet. */
  proto?: Proto
  /** All connections go to the same instance for as long as it is available. */
  isSticky: boolean
  /** Additional host names that web clients may use, such as those of a reverse proxy. */
  webHosts: readonly string[]
  /** Browsers must use the forward's own name (`forwardedName`). */
  isIsolated?: boolean
  /** The only network whose pages may share the origins and cookies of `localhost`, unless `webHosts` says how the forward is used. */
  defaultNetwork: () => string | undefined
  forwarded: ForwardedPorts
  /** This node's peer id. */
  self: string
  /** Asked for `name` at each connection. It must never answer with another network than before. */
  services: Pick<ServiceNames, 'resolve'>
  dialer: Pick<TunnelDialer, 'openDatagrams'> & { open(...args: Parameters<TunnelDialer['open']>): Promise<Duplex> }
  /** While this holds, connections wait for a service that is not known yet. */
  isStarting?: () => boolean
  /** The server for an address that systemd holds, if any: see system/systemd/held-sockets.ts. */
  borrow?: (place: Place) => Server | undefined
  /** Receives the error when a connection cannot be forwarded. */
  onRefused: (error: Error) => void
  log: Log
}

export class Forward implements AsyncDisposable {
  /** Kept here, so that no forward can listen without counting as a port of the agent (own-ports.ts). */
  static readonly #listening = new Map<Forward, Place[]>()
  readonly #options: ForwardOptions
  readonly #stopping = new AbortController()
  readonly #connections = new ConnectionLimit(CONNECTIONS_MAX)
  readonly #flows: DatagramFlows
  #rival: string | undefined
  /** Whether names below `localhost` lead here. */
  #hasOwnName = false
  #bound: Place = { host: '', port: 0 }
  #listener: Listener | undefined
  #datagrams: DatagramSocket | undefined
  #ipv6Datagrams: DatagramSocket | undefined

  private constructor(options: ForwardOptions) {
    this.#options = options
    this.#flows = new DatagramFlows((error) => this.#report(error))
  }

  /** @throws {AgentError} `taken`, `usage` or `not-allowed` if the port cannot be bound */
  static async start(options: ForwardOptions): Promise<Forward> {
    const forward = new Forward(options)
    const proto = options.proto ?? options.services.resolve(options.name)?.instances[0]?.proto ?? 'tcp'
    try {
      await (proto === 'udp' ? forward.#listenDatagrams() : forward.#listen())
    } catch (error) {
      throw listenError(error, proto === 'udp' ? 'udp' : 'tcp', options)
    }
    const { address } = forward
    const hasIpv6 = forward.#listener?.hasIpv6 ?? forward.#ipv6Datagrams !== undefined
    Forward.#listening.set(forward, hasIpv6 ? [address, { ...address, host: '::1' }] : [address])
    const { rival } = forward
    forward.#hasOwnName = rival === undefined && isOnIpv6Too(address.host)
    if (!options.isIsolated || rival === undefined) return forward
    await forward[Symbol.asyncDispose]()
    throw new AgentError('taken', `[::1]:${address.port}, where browsers would go, is in use by ${rival}`, {
      next: 'Try again.',
    })
  }

  /** Whether a connection to the place would reach a forward of this process. */
  static listensAt(place: Place): boolean {
    return Forward.#listening.values().some((all) => all.some((bound) => reaches(place, bound)))
  }

  get address(): { host: string; port: number; proto: 'tcp' | 'udp' } {
    return { ...this.#bound, proto: this.#datagrams === undefined ? 'tcp' : 'udp' }
  }

  /** Whether systemd holds its address. */
  get isHeld(): boolean {
    return this.#listener?.isBorrowed ?? false
  }

  /** Who can get the connections to `localhost` in its place: `a program of user alice`. */
  get rival(): string | undefined {
    const { host, port, proto } = this.address
    const ipv6 = { host: '::1', port }
    const isTaken = isOnIpv6Too(host) && !Forward.listensAt(ipv6) && hasIpv6Loopback()
    if (!isTaken) return undefined
    // Once, since every request for metrics asks.
    this.#rival ??= holderOf(proto, ipv6)
    return this.#rival
  }

  /** Stops listening and closes all connections. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the forward was closed'))
    this.#flows[Symbol.dispose]()
    for (const socket of this.#connections) socket.destroy()
    const closed = [this.#datagrams, this.#ipv6Datagrams].map((socket) => socket?.[Symbol.asyncDispose]())
    Forward.#listening.delete(this)
    await Promise.all([this.#listener?.close(), ...closed])
  }

  async #listen(): Promise<void> {
    const { host, port, borrow, log } = this.#options
    this.#listener = await listen({
      address: { host: pinnedHost(host), port },
      ownership: 'plain',
      isOnIpv6Too: true,
      borrow,
      callers: 'users-or-gone',
      connections: this.#connections,
      serve: (socket) => this.#carry(socket),
      refuse: (socket, error) => this.#refuse(socket, error),
      onError: (error) => this.#report(error),
      log,
    })
    this.#bound = this.#listener.address
  }

  async #listenDatagrams(): Promise<void> {
    const { host, port } = this.#options
    this.#datagrams = await this.#bindDatagrams(host, port)
    const bound = this.#datagrams.address()
    this.#bound = { host: bound.address, port: bound.port }
    // Without IPv6 nobody can have that port, and `rival` reports any other failure.
    if (isOnIpv6Too(this.address.host))
      this.#ipv6Datagrams = await this.#bindDatagrams('::1', this.address.port).catch(() => undefined)
  }

  async #bindDatagrams(host: string, port: number): Promise<DatagramSocket> {
    const socket = createSocket(isIPv6(host) ? 'udp6' : 'udp4')
    socket.on('message', (bytes, from) => {
      const open = (signal: AbortSignal) => {
        expectClient(from)
        return this.#options.dialer.openDatagrams(this.#target(), signal)
      }
      this.#flows.send(`${from.address} ${from.port}`, bytes, open, (reply) => sendTo(socket, reply, from))
    })
    try {
      await once(socket.bind(port, host), 'listening')
    } catch (error) {
      socket.close()
      throw error
    }
    noteListener(socket)
    return socket.on('error', (error) => this.#report(error))
  }

  async #carry(socket: Socket): Promise<void> {
    const { services, forwarded, webHosts, name, log } = this.#options
    this.#connections.use(socket, socket)
    const gone = new AbortController()
    socket.once('close', () => gone.abort(new AgentError('cancelled', 'the client disconnected')))
    const signal = withTimeout(OPEN_MS_MAX, this.#stopping.signal, gone.signal)
    // A page at such an address would pass for one of this forward's own site.
    if (['0.0.0.0', '::'].includes(this.address.host) && OTHERS_LOOPBACK.test(socket.localAddress ?? ''))
      throw new AgentError('not-allowed', `${socket.localAddress} is for service names and apps: use 127.0.0.1`)
    await waitWhile(() => this.#options.isStarting?.() && services.resolve(name) === undefined, signal)
    const target = this.#target()
    const tunnel = await this.#options.dialer.open(target, signal)
    const onRefused = (reason: string) => {
      log.info({ name, reason }, 'web_request.refused')
      this.#options.onRefused(new Error(reason))
    }
    const forward = { port: this.address.port, isIsolated: this.#isolates(socket, target) }
    forwarded.note(forward.port, target.network, socket.localAddress ?? '')
    const site = { target, services, forwarded, allowed: webHosts, forward, onRefused }
    await splice(socket, tunnel, readChecked(socket, site, forward.port))
  }

  #refuse(socket: Socket, error: unknown): void {
    if (socket.destroyed) return
    this.#report(error)
    const isDashboard = this.#options.name.split('.')[0] === SHARED_SERVICE
    if (isDashboard && error instanceof AgentError && error.code === 'not-found') answerUnshared(socket)
    else reset(socket)
  }

  #isolates({ localAddress = '' }: Socket, { network }: Target): boolean {
    const { isIsolated = false, webHosts, defaultNetwork } = this.#options
    const isByLocalhost = this.#hasOwnName && ['127.0.0.1', '::1'].includes(localAddress)
    return isIsolated || (isByLocalhost && webHosts.length === 0 && network !== defaultNetwork())
  }

  /** @throws {AgentError} `not-found`, `usage` */
  #target(): Target {
    const { services, name, isSticky, self } = this.#options
    const found = services.resolve(name)
    if (found === undefined) {
      throw new AgentError('not-found', `no member currently offers ${name}`, {
        next: '`agent service ls` shows the available services.',
      })
    }
    const { network, service, node } = found
    return { network, service, ...(node !== undefined && { node }), ...(isSticky && { sticky: self }) }
  }

  #report(error: unknown): void {
    const failure = error instanceof Error ? error : new Error(String(error))
    this.#options.log.debug({ name: this.#options.name, reason: reasonOf(error) }, 'forward.refused')
    this.#options.onRefused(failure)
  }
}

/** Runs a forward for a client of the API until the signal fires. If it asked for no port and the preferred one is taken, any free one will do. */
export async function forwardUntil(
  start: (options: Pick<ForwardOptions, 'port' | 'onRefused'>) => Promise<Forward>,
  name: string,
  { asked, preferred }: { asked: number | undefined; preferred: number },
  emit: (event: ForwardEvent) => void,
  signal: AbortSignal,
): Promise<void> {
  let reportedMs = Number.NEGATIVE_INFINITY
  const onRefused = (error: Error) => {
    if (performance.now() - reportedMs < REPORT_MS_MIN) return
    reportedMs = performance.now()
    emit({ type: 'refused', message: error.message })
  }
  await using forward = await start({ port: asked ?? preferred, onRefused }).catch((error: unknown) => {
    if (asked !== undefined || !(error instanceof AgentError)) throw error
    return start({ port: 0, onRefused })
  })
  const { address, rival } = forward
  emit({ type: 'listening', name, ...address })
  if (rival !== undefined) onRefused(new Error(`localhost:${address.port} leads to ${rival}: use 127.0.0.1 instead`))
  if (!signal.aborted) await once(signal, 'abort')
}

/** The tablet on the wall would show a reset as a fault of its connection. */
function answerUnshared(socket: Socket): void {
  const text = 'This dashboard is no longer shared, or its machine is offline.'
  const { status, phrase, headers, body } = answerOf(502, 'Bad Gateway', text)
  const head = Object.entries(headers).map(([name, value]) => `${name}: ${String(value)}\r\n`)
  const timer = setTimeout(() => socket.destroy(), ANSWER_MS_MAX).unref()
  socket.once('close', () => clearTimeout(timer))
  socket.resume().end(`HTTP/1.1 ${status} ${phrase}\r\n${head.join('')}\r\n${body}`)
}

function listenError(error: unknown, protocol: Protocol, { host, port }: ForwardOptions): unknown {
  const { code } = error as NodeJS.ErrnoException
  const where = showHttp({ host, port })
  if (code === 'EADDRINUSE') {
    return new AgentError('taken', `${where} is in use by ${holderOf(protocol, { host, port })}`, {
      cause: error,
      next: 'Choose another port.',
    })
  }
  if (code === 'EACCES') {
    return new AgentError('not-allowed', `listening on ${where} needs privileges`, {
      cause: error,
      next: 'Choose a port above 1023.',
    })
  }
  if (code === 'EADDRNOTAVAIL' || code === 'ENOTFOUND') {
    return new AgentError('usage', `${host} is not an address of this machine`, {
      cause: error,
      next: 'Omit the address to use 127.0.0.1.',
    })
  }
  return error
}
