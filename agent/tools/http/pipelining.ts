/**
 * Bounds HTTP/1.1 pipelining. Node starts every request that it finds in a chunk at once, so a single 64 KiB write could start 1,500 of them in
 * one turn of the event loop. Here a connection's requests run one after the other, and other work gets a turn in between.
 */
import type { IncomingMessage, RequestListener, Server, ServerResponse } from 'node:http'
import type { Socket } from 'node:net'
import { mergeIn } from '../../base/chunks.ts'
import { cut, headBytesOf, holdHead } from './parsed-heads.ts'

/** A small request takes this much memory, and counts as one. A larger one counts as several. */
const REQUEST_BYTES = 4 * 1024
/** Requests that may always wait on one connection, or one of any size. apt, the deepest pipeliner in common use, sends 10. */
const WAITING_MAX = 32
/** Deeper pipelines are accepted while the whole server has fewer waiting requests than this. */
const SERVER_WAITING_MAX = 1_024
/** How long a deep pipeline still counts after it was dropped. Node takes 60 ms to drop a thousand requests. */
const DROPPED_MS = 5_000
/** Node stops reading before a waiting body is larger than this. */
const BODY_BYTES_MAX = 128 * 1024

const waiting = new WeakMap<Socket, number>()

/** Whether more requests follow the one that is running. */
export function hasWaitingRequests(socket: Socket): boolean {
  return (waiting.get(socket) ?? 0) > 0
}

/** The most memory that those can take. */
export function waitingBytesOf(socket: Socket): number {
  return (waiting.get(socket) ?? 0) * REQUEST_BYTES
}

/** Call after the server's request listeners are attached. A server for local users gives `turn`, which each request waits for. */
export function serializeRequests(
  server: Server,
  turn?: (socket: Socket) => Promise<void>,
  serverWaitingMax = SERVER_WAITING_MAX,
): void {
  const listeners = server.listeners('request') as RequestListener[]
  let total = 0
  const setWaiting = (socket: Socket, count: number) => {
    total += count - (waiting.get(socket) ?? 0)
    waiting.set(socket, count)
  }
  const drop = (socket: Socket) => {
    const count = waiting.get(socket) ?? 0
    setWaiting(socket, 0)
    if (count <= 2 * WAITING_MAX) return
    total += count
    setTimeout(() => (total -= count), DROPPED_MS).unref()
  }
  // Inside `queue`, this listener would keep a request for as long as the connection.
  const watch = (socket: Socket) => {
    socket.once('close', () => drop(socket))
    if (turn !== undefined) closeInTurn(socket, turn)
  }
  const queue = (request: IncomingMessage, response: ServerResponse, refusal?: number) => {
    const { socket } = request
    // Node limits the bytes of a waiting body, but each chunk of one byte takes hundreds.
    mergeIn(request)
    if (turn !== undefined) holdHead(socket, request, response)
    const run = () => {
      if (socket.destroyed) return
      if (refusal !== undefined) return void response.writeHead(refusal, { connection: 'close' }).end()
      for (const listener of listeners) listener.call(server, request, response)
    }
    const start = turn === undefined ? run : () => void turn(socket).then(run)
    // Node gives a response its socket once all earlier responses are complete.
    if (response.socket !== null) return start()
    const weight = weightOf(request)
    const count = (waiting.get(socket) ?? 0) + weight
    const isDeep = count > Math.max(weight, WAITING_MAX)
    if (socket.destroyed || (isDeep && total >= serverWaitingMax)) return cut(socket)
    if (!waiting.has(socket)) watch(socket)
    setWaiting(socket, count)
    response.once('socket', () => {
      setWaiting(socket, Math.max(0, (waiting.get(socket) ?? 0) - weight))
      if (isPaced(socket)) socket.later(start)
      else setImmediate(start)
    })
  }
  // Node would refuse these two kinds of request itself, and queue any number of its responses.
  Object.assign(server, { requireHostHeader: false })
  server.on('checkExpectation', (request, response) => queue(request, response, 417))
  server.removeAllListeners('request').on('request', (request, response) => {
    const lacksHost = request.httpVersion === '1.1' && request.headers.host === undefined
    queue(request, response, lacksHost ? 400 : undefined)
  })
}

/** Node drops the waiting requests on this event, and a user can reset a thousand connections at once. */
function closeInTurn(socket: Socket, turn: (socket: Socket) => Promise<void>): void {
  const emit = socket.emit.bind(socket) as (event: string, ...values: unknown[]) => boolean
  socket.emit = (event: string, ...values: unknown[]) => {
    if (event !== 'close' || !hasWaitingRequests(socket)) return emit(event, ...values)
    void turn(socket).then(() => emit(event, ...values))
    return true
  }
}

/** A member's connections share its slice of each turn: see remote/member-connection.ts. */
function isPaced(socket: object): socket is { later(work: () => void): void } {
  return 'later' in socket
}

function weightOf(request: IncomingMessage): number {
  const { headers } = request
  const bodyBytes = headers['transfer-encoding'] === undefined ? Number(headers['content-length'] ?? 0) : BODY_BYTES_MAX
  return Math.ceil((headBytesOf(request) + Math.min(bodyBytes, BODY_BYTES_MAX)) / REQUEST_BYTES)
}
