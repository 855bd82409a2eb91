/** How local users share the agent's time. */
import { once } from 'node:events'
import { readFile } from 'node:fs/promises'
import type { Socket } from 'node:net'
import type { Readable } from 'node:stream'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { pino } from 'pino'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { cpuMs } from '../../../../agent/base/slices.ts'
import { registerNixRoutes } from '../../../../agent/features/nix/serve/routes.ts'
import { registerOciRoutes } from '../../../../agent/features/oci/serve/routes.ts'
import { HttpServer } from '../../../../agent/tools/http/server.ts'
import { UNREAD_BYTES_MAX } from '../../../../agent/tools/http/unread-responses.ts'
import { isFlooding } from '../../../../agent/tools/http/user-turns.ts'
import { until } from '../../../support/agents.ts'
import { needs } from '../../../support/needs.ts'
import { connectAs, NOBODY } from '../../../support/users.ts'

const log = pino({ level: 'silent' })
const own = process.getuid?.() ?? 0
let stack: AsyncDisposableStack
beforeEach(() => {
  stack = new AsyncDisposableStack()
})
afterEach(() => stack.disposeAsync())

/** Starts a server, and returns a function that connects to it as a user. */
async function serve(register: Parameters<typeof HttpServer.start>[1]): Promise<(uid: number) => Promise<Socket>> {
  const { url } = stack.use(await HttpServer.start({ host: '127.0.0.1', port: 0 }, register, log, () => undefined))
  return async (uid) => {
    const socket = await connectAs(uid, { hostname: '127.0.0.1', port: Number(new URL(url).port) })
    return stack.adopt(socket, () => void socket.destroy())
  }
}

async function get(socket: Socket, path: string): Promise<void> {
  socket.write(`GET ${path} HTTP/1.1\r\nHost: localhost\r\n\r\n`)
  await once(socket, 'data')
}

it('serves a user without first working off the costly requests of another', needs('root'), async () => {
  const served: string[] = []
  const connect = await serve((app) =>
    app.get('/:who', ({ url }) => {
      for (const untilMs = performance.now() + 6; performance.now() < untilMs;);
      return String(served.push(url))
    }),
  )
  const many = await Promise.all(Array.from({ length: 20 }, () => connect(own)))
  const other = await connect(NOBODY)
  await Promise.all([...many, other].map((socket) => get(socket, '/first')))
  served.length = 0
  await Promise.all([...many.map((socket) => get(socket, '/many')), get(other, '/other')])
  expect(served.indexOf('/other')).toBeLessThan(3)
})

it('leaves others many turns after a request that overruns its slice', needs('root'), async () => {
  let costly = 0
  const connect = await serve((app) =>
    app.get('/:who', ({ url }) => {
      if (url === '/other') return ''
      for (const untilMs = cpuMs() + 100; cpuMs() < untilMs;);
      return String(++costly)
    }),
  )
  const many = await Promise.all(Array.from({ length: 20 }, () => connect(NOBODY)))
  const other = await connect(own)
  await Promise.any(many.map((socket) => get(socket, '/many')))
  for (let nth = 0; nth < 20; nth++) await get(other, '/other')
  expect(costly).toBeLessThan(15)
})

it('serves a user without first parsing all the input of another', needs('root'), async () => {
  const served: string[] = []
  const connect = await serve((app) =>
    app.get('/:who', ({ url, raw }, reply) => {
      if (url !== '/many') return void reply.send(String(served.push(url)))
      raw.once('data', () => {
        for (const untilMs = performance.now() + 6; performance.now() < untilMs;);
        served.push(url)
      })
      served.push('head')
    }),
  )
  const many = await Promise.all(Array.from({ length: 20 }, () => connect(own)))
  const other = await connect(NOBODY)
  for (const socket of many) socket.write('GET /many HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n')
  await get(other, '/first')
  await until(() => served.length > many.length, { what: 'all heads', everyMs: 5 })
  served.length = 0
  for (const socket of many) socket.write('x')
  await get(other, '/other')
  expect(served.indexOf('/other')).toBeLessThan(5)
})

it('accepts the connections that wait without doing a costly request for each', async () => {
  let [served, accepted] = [0, 0]
  const all = Promise.withResolvers<number>()
  const connect = await serve((app) => {
    app.addHook('onListen', () => void app.server.on('connection', () => ++accepted === 160 && all.resolve(served)))
    app.get('/', () => {
      for (const untilMs = performance.now() + 6; performance.now() < untilMs;);
      return String(++served)
    })
  })
  const open = () => Promise.all(Array.from({ length: 80 }, () => connect(own)))
  const busy = await open()
  await until(() => accepted === 80, { what: 'the first connections', everyMs: 5 })
  await Promise.race(busy.map((socket) => get(socket, '/')))
  const before = served
  await open()
  expect((await all.promise) - before).toBeLessThan(30)
})

