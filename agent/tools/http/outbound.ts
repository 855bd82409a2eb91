/**
 * The HTTP client for every external server: binary caches, registries and routers. Whatever a server does fails only its own request.
 *
 * It replaces `fetch`, which in Node 24 throws an uncatchable assertion when a server closes the connection while the reader is behind
 * (nodejs/undici#5360). Like `fetch`, it follows redirects, drops credentials when one leaves the origin, and decodes content encodings.
 *
 * A proxy (http/proxies.ts) resolves names itself. Behind one, only its own rules can keep a server from naming a host that leads to a local address.
 */

import { randomUUID } from 'node:crypto'
import type { Agent, ClientRequest, IncomingHttpHeaders, IncomingMessage } from 'node:http'
import { type Socket, SocketAddress } from 'node:net'
import { onAbort } from '../../base/abort.ts'
import { mergeIn } from '../../base/chunks.ts'
import { isMetadata } from '../../base/cloud-metadata.ts'
import { decompressed } from '../../base/compression.ts'
import { addressesOf, type DialOptions, dialBy, LookupQueue } from '../../base/lookups.ts'
import { every } from '../../base/loop.ts'
import { isLoopbackName, pinnedHost } from '../../base/loopback-names.ts'
import { parseUrl } from '../../base/parse-url.ts'
import { isMetadataName } from '../../base/reserved-names.ts'
import { proxyFor } from './proxies.ts'
import { explained, type TlsRoute, tlsAgent } from './tls-agent.ts'

/** As in the Fetch standard. */
const REDIRECTS_MAX = 20
const REDIRECT_STATUSES = new Set([301, 302, 303, 307, 308])
/** Apart from HTTP's own, lower ports belong to protocols such as SMTP, which a redirect must not reach. */
const REDIRECT_PORT_MIN = 1_024
/** Loopback and link-local addresses, as sockets and URLs write them. */
const LOCAL_ADDRESS = /^\[?(?:(?:::ffff:)?(?:127|169\.254)\.[\d.]+|::1|fe80:.*)\]?$/
/** Connecting to one of these reaches loopback. */
const UNSPECIFIED = ['0.0.0.0', '::', '::ffff:0.0.0.0']
const POINTS_HERE = 'it points to a local address of this machine, which is not allowed'
/** How long a server may stay silent while the agent waits for it. Time spent in the reader does not count. */
const QUIET_MS_MAX = 20_000
/**
 * What HTTP may add to a response's body, including what is read ahead. Tiny chunks and interim responses would otherwise keep
 * the event loop busy.
 */
const OVERHEAD = { bytes: 384 * 1024, share: 1 / 8, lookMs: 50 }
/** Each piece of a body counts as this much overhead, so a long one must arrive in pieces of 256 bytes on average. */
const PIECE_OVERHEAD_BYTES = 32
/** A server that ignores Range repeats the start of the body. If that is compressed better than this, it costs us far more than the server. */
const REPEATED_RATIO_MAX = 64
/** The same for a content encoding over a file that is compressed already, whose own decoder may be slow. */
const RECOMPRESSED_RATIO_MAX = 4
/** And over any other. No encoding is asked for, and what it expands to can evict other content before it is verified. */
const ENCODED_RATIO_MAX = 128
/** Responses with a status of 1xx, for one request. */
const INTERIM_MAX = 8
/** Connections that wait for reuse, to all servers together. Redirects can name any number of servers. */
const IDLE_CONNECTIONS_MAX = 64
/** An attempt at a download that gets no further than this has failed. */
export const PROGRESS_BYTES_MIN = 64 * 1024
/** As in Node's own pool. */
const POOL = { keepAlive: true, scheduling: 'lifo', timeout: 5_000 } as const
/** Decoders by Content-Encoding. */
const ENCODINGS = new Map<string, Parameters<typeof decompressed>[1]>([
  ['gzip', 'gzip'],
  ['x-gzip', 'gzip'],
  ['deflate', 'deflate'],
  ['br', 'br'],
  ['zstd', 'HTTP zstd'],
  // Nix may upload narinfos this way.
  ['xz', 'xz'],
])

/**
 * Sent as CDN-Loop with every request, to detect loops (RFC 8586). Otherwise a redirect to the agent's own port would be served with the rights of
 * the agent's user, who may read everything.
 */
export const LOOP_ID = `undernet-${randomUUID()}`

