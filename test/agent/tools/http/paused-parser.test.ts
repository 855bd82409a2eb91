/** A client that reads no responses, and whose further input is already queued when its request is refused. */
import { once } from 'node:events'
import { createServer } from 'node:http'
import { type AddressInfo, connect, Socket } from 'node:net'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { expect, it } from 'vitest'
import { endWith } from '../../../../agent/engine/tunnels/splice.ts'
import { readInTurns } from '../../../../agent/tools/http/user-turns.ts'

const REQUEST = 'GET / HTTP/1.1\r\nHost: a\r\n\r\n'

it('gives a paused HTTP parser no input, which would end the process', async () => {
  await using server = createServer().once('request', (_, response) => void response.write(Buffer.alloc(32 * 2 ** 20)))
  server.prependListener('connection', (socket: Socket) => readInTurns(socket))
  server.on('clientError', (_, socket) => endWith(socket, ''))
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const client = connect((server.address() as AddressInfo).port, '127.0.0.1').on('error', () => undefined)
  client.write(REQUEST)
  const [{ socket }] = (await once(server, 'request')) as [{ socket: Socket }]
  using _closing = { [Symbol.dispose]: () => void [socket.destroy(), client.destroy()] }
  await nextTurn()
  socket.pause()
  for (const read of [`${REQUEST}\0\0`, 'more']) Socket.prototype.push.call(socket, Buffer.from(read))
  socket.resume()
  await once(server, 'clientError')
  expect(socket.readableLength).toBe('more'.length)
})
