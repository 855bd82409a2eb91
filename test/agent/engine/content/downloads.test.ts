/** Downloads and uploads as users see them: pausing on each way that bytes travel, grouping, and bounds. */
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import type { FetchOptions } from '../../../../agent/engine/content/content.ts'
import { type Download, Downloads } from '../../../../agent/engine/content/downloads.ts'
import { PassThrough } from '../../../../agent/engine/content/fetch/pass-through.ts'
import { Meter } from '../../../../agent/engine/content/meter.ts'
import { OPEN_NETWORK_ID } from '../../../../agent/engine/content/publication-key.ts'
import { Recipients } from '../../../../agent/engine/content/serve/recipients.ts'
import { Uploads } from '../../../../agent/engine/content/serve/uploads.ts'
import { pattern } from '../../../protocols/pieces/pattern.ts'
import { ContentNode, digestOf, never } from './peers.ts'

const MIB = 2 ** 20
const BYTES = pattern(12 * MIB, 1)
const { digest } = digestOf(BYTES)
const LIMITS = { pieceMs: 1_000, hasteMs: 1_000, comebackMs: 0 }

describe('a paused download', () => {
  const known = new Map()
  let seeder: ContentNode
  beforeAll(async () => {
    seeder = await ContentNode.start(known, { bulk: {}, uploads: new Uploads({ rateBytes: 12 * MIB }) })
    await seeder.store.publish(BYTES)
  })
  afterAll(() => seeder[Symbol.asyncDispose]())

  const options = (key = 'film'): FetchOptions => ({
    network: OPEN_NETWORK_ID,
    sources: [seeder.peerId].values(),
    signal: never,
    sizeBytes: BYTES.byteLength,
    purpose: { key, name: key, isSingle: true },
  })
  /** Pauses it midway, and resolves once the seeder has sent nothing for longer than any deadline. */
  async function paused({ downloads }: ContentNode): Promise<Download> {
    await expect.poll(() => downloads.list()[0]?.meter.bytes, { interval: 5 }).toBeGreaterThan(0)
    const download = downloads.list()[0] as Download
    download.pause()
    let last = { bytes: -1, atMs: 0 }
    const quietMs = () => {
      if (seeder.server.servedBytes !== last.bytes) last = { bytes: seeder.server.servedBytes, atMs: performance.now() }
      return performance.now() - last.atMs
    }
    await expect.poll(quietMs).toBeGreaterThan(1.5 * LIMITS.pieceMs)
    expect(download.state).toBe('paused')
    expect(download.progress.doneBytes).toBeLessThan(BYTES.byteLength)
    return download
  }

  test.each(['stream', 'bulk', 'pass-through'])('outlasts the deadlines and goes on: %s', async (way) => {
    await using node = await ContentNode.start(known, { limits: LIMITS, ...(way === 'bulk' && { bulk: {} }) })
    await using passing = new PassThrough({
      streams: node.peer.streams,
      downloads: node.downloads,
      log: node.store.log,
    })
    const source = await (way === 'pass-through' ? passing : node.fetcher).open(digest, options())
    const reading = Array.fromAsync(source.read(0, source.sizeBytes, never))
    const download = await paused(node)
    download.resume()
    expect(Buffer.concat(await reading).equals(BYTES)).toBe(true)
    await source.close?.()
    expect([download.state, download.progress.doneBytes]).toEqual(['done', BYTES.byteLength])
  })

  test.each([
    ['shares its job', {}],
    ['waits for its job', { sizeBytesMax: BYTES.byteLength }],
  ])('does not hold up another that %s', async (_how, terms) => {
    await using node = await ContentNode.start(known, { limits: LIMITS })
    const first = node.fetcher.fetch(digest, options())
    await paused(node)
    await node.fetcher.fetch(digest, { ...options('other'), ...terms })
    await first
  })
})

describe('the list', () => {
  function pulling() {
    const clock = { ms: 0 }
    const downloads = new Downloads(() => clock.ms)
    const enter = (blob: string, key = 'app') =>
      downloads.enter(blob, { network: 'home', sources: [], signal: never, sizeBytes: 10, purpose: { key, name: key } })
    const states = () => downloads.list().map(({ state, progress }) => [state, progress.doneBytes])
    return { clock, downloads, enter, states }
  }

  test('joins requests that follow each other, and forgives a blob that succeeds on retry', () => {
    const { clock, enter, states } = pulling()
    enter('a')?.end('done')
    enter('b')?.end('failed')
    clock.ms += 1_000
    enter('b')?.end('done')
    expect(states()).toEqual([['running', 20]])
    clock.ms += 60_000
    enter('c')?.end('failed')
    clock.ms += 60_000
    expect(states()).toEqual([
      ['done', 20],
      ['failed', 0],
    ])
  })

  test('refuses immediate retries of a cancelled download, but not for long', () => {
    const { clock, downloads, enter } = pulling()
    const blob = enter('a')
    downloads.list()[0]?.cancel()
    blob?.fail(blob.options.signal.reason)
    clock.ms += 2_000
    expect(() => enter('a')).toThrow('the download of app was cancelled')
    clock.ms += 2_000
    expect(enter('a')?.download.state).toBe('running')
  })

  test('keeps a member’s uploads however many strangers fetch', () => {
    let nowMs = 0
    const recipients = new Recipients(() => nowMs)
    const flood = () => {
      for (let nth = 0; nth < 1_000; nth++) recipients.sent({ peerId: `s${nth}`, network: OPEN_NETWORK_ID, digest }, 1)
    }
    for (let round = 0; round < 2; round++) {
      nowMs += 60_000
      flood()
      recipients.sent({ peerId: 'pi', network: 'home', digest }, 1)
    }
    expect(recipients.list().length).toBeLessThan(50)
    expect(recipients.list().filter(({ peerId }) => peerId === 'pi')).toMatchObject([
      { isOver: false },
      { isOver: true },
    ])
  })
})

test('a rate follows the last seconds, and falls to zero', () => {
  const meter = new Meter()
  for (let ms = 0; ms <= 20_000; ms += 100) meter.add(ms <= 10_000 ? 1_000 : 100, ms)
  expect([meter.bytesPerSecond(20_000), meter.bytesPerSecond(26_000)]).toEqual([1_000, 0])
})
