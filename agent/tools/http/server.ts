/**
 * The loopback HTTP server on which features register their routes. Connections that start with the HTTP/2 preface go to a separate handler, which
 * web pages cannot reach because browsers speak HTTP/2 only over TLS.
 *
 * Any local program but Podman may use the server. No web page may, with any method. Browsers send a page's GET or simple POST to loopback without a
 * preflight, and the request alone can cost disk space and bandwidth or reveal what is stored. `webPageFault` enforces this for all routes.
 */

import type { IncomingHttpHeaders, Server } from 'node:http'
import type { Socket } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import fastify, { type FastifyInstance, type FastifyReply } from 'fastify'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import type { HttpAddress } from '../../base/loopback-names.ts'
import { allowHalfClose } from '../../base/node-internals.ts'
import { checkedTarget } from '../../base/parse-url.ts'
import { printable } from '../../base/printable.ts'
import { listenError } from '../../linux/sockets/bound-sockets.ts'
import { showHttp } from '../config/values.ts'
import { containerFault } from './caller.ts'
import { ConnectionLimit } from './connection-limit.ts'
import { handOverTo, peek } from './handover.ts'
import { type Listener, listen } from './listener.ts'
import { LOOP_ID } from './outbound.ts'
import { querystringParser } from './query.ts'
import { queueRequests } from './request-queue.ts'
import { SCHEMALESS } from './schemaless.ts'

/** Long enough for a file name. */
const PARAMETER_LENGTH_MAX = 300
/** A client on this machine sends its headers at once. */
const HEADERS_MS_MAX = 10_000
/** How often Node enforces that timeout. Its default would give a slow client another 30 seconds. */
const LATE_EVERY_MS = 2_000
/** Bounds file descriptors while leaving room for several clients with 25 connections each, as Nix opens. */
const CONNECTIONS_MAX = 256
/** Longer than the pauses within a client's batch of requests, so that it keeps its connections. */
const KEEP_ALIVE_MS = 30_000
/** RFC 9113, section 3.4. A browser request cannot match: a page may choose the method `PRI`, but not the rest. */
const HTTP2_PREFACE = 'PRI * HTTP/2.0'
/** At shutdown, how long a new connection has to send its request. Local clients send it immediately. */
const FIRST_BYTES_MS_MAX = 100
/** A client that closes its side is usually gone, but one such as `nc -N` still waits for a quick response. */
const HALF_CLOSED_MS_MAX = 250
/** Grace period for requests in flight at shutdown. systemd allows 5 s for the whole shutdown. */
const CLOSE_MS_MAX = 500
/** Shared, because creating an error with its stack trace takes as long as serving some responses. */
const GONE = new AgentError('cancelled', 'the client disconnected, or the response is complete')

declare module 'fastify' {
  interface FastifyContextConfig {
    /** The route calls `containerFault` itself, unless the request has a pass. */
    takesPasses?: boolean
  }
}

export type Http2Handler = (socket: Socket) => void

export class HttpServer implements AsyncDisposable {
  /** The base URL, such as `http://127.0.0.1:7478`. */
  readonly url: string
  readonly #app: FastifyInstance
  readonly #listener: Listener
  readonly #connections: ConnectionLimit
  /** Connections whose HTTP version is not known yet. */
  readonly #undecided: ReadonlySet<Socket>

  private constructor(app: FastifyInstance, listener: Listener, connections: ConnectionLimit, undecided: Set<Socket>) {
    this.#app = app
    this.#listener = listener
    this.#connections = connections
    this.#undecided = undecided
    this.url = `http://${showHttp(listener.address)}`
  }

