/**
 * Serves the local API on a unix socket, from start() until disposed. The socket's permissions are the only access control: any client that
 * can connect can do everything. Other machines use remote-server.ts.
 *
 * A request is aborted when its client disconnects. Errors are `{ error: { code, message, next } }`. Anything other than an AgentError is a
 * bug in the agent and is logged with its stack.
 */

import { once } from 'node:events'
import { Readable } from 'node:stream'
import fastify, { type FastifyInstance, type FastifyReply, type FastifyRequest } from 'fastify'
import { z } from 'zod'
import { parseAs } from '../../../protocols/schema.ts'
import { onAbort, untilAborted } from '../../base/abort.ts'
import { AgentError, type AgentErrorCode, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { every } from '../../base/loop.ts'
import { hasMoreValues } from '../../base/parse-json.ts'
import { checkedTarget } from '../../base/parse-url.ts'
import { querystringParser } from '../http/query.ts'
import { SCHEMALESS } from '../http/schemaless.ts'
import { sendBytes } from '../http/sending.ts'
import type { BlobReader } from './blob-reader.ts'
import type { Caller } from './caller.ts'
import { Channel, CLOSE } from './channel.ts'
import { API_PREFIX } from './client.ts'
import { openApi } from './openapi.ts'
import type { Call, Route } from './route.ts'
import type { ErrorBody, ErrorLine } from './schemas.ts'
import { SocketPlace } from './socket-place.ts'
import { acceptUpgrade, asksForWebSocket, isUpgrade, routeUpgrades } from './upgrades.ts'

/** JSON requests hold a few short strings. Uploads are limited by the blob quota instead. */
const BODY_BYTES_MAX = 64 * 1024
/** Twice what an app may hold (protocols/run/app.ts), which is the largest request that another machine may send. */
const BODY_VALUES_MAX = 16_384
/** A fault quotes keys of the request, which can be as long as the body. */
const FAULT_LENGTH_MAX = 1_024
/** Local clients send headers immediately. The request as a whole has no timeout, because uploads can be slow. */
const HEADERS_MS_MAX = 10_000
/** How often Node enforces that timeout. Its default would give a slow client another 30 seconds. */
const LATE_EVERY_MS = 2_000
/** Idle time allowed between requests on one connection. */
const KEEP_ALIVE_MS = 5_000
/** Enough for users, scripts and a dashboard, without letting a client exhaust file descriptors. */
const CONNECTIONS_MAX = 128
/** The longest `ref`, percent-encoded. */
const PARAM_LENGTH_MAX = 1_536
/** Minimum interval between progress lines; users would not notice faster updates. */
const PROGRESS_MS_MIN = 100
/** Time for aborted requests to send their error when the agent stops. */
const CLOSE_MS_MAX = 1_000

const EVENT_STREAM = 'text/event-stream'
/** Keeps proxies and clients from giving up on a quiet stream of events. httpx waits for five seconds. */
const HEARTBEAT_MS = 4_000

/** 499 is nginx's status for a client that has disconnected. */
const STATUS: Record<AgentErrorCode, number> = {
  failed: 500,
  usage: 400,
  'not-running': 503,
  'not-allowed': 403,
  'not-found': 404,
  taken: 409,
  corrupt: 502,
  limit: 507,
  unavailable: 503,
  cancelled: 499,
}

export type ApiServerOptions = {
  socket: string
  /** Socket permissions: 0o600 for a user's agent, 0o660 for a service with a group. */
  mode: number
  routes: readonly Route[]
  log: Log
  /** Converts recognised errors into AgentErrors. */
  explain?: (error: unknown) => unknown
}

export class ApiServer implements AsyncDisposable {
  readonly #app: FastifyInstance
  readonly #place: SocketPlace
  readonly #work: Work

  private constructor(app: FastifyInstance, place: SocketPlace, work: Work) {
    this.#app = app
    this.#place = place
    this.#work = work
  }

  /** @throws {AgentError} `taken` when another agent answers on the socket. */
  static async start({ socket, mode, routes, log, explain = (error) => error }: ApiServerOptions): Promise<ApiServer> {
    const place = await SocketPlace.claim(socket)
    const work = new Work()
    const app = makeApp(routes, { log, work, explain, callerOf: () => ({ kind: 'local' }), described: routes })
    try {
      await app.listen({ path: place.temporaryPath })
      place.publish(mode)
    } catch (error) {
      await app.close()
      place[Symbol.dispose]()
      throw error
    }
    return new ApiServer(app, place, work)
  }

  /** Removes the socket, aborts requests in flight and waits for them to end. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#place[Symbol.dispose]()
    const late = setTimeout(() => this.#app.server.closeAllConnections(), CLOSE_MS_MAX)
    const closed = this.#app.close()
    await this.#work.stop()
    await closed
    clearTimeout(late)
  }
}

/** Tracks requests in flight, which must end before their dependencies are disposed. */
export class Work {
  readonly #stopping = new AbortController()
  readonly #running = new Set<Promise<unknown>>()
  readonly stopping = this.#stopping.signal

  async run<Reply>(work: Promise<Reply>): Promise<Reply> {
    this.#running.add(work)
    try {
      return await work
    } finally {
      this.#running.delete(work)
    }
  }

  async stop(): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    const ended = Promise.allSettled(this.#running)
    const late = Promise.withResolvers<void>()
    const timer = setTimeout(late.resolve, CLOSE_MS_MAX)
    await Promise.race([ended, late.promise])
    clearTimeout(timer)
  }
}

type Context = {
  log: Log
  work: Work
  explain: (error: unknown) => unknown
  callerOf: (request: FastifyRequest) => Caller
  /** The routes in the OpenAPI document. */
  described: readonly Route[]
}

export function makeApp(routes: readonly Route[], context: Context): FastifyInstance {
  const { log, work, explain, described } = context
  const app = fastify({
    ...SCHEMALESS,
    rewriteUrl: checkedTarget,
    bodyLimit: BODY_BYTES_MAX,
    keepAliveTimeout: KEEP_ALIVE_MS,
    exposeHeadRoutes: false,
    forceCloseConnections: 'idle',
    http: {
      headersTimeout: HEADERS_MS_MAX,
      connectionsCheckingInterval: LATE_EVERY_MS,
      shouldUpgradeCallback: asksForWebSocket,
    },
    requestTimeout: 0,
    routerOptions: { maxParamLength: PARAM_LENGTH_MAX, querystringParser },
    // Requests that the router cannot parse, such as invalid percent-encoding.
    frameworkErrors: (error, request, reply) => {
      refuse(error, request, (reply as FastifyReply).header('connection', 'close'), log)
    },
  })
  app.server.maxConnections = CONNECTIONS_MAX
  routeUpgrades(app)
  limitJsonValues(app)
  // Pass the body on as a stream; the handler limits its size.
  app.addContentTypeParser('application/octet-stream', (_request, payload, done) => done(null, payload))
  app.setErrorHandler((error, request, reply) => refuse(explain(error), request, reply, log))
  app.setNotFoundHandler(({ method, url }) => {
    throw new AgentError('usage', `this agent has no ${method} ${url.split('?')[0]}`, {
      next: `GET ${API_PREFIX}/openapi.json lists its endpoints. A newer command line may need a newer agent.`,
    })
  })
  app.get(`${API_PREFIX}/openapi.json`, () => openApi(described))
  for (const route of routes) {
    app.route({
      method: route.method,
      url: route.path,
      ...(route.bodyBytesMax !== undefined && { bodyLimit: route.bodyBytesMax }),
      config: { valuesMax: route.bodyValuesMax },
      handler: (request, reply) => work.run(answer(route, request, reply, context)),
    })
  }
  return app
}

/** Counts values before Fastify's parser, which also refuses `__proto__`, builds any. */
function limitJsonValues(app: FastifyInstance): void {
  const parse = app.getDefaultJsonParser('error', 'error')
  app.addContentTypeParser<Buffer>('application/json', { parseAs: 'buffer' }, (request, body, done) => {
    const { valuesMax = BODY_VALUES_MAX } = request.routeOptions.config as { valuesMax?: number }
    if (!hasMoreValues(body, valuesMax)) return parse(request, body.toString(), done)
    done(
      new AgentError(
        'usage',
        `the body of this request may have at most ${valuesMax} values, few numeric keys and no very long key`,
      ),
    )
  })
}

async function answer(
  route: Route,
  request: FastifyRequest,
  reply: FastifyReply,
  { log, explain, work, callerOf }: Context,
): Promise<unknown> {
  const signal = AbortSignal.any([work.stopping, hangUp(reply)])
  reply.raw.on('error', (error) => log.error({ err: error, url: request.url }, 'api.reply_failed'))
  const call: Call<unknown> = {
    input: parseInput(route, request),
    caller: callerOf(request),
    upload: request.body instanceof Readable ? request.body : Readable.from([]),
    signal,
  }
  const failure = (error: unknown): ErrorLine => {
    const explained = explain(error)
    logFault(explained, request, log)
    return { type: 'error', ...bodyOf(explained) }
  }
  if (route.answers === 'websocket' || (route.answers === 'lines' && isUpgrade(request.raw)))
    return await answerWebSocket(route, call, reply, failure)
  if (isUpgrade(request.raw)) throw new AgentError('usage', 'this endpoint is not a WebSocket')
  switch (route.answers) {
    case 'json':
      return await route.handle(call)
    case 'bytes':
      return await answerBytes(await route.handle(call), reply, signal)
    case 'events':
    case 'lines': {
      const lines = new Lines(reply)
      try {
        if (route.answers === 'events') await route.handle({ ...call, emit: lines.send, progress: lines.progress })
        else for await (const item of route.handle(call)) await lines.write(item, signal)
      } catch (error) {
        if (!lines.begun) {
          lines.abandon()
          throw error
        }
        lines.send(failure(error))
      }
      lines.end()
      return reply
    }
  }
}

async function answerWebSocket(
  route: Extract<Route, { answers: 'websocket' | 'lines' }>,
  call: Call<unknown>,
  reply: FastifyReply,
  failure: (error: unknown) => ErrorLine,
): Promise<FastifyReply> {
  const socket = await acceptUpgrade(reply)
  if (socket === undefined) return reply
  const channel = new Channel(socket, (json) => (route.answers === 'websocket' ? parseAs(route.receives, json) : json))
  const gone = new AbortController()
  socket.once('close', () => gone.abort(new AgentError('cancelled', 'the client disconnected')))
  const signal = AbortSignal.any([call.signal, gone.signal])
  const fail = (error: unknown) => {
    channel.send(failure(error)).catch(() => {})
    channel.close(CLOSE.failed)
  }
  // Closing wakes a handler that waits for a message, or for a client that does not read.
  using _stopping = onAbort(call.signal, () => {
    fail(call.signal.reason)
    setTimeout(() => socket.terminate(), CLOSE_MS_MAX).unref()
  })
  try {
    if (route.answers === 'websocket') await route.handle({ ...call, signal, messages: channel, send: channel.send })
    else for await (const item of route.handle({ ...call, signal })) await channel.send(item)
    channel.close(CLOSE.done)
  } catch (error) {
    if (!signal.aborted) fail(error)
  }
  // Node's server no longer tracks this connection, so it counts as work until it has closed.
  await channel.closed
  return reply
}

function parseInput(route: Route, request: FastifyRequest): unknown {
  if (route.takes === 'query and bytes' && !(request.body instanceof Readable))
    throw new AgentError('usage', 'the body of this request must be application/octet-stream')
  const from = route.takes === 'json' ? request.body : request.query
  // Ignoring a misplaced `dryRun` or `snapshot` would delete more than was asked for.
  if (route.takes === 'json' && Object.keys(request.query as object).length > 0)
    throw new AgentError('usage', 'this request takes its parameters as a JSON body, not in the query')
  if (route.takes === 'query' && !isEmpty(request.body))
    throw new AgentError('usage', 'this request takes its parameters in the query, not as a body')
  // Spreading a string would make a field of each character.
  if (typeof from === 'string' && from !== '')
    throw new AgentError('usage', 'the body of this request must be an object, sent as application/json')
  return parseAs(route.input, { ...(from as object), ...(request.params as object) })
}

function isEmpty(body: unknown): boolean {
  return !body || (typeof body === 'object' && Object.keys(body).length === 0)
}

/** Fires if the connection closes before the reply is complete. */
function hangUp(reply: FastifyReply): AbortSignal {
  const gone = new AbortController()
  reply.raw.once('close', () => {
    if (!reply.raw.writableFinished) gone.abort(new AgentError('cancelled', 'the client disconnected'))
  })
  return gone.signal
}

async function answerBytes(blob: BlobReader, reply: FastifyReply, signal: AbortSignal): Promise<FastifyReply> {
  const { sizeBytes } = blob
  reply.type('application/octet-stream').header('content-length', sizeBytes)
  if (blob.readInto !== undefined) {
    try {
      await sendBytes(reply, blob as Required<BlobReader>, { offset: 0, length: sizeBytes }, signal)
    } finally {
      await blob.close?.()
    }
    return reply
  }
  async function* bytes() {
    try {
      yield* blob.read(0, blob.sizeBytes, signal)
    } finally {
      await blob.close?.()
    }
  }
  return await reply.send(Readable.from(bytes(), { objectMode: false }))
}

/**
 * Streams JSON lines, or server-sent events to a client that asks for those. Headers go out with the first line, so an earlier error still
 * gets a normal error reply.
 */
class Lines {
  readonly #reply: FastifyReply
  readonly #isEvents: boolean
  #progressAt = 0
  #isOver = false
  begun = false

  constructor(reply: FastifyReply) {
    this.#reply = reply
    this.#isEvents = reply.request.headers.accept?.includes(EVENT_STREAM) === true
  }

  /** Throttled, and dropped while the client is not reading. */
  readonly progress = (doneBytes: number, totalBytes: number, stranger?: string): void => {
    const now = performance.now()
    const isLast = doneBytes >= totalBytes
    if (this.#reply.raw.writableNeedDrain || (now - this.#progressAt < PROGRESS_MS_MIN && !isLast)) return
    this.#progressAt = now
    this.send({ type: 'progress', doneBytes, totalBytes, stranger })
  }

  /** Waits for a slow client to catch up. */
  async write(item: unknown, signal: AbortSignal): Promise<void> {
    signal.throwIfAborted()
    if (!this.send(item)) await untilAborted(once(this.#reply.raw, 'drain'), signal)
  }

  /** The caller sends an ordinary error instead. */
  abandon(): void {
    this.#isOver = true
  }

  end(): void {
    this.#begin()
    this.#isOver = true
    this.#reply.raw.end()
  }

  /** Work that outlasts its request may still report. Writing after the end would raise an error that nothing can catch. */
  readonly send = (item: unknown): boolean => {
    if (this.#isOver) return true
    this.#begin()
    const json = JSON.stringify(item)
    return this.#reply.raw.write(this.#isEvents ? `data: ${json}\n\n` : `${json}\n`)
  }

  #begin(): void {
    if (this.begun) return
    this.begun = true
    this.#reply.hijack()
    const { raw } = this.#reply
    // nginx would otherwise hold back small lines.
    raw.writeHead(200, {
      'content-type': this.#isEvents ? EVENT_STREAM : 'application/x-ndjson',
      'x-accel-buffering': 'no',
    })
    if (!this.#isEvents || raw.destroyed) return
    const beating = every(HEARTBEAT_MS, () => raw.writableEnded || raw.writableNeedDrain || raw.write(':\n\n'))
    raw.once('close', () => beating[Symbol.dispose]())
  }
}

function refuse(error: unknown, request: FastifyRequest, reply: FastifyReply, log: Log): FastifyReply {
  logFault(error, request, log)
  return reply.code(STATUS[codeOf(error) ?? 'failed']).send(bodyOf(error))
}

/** Client errors are reported only to the client. An upload that it cuts off is one too. */
function logFault(error: unknown, { method, url, raw }: FastifyRequest, log: Log): void {
  if (codeOf(error) === undefined && !(raw.readableAborted && (error as { code?: string }).code === 'ECONNRESET'))
    log.error({ err: error, method, url }, 'api.failed')
}

/** Returns undefined for unexpected errors. */
function codeOf(error: unknown): AgentErrorCode | undefined {
  if (error instanceof AgentError) return error.code
  if (error instanceof z.ZodError) return 'usage'
  // Errors from fastify, such as an oversized body or invalid JSON.
  const { statusCode } = error as { statusCode?: number }
  return statusCode !== undefined && statusCode >= 400 && statusCode < 500 ? 'usage' : undefined
}

function bodyOf(error: unknown): ErrorBody {
  const code = codeOf(error) ?? 'failed'
  if (error instanceof z.ZodError) {
    const faults = error.issues.map(({ path, message }) => `${path.join('.') || 'request'}: ${message}`)
    return { error: { code, message: faults.map((fault) => fault.slice(0, FAULT_LENGTH_MAX)).join('\n') } }
  }
  const { next, elsewhere } = error instanceof AgentError ? error : {}
  return {
    error: { code, message: reasonOf(error), ...(next !== undefined && { next }), ...(elsewhere && { elsewhere }) },
  }
}
