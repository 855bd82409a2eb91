/** Trees, against vectors made by another implementation and against hostile publishers. */
import { hash } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { resolve } from 'node:path'
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { decodeManifest, type TreeManifest } from '../../protocols/artifact/artifact.ts'
import { decodeTree, type Entry, encodeTree } from '../../protocols/artifact/tree.ts'
import { encodeCbor } from '../../protocols/cbor.ts'
import { WireError } from '../../protocols/error.ts'
import { fromHex, hexOf } from '../../protocols/hex.ts'

const vectors = JSON.parse(readFileSync('protocols/artifact/vectors.json', 'utf8')) as {
  trees: { name: string; manifest: string; pages: string[] }[]
  refusedPages: { why: string; bytes: string }[]
}

const directory = (path: string): Entry => ({ type: 'directory', path, mode: 0o755, mtimeMs: 0 })
const manifestOf = (pages: Uint8Array[]): TreeManifest => ({
  v: 1,
  type: 'tree',
  pages: pages.map((page) => [hash('sha256', page, 'buffer'), page.byteLength]),
})
const decode = (...pages: Uint8Array[]) => decodeTree(manifestOf(pages), () => pages)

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

  it('changes one page when an entry is added', () => {
    const names = Array.from({ length: 1_000 }, (_, at) => `file-${at}`)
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
      const entries = await decode(page).catch((error): Entry[] => {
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