  /**
   * Listens until disposed. `register` adds the routes. `http2` takes over HTTP/2 connections and must close them before the server is disposed.
   *
   * @throws {AgentError} `taken` when the port is in use.
   */
  static async start(
    address: HttpAddress,
    register: (app: FastifyInstance) => void,
    log: Log,
    http2?: Http2Handler,
  ): Promise<HttpServer> {
    const app = fastify({
      ...SCHEMALESS,
      rewriteUrl: checkedTarget,
      routerOptions: { maxParamLength: PARAMETER_LENGTH_MAX, querystringParser },
      keepAliveTimeout: KEEP_ALIVE_MS,
      forceCloseConnections: 'idle',
      // Plain text like all other errors here, instead of Fastify's JSON format.
      // This runs before the hooks, so it repeats nothing of the request.
      frameworkErrors: (_error, _request, reply) =>
        void (reply as unknown as FastifyReply).code(400).type('text/plain').send('the URL is not valid\n'),
      http: { headersTimeout: HEADERS_MS_MAX, connectionsCheckingInterval: LATE_EVERY_MS },
    })
    app.addHook('onRequest', async ({ headers, socket, routeOptions }, reply) => {
      // A browser must never run untrusted content as a page of this origin.
      reply.header('content-security-policy', 'sandbox').header('x-content-type-options', 'nosniff')
      const reason = routeOptions.config.takesPasses ? undefined : await containerFault(socket)
      const fault = reason === undefined ? (loopFault(headers) ?? webPageFault(headers)) : { status: 403, reason }
      if (fault !== undefined) await reply.code(fault.status).type('text/plain').send(`${fault.reason}\n`)
    })
    app.setErrorHandler(async (error, request, reply) => {
      const status = (error as { statusCode?: number }).statusCode ?? 500
      if (status >= 500) log.error({ err: error, method: request.method, url: request.url }, 'http.failed')
      await reply
        .code(status)
        .type('text/plain')
        .send(`${printable(reasonOf(error))}\n`)
    })
    // A parsed body can take fifty times its size, and Fastify would parse one even for a URL that has no route.
    app.removeAllContentTypeParsers()
    register(app)
    const connections = new ConnectionLimit(CONNECTIONS_MAX)
    app.server.on('request', ({ socket }, response) => connections.use(socket, response))
    queueRequests(app.server)
    await app.ready()
    const undecided = new Set<Socket>()
    try {
      const listener = await listen({
        address,
        ownership: 'guarded',
        isOnIpv6Too: true,
        refusesTwins: true,
        // Podman may come with a pass, so each request is checked instead.
        callers: 'anyone',
        connections,
        serve: dispatcherFor(app.server, http2, undecided),
        onError: (error) => log.warn({ reason: error.message }, 'http.accept_failed'),
        log,
      })
      return new HttpServer(app, listener, connections, undecided)
    } catch (cause) {
      app.server.close()
      await app.close()
      throw listenError({ what: 'the HTTP server', flag: '--http', ...address }, cause)
    }
  }

