/** Connections that reach an HTTP server after some of their input has been read. */
import { once } from 'node:events'
import { createServer as createHttpServer } from 'node:http'
import { type AddressInfo, connect, createServer, type Socket } from 'node:net'
import { expect, it, onTestFinished } from 'vitest'
import { endWith } from '../../../../agent/engine/tunnels/splice.ts'
import { handOverTo, peek } from '../../../../agent/tools/http/handover.ts'

const REQUEST = 'GET / HTTP/1.1\r\nHost: a\r\n\r\n'

async function connection(): Promise<{ client: Socket; accepted: Socket }> {
  const server = createServer({ allowHalfOpen: true }).listen(0, '127.0.0.1')
  await once(server, 'listening')
  const client = connect((server.address() as AddressInfo).port, '127.0.0.1')
  const [accepted] = (await once(server, 'connection')) as [Socket]
  server.close()
  for (const end of [client, accepted]) {
    end.on('error', () => undefined)
    onTestFinished(() => void end.destroy())
  }
  return { client, accepted }
}

it('leaves the bytes that it has looked at unread', async () => {
  const { client, accepted } = await connection()
  const peeking = peek(accepted, ({ length }) => length >= 2, 60_000)
  client.write('a')
  await expect.poll(() => accepted.bytesRead).toBe(1)
  client.end('b')
  expect(String(await peeking)).toBe('ab')
  expect((await accepted.toArray()).join('')).toBe('ab')
})

it.each([
  ['ends', 60_000],
  ['stalls', 10],
])('closes a connection that %s before it has sent enough', async (what, waitMs) => {
  const { client, accepted } = await connection()
  if (what === 'ends') client.end('a')
  expect(await peek(accepted, () => false, waitMs)).toBeUndefined()
  expect(accepted.destroyed).toBe(true)
})

it('gives a paused HTTP parser no input, which would end the process', async () => {
  const { client, accepted } = await connection()
  for (const chunk of [`${REQUEST}${REQUEST}\0\0`, 'more']) {
    const before = accepted.readableLength
    client.write(chunk)
    await expect.poll(() => accepted.readableLength).toBe(before + chunk.length)
  }
  const server = createHttpServer().once('request', (_, response) => void response.write(Buffer.alloc(32 * 2 ** 20)))
  onTestFinished(() => void server.close())
  server.on('clientError', (_, socket) => endWith(socket, ''))
  handOverTo(server)(accepted)
  const [error] = (await once(server, 'clientError')) as [{ rawPacket: Buffer }]
  expect(String(error.rawPacket)).toMatch(/more$/)
})
