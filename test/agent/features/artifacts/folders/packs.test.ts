/** Real folders from a scan to a mirror, with packs, holes, and copies that an earlier release wrote. */
import { hash } from 'node:crypto'
import * as fs from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, expect, it, vi } from 'vitest'
import { AgentError } from '../../../../../agent/base/error.ts'
import { Directory } from '../../../../../agent/features/artifacts/folders/commands/directory.ts'
import { Hashes } from '../../../../../agent/features/artifacts/folders/commands/hashes.ts'
import { Mirror } from '../../../../../agent/features/artifacts/folders/commands/mirror.ts'
import { Notes } from '../../../../../agent/features/artifacts/folders/commands/notes.ts'
import { Receipts } from '../../../../../agent/features/artifacts/folders/commands/receipts.ts'
import { listFolder } from '../../../../../agent/features/artifacts/folders/commands/scan.ts'
import { decodeManifest } from '../../../../../protocols/artifact/artifact.ts'
import { blobsOf, decodeTree, encodeTreeManifest, filesOf } from '../../../../../protocols/artifact/tree.ts'
import { run } from '../../../../support/agents.ts'
import { seededBytes } from '../../../../support/seeded-bytes.ts'

const MIB = 2 ** 20
const top = fs.realpathSync(fs.mkdtempSync(join(tmpdir(), 'undernet-packs-')))
/** What an agent would hold. */
const stored = new Map()
beforeAll(() => void vi.stubEnv('XDG_CACHE_HOME', top))
afterAll(() => {
  vi.unstubAllEnvs()
  fs.rmSync(top, { recursive: true })
})

function write(files, folder = fs.mkdtempSync(join(top, 'folder-'))) {
  for (const [name, content] of Object.entries(files)) {
    fs.mkdirSync(dirname(join(folder, name)), { recursive: true })
    fs.writeFileSync(join(folder, name), content)
  }
  return folder
}

const many = (count) =>
  Object.fromEntries(Array.from({ length: count }, (_, n) => [`d${n % 7}/${n}`, `${n} `.repeat(n)]))

/** The entries as a reader decodes them, and the blobs that had to be read. */
async function scan(folder, afterListing = () => {}) {
  using root = new Directory(folder)
  const listing = await listFolder(root)
  afterListing()
  const hashes = new Hashes(folder)
  const read = await Array.fromAsync(hashes.scan(root, listing, () => {}))
  hashes.save()
  for (const { digest, bytes } of read) stored.set(digest, bytes)
  const pages = hashes.sections.flatMap((one) => one.pages)
  return {
    entries: await decodeTree(decodeManifest(encodeTreeManifest(pages)), () => pages.map(({ bytes }) => bytes)),
    read,
  }
}

async function mirror(entries, folder, { version = 2, blobOf = (digest) => stored.get(digest) } = {}) {
  using root = new Directory(folder)
  const receipts = new Receipts(folder, { origin: 'nas' })
  receipts.load()
  const [kept, asked] = [[], []]
  const { signal } = new AbortController()
  await new Mirror({ root, entries, version, receipts, onKept: (one) => kept.push(one), signal }).update(
    async function* (blobs) {
      for (const { digest } of blobs) {
        asked.push(digest)
        yield blobOf(digest)
      }
    },
  )
  receipts.finish(entries, version)
  return { kept, asked }
}

const differences = async (a, b) => (await run('diff', ['-rq', '--no-dereference', a, b])).stdout

it('carries a thousand files in a few blobs, and an edit in one', async () => {
  const [folder, copy] = [write({ ...many(1_000), 'd3/large': seededBytes(2 * MIB) }), write({})]
  fs.symlinkSync('../d1', join(folder, 'd2/100-link'))
  const descriptors = fs.readdirSync('/proc/self/fd').length
  expect((await mirror((await scan(folder)).entries, copy)).asked.length).toBeLessThan(15)
  expect(await differences(folder, copy)).toBe('')
  expect(fs.readdirSync('/proc/self/fd').length).toBeLessThanOrEqual(descriptors)

  const { entries, read } = await scan(write({ 'd3/500': 'edited' }, folder))
  expect(read).toHaveLength(1)
  expect(await mirror(entries, copy)).toEqual({ kept: [], asked: [read[0].digest] })
  expect(await differences(folder, copy)).toBe('')
})

it('lists only blobs that it has read, whatever happens to the files after they were listed', async () => {
  const folder = write(many(20))
  const { entries } = await scan(folder, () => {
    write({ 'd1/8': seededBytes(MIB), 'd2/9': '', 'd3/10': 'other' }, folder)
    fs.rmSync(join(folder, 'd4/11'))
  })
  const copy = write({})
  await mirror(entries, copy)
  expect(await differences(folder, copy)).toBe('')
})

it('writes the other packs if one is unavailable', async () => {
  const { entries } = await scan(write(many(1_500)))
  const [lost] = blobsOf(entries)
  const blobOf = (digest) => {
    if (digest === lost.digest) throw new AgentError('not-found', 'unavailable')
    return stored.get(digest)
  }
  const copy = write({})
  await expect(mirror(entries, copy, { blobOf })).rejects.toThrow('unavailable')
  const missing = filesOf(entries).filter(({ path }) => !fs.existsSync(join(copy, path)))
  expect(new Set(missing.map(({ pack }) => pack.digest))).toEqual(new Set([lost.digest]))
})

it('writes no file of a pack that differs from its own digest', async () => {
  const { entries } = await scan(write({ a: 'one', b: 'two' }))
  const copy = write({})
  await expect(mirror(entries, copy, { blobOf: () => Buffer.from('oneTWO') })).rejects.toThrow('does not match')
  expect(fs.readdirSync(copy)).toEqual(['a'])
})

it('keeps a sparse file sparse', async () => {
  const [folder, copy] = [write({ disk: 'boot' }), write({})]
  fs.truncateSync(join(folder, 'disk'), 20 * MIB)
  fs.appendFileSync(join(folder, 'disk'), 'data')
  fs.truncateSync(join(folder, 'disk'), 30 * MIB)
  await mirror((await scan(folder)).entries, copy)
  expect(await differences(folder, copy)).toBe('')
  expect(fs.statSync(join(copy, 'disk')).blocks * 512).toBeLessThan(MIB)
})

it('updates a copy of a tree of version 1, and goes back, without taking large files for the user’s', async () => {
  const bytes = seededBytes(2 * MIB)
  const halves = [bytes.subarray(0, MIB), bytes.subarray(MIB)]
  for (const half of halves) stored.set(hash('sha256', half), half)
  const content = { sizeBytes: 2 * MIB, lengths: [MIB, MIB], blocks: halves.map((one) => hash('sha256', one)).join('') }
  const old = [
    { type: 'directory', path: '', mode: 0o755, mtimeMs: 0 },
    ...['changed', 'gone', 'same'].map((path) => ({ type: 'file', path, mode: 0o644, mtimeMs: 0, ...content })),
  ]
  const copy = write({})
  await mirror(old, copy, { version: 1 })
  // As 0.2.0 wrote them.
  const notes = new Notes('received', copy)
  notes.write({ ...notes.readAll().at(-1), versions: undefined })

  const folder = write({ changed: Buffer.concat([bytes, Buffer.from('more')]), same: bytes })
  const { kept, asked } = await mirror((await scan(folder)).entries, copy)
  expect([kept, asked.length, await differences(folder, copy)]).toEqual([[], 1, ''])
  expect((await mirror(old, copy, { version: 1 })).kept).toEqual([])
  expect(fs.readFileSync(join(copy, 'changed')).equals(bytes)).toBe(true)
})
