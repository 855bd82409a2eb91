/** The loopback HTTP server: who is answered, and what happens to a taken port. */

import { subscribe, unsubscribe } from 'node:diagnostics_channel'
import { once } from 'node:events'
import { readFile } from 'node:fs/promises'
import { type OutgoingHttpHeaders, request } from 'node:http'
import { connect, type Socket } from 'node:net'
import type { Readable } from 'node:stream'
import { pino } from 'pino'
import { afterEach, describe, expect, it, onTestFinished } from 'vitest'
import { registerNixRoutes } from '../../../../agent/features/nix/serve/routes.ts'
import { registerOciRoutes } from '../../../../agent/features/oci/serve/routes.ts'
import { HttpServer, hangUpOf } from '../../../../agent/tools/http/server.ts'

const log = pino({ level: 'silent' })
const place = { host: '127.0.0.1', port: 0 }
let server: HttpServer | undefined
afterEach(async () => server?.[Symbol.asyncDispose]())

function statusFor(url: string, host: string, headers: OutgoingHttpHeaders = {}): Promise<number | undefined> {
  return new Promise((resolve, reject) => {
    request(`${url}/hello`, { headers: { ...headers, host } }, (answer) => {
      answer.resume()
      resolve(answer.statusCode)
    })
      .on('error', reject)
      .end()
  })
}

