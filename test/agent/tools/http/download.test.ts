/** Retries, Retry-After and resumed downloads, against a server on loopback and against scripted sources. */
import { once } from 'node:events'
import { createServer, type RequestListener } from 'node:http'
import type { AddressInfo } from 'node:net'
import { gzipSync } from 'node:zlib'
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { resumed, StatusError, sendFrom, sendWithRetries } from '../../../../agent/tools/http/download.ts'
import { PROGRESS_BYTES_MIN } from '../../../../agent/tools/http/outbound.ts'

const { signal } = new AbortController()
const retries = { attemptsMax: 3, firstMs: 1, longestMs: 50 }
const options = { retries, isFinal: () => false, signal }

async function serve(listener: RequestListener): Promise<URL> {
  const server = createServer(listener).listen(0, '127.0.0.1')
  onTestFinished(() => server.close().closeAllConnections())
  await once(server, 'listening')
  return new URL(`http://127.0.0.1:${(server.address() as AddressInfo).port}/`)
}

async function textOf(chunks: AsyncIterable<Uint8Array>): Promise<string> {
  return Buffer.concat(await Array.fromAsync(chunks)).toString()
}

/** A source that sends `text` at each attempt, and then fails. */
function breaking(text: string, error = new Error('broken')) {
  return vi.fn(async function* (_at: number, _failures: number) {
    yield Buffer.from(text)
    throw error
  })
}

describe('a request from an offset', () => {
  it.each<[string, RequestListener]>([
    ['serves the range', (_, response) => response.writeHead(206, { 'content-range': 'bytes 3-5/6' }).end('def')],
    ['ignores the range', (_, response) => response.end('abcdef')],
    ['refuses the range', (_, response) => response.writeHead(416).end()],
    [
      'takes the range from encoded bytes',
      (_, response) => response.writeHead(206, { 'content-encoding': 'gzip' }).end(gzipSync('abcdef').subarray(3)),
    ],
  ])('gets the rest from a server that %s', async (_, ranged) => {
    const url = await serve((request, response) =>
      request.headers.range === 'bytes=3-' ? ranged(request, response) : response.end('abcdef'),
    )
    expect(await textOf((await sendFrom(url, { from: 3, signal })).body(3))).toBe('def')
  })
})

describe('a request with retries', () => {
  it.each([
    { statuses: [503, 502, 200], retryAfter: '0', requests: 3 },
    { statuses: [504, 504, 504, 200], retryAfter: '0', requests: 3 },
    { statuses: [500, 200], retryAfter: '0', requests: 1 },
    { statuses: [503, 200], retryAfter: '1', requests: 1 },
    { statuses: [503, 200], retryAfter: 'Fri, 31 Dec 2100 23:59:59 GMT', requests: 1 },
  ])(
    'is sent $requests times for $statuses and Retry-After $retryAfter',
    async ({ statuses, retryAfter, requests }) => {
      let count = 0
      const url = await serve((_, response) =>
        response.writeHead(statuses[count++] ?? 0, { 'retry-after': retryAfter }).end(),
      )
      const { status } = await sendWithRetries(url, { signal }, retries)
      expect([count, status]).toEqual([requests, statuses[requests - 1]])
    },
  )
})

describe('a resumed download', () => {
  it('continues at the offset of each failure, and gives up after attempts without progress', async () => {
    const read = breaking('ab')
    await expect(textOf(resumed(read, options))).rejects.toThrow('broken')
    expect(read.mock.calls.map(String)).toEqual(['0,0', '2,1', '4,2'])
  })

  it('outlasts any number of failures while it makes progress', async () => {
    const sizeBytes = 10 * PROGRESS_BYTES_MIN
    const read = breaking('a'.repeat(PROGRESS_BYTES_MIN))
    expect(await textOf(resumed(read, { ...options, sizeBytes }))).toHaveLength(sizeBytes)
  })

  it('ends at a final error', async () => {
    const read = breaking('ab')
    await expect(textOf(resumed(read, { ...options, isFinal: () => true }))).rejects.toThrow('broken')
    expect(read).toHaveBeenCalledOnce()
  })

  it('asks for the rest if a source ends early, and refuses bytes beyond the size', async () => {
    async function* read() {
      yield Buffer.from('ab')
    }
    expect(await textOf(resumed(read, { ...options, sizeBytes: 4 }))).toBe('abab')
    await expect(textOf(resumed(read, { ...options, sizeBytes: 3 }))).rejects.toMatchObject({ code: 'corrupt' })
    await expect(textOf(resumed(read, { ...options, sizeBytes: 8 }))).rejects.toThrow('it ended early')
  })

  it('waits for Retry-After, but no longer than its longest pause', async () => {
    const url = await serve((_, response) => response.writeHead(429, { 'retry-after': '3600' }).end())
    const read = breaking('', new StatusError(await sendFrom(url, { signal })))
    const startMs = performance.now()
    await expect(textOf(resumed(read, options))).rejects.toThrow('HTTP 429')
    expect(performance.now() - startMs).toBeGreaterThan(retries.longestMs)
  })
})
