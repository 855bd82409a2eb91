/** Chunking and differences, against vectors made by another implementation and against hostile holders. */
import { hash } from 'node:crypto'
import { zstdCompressSync } from 'node:zlib'
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { chunkLength } from '../../../protocols/chunking.ts'
import { WireError } from '../../../protocols/error.ts'
import { fromHex, hexOf } from '../../../protocols/hex.ts'
import { Base, encodedBytesMax, segmentsOf } from '../../../protocols/pieces/delta.ts'
import vectors from '../../../protocols/pieces/vectors.json' with { type: 'json' }
import shared from '../../../protocols/vectors.json' with { type: 'json' }
import { seededBytes } from '../../support/seeded-bytes.ts'

const data = seededBytes(200_000)
const baseOf = (bytes) =>
  Base.of({ sizeBytes: bytes.byteLength, read: (at, length) => [bytes.subarray(at, at + length)] })

/** Checks that the base rebuilds the bytes, and returns the size of the difference. */
async function costOf(wanted, base) {
  const segments = await Array.fromAsync(segmentsOf([wanted], base.bits, base.checksums))
  for (const { sizeBytes, encoded } of segments) {
    expect(sizeBytes).toBeLessThanOrEqual(2 ** 22)
    expect(encoded.byteLength).toBeLessThanOrEqual(encodedBytesMax(sizeBytes))
  }
  expect(Buffer.concat(await Promise.all(segments.map((one) => base.apply(one)))).equals(wanted)).toBe(true)
  return segments.reduce((sum, { encoded }) => sum + encoded.byteLength, 0)
}

it.each(shared.chunks)('cuts $sizeBytes bytes where the vectors do', ({ sizeBytes, lengths, ...chunking }) => {
  const bytes = seededBytes(sizeBytes)
  const found = []
  for (let at = 0; at < sizeBytes; at += found.at(-1)) found.push(chunkLength(bytes, at, chunking))
  expect(found).toEqual(lengths)
})

it.each(vectors.deltas)('applies the difference of the vectors', async (one) => {
  const base = await baseOf(seededBytes(one.baseBytes))
  expect(hexOf(base.checksums)).toBe(one.checksums)
  expect(hash('sha256', await base.apply({ ...one, encoded: fromHex(one.delta) }))).toBe(one.digest)
})

it('rebuilds edited bytes from a few kilobytes for each edit', async () => {
  const base = await baseOf(data)
  const edit = fc.tuple(fc.nat(data.byteLength), fc.nat(3_000), fc.uint8Array({ maxLength: 100 }))
  const property = fc.property(fc.array(edit, { maxLength: 4 }), async (edits) => {
    let edited = data
    for (const [at, removed, added] of edits)
      edited = Buffer.concat([edited.subarray(0, at), added, edited.subarray(at + removed)])
    expect(await costOf(edited, base)).toBeLessThan(100 + 12_000 * edits.length)
  })
  await fc.assert(property, { seed: 1 })
})

it.each([
  ['unrelated bytes', data.toReversed(), data],
  ['one byte, without a base', Buffer.of(1), Buffer.alloc(0)],
  ['more zeros than the base has', Buffer.alloc(2 ** 22), Buffer.alloc(20_000)],
])('describes %s within the limit', async (_, wanted, similar) => {
  expect(await costOf(wanted, await baseOf(similar))).toBeGreaterThan(0)
})

it('finds bytes that have moved by megabytes, across segments', async () => {
  const large = seededBytes(9_000_000)
  const moved = Buffer.concat([large.subarray(5_000_000), large.subarray(0, 5_000_000)])
  expect(await costOf(moved, await baseOf(large))).toBeLessThan(20_000)
})

it('gives arbitrary steps either an error or exactly the size that was asked for', async () => {
  const base = await baseOf(data.subarray(0, 6_000))
  const step = fc.tuple(fc.nat(6), fc.nat(3), fc.constantFrom(0, 1, 2, 2 ** 32 - 1), fc.uint8Array({ maxLength: 2 }))
  let applied = 0
  const property = fc.property(fc.array(step, { maxLength: 2 }), fc.constantFrom(1, 2, 591), async (steps, size) => {
    const parts = steps.flatMap(([first, count, length, bytes]) => {
      const head = Buffer.of(0, first, 0, count, 0, 0, 0, 0)
      head.writeUInt32BE(length, 4)
      return [head, bytes]
    })
    const result = await base
      .apply({ encoded: zstdCompressSync(Buffer.concat(parts)), sizeBytes: size })
      .catch((error) => error)
    if (result instanceof WireError) return
    expect(result.byteLength).toBe(size)
    applied++
  })
  await fc.assert(property, { numRuns: 2_000, seed: 1 })
  expect(applied).toBeGreaterThan(0)
})

it('refuses a difference that unpacks to too much, or is no zstd', async () => {
  const base = await baseOf(data)
  for (const encoded of [zstdCompressSync(Buffer.alloc(2 ** 26)), data.subarray(0, 50)])
    await expect(base.apply({ encoded, sizeBytes: 1_000 })).rejects.toThrow('cannot be decompressed')
})
