/** Updates of a real directory by arbitrary trees, with local changes, planted links and failures in between. */
import { hash } from 'node:crypto'
import * as fs from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import * as fc from 'fast-check'
import { afterAll, afterEach, beforeAll, describe, expect, it, vi } from 'vitest'
import { AgentError } from '../../../../../agent/base/error.ts'
import { Directory, unlessGone } from '../../../../../agent/features/artifacts/folders/commands/directory.ts'
import { Hashes } from '../../../../../agent/features/artifacts/folders/commands/hashes.ts'
import { Mirror } from '../../../../../agent/features/artifacts/folders/commands/mirror.ts'
import { Mounts } from '../../../../../agent/features/artifacts/folders/commands/mounts.ts'
import { Notes } from '../../../../../agent/features/artifacts/folders/commands/notes.ts'
import { readBlob } from '../../../../../agent/features/artifacts/folders/commands/open-file.ts'
import { Receipts } from '../../../../../agent/features/artifacts/folders/commands/receipts.ts'
import { listFolder } from '../../../../../agent/features/artifacts/folders/commands/scan.ts'
import type { Entry } from '../../../../../protocols/artifact/entry.ts'
import { parentOf } from '../../../../../protocols/artifact/outline.ts'
import { needs } from '../../../../support/needs.ts'

vi.mock('node:fs', async (original) => {
  const real = await original<typeof fs>()
  return { ...real, statfsSync: vi.fn(real.statfsSync) }
})

const top = fs.realpathSync(fs.mkdtempSync(join(tmpdir(), 'undernet-mirror-')))
const outside = join(top, 'outside')
afterEach(() => void vi.mocked(fs.statfsSync).mockReset())
beforeAll(() => {
  vi.stubEnv('XDG_CACHE_HOME', top)
  fs.mkdirSync(outside)
  fs.writeFileSync(join(outside, 'a'), 'one')
})
afterAll(() => {
  vi.unstubAllEnvs()
  fs.rmSync(top, { recursive: true })
})

const PATHS = ['a', 'a.local-1', 'a/a', 'a/a/a', 'a/b', '\xff']
const TEXTS = ['one', 'two', 'six']
const BROKEN = new Error('the transfer broke')

/** `kinds` has one word for each of PATHS; any other than those below is a file's text. */
function treeOf(kinds: string[]): Entry[] {
  const entries: Entry[] = [{ type: 'directory', path: '', mode: 0o755, mtimeMs: 0 }]
  for (const [at, path] of PATHS.entries()) {
    const kind = kinds[at] ?? 'none'
    if (kind === 'none' || !entries.some((one) => one.type === 'directory' && one.path === parentOf(path))) continue
    if (kind === 'directory') entries.push({ type: kind, path, mode: 0, mtimeMs: -1_001 })
    else if (kind === 'link') entries.push({ type: kind, path, target: outside, mtimeMs: 1 })
    else
      entries.push({
        type: 'file',
        path,
        mode: 0o777,
        mtimeMs: 1_700_000_000_123,
        sizeBytes: 3,
        blocks: hash('sha256', kind),
      })
  }
  return entries
}

const tree = fc
  .array(fc.constantFrom('none', 'directory', 'directory', 'link', ...TEXTS), { minLength: 6, maxLength: 6 })
  .map(treeOf)
const round = fc.record({ entries: tree, blocks: fc.nat(3), path: fc.constantFrom(...PATHS), isLate: fc.boolean() })

async function update(root: Directory, entries: Entry[], onBlock = () => {}, origin = 'nas'): Promise<void> {
  const receipts = new Receipts(root.path, { origin })
  receipts.load()
  const mirror = new Mirror({ root, entries, version: 2, receipts, onKept() {}, signal: new AbortController().signal })
  try {
    await mirror.update(async function* (blobs) {
      if (blobs.some(({ digest }) => digest === hash('sha256', 'out'))) throw new AgentError('not-found', 'unavailable')
      for (const { digest } of blobs) {
        onBlock()
        yield Buffer.from(TEXTS.find((text) => hash('sha256', text) === digest) ?? '')
      }
    })
    receipts.finish(entries, 2)
  } catch (error) {
    if (error !== BROKEN) throw error
  }
}

