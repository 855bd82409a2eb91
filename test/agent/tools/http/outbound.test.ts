/** The client for external servers: whatever they do costs one request, and credentials stay with their origin. */
import { randomBytes } from 'node:crypto'
import { BlockList, Socket } from 'node:net'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { gzipSync, zstdDecompressSync } from 'node:zlib'
import { expect, it, vi } from 'vitest'
import { LOOP_ID, type OutboundRequest, send } from '../../../../agent/tools/http/outbound.ts'
import { rawResponse, rawServer, SHAPES } from '../../../support/raw-http.ts'
import { resolvingTo } from '../../../support/resolving.ts'
import { SOON_MS_MAX } from '../../../support/waiting.ts'

const { signal } = new AbortController()
const OK = 'HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok'
const redirect = (to: string) => `HTTP/1.1 302 Found\r\nlocation: ${to}\r\ncontent-length: 0\r\n\r\n`

async function get(url: URL, request: Partial<OutboundRequest> = {}): Promise<string | undefined> {
  return (await (await send(url, { signal, ...request })).whole(1_000))?.toString()
}

it.each(SHAPES)(
  'gives a slow reader all of a response that ends its connection: $framing, $encoding',
  async (shape) => {
    const content = randomBytes(500_000)
    using server = await rawServer((socket) => socket.end(rawResponse(content, shape)))
    const chunks: Uint8Array[] = []
    for await (const chunk of (await send(server.url, { signal })).body()) chunks.push(await nextTurn(chunk))
    expect(Buffer.concat(chunks).equals(content)).toBe(true)
  },
)

it.each([
  { framing: 'close', encoding: 'identity' },
  { framing: 'chunked', encoding: 'gzip' },
  { framing: '1.0 with length', encoding: 'zstd' },
] as const)('fails when the connection ends at any byte: $framing, $encoding', async (shape) => {
  const bytes = rawResponse(Buffer.from('the whole content'), shape)
  using server = await rawServer((socket, path) => socket.end(bytes.subarray(0, Number(path.slice(1)))))
  for (let at = 0; at < bytes.byteLength; at++) await expect(get(new URL(`/${at}`, server.url))).rejects.toThrow()
})

it.each([
  '',
  'not HTTP\r\n\r\n',
  'HTTP/1.1 100 Continue\r\n\r\n',
  'HTTP/1.1 101 Switching\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n',
  'HTTP/1.0 200 OK\r\n\r\nstalls',
  'HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n',
  'HTTP/1.1 200 OK\r\ncontent-encoding: gzip\r\n\r\nnot gzip',
  'HTTP/1.1 206 Partial\r\ncontent-range: bytes 5-6/7\r\n\r\nok',
])('fails and closes the connection after %j', async (text) => {
  using server = await rawServer((socket) => socket.write(text))
  await expect(get(server.url, { quietMs: 100 })).rejects.toThrow()
  await vi.waitFor(() => expect(server.sockets.size).toBe(0), SOON_MS_MAX)
})

it('does not mistake an aborted body for a complete one', async () => {
  using server = await rawServer((socket) => socket.write('HTTP/1.0 200 OK\r\n\r\nhalf'))
  const stop = new AbortController()
  const reading = (await send(server.url, { signal: stop.signal })).whole(100)
  stop.abort(new Error('stopped'))
  await expect(reading).rejects.toThrow('stopped')
})

it('limits the decoded size', async () => {
  const bomb = rawResponse(Buffer.alloc(1_000_000), { framing: 'close', encoding: 'zstd' })
  using server = await rawServer((socket) => socket.end(bomb))
  expect(await get(server.url)).toBeUndefined()
})

it('refuses stacked encodings, and a zstd window of more than 8 MiB', async () => {
  const stacked = rawResponse(gzipSync('ok'), { framing: 'close', encoding: 'gzip' }, ['content-encoding: gzip'])
  // A frame with a window of 128 MiB, and one raw block.
  const wide = Buffer.from('28b52ffd00881100006f6b', 'hex')
  expect(zstdDecompressSync(wide).toString()).toBe('ok')
  const framed = Buffer.concat([Buffer.from('HTTP/1.0 200 OK\r\ncontent-encoding: zstd\r\n\r\n'), wide])
  using server = await rawServer((socket, path) => socket.end(path === '/wide' ? framed : stacked))
  await expect(get(server.url)).rejects.toThrow('several content encodings')
  await expect(get(new URL('/wide', server.url))).rejects.toThrow('too much memory')
})

it.each([
  ['chunks of one byte', 'HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n', '1\r\nx\r\n'],
  ['interim responses', '', 'HTTP/1.1 102 Processing\r\n\r\n'],
])('gives up on a flood of %s', async (_what, head, filler) => {
  using server = await rawServer((socket) => socket.write(head + filler.repeat(1_000_000 / filler.length)))
  const reading = send(server.url, { signal }).then((response) => response.whole(Number.POSITIVE_INFINITY))
  await expect(reading).rejects.toThrow(/overhead|too many interim/)
})

