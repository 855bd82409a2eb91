/** What reaches a service from a browser. A web page chooses the method, path, headers and body of its requests, and how they are split. */
import type { Socket } from 'node:net'
import { PassThrough } from 'node:stream'
import { setImmediate as nextTurn } from 'node:timers/promises'
import * as fc from 'fast-check'
import pino from 'pino'
import { expect, it, vi } from 'vitest'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import { readChecked } from '../../../../../agent/features/services/browser/checked-reader.ts'
import { hostRefusal, pageRefusal } from '../../../../../agent/features/services/browser/web-pages.ts'
import { ForwardedPorts } from '../../../../../agent/features/services/tunnels/forwarded-ports.ts'
import { localStream } from '../../../../../agent/features/services/tunnels/local.ts'

vi.mock('node:os', async (original) => ({
  ...(await original<object>()),
  hostname: () => 'laptop.corp.example',
  networkInterfaces: () => ({ wlan0: [{ address: '2001:db8::7' }] }),
}))

const site = {
  target: { network: 'home', service: 'web' },
  services: {
    resolve: (name: string) =>
      name.startsWith('unknown.') ? undefined : { network: 'home', service: 'web', instances: [] },
  },
  forwarded: new ForwardedPorts(openDatabase(':memory:'), pino({ level: 'silent' })),
  allowed: ['wiki.example.org'],
  forward: { port: 8000, isIsolated: false },
}
site.forwarded.note(443, 'work', '127.0.0.1')
site.forwarded.note(8001, 'work', '192.168.1.5')
// The same port at another address, which a page can request to relabel itself.
site.forwarded.note(8001, 'home', '127.0.0.1')
const BROWSER = ['User-Agent: Mozilla/5.0 (X11) Gecko/20100101', 'Accept-Language: en']
const [FORWARD, NAME] = ['Host: 127.0.0.1:8000', 'Host: web.home.internal']
const LAN = ['Host: 192.168.1.5:8000', 'Cookie: undernet-same-site=2']
/** As Firefox 153 sends any site's form, once the app's service worker has passed it on. */
const WORKER_FORM = [
  FORWARD,
  'Sec-Fetch-Site: same-origin',
  'Sec-Fetch-Mode: same-origin',
  'Upgrade-Insecure-Requests: 1',
]

function requestOf(method: string, fields: string[], body = ''): string {
  const all = [...fields, ...BROWSER, `Content-Length: ${body.length}`]
  return `${method} / HTTP/1.1\r\n${all.join('\r\n')}\r\n\r\n${body}`
}

/** What the service gets of these chunks, and what the client is told. */
async function sent(...chunks: string[]) {
  const [passed, told, logged] = [[] as Buffer[], [] as string[], [] as string[]]
  const socket = Object.assign(new PassThrough(), { end: (text: string) => told.push(text) })
  const tunnel = Object.assign(new PassThrough(), { write: (chunk: Buffer) => passed.push(chunk) > 0 })
  readChecked(socket as unknown as Socket, { ...site, onRefused: (advice) => logged.push(advice) }, 8000)(tunnel)
  for (const chunk of chunks) {
    socket.push(Buffer.from(chunk, 'latin1'))
    do await nextTurn()
    while (socket.readableLength > 0)
  }
  expect(logged.length).toBe(told.filter((text) => !text.startsWith('HTTP/1.1 307')).length)
  return { passed: Buffer.concat(passed).toString('latin1'), told: told.join() }
}

