/** The heads of requests that are never answered, from more connections than the heap has room for. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createServer, type ServerResponse } from 'node:http'
import { type AddressInfo, connect, type Socket } from 'node:net'
import { expect, it } from 'vitest'
import { HEADS_BYTES_MAX } from '../../../../agent/tools/http/parsed-heads.ts'
import { serializeRequests } from '../../../../agent/tools/http/pipelining.ts'
import { needs } from '../../../support/needs.ts'

const NAME_BYTES = 60_000

it('closes the fullest connections beyond the limit, and does not add up a connection’s answered requests', async () => {
  const held: ServerResponse[] = []
  await using server = createServer({ maxHeaderSize: 2 * NAME_BYTES }, ({ url }, response) =>
    url === '/held' ? held.push(response) : response.end(),
  ).listen(0, '127.0.0.1')
  let parsed = 0
  serializeRequests(server, async () => {})
  server.on('request', () => parsed++)
  await once(server, 'listening')
  using clients = new DisposableStack()
  const open = () =>
    clients.adopt(
      connect((server.address() as AddressInfo).port, '127.0.0.1').on('error', () => {}),
      (socket) => socket.destroy(),
    )
  const ask = (socket: Socket, path: string, bytes: number) =>
    socket.write(`GET ${path} HTTP/1.1\r\nHost: a\r\n${'X'.repeat(bytes)}: v\r\n\r\n`)
  const honest = open()
  for (let nth = 0; nth < 400; nth++) {
    ask(honest, '/', NAME_BYTES)
    await once(honest, 'data')
  }
  ask(honest, '/held', 100)
  await expect.poll(() => held.length).toBe(1)
  for (let nth = 0; nth < 400; nth++) ask(open(), '/held', NAME_BYTES + 1)
  await expect.poll(() => parsed).toBe(801)
  const kept = held.filter(({ req }) => !req.socket.destroyed)
  expect(kept[0]).toBe(held[0])
  expect(kept.length).toBeGreaterThan(250)
  expect(kept.length * 4 * NAME_BYTES).toBeLessThan(HEADS_BYTES_MAX)
})

it('charges trailers too', async () => {
  const ended: Socket[] = []
  await using server = createServer({ maxHeaderSize: 2 * NAME_BYTES }, (request) => {
    request.resume().once('end', () => ended.push(request.socket))
  }).listen(0, '127.0.0.1')
  serializeRequests(server, async () => {})
  await once(server, 'listening')
  using clients = new DisposableStack()
  for (let nth = 0; nth < 300; nth++) {
    const client = connect((server.address() as AddressInfo).port, '127.0.0.1').on('error', () => {})
    clients.defer(() => client.destroy())
    client.write(
      `POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n${'X'.repeat(NAME_BYTES)}: v\r\n\r\n`,
    )
  }
  await expect.poll(() => ended.some(({ destroyed }) => destroyed)).toBe(true)
})

it('goes on charging a connection whose request has been answered, since an upload can keep it', async () => {
  await using server = createServer({ maxHeaderSize: 2 * NAME_BYTES }, (_request, response) => response.end()).listen(
    0,
    '127.0.0.1',
  )
  serializeRequests(server, async () => {})
  await once(server, 'listening')
  using clients = new DisposableStack()
  let closed = 0
  for (let nth = 0; nth < 300; nth++) {
    const client = connect((server.address() as AddressInfo).port, '127.0.0.1').on('error', () => {})
    clients.defer(() => client.destroy())
    client.write(`POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n${'X'.repeat(NAME_BYTES)}: v\r\n\r\n`)
    await new Promise((resolve) => client.once('data', resolve).once('close', () => resolve(closed++)))
  }
  expect(closed).toBeGreaterThan(10)
})

it('takes from the user who holds the most, although another has a fuller connection', needs('root'), async () => {
  const held: Socket[] = []
  await using server = createServer({ maxHeaderSize: 2 * NAME_BYTES }, ({ socket }) => held.push(socket)).listen(
    0,
    '127.0.0.1',
  )
  serializeRequests(server, async () => {})
  await once(server, 'listening')
  const { port } = server.address() as AddressInfo
  const head = `'GET / HTTP/1.1\\r\\nHost: a\\r\\n' + 'X'.repeat(${NAME_BYTES}) + ': v\\r\\n\\r\\n'`
  using stack = new DisposableStack()
  stack.defer(() => server.closeAllConnections())
  const honest = connect(port, '127.0.0.1').on('error', () => {})
  honest.write(`GET / HTTP/1.1\r\nHost: a\r\n${'X'.repeat(1.5 * NAME_BYTES)}: v\r\n\r\n`)
  await expect.poll(() => held.length).toBe(1)
  const script = `process.setuid(65534)
    for (let nth = 0; nth < 300; nth++) net.connect(${port}, '127.0.0.1').on('error', () => {}).write(${head})`
  stack.use(spawn(process.execPath, ['-e', script]))
  await expect.poll(() => held.some(({ destroyed }) => destroyed)).toBe(true)
  expect(held[0]?.destroyed).toBe(false)
})