describe('loopback HTTP', () => {
  it('answers a health check in HTTP/1.0 without a host, as HAProxy sends it', async () => {
    server = await HttpServer.start(place, (app) => app.get('/hello', () => 'hello'), log)
    const socket = connect(Number(new URL(server.url).port), place.host)
    socket.write('GET /hello HTTP/1.0\r\n\r\n')
    expect((await socket.toArray()).join('')).toMatch(/^HTTP\/1\.1 200 /)
  })

  it('answers loopback names, and no name that a web page could point here', async () => {
    server = await HttpServer.start(place, (app) => app.get('/hello', () => 'hello'), log)
    for (const host of [
      '127.0.0.1',
      '127.0.0.1:7478',
      'localhost:1',
      '[::1]:7478',
      'LOCALHOST',
      '127.9.9.9:80',
      'web.localhost',
    ]) {
      expect([host, await statusFor(server.url, host)]).toEqual([host, 200])
    }
    for (const host of [
      'evil.example',
      '127.0.0.1.evil.example',
      'localhost.evil.example:7478',
      '10.0.0.1',
      '[::2]',
      'host.docker.internal',
    ]) {
      expect([host, await statusFor(server.url, host)]).toEqual([host, 421])
    }
  })

  it('refuses what a browser sends for a page of another site, and serves its user', async () => {
    server = await HttpServer.start(place, (app) => app.get('/hello', () => 'hello'), log)
    const { host } = new URL(server.url)
    const refused = [
      { 'sec-fetch-site': 'cross-site' },
      // Another server on this machine.
      { 'sec-fetch-site': 'same-site' },
      { origin: 'http://evil.example' },
      { origin: 'null' },
      // An old browser.
      { 'user-agent': 'Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0' },
      { origin: 'http://127.0.0.1:1' },
      { 'sec-fetch-site': 'none', origin: 'http://evil.example' },
      // Chromium, fetching the issuer that a site's certificate names.
      { 'sec-fetch-site': 'none', 'sec-fetch-mode': 'no-cors' },
    ]
    for (const headers of refused) expect([headers, await statusFor(server.url, host, headers)]).toEqual([headers, 403])
    const served = [{}, { 'sec-fetch-site': 'none' }, { 'sec-fetch-site': 'same-origin', origin: server.url }]
    for (const headers of served) expect([headers, await statusFor(server.url, host, headers)]).toEqual([headers, 200])
  })

  it('keeps browsers from navigating to the binary cache and the registry, but not to other routes', async () => {
    const register: Parameters<typeof HttpServer.start>[1] = (app) => {
      // Refused requests never reach the handlers, so these need no dependencies.
      registerNixRoutes(app, {} as never)
      registerOciRoutes(app, {} as never)
      app.get('/hello', () => 'hello')
    }
    server = await HttpServer.start(place, register, log)
    const { url } = server
    const navigate = (prefix: string) => statusFor(url + prefix, 'localhost', { 'sec-fetch-mode': 'navigate' })
    expect(await Promise.all(['/nix', '/%6eix', '/v2', ''].map(navigate))).toEqual([403, 403, 403, 200])
  })

  it('takes names as long as derivations have them', async () => {
    server = await HttpServer.start(place, (app) => app.get('/log/:name', ({ params }) => params), log)
    const name = `${'a'.repeat(250)}.drv`
    const answer = await fetch(`${server.url}/log/${name}`)
    expect(await answer.json()).toEqual({ name })
  })

  it('says which port is taken, and what to do', async () => {
    server = await HttpServer.start(place, () => undefined, log)
    const port = Number(new URL(server.url).port)
    await expect(HttpServer.start({ host: '127.0.0.1', port }, () => undefined, log)).rejects.toMatchObject({
      code: 'taken',
      message: expect.stringMatching(/^the HTTP server cannot listen on .*: a program of user \S+ already does$/),
      next: expect.stringContaining('--http'),
    })
  })

  it('gives connections that begin as HTTP/2 away, however they come, and stops while one says nothing', async () => {
    const given: Buffer[] = []
    const take = (socket: Socket) => {
      given.push(socket.read() as Buffer)
      socket.destroy()
    }
    server = await HttpServer.start(place, (app) => app.get('/hello', () => 'hello'), log, take)
    const port = Number(new URL(server.url).port)
    const say = async (...parts: string[]) => {
      const socket = connect({ port, host: '127.0.0.1', noDelay: true })
      const closed = once(socket, 'close')
      let heard = ''
      socket.on('data', (chunk: Buffer) => (heard += chunk.toString()))
      for (const part of parts) await new Promise<void>((sent) => socket.write(part, () => setImmediate(sent)))
      await closed
      return heard
    }
    const rest = ' HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n'
    expect(await say('PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n')).toBe('')
    expect(await say('P', 'R', 'I * HTTP/2.0\r\n\r\n')).toBe('')
    expect(given.map((bytes) => bytes.toString('latin1', 0, 3))).toEqual(['PRI', 'PRI'])
    expect(await say('G', 'ET /hello', rest)).toMatch(/^HTTP\/1.1 200 .*hello$/s)
    // A method that a page may choose.
    expect(await say('PRI /hello', rest)).toMatch(/^HTTP\/1.1 400 /)
    expect(await say('PR', 'OPFIND /hello', rest)).toMatch(/^HTTP\/1.1 40\d /)
    const silent = connect(port, '127.0.0.1')
    await once(silent, 'connect')
    expect(await (await fetch(`${server.url}/hello`)).text()).toBe('hello')
    const closed = once(silent, 'close')
    await server[Symbol.asyncDispose]()
    await closed
  })

  it('answers a client that had connected when it was told to stop', async () => {
    server = await HttpServer.start(
      place,
      (app) => app.get('/hello', () => 'hello'),
      log,
      () => undefined,
    )
    const client = connect(Number(new URL(server.url).port), '127.0.0.1')
    await once(client, 'connect')
    // After this answer the other connection is accepted, too.
    await (await fetch(`${server.url}/hello`)).text()
    const stopped = server[Symbol.asyncDispose]()
    client.write('GET /hello HTTP/1.1\r\nHost: localhost\r\n\r\n')
    const [answer] = (await once(client, 'data')) as [Buffer]
    expect(answer.toString()).toMatch(/^HTTP\/1.1 200 /)
    await stopped
  })

  it('stops while an answer hangs', async () => {
    const arrived = Promise.withResolvers<void>()
    const hang = () => {
      arrived.resolve()
      return new Promise(() => undefined)
    }
    const hanging = await HttpServer.start(place, (app) => app.get('/hello', hang), log)
    const asked = statusFor(hanging.url, 'localhost').catch(() => 'cut')
    await arrived.promise
    await hanging[Symbol.asyncDispose]()
    expect(await asked).toBe('cut')
  })
})