it('refuses a few interim responses, before they add up over redirects', async () => {
  using server = await rawServer((socket) => socket.write('HTTP/1.1 102 Processing\r\n\r\n'.repeat(8) + OK))
  await expect(get(server.url)).rejects.toThrow('too many interim responses')
})

it('does not let a content encoding multiply the input of another decoder', async () => {
  const bomb = rawResponse(Buffer.alloc(1_000_000), { framing: 'close', encoding: 'zstd' })
  using server = await rawServer((socket) => socket.end(bomb))
  const response = await send(server.url, { signal, isCompressed: true })
  await expect(response.whole(Number.POSITIVE_INFINITY)).rejects.toThrow('shrinks too much')
})

it('does not decompress much just to skip it', async () => {
  const bomb = rawResponse(Buffer.alloc(2 ** 26), { framing: 'close', encoding: 'zstd' })
  using server = await rawServer((socket) => socket.end(bomb))
  const response = await send(server.url, { signal })
  await expect(Array.fromAsync(response.body(2 ** 26 - 1))).rejects.toThrow('cannot resume')
})

it('reuses a connection, and asks again if the server has closed it', async () => {
  let requests = 0
  using server = await rawServer((socket) => (++requests === 2 ? socket.destroy() : socket.write(OK)))
  await get(server.url)
  await nextTurn()
  expect([await get(server.url), requests]).toEqual(['ok', 3])
})

it('keeps few idle connections, however many servers it was sent to', async () => {
  using servers = new DisposableStack()
  const used: Awaited<ReturnType<typeof rawServer>>[] = []
  for (let nth = 0; nth < 70; nth++) {
    const server = servers.use(await rawServer((socket) => socket.write(OK)))
    used.push(server)
    await get(server.url)
  }
  const open = () => used.map(({ sockets }) => sockets.size)
  await expect.poll(open, { timeout: SOON_MS_MAX }).toEqual([...Array(6).fill(0), ...Array(64).fill(1)])
})

it('keeps the loop header across redirects, and credentials only until they leave the origin', async () => {
  const seen: string[] = []
  const hops: string[] = []
  const serve = () =>
    rawServer((socket, _path, request) => {
      const next = hops[seen.push(request) - 1]
      socket.write(next === undefined ? OK : redirect(next))
    })
  using home = await serve()
  using other = await serve()
  hops.push('/same', other.url.href, home.url.href)
  expect(await get(home.url, { headers: { authorization: 'secret' } })).toBe('ok')
  expect(seen.map((request) => request.includes('secret'))).toEqual([true, true, false, false])
  expect(seen.every((request) => request.includes(LOOP_ID))).toBe(true)
})

it.each([
  ['/again', 'more than 20 times'],
  ['file:///etc/passwd', 'not supported'],
  ['http://127.0.0.1:25/', 'not allowed'],
  ['http://[', 'not allowed'],
  ['http://user:password@127.0.0.1/', 'credentials'],
])('refuses a redirect to %s', async (to, reason) => {
  using server = await rawServer((socket) => socket.write(redirect(to)))
  await expect(get(server.url)).rejects.toThrow(reason)
  await expect(get(server.url, { redirect: 'error' })).rejects.toThrow('not allowed')
})

it('hides the challenge of a server that it was redirected to', async () => {
  using other = await rawServer((socket) => socket.end('HTTP/1.0 401 No\r\nwww-authenticate: Basic\r\n\r\n'))
  using server = await rawServer((socket) => socket.write(redirect(other.url.href)))
  const challengeAt = async (url: URL) => (await send(url, { signal, method: 'HEAD' })).headers['www-authenticate']
  expect([await challengeAt(other.url), await challengeAt(server.url)]).toEqual(['Basic', undefined])
})

it('sends nothing to this machine for a remote server, on a new connection or a pooled one', async () => {
  let requests = 0
  using server = await rawServer((socket) => {
    requests++
    socket.write(OK)
  })
  await get(server.url)
  await nextTurn()
  for (const host of ['127.0.0.1', 'localhost', '0.0.0.0']) {
    const namedBy = new URL('https://127.registry.example')
    await expect(get(new URL(`http://${host}:${server.url.port}`), { namedBy })).rejects.toThrow('local address')
  }
  // Stands for a name that now resolves to this machine.
  const rebound = new URL(`http://0.0.0.0:${server.url.port}`)
  await expect(get(rebound, { namedBy: new URL('https://0.0.0.0') })).rejects.toThrow('local address')
  await get(server.url)
  expect(requests).toBe(2)
})