it('holds a body that arrives in tiny chunks, and is not being read, in a few large ones', async () => {
  let body: (Readable & { readableBuffer?: unknown[] }) | undefined
  const connect = await serve((app) =>
    app.get('/', ({ raw }) => {
      body = raw
    }),
  )
  const socket = await connect(own)
  socket.write(`GET / HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n${'1\r\nx\r\n'.repeat(10_000)}`)
  await until(() => body?.readableLength === 10_000, { what: 'the body', everyMs: 5 })
  expect(body?.readableBuffer?.length).toBeLessThan(50)
})

it('answers a client that closes its side right after the request', async () => {
  const connect = await serve((app) => app.get('/', () => readFile('/proc/self/stat')))
  const socket = (await connect(own)).end('GET / HTTP/1.0\r\nHost: localhost\r\n\r\n')
  expect(Buffer.concat(await socket.toArray()).toString()).toMatch(/^HTTP\/1.1 200/)
})

it("drops a user's datagrams for the rest of a turn that they have filled, and nobody else's", async () => {
  expect(isFlooding(1)).toBe(false)
  while (!isFlooding(1));
  expect(isFlooding(2)).toBe(false)
  await nextTurn()
  expect(isFlooding(1)).toBe(false)
})

it('makes one Nix listing at a time for each user, and none for a client that has left', needs('root'), async () => {
  let [opened, closed] = [0, 0]
  const reads: AbortSignal[] = []
  const source = {
    async *read(_offset: number, _length: number, signal: AbortSignal) {
      reads.push(signal)
      await once(signal, 'abort')
      yield new Uint8Array(1)
    },
    close: () => closed++,
  }
  const substituter = {
    narinfo: () => ({ narinfo: { path: `/nix/store/${'a'.repeat(32)}-source` } }),
    openNar: () => ++opened && source,
  }
  const connect = await serve((app) => registerNixRoutes(app, { substituter, refusal: () => undefined, log } as never))
  const list = async (uid: number) => {
    const [socket, before] = [await connect(uid), opened]
    void get(socket, `/nix/${'a'.repeat(32)}.ls`)
    await until(() => opened > before, { what: 'the request', everyMs: 5 })
    return socket
  }
  const [first, second] = [await list(own), await list(own), await list(own), await list(NOBODY)]
  expect(reads).toHaveLength(2)
  second.destroy()
  await until(() => closed === 1, { what: 'the waiting listing to end', everyMs: 5 })
  expect(reads).toHaveLength(2)
  first.destroy()
  await until(() => closed === 2, { what: 'the running listing to end', everyMs: 5 })
  expect(reads.map(({ aborted }) => aborted)).toEqual([true, false, false])
})

it('reads one late range of an arriving NAR at a time for a user without rights', needs('root'), async () => {
  const reached = Promise.withResolvers<void>()
  let [opened, reads] = [0, 0]
  const source = {
    sizeBytes: 2,
    readsFromStart: true,
    async *read() {
      reads++
      await reached.promise
      yield new Uint8Array(1)
    },
  }
  const substituter = { openNar: () => ++opened && source }
  const connect = await serve((app) => registerNixRoutes(app, { substituter, refusal: () => 'no', log } as never))
  for (const uid of [NOBODY, NOBODY, own]) {
    const [socket, before] = [await connect(uid), opened]
    socket.write(`GET /nix/nar/${'0'.repeat(52)}.nar HTTP/1.1\r\nHost: localhost\r\nRange: bytes=1-\r\n\r\n`)
    await until(() => opened > before, { what: 'the request', everyMs: 5 })
  }
  await expect.poll(() => reads).toBe(2)
  reached.resolve()
  await expect.poll(() => reads).toBe(3)
})

it('closes the oldest responses of a user who leaves too much unread', needs('root'), async () => {
  const body = Buffer.alloc(UNREAD_BYTES_MAX / 2)
  const responses: { destroyed: boolean }[] = []
  const connect = await serve((app) => app.get('/', (_request, reply) => void responses.push(reply.send(body).raw)))
  for (const uid of [own, NOBODY, NOBODY, NOBODY]) {
    const socket = await connect(uid)
    await get(socket, '/')
    socket.pause()
  }
  await expect.poll(() => responses.map(({ destroyed }) => destroyed)).toEqual([false, true, false, false])
})

it(
  'fetches only a few of a user’s tag lists at a time, and delays no other user or registry',
  needs('root'),
  async () => {
    const upstream = Promise.withResolvers<void>()
    let [arrived, started] = [0, 0]
    const tags = () => {
      started++
      return upstream.promise
    }
    const deps = {
      repositories: { tags },
      places: { locate: (text: string) => ({ text, space: text }), isPrivate: () => false },
      refusal: async () => `no rights ${++arrived}`,
      log,
    }
    const connect = await serve((app) => registerOciRoutes(app, deps as never))
    const answers: Promise<void>[] = []
    for (const uid of [...Array(20).fill(own), NOBODY]) answers.push(get(await connect(uid), '/v2/app/tags/list'))
    answers.push(get(await connect(own), '/v2/elsewhere/tags/list'))
    await expect.poll(() => ({ arrived, started })).toEqual({ arrived: 22, started: 10 })
    upstream.resolve()
    await Promise.all(answers)
  },
)