/** For each response, and for the connection that it is the latest of: what that had read before, and the size of the body so far. */
const meters = new WeakMap<Socket | IncomingMessage, Meter>()
/** Made on first use, since loading TLS takes time. */
let tlsPool: Agent | undefined
/** By configured server, for its own host and those that it names. */
const lookupQueues = new Map<string, LookupQueue>()
type Meter = { earlierBytes: number; bodyBytes: number; pieces: number }
/** Longest idle first. */
const idle = new Set<Socket>()

export type OutboundRequest = {
  method?: 'GET' | 'HEAD' | 'POST'
  /** With lower-case names. */
  headers?: Readonly<Record<string, string>>
  body?: string
  /** The configured server, if it named the target, as a registry names its token endpoint. */
  namedBy?: URL
  redirect?: 'follow' | 'error'
  /** Never through a proxy. */
  isDirect?: boolean
  quietMs?: number | undefined
  /** The caller decompresses the body. */
  isCompressed?: boolean
  /** Called with true when the request starts to wait for a new connection (DNS, TCP and TLS), and with false once it has one. */
  onConnecting?: (isConnecting: boolean) => void
  /** Also covers reading the body. */
  signal: AbortSignal
}

/** Resolves once the headers have arrived. The caller must read or discard the body. @throws {Error} with a reason fit for users */
export async function send(target: URL, request: OutboundRequest): Promise<OutboundResponse> {
  const headers: Record<string, string> = {
    accept: '*/*',
    'accept-encoding': 'identity',
    'user-agent': 'undernet',
    ...request.headers,
    'cdn-loop': LOOP_ID,
  }
  if (request.namedBy && !isWebPort(target, request.namedBy)) throw new Error('it points to a port that is not allowed')
  let url = target
  for (let redirects = 0; redirects <= REDIRECTS_MAX; redirects++) {
    const response = new OutboundResponse(await exchange(url, { namedBy: target, ...request, headers }), request)
    // Answering another origin's challenge would send it the credentials for this one.
    if (url.origin !== target.origin) delete response.headers['www-authenticate']
    const { location } = response.headers
    const isRedirect = REDIRECT_STATUSES.has(response.status) && location !== undefined
    if (isRedirect || request.method === 'HEAD') response.discard()
    if (!isRedirect) return response
    const next = parseUrl(location, url.href)
    if (next === null || request.redirect === 'error' || !isWebPort(next, target))
      throw new Error('it redirects to an address that is not allowed')
    if (next.origin !== url.origin) delete headers.authorization
    url = next
  }
  throw new Error(`it redirects more than ${REDIRECTS_MAX} times`)
}

export class OutboundResponse {
  readonly status: number
  readonly ok: boolean
  readonly headers: IncomingHttpHeaders
  readonly #message: IncomingMessage
  readonly #request: OutboundRequest
  readonly #meter: Meter

  constructor(message: IncomingMessage, request: OutboundRequest) {
    this.status = message.statusCode ?? 0
    this.ok = this.status >= 200 && this.status < 300
    this.headers = message.headers
    this.#message = message
    this.#request = request
    this.#meter = meters.get(message) as Meter
  }