it.each(['127.0.0.1', 'localhost', '0.0.0.0', '[::]', '[::ffff:7f00:1]'])(
  'does not even connect to %s for a remote server',
  async (host) => {
    // Nothing listens there, so an attempt would end with another error.
    const namedBy = new URL('https://registry.example:9')
    await expect(get(new URL(`http://${host}:9`), { namedBy })).rejects.toThrow('local address')
  },
)

it('lets no server name another protocol’s port', async () => {
  const namedBy = new URL('https://registry.example')
  await expect(get(new URL('https://registry.example:25'), { namedBy })).rejects.toThrow('port that is not allowed')
})

/** Until disposed, this thread's sockets cannot connect to another machine, even if the guard under test fails. */
function staysOnThisMachine(): Disposable {
  const blockList = new BlockList()
  blockList.addRange('1.0.0.0', '126.255.255.255')
  blockList.addRange('128.0.0.0', '255.255.255.255')
  blockList.addSubnet('2000::', 3, 'ipv6')
  blockList.addSubnet('f000::', 4, 'ipv6')
  Object.assign(Socket.prototype, { blockList })
  return { [Symbol.dispose]: () => void Reflect.deleteProperty(Socket.prototype, 'blockList') }
}

it('lets no server point it at a cloud’s metadata', async () => {
  using _fence = staysOnThisMachine()
  using server = await rawServer((socket) => socket.write(OK))
  // Private in Node: the source of `remoteAddress`, which cannot be replaced itself.
  using peer = vi.spyOn(Socket.prototype as unknown as { _getpeername(): object }, '_getpeername')
  const namedBy = new URL('https://registry.example')
  for (const one of ['fd00:ec2::254', '100.100.100.200', '168.63.129.16', '::ffff:168.63.129.16']) {
    peer.mockReturnValue({ address: one })
    const literal = new URL(`http://${one.includes(':') ? `[${one}]` : one}`)
    await expect(get(literal, { namedBy })).rejects.toThrow('local address')
    // Stands for the configured name, which now resolves there.
    await expect(get(new URL(`http://0.0.0.0:${server.url.port}`))).rejects.toThrow('local address')
  }
  peer.mockReturnValue({ address: '168.63.129.17' })
  expect(await get(new URL(`http://0.0.0.0:${server.url.port}`))).toBe('ok')
})

it('does not follow the name of a server to a cloud’s metadata', async () => {
  using _fence = staysOnThisMachine()
  using _names = resolvingTo('168.63.129.16')
  await expect(get(new URL('http://registry.example'))).rejects.toThrow('local address')
})

it('checks where the name of an HTTPS server leads before it connects', async () => {
  using _names = resolvingTo('127.0.0.1')
  const namedBy = new URL('https://registry.example:9')
  await expect(get(new URL('https://blobs.example:9'), { namedBy })).rejects.toThrow('local address')
})

it('lets no server point it at the name of a cloud’s metadata, wherever that resolves', async () => {
  using _fence = staysOnThisMachine()
  using _names = resolvingTo('203.0.113.1')
  const namedBy = new URL('https://registry.example')
  await expect(get(new URL('http://metadata.google.internal'), { namedBy })).rejects.toThrow('local address')
})

it.each(['localhost', 'cache.localhost'])('takes %s for 127.0.0.1, whatever the resolver says', async (name) => {
  using server = await rawServer((socket) => socket.end(OK))
  expect(await get(new URL(`http://${name}:${server.url.port}`))).toBe('ok')
})

it('stops reading a response whose content encoding expands too much', async () => {
  const bomb = rawResponse(Buffer.alloc(50_000_000), { framing: 'close', encoding: 'zstd' })
  using server = await rawServer((socket) => socket.end(bomb))
  await expect((await send(server.url, { signal })).whole(Number.POSITIVE_INFINITY)).rejects.toThrow('expands too much')
})

it('merges the bytes that a server drips while nobody reads', async () => {
  const [length, dripped] = [500, Promise.withResolvers<void>()]
  const drip = async (socket: Socket) => {
    socket.setNoDelay().write(`HTTP/1.1 200 OK\r\ncontent-length: ${length}\r\n\r\n`)
    for (let nth = 0; nth < length; nth++) socket.write(await nextTurn('x'))
  }
  using server = await rawServer((socket) => dripped.resolve(drip(socket)))
  const response = await send(server.url, { signal })
  await dripped.promise
  const chunks = await Array.fromAsync(response.body())
  expect(Buffer.concat(chunks).byteLength).toBe(length)
  expect(chunks.length).toBeLessThan(50)
})

it('closes a server that goes on dripping', async () => {
  const drip = async (socket: Socket) => {
    socket.setNoDelay().write('HTTP/1.1 200 OK\r\ncontent-length: 500000\r\n\r\n')
    for (let nth = 0; nth < 500_000 && socket.writable; nth++) socket.write(await nextTurn('x'))
  }
  using server = await rawServer((socket) => void drip(socket))
  await expect((await send(server.url, { signal })).whole(500_000)).rejects.toThrow('overhead')
})
