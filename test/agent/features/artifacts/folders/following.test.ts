/** With --follow, both sides handle only what has changed. The result must be that of looking at everything. */
import * as fs from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import * as fc from 'fast-check'
import { afterAll, beforeAll, expect, it, vi } from 'vitest'
import { changedEntries } from '../../../../../agent/features/artifacts/folders/commands/changed-entries.ts'
import { Directory } from '../../../../../agent/features/artifacts/folders/commands/directory.ts'
import { Hashes } from '../../../../../agent/features/artifacts/folders/commands/hashes.ts'
import { Exclusions } from '../../../../../agent/features/artifacts/folders/commands/left-out.ts'
import { Mirror } from '../../../../../agent/features/artifacts/folders/commands/mirror.ts'
import { Notes } from '../../../../../agent/features/artifacts/folders/commands/notes.ts'
import { Receipts } from '../../../../../agent/features/artifacts/folders/commands/receipts.ts'
import { listChanges, listFolder } from '../../../../../agent/features/artifacts/folders/commands/scan.ts'
import { Watcher } from '../../../../../agent/features/artifacts/folders/commands/watcher.ts'
import { FileWords } from '../../../../../agent/features/artifacts/folders/file-words.ts'
import { decodeManifest } from '../../../../../protocols/artifact/artifact.ts'
import { decodePages, encodeTreeManifest } from '../../../../../protocols/artifact/tree.ts'
import { soon } from '../../../../support/waiting.ts'

const top = fs.realpathSync(fs.mkdtempSync(join(tmpdir(), 'undernet-following-')))
beforeAll(() => void vi.stubEnv('XDG_CACHE_HOME', top))
afterAll(() => {
  vi.unstubAllEnvs()
  fs.rmSync(top, { recursive: true })
})

const fresh = () => new Directory(fs.mkdtempSync(join(top, 'folder-')))

function write(path, text) {
  fs.mkdirSync(dirname(path), { recursive: true })
  fs.writeFileSync(path, text)
}

/** Everything that a mirror must reproduce. */
async function contentOf(root) {
  const { found } = await listFolder(root, { exclusions: new Exclusions() })
  const bytesOf = (path, stats) =>
    stats.isFile()
      ? root.at(path, (name) => fs.readFileSync(name, 'utf8'))
      : stats.isSymbolicLink() && root.target(path)
  return found.map(({ path, stats }) => `${path} ${stats.mode} ${Math.floor(stats.mtimeMs)} ${bytesOf(path, stats)}`)
}

const CHANGES = {
  write: (path, _other, nth) => write(path, `version ${nth}`),
  remove: (path) => fs.rmSync(path, { recursive: true }),
  move: (path, other) => fs.renameSync(path, other),
  link: (path) => fs.symlinkSync('elsewhere', path),
  touch: (path, _other, nth) => fs.lutimesSync(path, nth, nth),
  ignore: (path, _other, nth) => write(join(dirname(path), '.undernetignore'), nth % 2 ? 'b\n' : ''),
  secret: (path) => write(path, 'PuTTY-User-Key-File-3'),
}

