/** What happens to pipelined requests when their client goes away. */
import { once } from 'node:events'
import { createServer, type IncomingMessage } from 'node:http'
import { type AddressInfo, connect } from 'node:net'
import { expect, it } from 'vitest'
import { serializeRequests } from '../../../../agent/tools/http/pipelining.ts'

it('drops waiting requests only in their user’s turn', async () => {
  await using server = createServer().listen(0, '127.0.0.1')
  const turns: (() => void)[] = []
  const requests: IncomingMessage[] = []
  serializeRequests(server, () => new Promise((resolve) => turns.push(resolve)))
  server.on('request', (request) => requests.push(request))
  await once(server, 'listening')
  const client = connect((server.address() as AddressInfo).port, '127.0.0.1')
  client.write('GET / HTTP/1.1\r\nHost: a\r\n\r\n'.repeat(3))
  await expect.poll(() => requests.length).toBe(3)
  client.resetAndDestroy()
  await expect.poll(() => turns.length).toBe(2)
  expect(requests.some(({ destroyed }) => destroyed)).toBe(false)
  turns[1]?.()
  await expect.poll(() => requests.every(({ destroyed }) => destroyed)).toBe(true)
})
