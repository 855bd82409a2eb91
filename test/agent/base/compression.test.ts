/** NARs of others, decompressed; here without the program `xz`, as on a machine that has none. */
import { execFileSync } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { constants, gzipSync, zstdCompressSync } from 'node:zlib'
import * as fc from 'fast-check'
import { beforeAll, describe, expect, it } from 'vitest'
import { type Compression, decompressed } from '../../../agent/base/compression.ts'
import { AgentError } from '../../../agent/base/error.ts'
import { has, needs } from '../../support/needs.ts'

const { signal } = new AbortController()
const text = Buffer.concat([Buffer.alloc(200_000, 'a'), randomBytes(100_000)])
const xz = has('xz') ? execFileSync('xz', ['-c'], { input: text }) : Buffer.alloc(0)
beforeAll(() => {
  process.env.PATH = '/nonexistent'
})

async function* cut(bytes: Uint8Array, length: number): AsyncGenerator<Uint8Array> {
  for (let at = 0; at < bytes.byteLength; at += length) yield bytes.subarray(at, at + length)
}

async function read(chunks: AsyncIterable<Uint8Array>, compression: Compression): Promise<Buffer> {
  const parts: Uint8Array[] = []
  for await (const part of decompressed(chunks, compression, signal)) parts.push(Buffer.from(part))
  return Buffer.concat(parts)
}

const FILES: [Compression, Buffer][] = [
  ['none', text],
  ['gzip', gzipSync(text)],
  ['zstd', zstdCompressSync(text)],
  ['xz', xz],
]

for (const [compression, file] of FILES)
  describe(compression, compression === 'xz' ? needs('xz') : {}, () => testReading(compression, file))

it('reads zstd frames of every shape, wherever the chunks end', async () => {
  const skippable = Buffer.from('5a2a4d1803000000616263502a4d1800000000', 'hex')
  const parts = [0, 1, 300, 16_384, 400_000, 0, 65_536].map((length, nth) => Buffer.alloc(length, nth))
  for (const flag of [0, 1]) {
    const params = { [constants.ZSTD_c_checksumFlag]: flag, [constants.ZSTD_c_contentSizeFlag]: flag }
    const frames = parts.map((part) => zstdCompressSync(part, { params }))
    const file = Buffer.concat([skippable, ...frames, ...(flag ? [skippable] : [])])
    for (const length of [1, 2, 3, 7, file.byteLength])
      expect((await read(cut(file, length), 'zstd')).equals(Buffer.concat(parts))).toBe(true)
  }
})

it.each<[string, Compression, Buffer, Buffer]>([
  ['skippable frames', 'zstd', Buffer.alloc(0), Buffer.from('502a4d1800000000', 'hex')],
  ['empty blocks', 'zstd', Buffer.from('28b52ffd0000', 'hex'), Buffer.alloc(3)],
  ['empty members', 'gzip', Buffer.alloc(0), gzipSync('')],
  ['zeros', 'xz', Buffer.alloc(0), Buffer.alloc(4)],
])('gives up on endless %s of %s', async (_what, compression, head, filler) => {
  async function* endless() {
    yield head
    for (const chunk = Buffer.alloc(filler.byteLength * 10_000, filler); ;) yield chunk
  }
  await expect(read(endless(), compression)).rejects.toThrow('mostly padding')
})

it('lets no run of zeros pay for later padding', async () => {
  const padding = Buffer.concat([Buffer.from('502a4d1800008000', 'hex'), Buffer.alloc(2 ** 23)])
  const file = Buffer.concat([zstdCompressSync(Buffer.alloc(2 ** 25)), padding])
  await expect(read(cut(file, 65_536), 'zstd')).rejects.toThrow('mostly padding')
})

it('reads random data that comes in one piece, in thousands of frames', async () => {
  const data = randomBytes(32 * 2 ** 20)
  const frames = await Array.fromAsync(cut(data, 8_192), (part) => zstdCompressSync(part))
  expect((await read(cut(Buffer.concat(frames), 2 ** 30), 'zstd')).equals(data)).toBe(true)
  expect((await read(cut(gzipSync(data, { level: 0 }), 2 ** 30), 'gzip')).equals(data)).toBe(true)
})

function testReading(compression: Compression, file: Buffer): void {
  it('is read in whatever pieces it comes', async () => {
    for (const length of [1_000, 65_536, file.byteLength])
      expect((await read(cut(file, length), compression)).equals(text)).toBe(true)
  })

  it('is read to the end of several files in a row', async () => {
    const padding = Buffer.alloc(compression === 'xz' ? 8 : 0)
    const all = Buffer.concat([file, file, padding, file, padding])
    for (const length of [1_000, file.byteLength - 1, file.byteLength, file.byteLength + 1, all.byteLength])
      expect((await read(cut(all, length), compression)).equals(Buffer.concat([text, text, text]))).toBe(true)
  })

  it('is read several at a time', async () => {
    const all = await Promise.all(Array.from({ length: 4 }, () => read(cut(file, 10_000), compression)))
    for (const one of all) expect(one.equals(text)).toBe(true)
  })

  it('passes on what went wrong with its source', async () => {
    async function* broken() {
      yield file.subarray(0, 5_000)
      throw new AgentError('failed', 'the line was cut')
    }
    await expect(read(broken(), compression)).rejects.toThrow('the line was cut')
  })

  // Of none there is nothing that it is not.
  const refuses = compression === 'none' ? undefined : it
  refuses?.('is refused when it is none, and the next is read all the same', async () => {
    await fc.assert(
      fc.property(fc.uint8Array({ minLength: 1, maxLength: 300 }), async (bytes) => {
        await expect(read(cut(bytes, 100), compression)).rejects.toThrow(/not compressed with/)
      }),
      { numRuns: 20, examples: [[Uint8Array.of(0)]] },
    )
    await expect(read(cut(file.subarray(0, file.byteLength / 2), 10_000), compression)).rejects.toThrow()
    expect((await read(cut(file, 10_000), compression)).equals(text)).toBe(true)
  })

  it('lets go of a source that its reader leaves', async () => {
    for await (const _ of decompressed(cut(file, 1_000), compression, signal)) break
    expect((await read(cut(file, 10_000), compression)).equals(text)).toBe(true)
  })
}
