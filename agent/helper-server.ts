/**
 * The HTTP server of a privileged helper, whose client may be an intruder. A Unix connection can outlive its process: a descriptor stays open while
 * it lies unread in any socket, even its own. So what an intruder leaves behind must neither keep an honest agent out nor hold further calls for later.
 *
 * A connection carries one call. When there are too many connections, the oldest one that the helper is not working for is closed.
 */
import type { IncomingMessage, Server, ServerOptions, ServerResponse } from 'node:http'
import type { Socket } from 'node:net'

const { createServer } = process.getBuiltinModule('node:http')

export type Caller = {
  /** Rises in the order of connecting. */
  readonly number: number
  /** Keeps the connection's place until the answer has settled. The helper must keep fewer than `connectionsMax`. */
  keep(): void
}
type Connection = { number: number; hasCalled: boolean; isKept: boolean }

export function createHelperServer(
  { connectionsMax, ...options }: ServerOptions & { connectionsMax: number },
  answer: (request: IncomingMessage, response: ServerResponse, caller: Caller) => Promise<void>,
): Server {
  const connections = new Map<Socket, Connection>()
  let count = 0
  const onRequest = (request: IncomingMessage, response: ServerResponse) => {
    const connection = connections.get(request.socket)
    if (connection === undefined || connection.hasCalled) return void request.socket.destroy()
    connection.hasCalled = true
    const keep = () => {
      connection.isKept = true
    }
    void answer(request, response, { number: connection.number, keep })
      .catch(() => response.destroy())
      .finally(() => {
        connection.isKept = false
      })
  }
  // Node would itself answer any number of requests that lack a Host or have an unknown Expect.
  const server = createServer({ ...options, requireHostHeader: false }, onRequest).on('checkExpectation', onRequest)
  return server.on('connection', (socket: Socket) => {
    connections.set(socket, { number: ++count, hasCalled: false, isKept: false })
    socket.once('close', () => connections.delete(socket))
    if (connections.size <= connectionsMax) return
    const [oldest = socket] = connections.entries().find(([, { isKept }]) => !isKept) ?? []
    connections.delete(oldest)
    oldest.destroy()
  })
}
