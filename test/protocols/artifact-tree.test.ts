/** Trees, against vectors made by another implementation and against hostile publishers. */
import { hash } from 'node:crypto'
import { resolve } from 'node:path'
import * as dagCbor from '@ipld/dag-cbor'
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { decodeManifest, type TreeManifest } from '../../protocols/artifact/artifact.ts'
import { groupsOf } from '../../protocols/artifact/blocks.ts'
import type { Entry } from '../../protocols/artifact/entry.ts'
import { encodePage } from '../../protocols/artifact/page.ts'
import { blocksOf, decodeTree, totalBytesOf } from '../../protocols/artifact/tree.ts'
import vectors from '../../protocols/artifact/vectors.json' with { type: 'json' }
import { encodeCbor } from '../../protocols/cbor.ts'
import { WireError } from '../../protocols/error.ts'
import { fromHex, hexOf } from '../../protocols/hex.ts'
import { encodeTree } from '../support/trees.ts'

const directory = (path: string): Entry => ({ type: 'directory', path, mode: 0o755, mtimeMs: 0 })
const manifestOf = (pages: Uint8Array[], v: 1 | 2 = 2): TreeManifest => ({
  v,
  type: 'tree',
  pages: pages.map((page) => [hash('sha256', page, 'buffer'), page.byteLength]),
})
const decode = (...pages: Uint8Array[]) => decodeTree(manifestOf(pages), () => pages)
const decodeV1 = (...pages: Uint8Array[]) => decodeTree(manifestOf(pages, 1), () => pages)

describe('trees', () => {
  it.each(vectors.trees)('reads $name, and writes the same bytes', async ({ manifest, pages }) => {
    const encoded = encodeTree(
      await decodeTree(decodeManifest(fromHex(manifest)) as TreeManifest, () => pages.map(fromHex)),
    )
    expect([hexOf(encoded.manifest), encoded.pages.map(hexOf)]).toEqual([manifest, pages])
  })

  it.each(vectors.refusedPages)('refuses $why', async ({ bytes }) => {
    await expect(decode(fromHex(bytes))).rejects.toThrow(WireError)
  })

  it.each(vectors.treesV1)('reads $name in version 1', async ({ manifest, pages }) => {
    const entries = await decodeTree(decodeManifest(fromHex(manifest)) as TreeManifest, () => pages.map(fromHex))
    const listed = pages.flatMap((page) => dagCbor.decode<{ path: Uint8Array; sizeBytes?: number }[]>(fromHex(page)))
    expect(
      entries.map((one) => [one.path, one.type === 'file' ? totalBytesOf([...blocksOf(one)]) : undefined]),
    ).toEqual(listed.map(({ path, sizeBytes }) => [Buffer.from(path).toString('latin1'), sizeBytes]))
  })

  it.each(vectors.refusedPagesV1)('refuses $why in version 1', async ({ bytes }) => {
    await expect(decodeV1(fromHex(bytes))).rejects.toThrow(WireError)
  })

  it('gives a damaged page either an error, or entries that encode to the same bytes', async () => {
    const page = fromHex(vectors.trees[0].pages[0])
    const property = fc.property(fc.nat(page.byteLength - 1), fc.nat(255), async (at, byte) => {
      const damaged = page.with(at, byte)
      const entries = await decode(damaged).catch((error) => expect(error).toBeInstanceOf(WireError))
      if (Array.isArray(entries)) expect(hexOf(encodePage(entries))).toBe(hexOf(damaged))
    })
    await fc.assert(property, { numRuns: 2_000, seed: 1 })
  })

  it('packs about a mebibyte whatever the sizes of the files, and changes few packs when one is added', () => {
    for (const sizeBytes of [8_000, 200_000]) {
      const paths = Array.from({ length: 2 ** 28 / sizeBytes }, (_, at) => `dir/${at}.txt`)
      const packsOf = (all: string[]) => {
        const items = all.sort().map((path) => ({ path }))
        return new Set(groupsOf(items, () => sizeBytes).map((group) => JSON.stringify(group)))
      }
      const before = packsOf(paths)
      expect(before.size).toBeGreaterThan(200)
      expect(before.size).toBeLessThan(400)
      expect(packsOf([...paths, 'dir/2-new.txt']).difference(before).size).toBeLessThan(4)
    }
  })

  it('changes one page when an entry is added', () => {
    const names = Array.from({ length: 10_000 }, (_, at) => `file-${at}`)
    const pagesOf = (paths: string[]) => new Set(encodeTree(paths.sort().map(directory)).pages.map(hexOf))
    expect(pagesOf(['', 'early', ...names]).difference(pagesOf(['', ...names])).size).toBe(1)
  })

  it('refuses oversized lists before reading them, and repeated or understated pages', async () => {
    const huge = { ...manifestOf([]), pages: Array(17).fill([new Uint8Array(32), 4 * 2 ** 20]) }
    await expect(decodeTree(huge, () => expect.unreachable())).rejects.toThrow('too long')
    const { pages } = encodeTree([directory('')])
    await expect(decode(...pages, ...pages)).rejects.toThrow('repeats a page')
    await expect(decodeTree(manifestOf([new Uint8Array(1)]), () => pages)).rejects.toThrow('wrong size')
    await expect(decode(encodeCbor(Array(100_000).fill([])))).rejects.toMatchObject({ code: 'too-large' })
  })

  it('accepts no path that leaves the folder or crosses a link, and no special mode bits', async () => {
    const path = fc.array(fc.constantFrom('a', 'a', 'a', 'b', '..', '.', '', '\0'), { minLength: 1, maxLength: 2 })
    const rest = fc.constantFrom(
      { type: 'link', target: Buffer.from('/') },
      ...[0o755, 0o700, 0o2755, -1].map((mode) => ({ type: 'directory', mode })),
    )
    const property = fc.property(fc.array(fc.tuple(path, rest), { maxLength: 3 }), async (listed) => {
      const raw = listed.map(([names, fields]) => ({ ...fields, path: Buffer.from(names.join('/')), mtimeMs: 0 }))
      const page = encodeCbor([
        { ...directory(''), path: Buffer.alloc(0) },
        ...raw.sort((a, b) => a.path.compare(b.path)),
      ])
      const entries = await decodeV1(page).catch((error): Entry[] => {
        expect(error).toBeInstanceOf(WireError)
        return []
      })
      for (const entry of entries.slice(1)) {
        expect(resolve('/top', entry.path)).toBe(`/top/${entry.path}`)
        if (entry.type === 'link')
          expect(entries.filter((other) => other.path.startsWith(`${entry.path}/`))).toEqual([])
        else expect(entry.mode & ~0o777).toBe(0)
      }
    })
    await fc.assert(property, { numRuns: 2_000 })
  })
})