  /** The decoded body, from the offset that a Range header asked for. A server may ignore that header, so earlier bytes are skipped. */
  async *body(from = 0): AsyncGenerator<Uint8Array> {
    const { signal, quietMs = QUIET_MS_MAX, isCompressed = false } = this.#request
    let isWaiting = true
    const timer = setTimeout(() => isWaiting && this.#message.destroy(silence(quietMs)), quietMs)
    try {
      const [, start = from] = /^bytes (\d+)-/.exec(this.headers['content-range'] ?? '') ?? []
      let skip = this.status === 206 ? from - Number(start) : from
      if (skip < 0) throw new Error('it sent the wrong range')
      const repeatedBytes = skip
      let decodedBytes = 0
      for await (const chunk of this.#decoded()) {
        const rest = chunk.subarray(Math.min(skip, chunk.byteLength))
        skip -= chunk.byteLength - rest.byteLength
        decodedBytes += chunk.byteLength
        const paidBytes = this.#meter.bodyBytes + PROGRESS_BYTES_MIN
        if (repeatedBytes - skip > REPEATED_RATIO_MAX * paidBytes) throw new Error('it cannot resume the download')
        if (isCompressed && decodedBytes > RECOMPRESSED_RATIO_MAX * paidBytes)
          throw new Error('its compressed file shrinks too much under its content encoding')
        if (decodedBytes > ENCODED_RATIO_MAX * paidBytes) throw new Error('its content encoding expands too much')
        isWaiting = false
        if (rest.byteLength > 0) yield rest
        signal.throwIfAborted()
        isWaiting = true
        timer.refresh()
      }
    } catch (cause) {
      signal.throwIfAborted()
      throw isReset(cause) ? new Error('it closed the connection in the middle of a response', { cause }) : cause
    } finally {
      clearTimeout(timer)
      this.#message.destroy()
    }
  }

  /** The whole decoded body; undefined if it exceeds the limit. */
  async whole(bytesMax: number): Promise<Buffer | undefined> {
    const chunks: Uint8Array[] = []
    let bytes = 0
    for await (const chunk of this.body()) {
      bytes += chunk.byteLength
      if (bytes > bytesMax) return undefined
      chunks.push(chunk)
    }
    return Buffer.concat(chunks)
  }

  /** Drops the body. The connection is reused if the body has already arrived, and closed otherwise. */
  discard(): void {
    this.#message.resume()
    setImmediate(() => this.#message.complete || this.#message.destroy())
  }

  /** Unknown encodings are ignored, because object stores repeat whatever the uploader declared. */
  #decoded(): AsyncIterable<Uint8Array> {
    const names = this.headers['content-encoding']?.toLowerCase().split(',') ?? []
    const [encoding = 'none', ...others] = names.flatMap((name) => ENCODINGS.get(name.trim()) ?? [])
    // Real servers apply one. Stacked ones multiply the work that a few bytes can cause.
    if (others.length > 0) throw new Error('its response has several content encodings')
    return decompressed(this.#message, encoding, this.#request.signal)
  }
}

/** One request, up to the headers of its response. */
function exchange(url: URL, request: OutboundRequest): Promise<IncomingMessage> {
  const { body, signal, quietMs = QUIET_MS_MAX } = request
  return new Promise((resolve, reject) => {
    signal.throwIfAborted()
    if (url.username !== '' || url.password !== '') throw new Error('it points to a URL that contains credentials')
    const server = request.namedBy ?? url
    const isAllowed = (address: string) => mayReach(address, url, server)
    // Even an empty connection can start a service, or open a tunnel.
    const literal = SocketAddress.parse(url.hostname)?.address
    if (!isAllowed(literal ?? '')) throw new Error(POINTS_HERE)
    const proxy = request.isDirect ? undefined : proxyFor(url)
    const failing = new AbortController()
    const dial = proxy ? dialBy((host) => addressesOf(pinnedHost(host))) : dialAmong(isAllowed, server, failing.signal)
    const outgoing = begin(url, request, { ...dial, proxy, abandoned: failing.signal })
    let incoming: IncomingMessage | undefined
    const fail = (error: Error) => {
      failing.abort(error)
      reject(error)
      incoming?.destroy(error)
      outgoing.destroy()
    }
    const timer = setTimeout(() => fail(silence(quietMs)), quietMs)
    const listening = onAbort(signal, () => fail(signal.reason as Error))
    // Node removes its own listener for a moment while a connection returns to the pool.
    outgoing.on('socket', (socket) => socket.off('error', ignore).on('error', ignore))
    outgoing.on('socket', (socket) => {
      // A pooled connection needs no lookup, and has not sent this request yet.
      const check = () => {
        if (!proxy && !isAllowed(socket.remoteAddress ?? '')) fail(new Error(POINTS_HERE))
      }
      if (socket.connecting) socket.prependOnceListener('connect', check)
      else check()
    })
    if (!outgoing.reusedSocket) {
      request.onConnecting?.(true)
      const connected = outgoing.protocol === 'https:' ? 'secureConnect' : 'connect'
      outgoing.on('socket', (socket) => socket.once(connected, () => request.onConnecting?.(false)))
    }
    outgoing.on('socket', limitIdle).on('socket', limitOverhead)
    let interim = 0
    outgoing.on(
      'information',
      () => ++interim === INTERIM_MAX && fail(new Error('it sends too many interim responses')),
    )
    outgoing.on('response', (message) => {
      clearTimeout(timer)
      // The reader receives the error when it gets there.
      incoming = message.on('error', ignore)
      countBody(message)
      resolve(message)
    })
    outgoing.on('error', (error) => {
      if (failing.signal.aborted || incoming?.complete) return
      // The server had closed an idle connection. Each retry uses up one of those.
      if (incoming === undefined && outgoing.reusedSocket && isReset(error)) resolve(exchange(url, request))
      fail(explained(error))
    })
    outgoing.on('close', () => {
      clearTimeout(timer)
      listening[Symbol.dispose]()
      if (incoming === undefined) reject(new Error('it closed the connection without a response'))
    })
    outgoing.end(body)
  })
}

function begin(url: URL, { method = 'GET', headers }: OutboundRequest, route: TlsRoute): ClientRequest {
  const { proxy } = route
  // HTTPS goes through a tunnel, whereas the proxy reads a plain request and passes it on.
  const isPassedOn = proxy !== undefined && url.protocol === 'http:'
  const next = isPassedOn ? new URL(proxy.origin) : url
  const options = isPassedOn
    ? {
        path: url.origin + url.pathname + url.search,
        headers: { ...headers, ...proxy.headers, host: url.host },
        servername: proxy.servername,
        proxy: undefined,
      }
    : { headers }
  // Importing node:http as an ES module loads all of undici. It rejects every other protocol.
  const client = process.getBuiltinModule(next.protocol === 'https:' ? 'node:https' : 'node:http')
  return client.request(next, { method, ...route, ...options, agent: agentFor(next, method) })
}

/** A POST cannot be repeated, so it never risks a pooled connection. */
function agentFor({ protocol }: URL, method: string): Agent | false | undefined {
  if (protocol !== 'https:') return method === 'POST' ? false : undefined
  if (method === 'POST') return tlsAgent()
  tlsPool ??= tlsAgent(POOL)
  return tlsPool
}

function dialAmong(isAllowed: (address: string) => boolean, { origin }: URL, signal: AbortSignal): DialOptions {
  return dialBy(async (host) => {
    const queue = lookupQueues.get(origin) ?? new LookupQueue()
    lookupQueues.set(origin, queue)
    const found = await queue.addressesOf(pinnedHost(host), signal)
    const [first, ...others] = found.filter(({ address }) => isAllowed(address))
    if (first === undefined) throw new Error(POINTS_HERE)
    return [first, ...others]
  })
}

/** Call for each request. Node limits its pool only per server. */
function limitIdle(socket: Socket): void {
  idle.delete(socket)
  if (meters.has(socket)) return
  socket.once('close', () => idle.delete(socket))
  socket.on('free', () => {
    if (!socket.destroyed) idle.add(socket)
    const [oldest] = idle
    if (idle.size <= IDLE_CONNECTIONS_MAX || oldest === undefined) return
    idle.delete(oldest)
    oldest.destroy()
  })
}

/** Call for each request. Watches a connection until it closes, also while it waits in the pool. */
function limitOverhead(socket: Socket): void {
  const isWatched = meters.has(socket)
  meters.set(socket, { earlierBytes: socket.bytesRead, bodyBytes: 0, pieces: 0 })
  if (isWatched || socket.destroyed) return
  const looking = every(OVERHEAD.lookMs, () => {
    const { earlierBytes, bodyBytes, pieces } = meters.get(socket) as Meter
    const costBytes = socket.bytesRead - earlierBytes + pieces * PIECE_OVERHEAD_BYTES
    if (costBytes > bodyBytes * (1 + OVERHEAD.share) + OVERHEAD.bytes)
      socket.destroy(new Error('it sends too much TLS or HTTP overhead for its data'))
  })
  socket.once('close', () => looking[Symbol.dispose]())
}

/** As it arrives, which may be long before it is read. */
function countBody(message: IncomingMessage): void {
  const meter = meters.get(message.socket) as Meter
  meters.set(message, meter)
  mergeIn(message)
  const push = message.push.bind(message)
  message.push = (chunk: Buffer | null) => {
    meter.bodyBytes += chunk?.byteLength ?? 0
    meter.pieces++
    return push(chunk)
  }
}

/** A remote server must not point the agent at forwarded services, other local programs or a cloud's metadata. */
function mayReach(address: string, url: URL, { hostname, origin }: URL): boolean {
  const isClouds = isMetadata(address) || isMetadataName(url.hostname)
  // Without a certificate to check, the server could point its own name here and then redirect to any port.
  const isSameServer = (url.protocol === 'https:' ? url.hostname === hostname : url.origin === origin) && !isClouds
  const isLocal = LOCAL_ADDRESS.test(address) || UNSPECIFIED.includes(address) || isClouds
  return isSameServer || isLoopbackName(hostname) || LOCAL_ADDRESS.test(hostname) || !isLocal
}

function isWebPort({ port }: URL, first: URL): boolean {
  return ['', '80', '443', first.port].includes(port) || Number(port) >= REDIRECT_PORT_MIN
}

function isReset(error: unknown): boolean {
  const { code } = error as NodeJS.ErrnoException
  return code === 'ECONNRESET' || code === 'EPIPE'
}

function silence(quietMs: number): Error {
  return new Error(`no data received for ${quietMs} ms`)
}

function ignore(): void {}