const fresh = () => new Directory(fs.mkdtempSync(join(top, 'copy-')))
const outsideTimes = () => [outside, join(outside, 'a')].map((path) => fs.statSync(path).ctimeMs)

async function textsIn(root: Directory): Promise<string[]> {
  const files = (await listFolder(root)).found.filter(({ stats }) => stats.isFile())
  return files.map(({ path }) => root.at(path, (name) => fs.readFileSync(name, 'utf8')))
}

it('a scan may skip an unreadable path only if it is known to be new', async () => {
  using root = fresh()
  await update(root, treeOf(['directory', 'none', 'one']))
  const hashes = new Hashes(root.path)
  expect(hashes.newPaths()('a/b')).toBe(false)
  await Array.fromAsync(hashes.scan(root, await listFolder(root), () => {}))
  hashes.save()
  expect(['', 'a', 'a/a', 'a/b'].filter(new Hashes(root.path).newPaths())).toEqual(['a/b'])
})

describe('a mirror', () => {
  it('keeps no receipts for files that never arrived', async () => {
    using root = fresh()
    for (const name of ['x', 'y', 'z']) {
      const entries = treeOf(['out']).map((entry) => ({ ...entry, path: entry.path && name }))
      await expect(update(root, entries)).rejects.toThrow('unavailable')
    }
    const receipts = new Receipts(root.path, { origin: 'nas' })
    receipts.load()
    expect(receipts.paths()).toEqual(['z'])
  })

  it('ends up as the last tree whatever failed before, and touches nothing outside', async () => {
    const before = outsideTimes()
    const property = fc.property(fc.array(round, { maxLength: 3 }), tree, async (rounds, last) => {
      using root = fresh()
      for (let { entries, blocks } of rounds) {
        await update(root, entries, () => {
          if (blocks-- === 0) throw BROKEN
        })
      }
      await update(root, last)
      const { found } = await listFolder(root)
      expect(found.map(({ path, stats }) => [path, Math.floor(stats.mtimeMs)])).toEqual(
        last.map(({ path, mtimeMs }) => [path, mtimeMs]),
      )
      expect((await textsIn(root)).map((text) => hash('sha256', text))).toEqual(
        last.flatMap((entry) => (entry.type === 'file' ? entry.blocks : [])),
      )
      expect(outsideTimes()).toEqual(before)
    })
    await fc.assert(property, { numRuns: 40 })
  })

  it('never loses what the user wrote, before or during an update', async () => {
    const property = fc.property(fc.array(round, { minLength: 2, maxLength: 4 }), async (rounds) => {
      using root = fresh()
      const written: string[] = []
      for (const { entries, path, isLate } of rounds) {
        const edit = () =>
          unlessGone(() => {
            if (root.stat(path)?.isFile() === false) return
            root.at(path, (name) => fs.appendFileSync(name, `<${written.length}>`))
            written.push(`<${written.length}>`)
          })
        if (!isLate) edit()
        await update(root, entries, isLate ? edit : undefined)
      }
      const all = (await textsIn(root)).join()
      for (const text of written) expect(all).toContain(text)
    })
    await fc.assert(property, { numRuns: 40 })
  })

  it('does not open a file to others that the user has edited during an update', async () => {
    using root = fresh()
    const path = join(root.path, 'a')
    const closed = treeOf(['one']).map((one) => (one.type === 'file' ? { ...one, mode: 0o600 } : one))
    await update(root, closed)
    await update(root, treeOf(['one', 'two']), () => fs.appendFileSync(path, 'secret'))
    expect(fs.statSync(path).mode & 0o077).toBe(0)
    expect(fs.statSync(path).mtimeMs).toBeGreaterThan(Date.now() - 60_000)
  })

  it('does not follow a link that replaces a directory during an update', async () => {
    using root = fresh()
    const before = outsideTimes()
    const swap = () => {
      fs.renameSync(join(root.path, 'a'), join(root.path, 'moved'))
      fs.symlinkSync(outside, join(root.path, 'a'))
    }
    await expect(update(root, treeOf(['directory', 'none', 'two']), swap)).rejects.toThrow('a/a changed')
    expect(outsideTimes()).toEqual(before)
    expect(readBlob(root, hash('sha256', 'one'), [{ path: 'a/a', offset: 0, sizeBytes: 3 }])).toBeUndefined()
  })

  it('does not mistake an older copy at the same path for local edits', async () => {
    using root = fresh()
    await update(root, treeOf(['two']))
    fs.renameSync(root.path, `${root.path}-away`)
    fs.cpSync(outside, root.path, { recursive: true })
    using restored = new Directory(root.path)
    await update(restored, treeOf(['two']))
    expect(await textsIn(restored)).toEqual(['two', 'one'])
  })

  it.each(['', 'inner', '..'])('waits for the disk that was at "%s" until told to forget it', (where) => {
    using root = fresh()
    const folder = join(root.path, 'disk/folder')
    const point = join(folder, where)
    fs.mkdirSync(join(point, '..'), { recursive: true })
    // A link to another file system stands in for a mount, which needs root.
    fs.symlinkSync('/proc', point)
    new Mounts(folder).update(['inner'])
    new Mounts(folder).check()
    fs.unlinkSync(point)
    fs.mkdirSync(join(point, 'stray'), { recursive: true })
    expect(() => new Mounts(folder).update()).toThrow(`the disk at ${point} is no longer mounted`)
    fs.rmSync(new Notes('mounts', folder).path())
    new Mounts(folder).update()
  })

  it('gets the other files if one is unavailable, and deletes nothing meanwhile', async () => {
    using root = fresh()
    await update(root, treeOf(['none', 'six']))
    await expect(update(root, treeOf(['directory', 'none', 'out', 'none', 'one', 'two']))).rejects.toThrow(
      'unavailable',
    )
    expect(await textsIn(root)).toEqual(['six', 'one', 'two'])
  })

  it('renames a file without fetching it, unless the user has edited it', async () => {
    using root = fresh()
    const onBlock = vi.fn()
    await update(root, treeOf(['none', 'one']))
    await update(root, treeOf(['directory', 'none', 'one']), onBlock)
    expect(onBlock).not.toHaveBeenCalled()
    fs.appendFileSync(join(root.path, 'a/a'), '!')
    await update(root, treeOf(['none', 'one']))
    expect(await textsIn(root)).toEqual(['one', 'one!'])
  })

  it('deletes first only if the disk has no room otherwise', async () => {
    using root = fresh()
    await update(root, treeOf(['one']))
    await update(root, treeOf(['none', 'two']), () => expect(root.stat('a')).toBeDefined())
    const full = Object.assign(fs.statfsSync(top), { bavail: 0 })
    vi.mocked(fs.statfsSync).mockReturnValue(full)
    await update(root, treeOf(['six']), () => expect(root.stat('a.local-1')).toBeUndefined())
    expect(await textsIn(root)).toEqual(['six'])
  })

  it('replaces one file at a time if the disk has no room for more', async () => {
    using root = fresh()
    await update(root, treeOf(['directory', 'one', 'one']))
    vi.mocked(fs.statfsSync).mockReturnValue(Object.assign(fs.statfsSync(top), { bavail: 5, bsize: 1 }))
    const counts: number[] = []
    await update(root, treeOf(['directory', 'two', 'six']), () => {
      counts.push(fs.readdirSync(root.path, { recursive: true }).length)
    })
    // The directory, its two files and one partial file.
    expect(counts).toEqual([4, 4])
  })

  it('needs room for both versions of a changed file', async () => {
    using root = fresh()
    await update(root, treeOf(['one']))
    vi.mocked(fs.statfsSync).mockReturnValue(Object.assign(fs.statfsSync(top), { bavail: 0 }))
    await expect(update(root, treeOf(['two']))).rejects.toThrow('the folder needs 3 B')
  })

  it('lets the publisher widen its own files, but no directory and nothing that the user has closed', async () => {
    using root = fresh()
    const entries = treeOf(['directory', 'one', 'two'])
    const updateTo = (mode: number) =>
      update(
        root,
        entries.map((entry) => ({ ...entry, mode })),
      )
    await updateTo(0o740)
    fs.chmodSync(join(root.path, 'a'), 0o1740)
    fs.chmodSync(join(root.path, 'a/a'), 0o700)
    await updateTo(0o755)
    const modes = ['a', 'a/a', 'a.local-1'].map((path) => root.stat(path)?.mode)
    expect(modes).toEqual([0o41740, 0o100700, 0o100755].map((mode) => mode & ~process.umask()))
    await updateTo(0o700)
    expect(root.stat('a')?.mode).toBe(0o41700)
  })

  it.each([
    ['keeps the group of a file that it replaces', 0, { gid: 4_242, mode: 0o100640 }],
    ['gives another group no rights if the file was another user’s', 4_241, { gid: 0, mode: 0o100600 }],
  ])('%s', needs('root'), async (_, uid, expected) => {
    using root = fresh()
    await update(root, treeOf(['one']))
    fs.chownSync(join(root.path, 'a'), uid, 4_242)
    fs.chmodSync(join(root.path, 'a'), 0o640)
    await update(root, treeOf(['two']))
    expect(root.stat('a')).toMatchObject(expected)
  })

  it('neither widens nor moves a file of the user’s whose hash the publisher lists', async () => {
    using root = fresh()
    const withMode = (kinds: string[], mode: number) => treeOf(kinds).map((entry) => ({ ...entry, mode }))
    fs.writeFileSync(join(root.path, 'a'), 'out', { mode: 0o600 })
    for (const mode of [0o600, 0o644]) await update(root, withMode(['out'], mode))
    expect(root.stat('a')?.mode).toBe(0o100600)
    await expect(update(root, withMode(['none', 'out'], 0o644))).rejects.toThrow('unavailable')
  })

  it('asks for a block whose hash is here under another size', async () => {
    using root = fresh()
    fs.writeFileSync(join(root.path, 'a'), 'out')
    const blocks = hash('sha256', 'out').repeat(2)
    const guesses = treeOf(['out']).map((entry) => ({ ...entry, blocks, lengths: [2, 2], sizeBytes: 4 }))
    await expect(update(root, guesses)).rejects.toThrow('unavailable')
  })

  it('moves no file into a closed directory that others may have open', async () => {
    using root = fresh()
    fs.chmodSync(root.path, 0o755)
    await update(root, treeOf(['directory', 'one']))
    using opened = root.open('a.local-1')
    await update(root, treeOf(['directory', 'none', 'one']))
    expect(fs.fstatSync(opened.fd).nlink).toBe(0)
  })

  it('lets nothing take the place of a file that is being written', async () => {
    using root = fresh()
    const path = `.undernet-${hash('sha256', 'a').slice(0, 16)}.partial`
    const listed = treeOf(['two']).map((entry) => (entry.path === 'a' ? { ...entry, path } : entry))
    await expect(update(root, listed)).rejects.toThrow('a name for temporary files')
    fs.writeFileSync(join(root.path, 'forged'), 'two')
    await expect(update(root, treeOf(['one']), () => root.rename('forged', path))).rejects.toThrow('changed while')
    expect(root.stat('a')).toBeUndefined()
  })

  it('does not let one publisher delete the files of another', async () => {
    using root = fresh()
    await update(root, treeOf(['one']))
    await update(root, treeOf([]), undefined, 'intruder')
    expect(await textsIn(root)).toEqual(['one'])
  })
})

it('never lets a file that was set aside pass for the publisher’s', async () => {
  using root = new Directory(fs.mkdtempSync(join(top, 'decoy-')))
  await update(root, treeOf(['none', 'one']))
  fs.rmSync(join(root.path, 'a.local-1'))
  fs.writeFileSync(join(root.path, 'a'), 'key', { mode: 0o600 })
  await update(root, treeOf(['two']))
  expect(fs.readdirSync(root.path)).toEqual(['a', 'a.local-2'])
})
