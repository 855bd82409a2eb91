/**
 * Calls a running agent over its unix socket, or through a `Remote`. Rethrows the agent's errors as AgentError, or throws `not-running` if no agent responds. Each
 * request opens its own connection, since a command makes only one or two.
 *
 * node:http is loaded with getBuiltinModule because importing it adds 50 ms to a short-lived command.
 */

import { closeSync, constants, lstatSync, openSync } from 'node:fs'
import type { ClientRequest, IncomingMessage, RequestOptions } from 'node:http'
import type { Socket } from 'node:net'
import { dirname } from 'node:path'
import type { Duplex } from 'node:stream'
import { onAbort } from '../../base/abort.ts'
import { AGENT_ERROR_CODES, AgentError, reasonOf } from '../../base/error.ts'
import { parseJson } from '../../base/parse-json.ts'
import { O_PATH } from '../../linux/files/exact-path.ts'
import { isOutOfOthersReach } from '../../linux/files/shared-directory.ts'
import { hasService, SERVICE_SOCKET, startService } from '../config/paths.ts'
import type { GroupConnector } from './group-connector.ts'
import type { ErrorLine } from './schemas.ts'

/** The prefix of every endpoint. A breaking change gets a new one. */
export const API_PREFIX = '/v1'
/** An ordinary request that takes longer means the agent is hung, and the user should know. */
const ANSWER_MS_MAX = 30_000
/** How long a listening agent may take to accept. */
const CONNECT_MS_MAX = 5_000
/** Event lines are normally a few KB; the longest list the parts of a large closure. */
const LINE_BYTES_MAX = 16 * 1024 * 1024
/** A compromised agent must not exhaust the memory of a command that root runs. */
const REPLY_BYTES_MAX = 128 * 1024 * 1024
/** Nor with several replies: one that is larger than `replyBytes` is refused while the process has more than `bytesMax`. */
const MEMORY = { replyBytes: 256 * 1024, bytesMax: 1024 * 1024 * 1024 }
/** In a reply or a line, at up to 100 bytes of memory each. Another machine's agent gets less: enough to list some 20,000 things. */
const VALUES_MAX = { local: 4_000_000, remote: 400_000, error: 1_000 }
/** Of each text in an error: some hundred lines. */
const ERROR_LENGTH_MAX = 32 * 1024
const NEWLINE = 0x0a

export type Query = Readonly<Record<string, string | number | undefined>>
export type Method = 'GET' | 'POST' | 'PUT' | 'DELETE'
type Exchange = {
  query?: Query
  json?: unknown
  bytes?: AsyncIterable<Uint8Array>
  signal?: AbortSignal | undefined
  /** Long-running work has no timeout. */
  isWork?: boolean
}

export type Outgoing = { method: Method; path: string; body: Uint8Array | undefined; isUpload: boolean }
/** The way to an agent on another machine. */
export type Remote = { connect(): Promise<Duplex>; headers?(request: Outgoing): Record<string, string> }

/** An open WebSocket. Iterating ends when the agent has finished, and throws if it failed. Dispose it to hang up. */
export type Conversation<Received, Sent> = AsyncIterable<Received | Uint8Array> &
  Disposable & {
    /** Waits for a slow agent. Rejects with `cancelled` once the socket has closed; iterating tells why it closed. */
    send(message: Sent | Uint8Array): Promise<void>
  }

export class Client {
  #candidates: () => Promise<readonly string[]>
  readonly #remote: Remote | undefined
  readonly #valuesMax: number
  #group: GroupConnector | undefined

  /** Given a list of sockets, tries them in order and uses the first that accepts. */
  constructor(way: (() => Promise<readonly string[]>) | Remote) {
    this.#candidates = typeof way === 'function' ? way : async () => []
    this.#remote = typeof way === 'function' ? undefined : way
    this.#valuesMax = this.isRemote ? VALUES_MAX.remote : VALUES_MAX.local
  }

  /** Whether the agent is on another machine, so that this one's files and programs say nothing about it. */
  get isRemote(): boolean {
    return this.#remote !== undefined
  }

