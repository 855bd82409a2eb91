/**
 * The HTTP side of the proxy: CONNECT (RFC 9110, section 9.3.6), and plain requests for `http://` URLs as sent by older clients and `curl -x`,
 * including WebSocket upgrades. Node's strict parser reads the requests, and this file routes them.
 *
 * A refusal consists of a status, a Proxy-Status header (RFC 9209) and a readable explanation.
 */

import type { ClientRequest, IncomingMessage, OutgoingMessage, Server, ServerResponse } from 'node:http'
import type { Socket } from 'node:net'
import type { Duplex } from 'node:stream'
import { onAbort, withTimeout } from '../../../base/abort.ts'
import { limitWrites, mergeIn } from '../../../base/chunks.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { allowHalfClose } from '../../../base/node-internals.ts'
import { countParserBytes } from '../../../base/parser-bytes.ts'
import { endWith, keepAlive, PARTING_MS_MAX, reset, splice } from '../../../engine/tunnels/splice.ts'
import { hasBody } from '../../../tools/http/has-body.ts'
import { hasWaitingRequests, headBytesOf, queueRequests } from '../../../tools/http/request-queue.ts'
import { readChecked } from '../browser/checked-reader.ts'
import { type Answer, answerOf, mayBeBrowser, pageRefusal } from '../browser/web-pages.ts'
import { serviceName } from '../internal-names.ts'
import { isUsable } from '../services.ts'
import type { Tunnel, TunnelDialer } from '../tunnels/dialer.ts'
import { awaitOffer, type Destinations, destinationOf, type Refusal, refusalOf, siteOf } from './destination.ts'
import { KeptTunnels } from './kept-tunnels.ts'
import { DIAL_MS_MAX } from './socks-session.ts'

/** Importing node:http as an ES module loads all of undici, which adds a tenth to the startup time. */
const { createServer, request } = process.getBuiltinModule('node:http')

/** For requests and responses. As for names and forwards: a Kerberos ticket can exceed Node's default. */
const HEADER_BYTES_MAX = 64 * 1024
const HEADERS_MAX = 200
/** How long an idle connection stays open for the next request. */
const KEEP_ALIVE_MS = 30_000
const LATE_EVERY_MS = 2_000
const PORT_MAX = 65_535
/** RFC 9110, section 7.6.1, plus the headers addressed to proxies. */
const HOP_BY_HOP = /^(connection|keep-alive|proxy-.*|te|trailer|transfer-encoding|upgrade)$/
const PROXY_NAME = 'undernet'
const VIA = `1.1 ${PROXY_NAME}`
/** For one request: hours of `102 Processing` at the usual one in twenty seconds. */
const INTERIM_MAX = 1_000
/** Statuses that never have a body. */
const BODILESS = [204, 304]
const SWITCHING_PROTOCOLS = 101
/** Clients disagree on whether this has a body. */
const RESET_CONTENT = 205

const CLIENT_ERRORS: Record<string, string> = {
  HPE_HEADER_OVERFLOW: '431 Request Header Fields Too Large',
  ERR_HTTP_REQUEST_TIMEOUT: '408 Request Timeout',
}

type Place = { host: string; port: number; path: string }
type Fields = Record<string, string | string[]>

export type HttpProxyDeps = {
  destinations: Destinations
  dialer: TunnelDialer
  /** Deadline for the head of a request. */
  handshakeMs: number
  log: Log
}

/** Creates the server without listening. `stopping` ends its tunnels. */
export function httpProxy(deps: HttpProxyDeps, stopping: AbortSignal): Server {
  const server = createServer({
    maxHeaderSize: HEADER_BYTES_MAX,
    headersTimeout: deps.handshakeMs,
    connectionsCheckingInterval: Math.min(LATE_EVERY_MS, deps.handshakeMs),
    keepAliveTimeout: KEEP_ALIVE_MS,
    // An upload may take hours.
    requestTimeout: 0,
    shouldUpgradeCallback: isUpgradable,
  })
  const kept = new KeptTunnels()
  server.maxHeadersCount = HEADERS_MAX
  server.on('connect', (incoming, socket, head) => void connect(incoming, socket, head, deps, stopping))
  server.on('request', (incoming, answer) => void forward(incoming, answer, kept, deps, stopping))
  const hasSentHead = watchResponses(server)
  queueRequests(server)
  // The application decides whether it wants the body.
  server.on('checkContinue', (incoming, answer) => server.emit('request', incoming, answer))
  // Only probes can tell whether a client that has closed its side is gone.
  allowHalfClose(server)
  server.on('connection', (socket: Socket) => socket.once('end', () => keepAlive(socket)))
  server.on('upgrade', (incoming, socket, head) => void upgrade(incoming, socket as Socket, head, deps, stopping))
  server.on('clientError', (error: NodeJS.ErrnoException, socket) => {
    const status = CLIENT_ERRORS[error.code ?? ''] ?? '400 Bad Request'
    // The refusal would become part of the response's body.
    if (hasSentHead(socket)) reset(socket)
    else if (socket.writable) endWith(socket, `HTTP/1.1 ${status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n`)
    else socket.destroy()
  })
  return server
}

