/**
 * Bounds HTTP/1.1 pipelining. Node starts every request that it reads at once, and reads on while none is answered.
 * Here a connection's requests run one after the other, and a connection with too many waiting requests is closed.
 */
import type { IncomingMessage, RequestListener, Server, ServerResponse } from 'node:http'
import type { Socket } from 'node:net'
import { mergeIn } from '../../base/chunks.ts'

/** The memory of a small request, which counts as one. A larger request counts as several. */
const REQUEST_BYTES = 4 * 1024
/** Per connection; a single request may have any size. apt, the deepest pipeliner in common use, sends 10. */
const WAITING_MAX = 32
/** Node stops reading before a waiting body is larger than this. */
const BODY_BYTES_MAX = 128 * 1024
/** What a header's name or value takes beside its characters. */
const STRING_BYTES = 32

const waiting = new WeakMap<Socket, number>()

/** Call after the server's request listeners are attached. */
export function queueRequests(server: Server): void {
  const listeners = server.listeners('request') as RequestListener[]
  const queue = (request: IncomingMessage, response: ServerResponse, refusal?: number) => {
    const { socket } = request
    // Node limits the bytes of a waiting body, but each chunk of one byte takes hundreds.
    mergeIn(request)
    const run = () => {
      if (socket.destroyed) return
      if (refusal !== undefined) return void response.writeHead(refusal, { connection: 'close' }).end()
      for (const listener of listeners) listener.call(server, request, response)
    }
    // Node gives a response its socket once all earlier responses are complete.
    if (response.socket !== null) return run()
    const weight = weightOf(request)
    if (addWaiting(socket, weight) > Math.max(weight, WAITING_MAX)) return void socket.destroy()
    response.once('socket', () => {
      addWaiting(socket, -weight)
      setImmediate(run)
    })
  }
  // Node would refuse these two kinds of request itself, and queue thousands of its responses.
  Object.assign(server, { requireHostHeader: false })
  server.on('checkExpectation', (request, response) => queue(request, response, 417))
  server.removeAllListeners('request').on('request', (request, response) => {
    const lacksHost = request.httpVersion === '1.1' && request.headers.host === undefined
    queue(request, response, lacksHost ? 400 : undefined)
  })
}

/** Whether more requests follow the one that is running. */
export function hasWaitingRequests(socket: Socket): boolean {
  return (waiting.get(socket) ?? 0) > 0
}

/** The memory that one copy of a message's head takes. */
export function headBytesOf({ url = '', statusMessage, rawHeaders }: IncomingMessage): number {
  return rawHeaders.reduce((sum, text) => sum + text.length + STRING_BYTES, url.length + (statusMessage?.length ?? 0))
}

function addWaiting(socket: Socket, weight: number): number {
  const total = (waiting.get(socket) ?? 0) + weight
  waiting.set(socket, total)
  return total
}

function weightOf(request: IncomingMessage): number {
  const { headers } = request
  const bodyBytes = headers['transfer-encoding'] === undefined ? Number(headers['content-length'] ?? 0) : BODY_BYTES_MAX
  return Math.ceil((headBytesOf(request) + Math.min(bodyBytes, BODY_BYTES_MAX)) / REQUEST_BYTES)
}