  /**
   * Whether the current user owns the socket, and therefore started the agent. Symbolic links do not count: another user cannot create a
   * socket owned by this one, but can link to one. Nor does a socket below another user's directory, which could be swapped between two
   * requests. Later requests go to the same socket.
   */
  async isOwn(): Promise<boolean> {
    if (this.isRemote) return false
    const { socket, path } = await this.#connect()
    socket.destroy()
    this.#candidates = async () => [path]
    if (this.#group !== undefined) return false
    if (!isOutOfOthersReach(dirname(path))) return false
    const stats = lstatSync(path)
    return stats.isSocket() && stats.uid === process.getuid?.()
  }

  async get<Reply>(path: string, query: Query = {}, signal?: AbortSignal): Promise<Reply> {
    return readJson(await this.#request('GET', path, { query, signal }), this.#valuesMax)
  }

  async post<Reply>(path: string, json: unknown, signal?: AbortSignal): Promise<Reply> {
    return readJson(await this.#request('POST', path, { json, signal, isWork: signal !== undefined }), this.#valuesMax)
  }

  /** As `post`, but without a deadline. A delegate chooses how much work it takes to end it, and must not be able to make that fail. */
  async postAndWait<Reply>(path: string, json: unknown): Promise<Reply> {
    return readJson(await this.#request('POST', path, { json, isWork: true }), this.#valuesMax)
  }

  async put<Reply>(path: string, json: unknown): Promise<Reply> {
    return readJson(await this.#request('PUT', path, { json }), this.#valuesMax)
  }

  async delete<Reply>(path: string, query: Query = {}, signal?: AbortSignal): Promise<Reply> {
    return readJson(
      await this.#request('DELETE', path, { query, signal, isWork: signal !== undefined }),
      this.#valuesMax,
    )
  }

  /** Streams the bytes. An early reply stops the upload. */
  async upload<Reply>(
    path: string,
    query: Query,
    bytes: AsyncIterable<Uint8Array>,
    signal: AbortSignal,
  ): Promise<Reply> {
    return readJson(await this.#request('POST', path, { query, bytes, signal, isWork: true }), this.#valuesMax)
  }

  /** Uses POST if `json` is given, otherwise GET. */
  async *download(path: string, signal: AbortSignal, json?: unknown): AsyncGenerator<Uint8Array, void, void> {
    const response = await this.#request(json === undefined ? 'GET' : 'POST', path, { json, signal, isWork: true })
    try {
      for await (const chunk of response) yield chunk as Uint8Array
    } catch (cause) {
      signal.throwIfAborted()
      throw interrupted(cause)
    }
  }

  /** Yields the lines of a reply that must end with `done`. Throws on an `error` line. */
  async *events<Event extends { type: string }>(
    path: string,
    json: unknown,
    signal: AbortSignal,
  ): AsyncGenerator<Event, void, void> {
    const response = await this.#request('POST', path, { json, signal, isWork: true })
    let isDone = false
    for await (const event of parsedLines<Event>(response, this.#valuesMax, signal)) {
      isDone = event.type === 'done'
      yield event
    }
    if (!isDone) throw interrupted()
  }

  /** Yields the lines of a reply until it ends. Throws on an `error` line. */
  async *lines<Line extends object>(path: string, query: Query, signal: AbortSignal): AsyncGenerator<Line, void, void> {
    yield* parsedLines<Line>(await this.#request('GET', path, { query, signal, isWork: true }), this.#valuesMax, signal)
  }

  /** Opens a WebSocket. Bytes travel as binary messages, anything else as JSON. */
  async webSocket<Received extends object, Sent extends object = never>(
    path: string,
    query: Query,
    signal: AbortSignal,
  ): Promise<Conversation<Received, Sent>> {
    const [{ WebSocket }, { Channel, CHANNEL_OPTIONS, CLOSE }] = await Promise.all([
      import('ws'),
      import('./channel.ts'),
    ])
    const socket = await this.#open()
    const url = new URL(`ws://agent${targetOf(path, query)}`)
    const webSocket = new WebSocket(url, {
      ...CHANNEL_OPTIONS,
      headers: this.#remote?.headers?.({
        method: 'GET',
        path: url.pathname + url.search,
        body: undefined,
        isUpload: false,
      }),
      createConnection: () => socket as Socket,
    })
    const channel = new Channel<Received | ErrorLine, Sent>(webSocket, (json) => checked(json) as Received | ErrorLine)
    const aborting = onAbort(signal, () => webSocket.terminate())
    const hangUp = () => {
      aborting[Symbol.dispose]()
      webSocket.terminate()
    }
    await new Promise((resolve, reject) => {
      webSocket.once('open', resolve)
      webSocket.once('error', (cause) => reject(signal.aborted ? signal.reason : interrupted(cause)))
      webSocket.once('unexpected-response', (_request, response) => {
        readJson(response, VALUES_MAX.error).then(errorOf).then(reject, reject)
      })
    }).catch((error) => {
      hangUp()
      throw error
    })
    let failure: unknown
    socket.once('error', (cause) => {
      failure = cause
    })
    return {
      send: channel.send,
      [Symbol.dispose]: hangUp,
      async *[Symbol.asyncIterator]() {
        for await (const message of channel) {
          if ('type' in message && message.type === 'error') throw errorOf(message)
          yield message as Received | Uint8Array
        }
        signal.throwIfAborted()
        if ((await channel.closed) !== CLOSE.done) throw interrupted(failure)
      },
    }
  }

  async #request(method: Method, path: string, details: Exchange): Promise<IncomingMessage> {
    const response = await exchange(await this.#open(), method, path, details, this.#remote)
    if ((response.statusCode ?? 500) < 400) return response
    throw errorOf(await readJson(response, VALUES_MAX.error))
  }

  async #open(): Promise<Duplex> {
    return this.#remote === undefined ? (await this.#connect()).socket : await this.#remote.connect()
  }

  async #connect(): Promise<{ socket: Socket; path: string }> {
    const candidates = await this.#candidates()
    for (const path of candidates) {
      const socket = await connectTo(path).catch((error: AgentError) => {
        if (error.code === 'not-allowed' && path === SERVICE_SOCKET) return this.#connectAsMember(error)
        throw error
      })
      if (socket) return { socket, path }
    }
    if (candidates.includes(SERVICE_SOCKET) && hasService())
      throw new AgentError('not-running', 'the undernet service is not running', {
        next: `Start it with \`${startService()}\`. If that fails, see \`sudo journalctl -eu undernet\`.`,
      })
    const looked = candidates.length > 1 ? `looked at ${candidates.join(', ')}` : `on ${candidates[0]}`
    throw new AgentError('not-running', `no agent is running (${looked})`, {
      next: 'Start one with `agent start`, or name its socket with --socket.',
    })
  }

  /** Resolves to undefined if the service is not listening. */
  async #connectAsMember({ message }: AgentError): Promise<Socket | undefined> {
    const { GroupConnector } = await import('./group-connector.ts')
    this.#group ??= GroupConnector.start()
    const socket = await this.#group?.connect()
    if (socket !== undefined || this.#group?.isRunning) return socket
    const remedy = this.#group ? 'log in again' : 'join the agent’s group: sudo usermod -aG undernet $USER'
    throw new AgentError('not-allowed', message, { next: `Run the command with sudo, or ${remedy}` })
  }
}

/** Resolves to undefined if nothing listens on the path. */
async function connectTo(path: string): Promise<Socket | undefined> {
  const { connect } = process.getBuiltinModule('node:net')
  const isGuarded = process.platform === 'linux' && process.getuid?.() === 0
  using entry = isGuarded ? openEntry(path) : undefined
  if (isGuarded && entry === undefined) return undefined
  return await new Promise((resolve, reject) => {
    const socket = connect({ path: entry?.path ?? path, timeout: CONNECT_MS_MAX })
    socket.once('connect', () => {
      socket.setTimeout(0)
      socket.removeAllListeners('error')
      resolve(socket)
    })
    socket.once('timeout', () => {
      socket.destroy()
      reject(new AgentError('failed', `the agent on ${path} does not answer`, { next: 'Restart it.' }))
    })
    socket.once('error', (cause: NodeJS.ErrnoException) => {
      if (['ENOENT', 'ECONNREFUSED', 'ENOTDIR', 'ENOTSOCK'].includes(cause.code ?? '')) resolve(undefined)
      else if (cause.code === 'EACCES') {
        const next = 'Run the command as the user who runs the agent, with sudo, or as a member of the socket’s group.'
        reject(new AgentError('not-allowed', `this user is not allowed to connect to ${path}`, { cause, next }))
      } else reject(new AgentError('failed', `${path}: ${cause.message}`, { cause }))
    })
  })
}

/** A name for the directory entry itself: the service could replace its socket with a link to one that only root may use. */
function openEntry(path: string): ({ path: string } & Disposable) | undefined {
  try {
    const fd = openSync(path, O_PATH | constants.O_NOFOLLOW)
    return { path: `/proc/self/fd/${fd}`, [Symbol.dispose]: () => closeSync(fd) }
  } catch {
    return undefined
  }
}

function targetOf(path: string, query: Query): string {
  const search = new URLSearchParams()
  for (const [key, value] of Object.entries(query)) if (value !== undefined) search.set(key, String(value))
  return `${API_PREFIX}/${path}${search.size > 0 ? `?${search.toString()}` : ''}`
}

function exchange(
  socket: Duplex,
  method: Method,
  path: string,
  details: Exchange,
  remote?: Remote,
): Promise<IncomingMessage> {
  const { request } = process.getBuiltinModule('node:http')
  const { query = {}, json, bytes, signal, isWork = false } = details
  const body = json === undefined ? undefined : Buffer.from(JSON.stringify(json))
  const target = targetOf(path, query)
  const options: RequestOptions = {
    method,
    path: target,
    createConnection: () => socket,
    headers: {
      host: 'agent',
      // The client closes: an agent that rejects an upload keeps reading until its reply has been received.
      connection: 'keep-alive',
      ...(body && { 'content-type': 'application/json', 'content-length': body.byteLength }),
      ...(bytes && { 'content-type': 'application/octet-stream', 'transfer-encoding': 'chunked' }),
      ...remote?.headers?.({ method, path: target, body, isUpload: bytes !== undefined }),
    },
    ...(signal && { signal }),
  }
  return new Promise((resolve, reject) => {
    const outgoing = request(options)
    const giveUp = () => outgoing.destroy(new Error('it does not answer'))
    // Over a network, a long reply may be slow. Locally, one that drips must not hold up a package upgrade.
    if (!isWork && remote) outgoing.setTimeout(ANSWER_MS_MAX, giveUp)
    else if (!isWork) {
      const deadline = setTimeout(giveUp, ANSWER_MS_MAX).unref()
      socket.once('close', () => clearTimeout(deadline))
    }
    outgoing.once('response', (response) => {
      response.once('close', () => socket.destroy())
      // Node would replace the reason by `aborted`.
      socket.once('error', (cause) => response.complete || response.destroy(cause))
      resolve(response)
    })
    const fail = (cause?: unknown) => reject(signal?.aborted ? signal.reason : interrupted(cause))
    // After a 101, Node closes the request with neither a response nor an error.
    outgoing.on('error', fail).once('close', fail)
    if (bytes === undefined) {
      outgoing.end(body)
      return
    }
    pump(bytes, outgoing).catch((cause) => {
      reject(cause)
      outgoing.destroy()
    })
  })
}

/** Writes until everything is sent or the agent replies. An early reply is always a rejection. */
async function pump(bytes: AsyncIterable<Uint8Array>, outgoing: ClientRequest): Promise<void> {
  let isOver = false
  const wake = new EventTarget()
  for (const event of ['response', 'close'] as const)
    outgoing.once(event, () => {
      isOver = true
      wake.dispatchEvent(new Event('wake'))
    })
  outgoing.on('drain', () => wake.dispatchEvent(new Event('wake')))
  for await (const chunk of bytes) {
    if (isOver) return
    if (!outgoing.write(chunk) && !isOver)
      await new Promise((resolve) => wake.addEventListener('wake', resolve, { once: true }))
  }
  outgoing.end()
}

async function readJson<Reply>(response: IncomingMessage, valuesMax: number): Promise<Reply> {
  const chunks: Uint8Array[] = []
  let sizeBytes = 0
  try {
    for await (const chunk of response as AsyncIterable<Uint8Array>) {
      sizeBytes += chunk.byteLength
      if (sizeBytes > REPLY_BYTES_MAX) throw new Error('reply too long')
      checkMemory(sizeBytes)
      chunks.push(chunk)
    }
    checkMemory(sizeBytes)
    return checked(parseJson(Buffer.concat(chunks), valuesMax)) as Reply
  } catch (cause) {
    throw interrupted(cause)
  }
}

function checkMemory(replyBytes: number): void {
  if (replyBytes > MEMORY.replyBytes && process.memoryUsage.rss() > MEMORY.bytesMax)
    throw new SyntaxError('its replies take too much memory')
}

/** Commands load no schemas. In place of a string or a list, `{ "length": 1e9 }` would make `Buffer.from` take gigabytes. No reply has such a field. */
function checked(reply: unknown): unknown {
  for (const waiting = [reply]; waiting.length > 0;) {
    const value = waiting.pop()
    if (typeof value !== 'object' || value === null) continue
    if (!Array.isArray(value) && 'length' in value && typeof value.length === 'number')
      throw new SyntaxError('it has an object that poses as a list')
    for (const inner of Object.values(value)) waiting.push(inner)
  }
  return reply
}

async function* linesOf(response: IncomingMessage): AsyncGenerator<Uint8Array, void, void> {
  let begun: Buffer[] = []
  let begunBytes = 0
  for await (let chunk of response as AsyncIterable<Buffer>) {
    for (let end = chunk.indexOf(NEWLINE); end >= 0; end = chunk.indexOf(NEWLINE)) {
      yield Buffer.concat([...begun, chunk.subarray(0, end)])
      chunk = chunk.subarray(end + 1)
      begun = []
      begunBytes = 0
    }
    begun.push(chunk)
    begunBytes += chunk.byteLength
    if (begunBytes > LINE_BYTES_MAX) throw new Error('line too long')
    checkMemory(begunBytes)
  }
}

async function* parsedLines<Line extends object>(
  response: IncomingMessage,
  valuesMax: number,
  signal: AbortSignal,
): AsyncGenerator<Line, void, void> {
  try {
    for await (const line of linesOf(response)) {
      checkMemory(line.byteLength)
      const item = checked(parseJson(line, valuesMax)) as Line | ErrorLine
      if ('type' in item && item.type === 'error') throw errorOf(item)
      yield item as Line
    }
  } catch (cause) {
    signal.throwIfAborted()
    throw interrupted(cause)
  }
}

function interrupted(cause?: unknown): AgentError {
  if (cause instanceof AgentError) return cause
  if (cause instanceof SyntaxError)
    return new AgentError('failed', `the agent's reply cannot be read: ${cause.message}`, {
      cause,
      next: 'If you asked for a long list, ask for less with --limit, or run the command on that machine.',
    })
  const reason = cause === undefined ? '' : ` (${reasonOf(cause)})`
  return new AgentError('failed', `the connection to the agent was interrupted${reason}`, {
    cause,
    next: 'Check the agent’s log and try again.',
  })
}

/** Takes only what has the form of an `ErrorBody`. An unknown code, which a newer agent may send, becomes `failed`. */
function errorOf(body: unknown): AgentError {
  const { code, message, next, elsewhere } = (body as { error?: Record<string, unknown> } | null)?.error ?? {}
  const isText = (value: unknown) => typeof value === 'string'
  return new AgentError(
    AGENT_ERROR_CODES.find((known) => known === code) ?? 'failed',
    isText(message) ? message.slice(0, ERROR_LENGTH_MAX) : 'the agent reported an error without a reason',
    {
      ...(isText(next) && { next: next.slice(0, ERROR_LENGTH_MAX) }),
      ...(Array.isArray(elsewhere) &&
        elsewhere.every(isText) &&
        elsewhere.join().length <= ERROR_LENGTH_MAX && { elsewhere }),
    },
  )
}
