/** Requests that others cause, for names whose DNS server is slow or silent. */
import dns, { type LookupAddress } from 'node:dns'
import { once } from 'node:events'
import { syncBuiltinESMExports } from 'node:module'
import { multiaddr } from '@multiformats/multiaddr'
import { expect, it, onTestFinished, vi } from 'vitest'
import { steadySocket } from '../../../agent/engine/tunnels/steady-socket.ts'
import { send } from '../../../agent/tools/http/outbound.ts'
import { until } from '../../support/agents.ts'
import { rawServer } from '../../support/raw-http.ts'
import { soon } from '../../support/waiting.ts'
import { startHost } from '../engine/mesh/nodes.ts'

/** Each lookup, with the function that answers it. */
function heldLookups() {
  const held: { host: string; answer: () => void }[] = []
  const hold = (host: string, _options: object, done: (error: null, found: LookupAddress[]) => void) =>
    void held.push({ host, answer: () => done(null, [{ address: '127.0.0.1', family: 4 }]) })
  const spy = vi.spyOn(dns, 'lookup').mockImplementation(hold as typeof dns.lookup)
  syncBuiltinESMExports()
  onTestFinished(() => {
    for (const { answer } of held) answer()
    spy.mockRestore()
    syncBuiltinESMExports()
  })
  return held
}

it('gives a server one lookup at a time, drops abandoned ones, and shares one among requests for the same name', async () => {
  let redirects = 0
  using honest = await rawServer((socket) => socket.end('HTTP/1.1 204 OK\r\n\r\n'))
  using hostile = await rawServer((socket) =>
    socket.write(`HTTP/1.1 302 Found\r\nlocation: http://n${redirects++}.example/\r\nconnection: close\r\n\r\n`),
  )
  const held = heldLookups()
  const [leaving, { signal }] = [new AbortController(), new AbortController()]
  const abandoned = Promise.allSettled(Array.from({ length: 20 }, () => send(hostile.url, { signal: leaving.signal })))
  await until(() => redirects === 20 && hostile.sockets.size === 0, { what: 'all are redirected' })
  const named = new URL(`http://honest.example:${honest.url.port}`)
  const answers = Promise.all([send(named, { signal }), send(named, { signal })])
  expect(held.map(({ host }) => host)).toEqual([expect.stringMatching(/^n\d+/), 'honest.example'])
  leaving.abort()
  await abandoned
  for (const { answer } of held) answer()
  expect(await answers).toMatchObject([{ status: 204 }, { status: 204 }])
  expect(held).toHaveLength(2)
})

it('looks a service’s host up once, however many tunnels to it are abandoned meanwhile', async () => {
  using application = await rawServer(() => undefined)
  const held = heldLookups()
  const open = () => steadySocket({ host: 'printer.lan', port: Number(application.url.port) }).socket
  for (let nth = 0; nth < 100; nth++) open().destroy()
  const socket = open()
  onTestFinished(() => void socket.destroy())
  expect(held).toHaveLength(1)
  held[0]?.answer()
  await once(socket, 'connect')
})

it('reaches a server while the lookup of a host that it has named hangs', async () => {
  using cache = await rawServer((socket, path) =>
    socket.end(
      `HTTP/1.1 ${path === '/nar' ? 302 : 204} OK\r\nlocation: http://cdn.example/\r\nconnection: close\r\n\r\n`,
    ),
  )
  const held = heldLookups()
  const leaving = new AbortController()
  const get = (path: string) =>
    send(new URL(`http://cache.example:${cache.url.port}${path}`), { signal: leaving.signal })
  const download = expect(get('/nar')).rejects.toThrow()
  held[0]?.answer()
  await until(() => held.at(-1)?.host === 'cdn.example', { what: 'the redirect is followed' })
  expect(await get('/narinfo')).toMatchObject({ status: 204 })
  leaving.abort()
  await download
})

it('looks up one of the names that peers give at a time, and the user’s beside it', async () => {
  const [host, bootstrap] = await Promise.all([startHost(), startHost()])
  const held = heldLookups()
  const leaving = new AbortController()
  const silent = [1, 2, 3].map((nth) =>
    host.dialUnqueued([multiaddr(`/dns4/n${nth}.example/tcp/7477`)], leaving.signal),
  )
  await until(() => held.length > 0, { what: 'a name is looked up' })
  const named = bootstrap.addresses().map((one) => multiaddr(one.replace('/ip4/127.0.0.1', '/dns4/hub.example')))
  const dialled = host.dial(named, soon())
  await until(() => held.at(-1)?.host === 'hub.example', { what: 'the bootstrap is looked up' })
  held.at(-1)?.answer()
  await dialled
  expect(held).toHaveLength(2)
  leaving.abort()
  await Promise.allSettled(silent)
})
