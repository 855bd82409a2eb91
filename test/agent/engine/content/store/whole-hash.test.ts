/** The hash of a whole blob whose pieces come by a thread: left to that, made here when it is gone, and what it says of corrupt pieces. */
import { createHash, type Hash } from 'node:crypto'
import { readSync, writeSync } from 'node:fs'
import { expect, onTestFinished, test } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { PartialBlob } from '../../../../../agent/engine/content/store/partial-blob.ts'
import { listOf } from '../../../../../agent/engine/content/store/piece-lists.ts'
import type { Hasher } from '../../../../../agent/engine/content/store/whole-hash.ts'
import { PIECE_BYTES } from '../../../../../protocols/pieces/tree.ts'
import { pattern } from '../../../../protocols/pieces/pattern.ts'
import { altered } from '../hostile.ts'
import { digestOf, never, Store } from '../peers.ts'

const COUNT = 40
const BLOB = pattern(COUNT * PIECE_BYTES - 99)
const { digest, hashes } = digestOf(BLOB)
const list = listOf(BLOB.byteLength, hashes)

async function opened(): Promise<{ partial: PartialBlob; store: Store }> {
  const store = new Store()
  const partial = await PartialBlob.open(store.blobs, { digest, network: OPEN_NETWORK_ID }, list, never)
  onTestFinished(async () => {
    await partial.leave()
    store[Symbol.dispose]()
  })
  return { partial, store }
}

/** A thread that is only pretended, and gone after `updates`. */
function hashing(updates = Number.POSITIVE_INFINITY) {
  const seen = { made: 0, updates: 0, ended: 0 }
  const make = (fd: number): Hasher | undefined => {
    seen.made++
    const hash: Hash = createHash('sha256')
    return {
      update: async (offset, length) => {
        if (++seen.updates > updates) return false
        const bytes = Buffer.alloc(length)
        hash.update(bytes.subarray(0, readSync(fd, bytes, 0, length, offset)))
        return true
      },
      digest: async () => hash.digest('hex'),
      end: () => void seen.ended++,
    }
  }
  return { make, seen }
}

/** The pieces come to the file past the main thread, in any order. */
function arrive(partial: PartialBlob, bytes: Uint8Array): void {
  const order = Array.from({ length: COUNT }, (_, at) => (at * 7) % COUNT)
  for (const index of order) {
    const piece = bytes.subarray(index * PIECE_BYTES, (index + 1) * PIECE_BYTES)
    writeSync(partial.fd, piece, 0, piece.byteLength, index * PIECE_BYTES)
    partial.arrived(index, list)
  }
}

test('is made by the thread, whatever order the pieces come in', async () => {
  const { partial } = await opened()
  const { make, seen } = hashing()
  await partial.write(0, BLOB.slice(0, PIECE_BYTES))
  partial.hashBy(() => make(partial.fd))
  arrive(partial, BLOB)
  expect(await partial.finish(never)).toBe('whole')
  expect(seen).toMatchObject({ made: 1, ended: 1 })
})

test('is made here when the thread ends in the middle, or there is none', async () => {
  for (const make of [hashing(1).make, () => undefined]) {
    const { partial } = await opened()
    partial.hashBy(() => make(partial.fd))
    arrive(partial, BLOB)
    expect(await partial.finish(never)).toBe('whole')
  }
})

test('finds a piece that the disk has corrupted, which is then fetched again', async () => {
  const { partial } = await opened()
  arrive(partial, altered(BLOB, 11))
  expect(await partial.finish(never)).toBe('hole')
  expect([partial.missing, partial.has(11)]).toEqual([1, false])
  await partial.write(11, BLOB.slice(11 * PIECE_BYTES, 12 * PIECE_BYTES))
  expect(await partial.finish(never)).toBe('whole')
})

test('is not disturbed by duplicate pieces that arrive while it is completed', async () => {
  const { partial } = await opened()
  arrive(partial, BLOB)
  partial.useList(list)
  const repeating = setInterval(() => partial.arrived(0, list), 0)
  onTestFinished(() => clearInterval(repeating))
  expect(await partial.finish(never)).toBe('whole')
})
