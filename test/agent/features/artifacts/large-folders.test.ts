/** A folder's list may name a million blocks, so nothing walks it in one piece. */
import { hash } from 'node:crypto'
import { expect, onTestFinished, test, vi } from 'vitest'
import { spreadOf } from '../../../../agent/features/artifacts/copies.ts'
import { distinctBlobsOf } from '../../../../agent/features/artifacts/stored-manifests.ts'
import { Storage, type StorageDeps } from '../../../../agent/features/storage/storage.ts'
import { manifestCid } from '../../../../protocols/artifact/artifact.ts'
import type { FileEntry } from '../../../../protocols/artifact/entry.ts'
import { encodeTree } from '../../../support/trees.ts'
import { bulkNode } from '../../engine/content/bulk-peer.ts'
import { never } from '../../engine/content/peers.ts'

const digestAt = (nth: number) => hash('sha256', String(nth))

function fileOf(first: number, count: number, mtimeMs = 0): FileEntry {
  const blocks = Array.from({ length: count }, (_, at) => digestAt(first + at)).join('')
  const lengths = Array(count).fill(2 ** 20)
  return { type: 'file', path: `f${first}`, mode: 0o644, mtimeMs, sizeBytes: count * 2 ** 20, blocks, lengths }
}

/** Makes each step seem to take a millisecond. */
function slowSteps(): void {
  let nowMs = performance.now()
  const clock = vi.spyOn(performance, 'now').mockImplementation(() => nowMs++)
  onTestFinished(() => clock.mockRestore())
}

test('collecting blocks lets other work run, even within one file, and can be cancelled', async () => {
  slowSteps()
  expect(await distinctBlobsOf([fileOf(0, 20), fileOf(10, 20)], never)).toHaveLength(30)
  const user = new AbortController()
  setImmediate(() => user.abort(new Error('enough')))
  await expect(distinctBlobsOf([fileOf(0, 100)], user.signal)).rejects.toThrow('enough')
})

test('a sample is evenly spaced, and builds no other blocks', () => {
  const files = [fileOf(40, 31, 2), fileOf(0, 0), fileOf(0, 40, 1)]
  const slice = vi.spyOn(String.prototype, 'slice')
  const sample = spreadOf(files)
  const built = slice.mock.calls.length
  slice.mockRestore()
  expect(sample.map(({ digest }) => digest)).toEqual([0, 10, 20, 30, 40, 50, 60, 70].map(digestAt))
  expect(built).toBe(8)
  expect(spreadOf([fileOf(0, 0)])).toEqual([])
})

test('a sample of many files runs from the oldest to the newest', () => {
  const sample = spreadOf(Array.from({ length: 9_000 }, (_, nth) => fileOf(nth, 1, (nth + 8_995) % 9_000)))
  expect([sample[0]?.digest, sample[7]?.digest]).toEqual([5, 4].map(digestAt))
})

test('`agent content` looks up a few blocks in each turn, and finds the largest', async () => {
  const { blobs } = (await bulkNode(new Map(), {})).store
  const tree = encodeTree([{ type: 'directory', path: '', mode: 0o755, mtimeMs: 0 }, fileOf(0, 100)])
  for (const bytes of [tree.manifest, ...tree.pages]) await blobs.write(hash('sha256', bytes), [bytes], never)
  for (let nth = 50; nth < 60; nth++) blobs.index.put({ digest: digestAt(nth), sizeBytes: 10_000 + nth, usedMs: 0 })
  const inTurn = new Set<string>()
  const pathOf = (digest: string) => {
    expect(inTurn.add(digest).size).toBeLessThan(10)
    setImmediate(() => inTurn.clear())
  }
  const storage = new Storage({
    catalog: {},
    content: { blobs, pins: { find: () => [] } },
    nixStore: { pathOf, published: { sizeOf: () => undefined, keysOf: () => [] } },
    networks: { idOf: () => undefined },
    registry: { parts: { placesOf: () => [] } },
  } as unknown as StorageDeps)
  slowSteps()
  const list = await storage.content({ ref: manifestCid(tree.manifest).toString(), sort: 'size', limit: 2 }, never)
  expect(list).toMatchObject({ items: [{ digest: digestAt(59) }, { digest: digestAt(58) }], truncated: true })
})
