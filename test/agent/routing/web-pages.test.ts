/** What reaches a service from a browser. A web page chooses the method, path, headers and body of its requests, and how they are split. */
import type { Socket } from 'node:net'
import { PassThrough } from 'node:stream'
import fc from 'fast-check'
import { expect, it } from 'vitest'
import { readChecked } from '../../../agent/routing/web-pages.ts'

const site = {
  target: { network: 'home', service: 'web' },
  services: { resolve: () => ({ network: 'home', service: 'web', instances: [] }) },
  allowed: ['wiki.example.org'],
}
const [FORWARD, NAME] = ['Host: 127.0.0.1:8000', 'Host: web.home.internal']

function requestOf(method: string, fields: string[], body = ''): string {
  const all = ['User-Agent: Mozilla/5.0', ...fields, `Content-Length: ${body.length}`]
  return `${method} / HTTP/1.1\r\n${all.join('\r\n')}\r\n\r\n${body}`
}

/** What the service gets of these chunks, and what the client is told. */
function sent(...chunks: string[]) {
  const [passed, told] = [[] as Buffer[], [] as string[]]
  const socket = Object.assign(new PassThrough(), { end: (text: string) => told.push(text) })
  const tunnel = Object.assign(new PassThrough(), { write: (chunk: Buffer) => passed.push(chunk) > 0 })
  readChecked(socket as unknown as Socket, site)(tunnel)
  for (const chunk of chunks) socket.emit('data', Buffer.from(chunk, 'latin1'))
  return { passed: Buffer.concat(passed).toString('latin1'), told: told.join() }
}

it.each([
  ['GET', FORWARD, 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Dest: document', 'Referer: https://news.example/'],
  ['POST', FORWARD, 'Sec-Fetch-Site: same-origin', 'Origin: null'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: http://localhost:3000'],
  ['GET', FORWARD, 'Sec-Fetch-Site: cross-site', 'Referer: http://start.home.internal/'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: https://wiki.example.org'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: moz-extension://0a1b'],
  ['POST', 'Host: wiki.example.org', 'Sec-Fetch-Site: cross-site', 'Origin: https://login.example'],
  ['POST', 'Host: 192.168.1.5:8000', 'Origin: http://192.168.1.5:8000'],
  ['POST', NAME, 'Origin: http://web.home.internal'],
  ['POST', NAME, 'Origin: http://login.home.internal'],
  ['POST', NAME, 'Origin: null', `Cookie: session=${'a'.repeat(4_000)}; undernet-same-site=1`],
  ['GET', 'Host: wiki.example.org', 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Dest: image'],
  ['POST', NAME],
])('passes %s %s %s %s', (method, ...fields) => {
  const request = requestOf(method, fields)
  expect(sent(request)).toEqual({ passed: request, told: '' })
})

it.each([
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Dest: document', 'Origin: https://evil.example'],
  ['POST', FORWARD, 'Sec-Fetch-Site: cross-site', 'Origin: null', 'Cookie: session=1'],
  ['GET', FORWARD, 'Sec-Fetch-Site: cross-site', 'Sec-Fetch-Dest: image'],
  ['GET', FORWARD, 'Sec-Fetch-Site: none', 'Sec-Fetch-Dest: document', 'Sec-Purpose: prefetch'],
  ['GET', FORWARD, 'Sec-Fetch-Site: none', 'Origin: http://evil.example'],
  ['GET', NAME, 'Origin: http://evil.example', 'Upgrade: websocket'],
  ['POST', NAME, 'Origin: http://web.work.internal'],
  ['POST', NAME, 'Origin: http://web.home.internal.evil.example'],
  ['POST', NAME, 'Origin: http://203.0.113.7'],
])('refuses %s %s %s %s', (method, ...fields) => {
  const told = expect.stringMatching(/^HTTP\/1.1 403 .*agent forward web.home.internal/s)
  expect(sent(requestOf(method, fields))).toEqual({ passed: '', told })
})

it('refuses a form that follows other requests on their connection, and takes no body for a request', () => {
  const form = requestOf('POST', [NAME, 'Origin: http://evil.example'])
  const bodies = fc.array(fc.oneof(fc.string(), fc.constantFrom(form, '\r\n', '\n')), { maxLength: 3 })
  fc.assert(
    fc.property(bodies, fc.integer({ min: 1, max: 400 }), (all, size) => {
      const split = (text: string) => text.match(new RegExp(`.{1,${size}}`, 'gs')) ?? []
      const before = all.map((body) => requestOf('POST', [NAME], body)).join('')
      expect(sent(...split(before))).toEqual({ passed: before, told: '' })
      const { passed, told } = sent(...split(before + form))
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
])('refuses a foreign Host after %j of any length', (start) => {
  const lengths = Array.from({ length: 40 }, (_, nth) => [nth, 16 * 1024 - nth]).flat()
  for (const length of [...lengths, 40_000]) {
    const { passed, told } = sent(`${start.replace('…', 'a'.repeat(length))}Host: evil.example\r\n\r\n`)
    expect([length, passed, told.slice(0, 12)]).toEqual([length, '', 'HTTP/1.1 421'])
  }
})

it('passes nothing of a head that does not end, and other protocols at once', () => {
  const padding = Array.from({ length: 3 }, () => 'a'.repeat(60_000))
  expect(sent('POST /?', ...padding)).toEqual({ passed: '', told: expect.stringContaining('HTTP/1.1 431') })
  for (const start of ['\x16\x03\x01', 'SSH-2.0-x', 'get key', 'GET /\r\n', padding.join('')])
    expect(sent(start).passed).toBe(start)
})
