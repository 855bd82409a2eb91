/**
 * The HTTP server of a privileged helper, whose client may be an intruder. A Unix connection can outlive its process: a descriptor stays open while
 * it lies unread in any socket, even its own. So what an intruder leaves behind must neither keep an honest agent out nor hold further calls for later.
 *
 * A connection carries one call. When there are too many connections, the oldest one that the helper is not working for is closed.
 */

import { statSync } from 'node:fs'
import type { IncomingMessage, Server, ServerOptions, ServerResponse } from 'node:http'
import type { Socket } from 'node:net'
import { peerOf, refuseDescriptors } from '../../linux/sockets/socket-peer.ts'

const { createServer } = process.getBuiltinModule('node:http')

export type Caller = {
  /** Rises in the order of connecting. */
  readonly number: number
  /** Keeps the connection's place until the answer has settled. The helper must keep fewer than `connectionsMax`. */
  keep(): void
}
type Connection = { number: number; hasCalled: boolean; isKept: boolean }

/** It answers only root and the owner of the socket at `path`. The socket's mode proves nothing, since that owner can change it. */
export function createHelperServer(
  { path, connectionsMax, ...options }: ServerOptions & { path: string; connectionsMax: number },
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
  refuseDescriptors(server)
  return server.on('connection', (socket: Socket) => {
    if (![0, statSync(path, { throwIfNoEntry: false })?.uid].includes(peerOf(socket).uid)) return void socket.destroy()
    connections.set(socket, { number: ++count, hasCalled: false, isKept: false })
    socket.once('close', () => connections.delete(socket))
    if (connections.size <= connectionsMax) return
    const [oldest = socket] = connections.entries().find(([, { isKept }]) => !isKept) ?? []
    connections.delete(oldest)
    oldest.destroy()
  })
}