it.each([
  ['GET', FORWARD, 'Sec-Fetch-Site: none', 'Sec-Fetch-Mode: navigate', 'Sec-Fetch-User: ?1'],
  ['POST', FORWARD, 'Sec-Fetch-Site: same-origin', 'Origin: null'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: http://localhost:3000'],
  ['GET', FORWARD, 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Mode: navigate', 'Referer: https://wiki.example.org/'],
  ['GET', 'Host: web.home.localhost', 'Sec-Fetch-Site: same-site', 'Referer: http://start.home.localhost:8002/'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: http://0.0.0.0:3000'],
  ['POST', 'Host: web', 'Origin: http://api'],
  ['GET', NAME, 'Referer: http://web.home.internal/'],
  ['GET', NAME, 'User-Agent: Mozilla/5.0 (Linux) mirall/3.13'],
  ['GET', NAME, 'Sec-Fetch-Mode: cors'],
  ['CONNECT', 'Host: example.org:443'],
  ['POST', ...WORKER_FORM, 'Referer: http://127.0.0.1:8000/'],
  ['GET', ...WORKER_FORM],
  [
    'GET',
    'Host: web.home.localhost',
    'Sec-Fetch-Site: cross-site',
    'Sec-Fetch-Mode: navigate',
    'Referer: http://127.0.0.1:7478/',
  ],
  ['POST', FORWARD, 'Sec-Fetch-Site: same-origin', 'Sec-Fetch-Mode: same-origin', 'Origin: null'],
  ['GET', ...LAN, 'Upgrade-Insecure-Requests: 1'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: https://wiki.example.org'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: moz-extension://0a1b'],
  ['POST', 'Host: wiki.example.org', 'Sec-Fetch-Site: cross-site', 'Origin: https://login.example'],
  ['POST', 'Host: 192.168.1.5:8000', 'Origin: http://192.168.1.5:8000'],
  ['POST', NAME, 'Origin: http://web.home.internal'],
  ['POST', NAME, 'Origin: http://login.home.internal'],
  ['POST', NAME, 'Origin: null', `Cookie: session=${'a'.repeat(4_000)}; undernet-same-site=2`],
  ['GET', 'Host: wiki.example.org', 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Dest: image'],
  ['POST', NAME, 'User-Agent: curl/8'],
  ['POST', NAME, 'Origin: http://localhost'],
  ['POST', 'Host: laptop.corp.example:8000', 'Origin: http://laptop.corp.example:8000'],
])('passes %s %s %s %s', async (method, ...fields) => {
  const request = requestOf(method, fields)
  expect(await sent(request)).toEqual({ passed: request, told: '' })
})

it.each([
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Dest: document', 'Origin: https://evil.example'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: null', 'Cookie: session=1'],
  ['POST', ...WORKER_FORM, 'Origin: http://127.0.0.1:8000', 'Referer: http://evil.example/'],
  ['POST', ...WORKER_FORM, 'Origin: null'],
  ['POST', ...LAN, 'Origin: null', 'Upgrade-Insecure-Requests: 1'],
  ['GET', ...LAN],
  ['GET', FORWARD, 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Dest: image'],
  ['GET', FORWARD, 'Sec-Fetch-Site: none', 'Sec-Fetch-Dest: document', 'Sec-Purpose: prefetch'],
  ['GET', FORWARD, 'Sec-Fetch-Site: none', 'Origin: http://evil.example'],
  ['GET', FORWARD, 'Sec-Fetch-Site: none', 'Sec-Fetch-Mode: no-cors'],
  ['GET', NAME, 'Origin: http://evil.example', 'Upgrade: websocket'],
  ['POST', NAME, 'Origin: http://web.work.internal'],
  ['POST', NAME, 'Origin: http://unknown.home.internal', 'Cookie: undernet-same-site=2'],
  ['POST', NAME, 'Origin: http://web.home.internal.evil.example'],
  ['POST', NAME, 'Origin: http://203.0.113.7'],
  ['POST', NAME, 'Origin: http://127.0.0.1:8001'],
  ['POST', NAME, 'Origin: https://localhost'],
  ['POST', NAME, 'Origin: http://wiki.work.localhost:8002'],
  ['POST', NAME, 'Origin: http://web.home.localhost:8001'],
  ['POST', FORWARD, 'Sec-Fetch-Site: same-site', 'Origin: http://127.0.0.1:8001'],
  ['POST', FORWARD, 'Sec-Fetch-Site: same-site', 'Origin: null'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: http://host.docker.internal'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: http://laptop.local'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: http://forged.home.internal'],
  ['GET', FORWARD, 'Sec-Fetch-Site: cross-site', 'Referer: http://localhost/'],
  ['GET', FORWARD, 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Mode: no-cors', 'Referer: https://wiki.example.org/'],
  ['GET', FORWARD, 'Sec-Fetch-Site: same-site', 'Referer: http://127.0.0.1:8000/'],
  ['GET', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: null', 'Referer: https://wiki.example.org/'],
  ['GET', NAME, 'Referer: http://evil.example/'],
  ['GET', ...LAN, 'Referer: http://evil.example/'],
])('refuses %s %s %s %s', async (method, ...fields) => {
  const told = expect.stringMatching(/^HTTP\/1.1 403 .*web.home.internal/s)
  expect(await sent(requestOf(method, fields))).toEqual({ passed: '', told })
})

it.each([
  [FORWARD, 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Mode: navigate', 'Referer: https://news.example/'],
  [FORWARD, 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Mode: navigate', 'Sec-Fetch-Dest: empty'],
  [...WORKER_FORM, 'Referer: https://news.example/'],
  [FORWARD, 'Sec-Fetch-Site: same-origin', 'Sec-Fetch-Mode: navigate', 'Referer: https://news.example/'],
  [FORWARD, 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Mode: navigate', 'Referer: http://127.0.0.1:8000/'],
  [
    'Host: web.home.localhost',
    'Sec-Fetch-Site: cross-site',
    'Sec-Fetch-Mode: navigate',
    'Referer: http://wiki.home.localhost:8002/',
  ],
  [NAME, 'Upgrade-Insecure-Requests: 1', 'Referer: https://news.example/', 'Cookie: undernet-same-site=2'],
])('asks before it follows a link, whose path cannot change that page: %s %s %s %s', async (...fields) => {
  const { passed, told } = await sent(requestOf('GET', fields).replace('/', '//evil.example/"><img>'))
  expect(passed).toBe('')
  expect(told).toMatch(/^HTTP\/1.1 403 .*frame-ancestors 'none'/s)
  expect(told).toContain('<a href="./&#34;&#62;&#60;img&#62;?undernet-redirected">Continue</a>')
  expect(told).not.toContain('<img>')
})

it("refuses a form without an origin at the machine's full name, where a sibling's page has the cookie too", () => {
  const alone = { ...site, forwarded: { hasLedBeyond: () => false }, onRefused: () => undefined }
  const statusAt = (host: string) =>
    pageRefusal(
      {
        method: 'POST',
        url: '/',
        headers: { host, origin: 'null', 'upgrade-insecure-requests': '1', cookie: 'undernet-same-site=2' },
      },
      alone,
    )?.status
  expect(['laptop:8000', 'laptop.corp.example:8000'].map(statusAt)).toEqual([undefined, 403])
})

it('refuses an origin that it cannot parse, even with the cookie', () => {
  const headers = { host: 'web.home.internal', origin: 'http://a^b.home.internal', cookie: 'undernet-same-site=2' }
  const quiet = { ...site, onRefused: () => undefined }
  expect(pageRefusal({ method: 'POST', url: '/', headers }, quiet)?.status).toBe(403)
})

it.each(['SET key ', 'error in /', ''])("passes another protocol's long line that starts with %j", async (start) => {
  const line = `${start}${'a'.repeat(17_000)}\r\n`
  expect(await sent(line.slice(0, -5), line.slice(-5))).toEqual({ passed: line, told: '' })
})

it.each([
  ['TURN request', '\x00\x03'],
  ['connectivity check', '\x00\x24\x00\x01'],
])('passes no %s, whose user name a page chooses', async (_, start) => {
  const rest = '\x00\x10\x21\x12\xa4\x42123456789012\x00\x06\x00\x0c\r\nFLUSHALL\r\n'
  expect(await sent(start + rest)).toEqual({
    passed: '',
    told: expect.stringContaining('name the service web-webrtc'),
  })
})

/** A TLS hello with a session ticket, a name and one more extension. */
function helloOf(name: string, extension: string, ticket = '\r\nflush_all\r\n'): string {
  const sized = (text: string) => String.fromCharCode(text.length >> 8, text.length & 0xff) + text
  const extensions = `\0\x23${sized(ticket)}\0\0${sized(sized(`\0${sized(name)}`))}${extension}\0\0`
  const hello = `\x03\x03${'r'.repeat(32)}\0${sized('\x13\x01')}\x01\0${sized(extensions)}`
  return `\x16\x03\x01${sized(`\x01\0${sized(hello)}`)}`
}

it.each(['\x2a\x2a', '\0\x22'])("passes a browser's TLS hello only under a name of the service (%j)", async (mark) => {
  const foreign = helloOf('evil.example', mark)
  for (const at of [6, 80, foreign.length - 1])
    expect(await sent(foreign.slice(0, at), foreign.slice(at))).toEqual({
      passed: '',
      told: expect.stringContaining('--host evil.example'),
    })
  expect((await sent(helloOf('evil.example', mark, 'x'.repeat(20_000)).slice(0, 9_000))).told).toContain('too long')
  for (const hello of ['web.home.internal', 'localhost', 'wiki.example.org'].map((name) => helloOf(name, mark)))
    expect((await sent(hello.slice(0, 50), hello.slice(50), 'more')).passed).toBe(`${hello}more`)
})

it('refuses a TLS hello without a name from Firefox, which follows Alt-Svc to any port', async () => {
  expect(await sent(helloOf('', '\0\x22'))).toEqual({ passed: '', told: expect.stringContaining('Use a name') })
  expect((await sent(helloOf('', '\x2a\x2a'))).told).toBe('')
})

it("passes another program's TLS hello under any name, and a damaged one whole or not at all", async () => {
  const hello = helloOf('db.example.org', '\0\x17')
  expect((await sent(hello)).passed).toBe(hello)
  await fc.assert(
    fc.property(fc.nat(hello.length - 1), fc.nat(255), async (at, byte) => {
      const damaged = hello.slice(0, at) + String.fromCharCode(byte) + hello.slice(at + 1)
      expect(['', damaged]).toContain((await sent(damaged)).passed)
    }),
  )
})

it('passes requests to a service that is a proxy', async () => {
  const request = requestOf('GET', ['Host: example.org']).replace('/', 'http://example.org/')
  expect(await sent(request)).toEqual({ passed: request, told: '' })
})

it("gives no service the cookies of another's name, and redirects to no other host", async () => {
  expect((await sent(requestOf('GET', ['Host: admin.work.localhost:8000']))).told).toMatch(/^HTTP\/1.1 421 /)
  const { told } = await sent(requestOf('GET', [NAME]).replace('/', '//evil.example/'))
  const [, location = ''] = /location: (.*)\r/.exec(told) ?? []
  // A reverse proxy may have removed the start of the path.
  for (const page of ['http://web.home.internal//evil.example/', 'http://example.org/wiki//evil.example/'])
    expect(new URL(location, page).href).toMatch(`${page}?`)
})

it.each(['/', '/a?', '/a?b=c'])('redirects %s once for its cookie, then back or to a refusal', async (path) => {
  const ask = (url: string, ...fields: string[]) => sent(requestOf('POST', [NAME, ...fields]).replace('/', url))
  const locationIn = ({ told }: { told: string }) => /location: \.(.*)\r/.exec(told)?.[1] ?? ''
  const second = locationIn(await ask(path))
  expect(await ask(second)).toEqual({
    passed: '',
    told: expect.stringMatching(/^HTTP\/1.1 403 .*agent open web.home/s),
  })
  expect(locationIn(await ask(second, 'Cookie: undernet-same-site=2'))).toBe(path)
})

it('refuses a form that follows other requests on their connection, and takes no body for a request', async () => {
  const form = requestOf('POST', [NAME, 'Origin: http://evil.example'])
  const bodies = fc.array(fc.oneof(fc.string(), fc.constantFrom(form, '\r\n', '\n')), { maxLength: 3 })
  await fc.assert(
    fc.property(bodies, fc.integer({ min: 1, max: 400 }), async (all, size) => {
      const split = (text: string) => text.match(new RegExp(`.{1,${size}}`, 'gs')) ?? []
      const before = all.map((body) => requestOf('POST', [NAME, 'Origin: http://web.home.internal'], body)).join('')
      expect(await sent(...split(before))).toEqual({ passed: before, told: '' })
      const { passed, told } = await sent(...split(before + form))
      expect([passed.slice(before.length), told.slice(0, 12)]).toEqual([
        expect.not.stringContaining('/'),
        'HTTP/1.1 403',
      ])
    }),
  )
})

it.each([
  'GET /… HTTP/1.1\r\n',
  'GET… / HTTP/1.1\r\n',
  'GET /\xa0… HTTP/1.1\r\n',
  'GET / HTTP/1.1\r\nX…: 1\r\n',
  'GET / HTTP/1.1\r\nX: …\r\n',
])('refuses a foreign Host after %j of any length', async (start) => {
  const lengths = Array.from({ length: 40 }, (_, nth) => [nth, 16 * 1024 - nth]).flat()
  for (const length of [...lengths, 40_000]) {
    const { passed, told } = await sent(`${start.replace('…', 'a'.repeat(length))}Host: evil.example\r\n\r\n`)
    expect([length, passed, told.slice(0, 12)]).toEqual([length, '', 'HTTP/1.1 421'])
  }
})

it('passes nothing of a head that does not end, and other protocols at once', async () => {
  const padding = Array.from({ length: 3 }, () => 'a'.repeat(60_000))
  expect(await sent('POST /?', ...padding)).toEqual({ passed: '', told: expect.stringContaining('HTTP/1.1 431') })
  for (const start of [
    '\x16\x03\x01',
    'SSH-2.0-x',
    'get key',
    'GET /\r\n',
    'zSCAN /x\0',
    'LOAD /a\r',
    'GET / HTTP/1.1\n',
    padding.join(''),
  ])
    expect((await sent(start)).passed).toBe(start)
})

it.each([
  ['a long head', `DELETE /a HTTP/1.1\r\nHost: evil.example\r\nx: ${'a'.repeat(1_400)}`, false],
  ['a long request line', `GET /${'a'.repeat(1_400)}`, false],
  ['a script’s request', 'GET / HTTP/1.0\r\n', true],
])('passes an unfinished head only if no browser can have sent it: %s', async (_, text, isPassed) => {
  const passed: Buffer[] = []
  const socket = Object.assign(new PassThrough(), { end: vi.fn() })
  const tunnel = Object.assign(new PassThrough(), { write: (chunk: Buffer) => passed.push(chunk) > 0, end: vi.fn() })
  readChecked(socket as unknown as Socket, { ...site, onRefused: () => undefined }, 8000)(tunnel)
  socket.push(text)
  socket.push(null)
  await vi.waitFor(() => expect(isPassed ? tunnel.end : socket.end).toHaveBeenCalled())
  expect(Buffer.concat(passed).toString()).toBe(isPassed ? text : '')
})

it('holds a head that arrives byte by byte in a few large chunks', async () => {
  const [socket, tunnel] = [new PassThrough(), new PassThrough()]
  const write = vi.spyOn(tunnel, 'write').mockReturnValue(true)
  readChecked(socket as unknown as Socket, { ...site, onRefused: () => undefined }, 8000)(tunnel)
  for (const part of ['GET / HTTP/1.1\r\nx: ', ...'a'.repeat(1_000).split(''), '\r\n\r\n']) {
    socket.push(part)
    do await nextTurn()
    while (socket.readableLength > 0)
  }
  expect(write.mock.calls.length).toBeGreaterThan(0)
  expect(write.mock.calls.length).toBeLessThan(50)
})

it("checks a form that follows a request whose User-Agent the app's own page has set", async () => {
  const own = `GET /api HTTP/1.1\r\n${NAME}\r\nUser-Agent: app/1\r\nAccept-Encoding: gzip, deflate\r\nConnection: keep-alive\r\n\r\n`
  const { passed, told } = await sent(own, requestOf('POST', [NAME, 'Origin: http://evil.example']))
  expect(passed).toBe(own)
  expect(told).toContain('403 Forbidden')
  expect(told).toContain('cross-origin-resource-policy: same-origin')
})

it.each(['localhost:8000', 'laptop:8000'])(
  'refuses a page under the bare name of a service at %s, since the LAN can answer for that name',
  async (host) => {
    const { passed, told } = await sent(requestOf('POST', [`Host: ${host}`, 'Origin: http://db:8080']))
    expect(passed).toBe('')
    expect(told).toContain('403 Forbidden')
  },
)

it('passes on nothing of the path that follows an endless method', async () => {
  const method = 'A'.repeat(17_000)
  const path = ['chosen', 'more', 'text'].map((word) => word.padEnd(60_000, ';'))
  const { passed, told } = await sent(method, ' /', ...path)
  expect(passed).toBe(method)
  expect(told).toContain('431')
})

it.each([false, true])('tells a rebound name neither the service nor its network (isolated: %s)', (isIsolated) => {
  const head = { method: 'GET', url: '/', headers: { host: 'rebound.example:8000', 'sec-fetch-site': 'same-origin' } }
  const refusal = hostRefusal(head, { ...site, forward: { port: 8000, isIsolated }, onRefused: () => undefined })
  expect(refusal?.status).toBe(421)
  expect(JSON.stringify(refusal)).not.toContain('home')
})

it('checks the request after a refused upgrade, and passes the frames after an accepted one', async () => {
  const upgrade = requestOf('GET', [NAME, 'Origin: http://web.home.internal', 'Upgrade: websocket'])
  const foreign = requestOf('POST', [NAME, 'Origin: http://evil.example'])
  expect(await sent(upgrade, foreign)).toEqual({ passed: upgrade, told: expect.stringContaining('403') })
  for (const frame of ['\x81\xfe', 'A\xfe'])
    expect(await sent(upgrade, ...frame.split(''), foreign)).toEqual({ passed: upgrade + frame + foreign, told: '' })
})

it('counts an unfinished head among its tunnel’s buffers', async () => {
  const [socket, tunnel] = [new PassThrough(), Object.assign(new PassThrough(), { write: () => true })]
  const flow = localStream(tunnel as unknown as Socket)
  readChecked(socket as unknown as Socket, { ...site, onRefused: vi.fn() }, 8000)(tunnel)
  socket.push(`GET / HTTP/1.1\r\nx: ${'a'.repeat(60_000)}`)
  await expect.poll(() => flow.heldBytes).toBeGreaterThan(120_000)
  socket.push('\r\n\r\n')
  await expect.poll(() => flow.heldBytes).toBe(0)
})

it.each([FORWARD, NAME])('refuses a page at an address that the LAN has since given to this machine (%s)', (field) => {
  const from = (origin: string) =>
    pageRefusal(
      { method: 'POST', url: '/', headers: { host: field.slice('Host: '.length), origin } },
      { ...site, onRefused: () => undefined },
    )
  expect(from('http://[2001:db8::7]:8002')).toMatchObject({ status: 403 })
  expect(from('http://[::1]:8002')).toBeUndefined()
})

it.each(['0.0.0.0', '[::]', '[::ffff:7f00:1]'])('serves programs at %s, but no browser', async (host) => {
  const fields = [`Host: ${host}:8000`, `Referer: http://${host}:8000/`]
  expect(await sent(requestOf('GET', fields))).toEqual({ passed: '', told: expect.stringContaining(' 421 ') })
  expect((await sent(requestOf('GET', [...fields, 'User-Agent: curl/8']))).told).toBe('')
})

it('takes no Referer as proof, unless an allowed page may have put the app in a frame', () => {
  const browser = { 'user-agent': 'Mozilla/5.0 Gecko/1', 'accept-language': 'en' }
  const statusOf = (more: object, allowed: string[] = []) => {
    const headers = { ...browser, host: 'web.home.internal', referer: 'http://web.home.internal/s.css', ...more }
    return pageRefusal({ method: 'GET', url: '/', headers }, { ...site, allowed, onRefused() {} })?.status
  }
  // A browser adds a saved password by itself.
  for (const more of [{}, { authorization: 'Basic eDp5' }]) expect(statusOf(more)).toBe(307)
  for (const proof of [
    { cookie: 'undernet-same-site=2' },
    { authorization: 'Bearer x' },
    { 'upgrade-insecure-requests': '1' },
  ])
    expect(statusOf(proof)).toBeUndefined()
  expect(statusOf({}, ['start.lan'])).toBeUndefined()
})

it('lets a script in Firefox reload the app, but not redirect another site’s reload to it', () => {
  const reload = {
    host: '127.0.0.1:8000',
    'user-agent': 'x Gecko/1',
    'sec-fetch-site': 'none',
    'sec-fetch-mode': 'navigate',
  }
  const statusOf = (url: string, more = {}) =>
    pageRefusal({ method: 'GET', url, headers: { ...reload, ...more } }, { ...site, onRefused() {} })?.status
  expect([statusOf('/'), statusOf('/?undernet-redirected')]).toEqual([307, 403])
  expect(statusOf('/', { cookie: 'undernet-same-site=2' })).toBeUndefined()
  expect(statusOf('/', { 'sec-fetch-user': '?1' })).toBeUndefined()
})