  /**
   * Stops listening, but still serves clients that have just connected. Responses in flight get CLOSE_MS_MAX to finish. If systemd holds the port,
   * later clients wait for the next agent process.
   */
  async [Symbol.asyncDispose](): Promise<void> {
    const closed = this.#listener.close()
    this.#app.server.closeIdleConnections()
    if (this.#undecided.size > 0) await delay(FIRST_BYTES_MS_MAX)
    using _late = setTimeout(() => {
      for (const socket of this.#connections) socket.destroy()
    }, CLOSE_MS_MAX)
    for (const socket of this.#undecided) socket.destroy()
    this.#app.server.close()
    await Promise.all([this.#app.close(), closed])
  }
}

/** Returns the function that passes a connection on by its HTTP version. Until that is known, it is in `undecided`. */
function dispatcherFor(server: Server, http2: Http2Handler | undefined, undecided: Set<Socket>) {
  const startOf = (bytes: Buffer) => bytes.toString('latin1', 0, HTTP2_PREFACE.length)
  const isDecisive = (bytes: Buffer) =>
    bytes.length >= HTTP2_PREFACE.length || !HTTP2_PREFACE.startsWith(startOf(bytes))
  const http1 = handOverTo(server)
  allowHalfClose(server)
  return async (socket: Socket): Promise<void> => {
    undecided.add(socket)
    const bytes = await peek(socket, isDecisive, HEADERS_MS_MAX)
    undecided.delete(socket)
    if (bytes === undefined) return
    if (http2 === undefined || startOf(bytes) !== HTTP2_PREFACE) {
      socket.once('end', () =>
        setTimeout(() => socket.end(), socket.bytesWritten === 0 ? HALF_CLOSED_MS_MAX : 0).unref(),
      )
      http1(socket)
    } else if ((await containerFault(socket)) !== undefined || socket.destroyed) socket.destroy()
    else http2(socket)
  }
}

/** Refuses requests that the agent itself sent. */
function loopFault({ 'cdn-loop': loop }: IncomingHttpHeaders) {
  if (loop !== LOOP_ID) return undefined
  return { status: 508, reason: 'An external server redirected a request from this agent back to the agent itself.' }
}

/**
 * Refuses requests from web pages. The Host header reveals a page that has pointed its own name at 127.0.0.1. Other requests from pages carry
 * Sec-Fetch-Site or, in browsers older than 2023, at least Origin for anything but a GET. The site `none` means that the user typed the address or
 * opened a link that redirected here, unless Sec-Purpose marks the request as a prefetch, which any page can ask for. In the mode `no-cors`, the site
 * proves nothing: Chromium says `none` for an address in a site's certificate, and Firefox `same-origin` for what a forged stylesheet loads.
 */
function webPageFault(headers: IncomingHttpHeaders) {
  // Only HTTP/1.0 may omit the host, as health checks do. Browsers never do.
  const { host = 'localhost', origin } = headers
  const site = headers['sec-fetch-site'] ?? (isBrowser(headers) ? 'unknown' : 'none')
  if (!isLoopback(host))
    return { status: 421, reason: 'This is an agent on loopback: use http://127.0.0.1 or http://localhost.' }
  const isDirect = (site === 'none' || site === 'same-origin') && headers['sec-fetch-mode'] !== 'no-cors'
  const isOwn = isDirect && (origin === undefined || origin === `http://${host}`)
  if (isOwn && headers['sec-purpose'] === undefined) return undefined
  return {
    status: 403,
    reason:
      'Web pages may not use the agent. To open this yourself, type its address at 127.0.0.1 into the address bar.',
  }
}

/** Old browsers send no Sec-Fetch-Site, but another site's page cannot change their User-Agent without a preflight. */
function isBrowser({ 'user-agent': agent = '' }: IncomingHttpHeaders): boolean {
  return agent.startsWith('Mozilla/') && agent.includes('Gecko')
}

/** Keeps browsers away from the routes under `prefix`. Use it where a GET can trigger a download from elsewhere. */
export function refuseBrowsers(app: FastifyInstance, prefix: string): void {
  app.addHook('onRequest', async ({ headers, routeOptions }, reply) => {
    if (
      (headers['sec-fetch-site'] !== undefined || headers['sec-fetch-mode'] === 'navigate') &&
      routeOptions.url?.startsWith(prefix)
    )
      await reply.code(403).type('text/plain').send('This is for programs, not for browsers: use curl.\n')
  })
}

/** Fires when the response is complete or the client disconnects, even if it already has. */
export function hangUpOf({ raw }: FastifyReply): AbortSignal {
  const hangUp = new AbortController()
  if (raw.destroyed) hangUp.abort(GONE)
  else raw.once('close', () => hangUp.abort(GONE))
  return hangUp.signal
}

/** Takes a Host header, with or without a port. Browsers resolve only these names themselves: anyone on the LAN can forge DNS for others. */
function isLoopback(host: string): boolean {
  const name = host.replace(/:\d+$/, '').toLowerCase()
  return name === '[::1]' || /(^|\.)localhost$/.test(name) || /^127\.\d{1,3}\.\d{1,3}\.\d{1,3}$/.test(name)
}
