/** A peer that nobody can charge yet must not cause a read for each byte that it sends. */
import { once } from 'node:events'
import { type AddressInfo, connect, createServer, type Socket } from 'node:net'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { expect, it, onTestFinished } from 'vitest'
import { MeteredSocket } from '../../../agent/engine/content/bulk/metered-socket.ts'
import { ClientSocket } from '../../../agent/features/remote/client-socket.ts'

const BYTES = 1_000

it.each([
  ['the bulk port', (socket: Socket) => new MeteredSocket(socket)],
  ['the endpoint', (socket: Socket) => new ClientSocket(socket, async () => undefined)],
])('%s gathers dripped bytes, and loses none', async (_, gate) => {
  await using server = createServer({ highWaterMark: 1 }).listen(0, '127.0.0.1')
  await once(server, 'listening')
  const client = connect({ host: '127.0.0.1', port: (server.address() as AddressInfo).port, noDelay: true })
  const [socket] = (await once(server, 'connection')) as [Socket]
  using _socket = { [Symbol.dispose]: () => void socket.destroy() }
  onTestFinished(() => void client.destroy())
  const sizes: number[] = []
  gate(socket).on('data', (chunk: Buffer) => sizes.push(chunk.byteLength))
  for (let nth = 0; nth < BYTES; nth++) {
    client.write(Buffer.of(0xff))
    await nextTurn()
  }
  await expect.poll(() => sizes.reduce((sum, size) => sum + size, 0)).toBe(BYTES)
  expect(sizes.length).toBeLessThan(BYTES / 10)
})