it('keeps a mirror equal to its folder through any changes, and lists little', async () => {
  using folder = fresh()
  using copy = fresh()
  using watcher = new Watcher()
  // These fill several pages, and `dir/134` ends one.
  for (let nth = 0; nth < 600; nth++) write(join(folder.path, `dir/${nth}`), String(nth))
  fs.chmodSync(folder.path, 0o700)
  const [hashes, stored, receipts] = [new Hashes(folder.path), new Map(), new Receipts(copy.path, { origin: 'nas' })]
  const options = { watcher, exclusions: new Exclusions() }
  const read = (blobs) => blobs.map(({ digest }) => stored.get(digest))
  const publishAndGet = async (listing, before) => {
    for await (const { digest, bytes } of hashes.scan(folder, listing, () => {})) stored.set(digest, bytes)
    const encoded = hashes.sections.flatMap((one) => one.pages)
    for (const { digest, bytes } of encoded) stored.set(digest, bytes)
    const pages = await decodePages(decodeManifest(encodeTreeManifest(encoded)), read, (entries) => entries, before)
    const { entries, removed } = changedEntries(before, pages)
    const onKept = (kept) => expect.unreachable(kept.path)
    await new Mirror({ root: copy, entries, removed, version: 2, receipts, onKept, signal: soon() }).update(
      async function* (blobs) {
        yield* read(blobs)
      },
    )
    receipts.finish(entries, 2, { removed })
    expect(await contentOf(copy)).toEqual(await contentOf(folder))
    return pages
  }
  let listing = await listFolder(folder, options)
  let pages = await publishAndGet(listing, new Map())
  const untouched = listing.found.find(({ path }) => path === 'dir/99')

  const path = fc.constantFrom('x/a', 'x/a/b', 'x/a/b/c', 'x/a.b', 'x/b', 'x/b/b', 'dir/134', 'dir/134/a', 'dir/2/b')
  const change = fc.tuple(fc.constantFrom('write', 'write', ...Object.keys(CHANGES)), path, path)
  for (const [nth, burst] of (
    await fc.sample(fc.array(change, { minLength: 4 }), { numRuns: 20, seed: 7 })
  ).entries()) {
    write(join(folder.path, 'x/clock'), String(nth))
    for (const [how, one, other] of burst.filter(([how, one]) => how !== 'ignore' || one.startsWith('x')))
      try {
        CHANGES[how](join(folder.path, one), join(folder.path, other), nth)
      } catch (error) {
        expect(error.syscall ?? error.code).toBeDefined()
      }
    listing = await listChanges(
      folder,
      listing,
      (await watcher.settled(soon())) ?? new Set(['x', 'dir/134', 'dir/2']),
      options,
    )
    pages = await publishAndGet(listing, pages)
  }
  expect(listing.found).toContain(untouched)
  const loaded = new Receipts(copy.path, { origin: 'nas' })
  loaded.load()
  expect(loaded.paths().sort()).toEqual(listing.found.map((one) => one.path))
})

it('asks for a full scan after more events than the kernel may keep, and if the folder was replaced', async () => {
  using folder = fresh()
  using other = fresh()
  using watcher = new Watcher()
  const listing = await listFolder(folder, { watcher })
  for (let nth = 0; nth < 4_100; nth++) fs.mkdirSync(join(folder.path, String(nth)))
  expect(await watcher.settled(soon())).toBeUndefined()
  expect(await listChanges(other, listing, new Set(['a']), {})).toBeUndefined()
})

it('waits again after a periodic scan, even if that failed before it listed anything', async () => {
  using watcher = new Watcher()
  using clock = vi.spyOn(performance, 'now')
  const startMs = performance.now()
  const path = fs.mkdtempSync(join(top, 'folder-'))
  watcher.add('', path)
  fs.mkdirSync(join(path, 'a'))
  await watcher.settled(soon())
  clock.mockReturnValue(startMs + 600_000)
  expect(await watcher.settled(soon())).toBeUndefined()
  await expect(watcher.settled(AbortSignal.timeout(100))).rejects.toThrow()
})

it('trusts its receipts only until another command has written them, and survives a torn line', () => {
  using copy = fresh()
  const from = { origin: 'nas' }
  const directory = (path) => ({ type: 'directory', path, mode: 0o755, mtimeMs: 0 })
  const receipts = new Receipts(copy.path, from)
  receipts.finish([directory(''), directory('a')], 2)
  receipts.finish([directory('b')], 2, { removed: ['a'] })
  expect([receipts.areCurrent(from), receipts.areCurrent({ origin: 'pi' })]).toEqual([true, false])
  fs.appendFileSync(new Notes('received', copy.path).path(), '\n{"origin":"na')
  expect(receipts.areCurrent(from)).toBe(false)
  const loaded = new Receipts(copy.path, from)
  loaded.load()
  expect(loaded.paths()).toEqual(['', 'b'])
})

it('forgets the words of names that are gone', async () => {
  const words = new FileWords()
  expect((await words.of(['Trip/beach', 'Trip/img2'])).fileWords).toBe('trip beach img2')
  expect((await words.of(['Trip/beach', 'hotel'])).fileWords).toBe('trip beach hotel')
})