it('answers pipelined requests one at a time, and closes a connection that sends too many', async () => {
  const counts = { started: 0, running: 0, most: 0, built: 0 }
  const onBuilt = () => counts.built++
  subscribe('http.server.request.start', onBuilt)
  onTestFinished(() => void unsubscribe('http.server.request.start', onBuilt))
  const hello = async () => {
    counts.started++
    counts.most = Math.max(counts.most, ++counts.running)
    await new Promise(setImmediate)
    counts.running--
    return 'hello'
  }
  server = await HttpServer.start(place, (app) => app.get('/', hello), log)
  const port = Number(new URL(server.url).port)
  const answersTo = async (count: number) => {
    const socket = connect(port, '127.0.0.1')
    const head = 'GET / HTTP/1.1\r\nHost: localhost\r\n'
    socket.write(`${`${head}\r\n`.repeat(count - 1)}${head}Connection: close\r\n\r\n`)
    return (await socket.toArray().catch(() => [])).join('').split('hello').length - 1
  }
  expect(await answersTo(30)).toBe(30)
  expect(counts.most).toBe(1)
  counts.built = 0
  expect(await answersTo(1_000)).toBe(0)
  expect(counts.built).toBeLessThan(100)
  expect(await answersTo(30)).toBe(30)
})

it('holds a body that arrives in tiny chunks, and is not being read, in a few large ones', async () => {
  let body: (Readable & { readableBuffer?: unknown[] }) | undefined
  const hold = ({ raw }: { raw: Readable }) => {
    body = raw
  }
  server = await HttpServer.start(place, (app) => app.get('/', hold), log)
  const socket = connect(Number(new URL(server.url).port), place.host)
  onTestFinished(() => void socket.destroy())
  socket.write(`GET / HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n${'1\r\nx\r\n'.repeat(10_000)}`)
  await expect.poll(() => body?.readableLength).toBe(10_000)
  expect(body?.readableBuffer?.length).toBeLessThan(50)
})

it('answers a client that closes its side right after the request', async () => {
  server = await HttpServer.start(place, (app) => app.get('/', () => readFile('/proc/self/stat')), log)
  const socket = connect(Number(new URL(server.url).port), place.host).end('GET / HTTP/1.0\r\nHost: localhost\r\n\r\n')
  expect((await socket.toArray()).join('')).toMatch(/^HTTP\/1.1 200/)
})

it('ends the request of a client that has closed before any response', async () => {
  const arrived = Promise.withResolvers<AbortSignal>()
  server = await HttpServer.start(place, (app) => app.get('/', (_, reply) => arrived.resolve(hangUpOf(reply))), log)
  const socket = connect(Number(new URL(server.url).port), place.host)
  socket.write('GET / HTTP/1.1\r\nHost: localhost\r\n\r\n')
  const hangUp = await arrived.promise
  socket.destroy()
  await expect.poll(() => hangUp.aborted).toBe(true)
})

it.each([
  [400, 'GET / HTTP/1.1\r\n\r\n'],
  [417, 'GET / HTTP/1.1\r\nHost: localhost\r\nExpect: x\r\n\r\n'],
])('counts the requests that it refuses with %i towards the limit of a pipeline', async (status, request) => {
  server = await HttpServer.start(place, (app) => app.get('/slow', () => undefined), log)
  const answerTo = async (text: string) => {
    const socket = connect(Number(new URL(server?.url ?? '').port), '127.0.0.1')
    socket.write(text)
    return (await socket.toArray().catch(() => [])).join('')
  }
  expect(await answerTo(request)).toContain(`HTTP/1.1 ${status} `)
  expect(await answerTo(`GET /slow HTTP/1.1\r\nHost: localhost\r\n\r\n${request.repeat(5_000)}`)).toBe('')
})
