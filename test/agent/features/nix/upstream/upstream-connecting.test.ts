/** Connecting to an upstream cache does not count as its slowness, within limits that a dead or hostile cache cannot stretch. */
import dns, { type LookupAddress } from 'node:dns'
import { syncBuiltinESMExports } from 'node:module'
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { Upstream } from '../../../../../agent/features/nix/upstream/upstream.ts'
import { rawServer } from '../../../../support/raw-http.ts'

const { signal } = new AbortController()
const HASH = '0'.repeat(32)

let stack: DisposableStack
let cache: Upstream
/** What each name lookup takes. It passes on the fake clock, and nothing else does, except for `answerMs`. */
let connectMs: number
let answerMs: number
let redirects: number

beforeEach(async () => {
  stack = new DisposableStack()
  ;[connectMs, answerMs, redirects] = [0, 0, 0]
  const server = await rawServer((socket) => {
    vi.advanceTimersByTime(answerMs)
    const status = redirects-- > 0 ? '302 Found\r\nlocation: /next' : '404 No'
    socket.end(`HTTP/1.1 ${status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n`)
  })
  stack.use(server)
  vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout', 'Date'] })
  stack.defer(() => vi.useRealTimers())
  const begunMs = Date.now()
  stack.use(vi.spyOn(performance, 'now').mockImplementation(() => Date.now() - begunMs))
  stack.use(vi.spyOn(performance, 'eventLoopUtilization').mockReturnValue({ idle: 1, active: 0, utilization: 0 }))
  const resolve = (_host: string, _options: object, done: (error: null, found: LookupAddress[]) => void) =>
    setImmediate(() => {
      // A timer that fires is a timeout, and ends the wait.
      const [untilMs, timers] = [Date.now() + connectMs, vi.getTimerCount()]
      while (Date.now() < untilMs && vi.getTimerCount() === timers) vi.advanceTimersByTime(10)
      done(null, [{ address: '127.0.0.1', family: 4 }])
    })
  stack.defer(syncBuiltinESMExports)
  stack.use(vi.spyOn(dns, 'lookup').mockImplementation(resolve as unknown as typeof dns.lookup))
  syncBuiltinESMExports()
  cache = stack.use(new Upstream(`http://far.example:${server.url.port}`))
})
afterEach(() => stack.dispose())

/** Asks for one path after another, and returns how long it took to be suspended. */
async function msUntilSuspended(): Promise<number> {
  const begunMs = Date.now()
  for (let nth = 0; nth < 100 && cache.state === 'well'; nth++) await cache.narinfo(HASH, signal).catch(() => undefined)
  expect(cache.state).toBe('resting')
  return Date.now() - begunMs
}

it('keeps using a distant cache that needs a new connection after each pause', async () => {
  ;[connectMs, answerMs] = [1_600, 400]
  for (let nth = 0; nth < 50; nth++) {
    await cache.narinfo(HASH, signal)
    vi.advanceTimersByTime(5_000)
  }
  expect(cache.state).toBe('well')
})

it('answers many lookups that connect at the same time, round after round', async () => {
  ;[connectMs, answerMs] = [1_600, 0]
  for (let round = 0; round < 6; round++)
    await Promise.all(Array.from({ length: 25 }, () => cache.narinfo(HASH, signal)))
  expect(cache.state).toBe('well')
})

it('also leaves out the connection after a redirect, up to the same limit', async () => {
  ;[connectMs, answerMs, redirects] = [900, 400, 1]
  expect(await cache.narinfo(HASH, signal)).toBeUndefined()
  ;[answerMs, redirects] = [0, 3]
  await expect(cache.narinfo(HASH, signal)).rejects.toThrow('did not answer')
})

it('suspends a cache that connects quickly and answers slowly after three lookups', async () => {
  answerMs = 1_200
  expect(await msUntilSuspended()).toBe(3 * answerMs)
})

it('waits longer for a dead cache only once', async () => {
  connectMs = 60_000
  expect(await msUntilSuspended()).toBeLessThan(7_000)
})

it('suspends a cache that makes every lookup wait for a slow connection', async () => {
  connectMs = 1_900
  expect(await msUntilSuspended()).toBeLessThan(30_000)
})