/** Returns a function that tells whether a connection is in the middle of a response. */
function watchResponses(server: Server): (socket: Duplex) => boolean {
  const running = new WeakMap<Duplex, ServerResponse>()
  server.on('request', ({ socket }, answer) => {
    running.set(socket, answer)
    answer.once('finish', () => running.get(socket) === answer && running.delete(socket))
  })
  return (socket) => running.get(socket)?.headersSent === true
}

/** Parses the `HOST:PORT` of a CONNECT request. Undefined if invalid. */
export function authorityOf(text: string): { host: string; port: number } | undefined {
  const [, bracketed, plain, digits] = /^(?:\[([0-9a-fA-F:.]+)\]|([0-9A-Za-z._-]+)):(\d{1,5})$/.exec(text) ?? []
  const host = bracketed ?? plain
  const port = Number(digits)
  return host === undefined || port < 1 || port > PORT_MAX ? undefined : { host, port }
}

/** Parses an `http://` target in absolute form (RFC 9112, section 3.2.2), and drops the fragment that Python's urllib leaves on it. Undefined for anything else. */
export function absoluteOf(text: string): Place | undefined {
  const [, authority = '', path = ''] = /^http:\/\/([^/?#]+)([/?][^#]*)?(?:#.*)?$/i.exec(text) ?? []
  const place = authorityOf(/:\d+$/.test(authority) ? authority : `${authority}:80`)
  return place && { ...place, path: path.startsWith('/') ? path : `/${path}` }
}

async function connect(
  incoming: IncomingMessage,
  socket: Duplex,
  head: Buffer,
  deps: HttpProxyDeps,
  stopping: AbortSignal,
) {
  socket.on('error', () => undefined)
  if (head.byteLength > 0) socket.unshift(head)
  try {
    const place = authorityOf(incoming.url ?? '')
    if (place === undefined) throw new AgentError('usage', 'CONNECT takes HOST:PORT')
    const tunnel = await dial(place, deps, goneOf(socket, stopping))
    socket.write('HTTP/1.1 200 Connection established\r\n\r\n')
    const client = socket as Socket
    await splice(client, tunnel, readChecked(client, siteOf(tunnel.instance, deps.destinations, deps.log), place.port))
  } catch (error) {
    refuseOn(socket, incoming.url ?? '', error, deps.log)
  }
}

async function forward(
  incoming: IncomingMessage,
  answer: ServerResponse,
  kept: KeptTunnels,
  deps: HttpProxyDeps,
  stopping: AbortSignal,
) {
  const gone = goneOf(answer, stopping)
  try {
    const { socket } = incoming
    const place = await placeOf(incoming, deps, gone)
    // If a browser saw a response end earlier than we do, it would take the rest for the next service's answer, and run its scripts there.
    if (mayBeBrowser({ method: '', url: '', headers: incoming.headers })) answer.shouldKeepAlive = false
    const reused = kept.take(socket, hostOf(place), (tunnel) => isStillUsable(tunnel, deps.destinations))
    const tunnel = reused ?? (await dial(place, deps, gone))
    const abandoning = onAbort(gone, () => tunnel.destroy())
    const connection = answer.shouldKeepAlive ? 'keep-alive' : 'close'
    const te = /\btrailers\b/i.test(String(incoming.headers.te)) && { te: 'trailers' }
    const hop = { ...framingOf(incoming), ...trailerOf(incoming), ...te, connection }
    const forwarded = requestOn(tunnel, incoming, place, hop)
    // Node emits this once the exchange is complete, if the application keeps the connection open.
    tunnel.once('free', () => {
      abandoning[Symbol.dispose]()
      kept.keep(socket, hostOf(place), tunnel)
    })
    // The application may have closed the idle tunnel just now. Clients know what to retry when a reused connection closes without a response.
    if (reused !== undefined) forwarded.once('error', () => answer.headersSent || answer.destroy())
    incoming.on('error', () => tunnel.destroy())
    // Node ends a body without a length normally, even if the tunnel was reset.
    forwarded.once('response', (reply) => forwarded.once('error', () => reply.complete || reset(socket)))
    // Only this interim response is passed on. Python takes any other for the final one, and that for its next request's, which may go to another network.
    forwarded.once('continue', () => incoming.httpVersion === '1.1' && !answer.headersSent && answer.writeContinue())
    forwarded.once('finish', () => passHalfClose(socket, tunnel, gone))
    mergeIn(incoming)
    pipeWithTrailers(incoming, forwarded)
    // An application may answer before the upload ends. The client sends the rest anyway, before it reads the response or sends its next request.
    answer.once('finish', () => incoming.unpipe().resume())
    const reply = await replyTo(forwarded)
    if (reply.statusCode === SWITCHING_PROTOCOLS) throw new BadReply('it switched protocols without being asked')
    relay(reply, answer, socket)
  } catch (error) {
    refuse(answer, incoming.url ?? '', error, deps.log)
  }
}

/** Lets the application see that the client has closed, as it would without a proxy. Long polls and event streams end this way. */
function passHalfClose(client: Socket, tunnel: Tunnel, gone: AbortSignal): void {
  if (gone.aborted) return
  const end = () => hasWaitingRequests(client) || tunnel.end()
  if (client.readableEnded) return void end()
  client.once('end', end)
  onAbort(gone, () => client.off('end', end))
}

function pipeWithTrailers(from: IncomingMessage, to: OutgoingMessage): void {
  from.once('end', () => {
    try {
      to.addTrailers(from.trailersDistinct)
    } catch (error) {
      to.destroy(error as Error)
    }
  })
  from.pipe(limitWrites(to))
}

/** The announcement of trailers. Node refuses to send it with a body that is not chunked. */
function trailerOf({ headers: { trailer, 'transfer-encoding': coding } }: IncomingMessage): Fields {
  return trailer !== undefined && coding !== undefined ? { trailer } : {}
}

/** A failure resets the client, which may have no other way to tell that the body is incomplete. */
function relay(reply: IncomingMessage, answer: ServerResponse, client: Socket): void {
  const { statusCode = 502, statusMessage } = reply
  if (statusCode === RESET_CONTENT) answer.shouldKeepAlive = false
  const canChunk = answer.req.httpVersion === '1.1' && answer.req.method !== 'HEAD' && !BODILESS.includes(statusCode)
  answer.writeHead(statusCode, statusMessage, { ...endToEnd(reply), ...(canChunk && trailerOf(reply)), via: VIA })
  // Sends the head now, since an event stream may stay silent. Unlike flushHeaders(), this keeps non-ASCII bytes intact.
  answer.write(Buffer.alloc(0))
  reply.on('error', () => reset(client))
  if (reply.destroyed) reset(client)
  pipeWithTrailers(reply, answer)
}

/**
 * Joins the client and the application only after a 101 (RFC 9110, section 7.8). Any other response is passed on and closes the connection: what the
 * client sends next may be a request for another service, and Node no longer parses it.
 */
async function upgrade(
  incoming: IncomingMessage,
  socket: Socket,
  head: Buffer,
  deps: HttpProxyDeps,
  stopping: AbortSignal,
) {
  socket.on('error', () => undefined)
  if (head.byteLength > 0) socket.unshift(head)
  const gone = goneOf(socket, stopping)
  try {
    const place = await placeOf(incoming, deps, gone)
    const tunnel = await dial(place, deps, gone)
    const abandoning = onAbort(gone, () => tunnel.destroy())
    const reply = await replyTo(requestOn(tunnel, incoming, place, upgradeOf(incoming)).end())
    const { statusCode = 502, statusMessage = '' } = reply
    const isSwitched = statusCode === SWITCHING_PROTOCOLS
    const hop = isSwitched ? upgradeOf(reply) : { connection: 'close' }
    socket.write(headOf(statusCode, statusMessage, { ...endToEnd(reply), ...hop, via: VIA }), 'latin1')
    if (isSwitched) {
      abandoning[Symbol.dispose]()
      return await splice(socket, tunnel)
    }
    reply.on('error', () => reset(socket))
    if (reply.destroyed) reset(socket)
    reply.pipe(limitWrites(socket.resume())).once('finish', () => socket.destroy())
  } catch (error) {
    refuseOn(socket, incoming.url ?? '', error, deps.log)
  }
}

/**
 * Other requests are forwarded without their Upgrade header. After a switch to HTTP/2 or TLS, the client would still be talking to its proxy, and would
 * send requests for all services there.
 */
function isUpgradable({ headers }: IncomingMessage): boolean {
  return !hasBody({ headers }) && !/(^|,)\s*(h2|http\/|tls\/)/i.test(headers.upgrade ?? '')
}

function upgradeOf({ headers }: IncomingMessage): Fields {
  return { Connection: 'Upgrade', Upgrade: headers.upgrade ?? '' }
}

/** Without these, Node sends the body of a GET or DELETE unframed, and the application reads it as another request. */
function framingOf({ headers }: IncomingMessage): Fields {
  const { 'transfer-encoding': coding, 'content-length': length } = headers
  if (coding !== undefined) return { 'transfer-encoding': coding }
  return length === undefined ? {} : { 'content-length': length }
}

function requestOn(tunnel: Tunnel, incoming: IncomingMessage, place: Place, hop: Fields): ClientRequest {
  const forwarded = request({
    createConnection: () => tunnel as unknown as Socket,
    method: incoming.method,
    path: place.path,
    setHost: false,
    headers: { ...endToEnd(incoming), ...hop, host: hostOf(place), via: VIA },
    maxHeaderSize: HEADER_BYTES_MAX,
  })
  countMessages(incoming, forwarded)
  // The service chooses the size of its chunks, and each would cost a write.
  return forwarded.once('response', mergeIn)
}

function countMessages(incoming: IncomingMessage, forwarded: ClientRequest): void {
  const messages = [incoming]
  // Each head is kept as it was read and as it was sent.
  countParserBytes(incoming.socket, () =>
    messages.reduce((sum, one) => sum + 2 * headBytesOf(one) + one.readableLength, 0),
  )
  // The counter lives as long as the client's connection, so it must refer to nothing else of the exchange.
  forwarded.once('response', (reply) => messages.push(reply)).once('close', () => messages.splice(0))
}

/** Waits for the head of the response. After a 101, the tunnel is left at the first byte of the new protocol. @throws {BadReply} */
function replyTo(forwarded: ClientRequest): Promise<IncomingMessage> {
  return new Promise((resolve, reject) => {
    forwarded.on('error', (error) => reject(new BadReply(reasonOf(error))))
    let interim = 0
    forwarded.on('information', () => {
      if (++interim === INTERIM_MAX) forwarded.destroy(new Error('it sends too many interim responses'))
    })
    forwarded.once('upgrade', (reply, tunnel, rest) => {
      tunnel.on('error', () => undefined)
      if (rest.byteLength > 0) tunnel.unshift(rest)
      resolve(reply)
    })
    forwarded.once('response', (reply) => {
      // Node parses status lines that it refuses to write, such as `099` or a phrase with control characters. A 101 arrives here if it names no protocol.
      const { statusCode = 0, statusMessage = '' } = reply
      if (statusCode >= 200 && /^[\t\x20-\x7e\x80-\xff]*$/.test(statusMessage)) resolve(reply)
      else reject(new BadReply('its status line is invalid'))
    })
  })
}

/** An instance that is draining or unhealthy gets no further requests. */
function isStillUsable({ instance }: Tunnel, { services }: Destinations): boolean {
  const instances = services.resolve(serviceName(instance))?.instances ?? []
  return instances.some((one) => one.peerId === instance.peerId && isUsable(one))
}

/** @throws {NotAProxyRequest | FromWebPage | AgentError} */
async function placeOf(
  { url = '', method = '', headers }: IncomingMessage,
  { destinations, log }: HttpProxyDeps,
  gone: AbortSignal,
): Promise<Place> {
  const place = absoluteOf(url)
  if (place === undefined) throw new NotAProxyRequest()
  await awaitOffer(place.host, destinations, gone)
  const target = destinationOf(place, 'stream', destinations)
  const head = { method, url: place.path, headers: { ...headers, host: hostOf(place) } }
  const refusal = pageRefusal(head, siteOf(target, destinations, log))
  if (refusal !== undefined) throw new FromWebPage(refusal)
  return place
}

async function dial(place: { host: string; port: number }, deps: HttpProxyDeps, gone: AbortSignal): Promise<Tunnel> {
  await awaitOffer(place.host, deps.destinations, gone)
  const target = destinationOf(place, 'stream', deps.destinations)
  return await deps.dialer.open(target, withTimeout(DIAL_MS_MAX, gone))
}

/** Fires when the client disconnects, its response is complete, or the agent stops. */
function goneOf(client: Duplex | ServerResponse, stopping: AbortSignal): AbortSignal {
  const gone = new AbortController()
  client.once('close', () => gone.abort())
  if (client.destroyed) gone.abort()
  return AbortSignal.any([gone.signal, stopping])
}

function hostOf({ host, port }: { host: string; port: number }): string {
  return port === 80 ? host : `${host}:${port}`
}

/** A message's headers without the hop-by-hop ones. */
function endToEnd({ headersDistinct, headers }: IncomingMessage): Record<string, string[]> {
  const named = new Set((headers.connection ?? '').split(',').map((name) => name.trim().toLowerCase()))
  const kept = Object.entries(headersDistinct).filter(([name]) => !HOP_BY_HOP.test(name) && !named.has(name))
  // Node mangles a Content-Disposition with non-ASCII bytes if it comes after the length.
  kept.sort(([one], [other]) => Number(one === 'content-length') - Number(other === 'content-length'))
  return Object.fromEntries(kept.map(([name, values = []]) => [name, values]))
}

/** The client mistook the proxy for a web server. */
class NotAProxyRequest extends Error {
  constructor() {
    super('This is a proxy: use CONNECT, or request the full URL of an http:// service.')
  }
}

class FromWebPage extends Error {
  readonly answer: Answer

  constructor(answer: Answer) {
    super(answer.text ?? answer.body.trim())
    this.answer = answer
  }
}

class BadReply extends Error {
  constructor(reason: string) {
    super(`The service sent no valid response: ${reason}`)
  }
}

function failureOf(error: unknown): Omit<Refusal, 'socks'> {
  if (error instanceof NotAProxyRequest) return { status: 400, proxyError: 'http_request_error', text: error.message }
  if (error instanceof BadReply) return { status: 502, proxyError: 'http_protocol_error', text: error.message }
  return refusalOf(error)
}

function answerFor(error: unknown): Answer {
  if (error instanceof FromWebPage) return error.answer
  const { status, proxyError, text } = failureOf(error)
  const details = text.replace(/[^\x20-\x7e]/g, '?').replace(/["\\]/g, "'")
  const phrase = { 400: 'Bad Request', 403: 'Forbidden', 502: 'Bad Gateway', 504: 'Gateway Timeout' }[status]
  return answerOf(status, phrase ?? 'Unavailable', text, {
    'content-type': 'text/plain; charset=utf-8',
    // A page that rebinds its name could read which program this is.
    ...(!(error instanceof NotAProxyRequest) && {
      'proxy-status': `${PROXY_NAME}; error=${proxyError}; details="${details}"`,
    }),
  })
}

function refuse(answer: ServerResponse, url: string, error: unknown, log: Log): void {
  if (answer.destroyed) return
  const { status, phrase, headers, body } = answerFor(error)
  if (status >= 400) logRefusal(url, error, log)
  if (answer.headersSent) return void answer.destroy()
  answer.writeHead(status, phrase, headers)
  if (answer.req.complete) return void answer.end(body)
  // Ending the response closes the connection, and a client that is still sending would see only a reset.
  answer.write(body)
  const late = setTimeout(() => answer.end(), PARTING_MS_MAX).unref()
  answer.once('close', () => clearTimeout(late))
  answer.req
    .once('end', () => answer.end())
    .unpipe()
    .resume()
}

function refuseOn(socket: Duplex, url: string, error: unknown, log: Log): void {
  if (socket.destroyed) return
  logRefusal(url, error, log)
  const { status, phrase, headers, body } = answerFor(error)
  endWith(socket, headOf(status, phrase, headers) + body)
}

/** Logs only a valid host and port. The rest of a target may contain secrets, as may all of an invalid one. */
function logRefusal(url: string, error: unknown, log: Log): void {
  const place = absoluteOf(url) ?? authorityOf(url)
  log.info({ way: 'http', host: place?.host, port: place?.port, reason: reasonOf(error) }, 'proxy.refused')
}

function headOf(status: number, phrase: string, fields: Fields): string {
  const lines = Object.entries(fields).flatMap(([name, values]) => [values].flat().map((one) => `${name}: ${one}\r\n`))
  return `HTTP/1.1 ${status} ${phrase}\r\n${lines.join('')}\r\n`
}
