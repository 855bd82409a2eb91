/** The FUSE server under the real kernel, with a tree that misbehaves. Only other programs touch the mount, since this process serves it. */

import { spawn } from 'node:child_process'
import { hash } from 'node:crypto'
import { once } from 'node:events'
import { constants, mkdtempSync, rmdirSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { StatementSync } from 'node:sqlite'
import { afterAll, beforeAll, describe, expect, it, vi } from 'vitest'
import { AgentError } from '../../../../../agent/base/error.ts'
import { AgentTree } from '../../../../../agent/features/volumes/open/agent-tree.ts'
import { FuseServer } from '../../../../../agent/features/volumes/open/fuse.ts'
import { mount, openDirectories, unmount } from '../../../../../agent/features/volumes/open/fusermount.ts'
import { SteadyTree, type Tree } from '../../../../../agent/features/volumes/open/steady-tree.ts'
import type { Entry } from '../../../../../agent/system/helpers/volumes/disks.ts'
import { Client } from '../../../../../agent/tools/api/client.ts'
import { run } from '../../../../support/agents.ts'
import { needs } from '../../../../support/needs.ts'

const { S_IFCHR, S_IFDIR, S_IFIFO, S_IFLNK, S_IFREG } = constants
const MIB = 2 ** 20
const entry = (name: string, mode = S_IFREG | 0o644, sizeBytes = 10): Entry => ({
  name,
  mode,
  sizeBytes,
  modifiedMs: 1_500,
})
const ROOT = [
  entry('denied'),
  entry('device', S_IFCHR | 0o666),
  entry('endless', S_IFDIR),
  entry('fickle', S_IFDIR),
  entry('fifo', S_IFIFO | 0o666),
  entry('film', S_IFREG, 2 ** 50),
  entry('lost'),
  entry('many', S_IFDIR),
  entry('setuid', S_IFREG | 0o6777),
  entry('short'),
]
const MANY = Array.from({ length: 1_300 }, (_, nth) => entry(String(nth).padStart(4, '0')))
const nowhere = new AgentTree(new Client(async () => ['/nonexistent']), { network: '', volume: '', snapshot: '' }, 100)
const reads: { offset: number; length: number }[] = []
const LINK = { ...entry('f', S_IFLNK), target: '/etc/shadow' }
const fickle = [LINK]
const stuck = Promise.withResolvers<void>()

const tree: Tree = {
  stat(path) {
    if (path !== 'stuck') return Promise.resolve(ROOT.find(({ name }) => name === path) ?? null)
    stuck.resolve()
    return new Promise(() => {})
  },
  async list(path, after = '') {
    if (path === 'endless') return { entries: [entry(`${after}x`, S_IFIFO)], more: true }
    if (path === 'fickle') return { entries: [fickle.shift() ?? entry('f')], more: false }
    const rest = (path === '' ? ROOT : MANY).filter(({ name }) => name > after)
    return { entries: rest.slice(0, 512), more: rest.length > 512 }
  },
  async read(path, offset, length) {
    if (path === 'denied') throw new AgentError('not-allowed', 'no grant')
    if (path === 'lost') return await nowhere.read(path, offset, length)
    if (path === 'short') return new Uint8Array(1)
    reads.push({ offset, length })
    return new Uint8Array(Float64Array.from({ length: length / 8 }, (_, nth) => offset + 8 * nth).buffer)
  },
}

describe('a lying tree', () => {
  const listing = (entries: Entry[]) => new SteadyTree({ ...tree, list: async () => ({ entries, more: false }) })

  it.each([['f', 'f'], ['g', 'f'], ['b'], ['\u0166'], ['f\0'], ['f/g']])('cannot list %j after b', async (...names) => {
    using steady = listing(names.map((name) => entry(name)))
    await expect(steady.list('', 'b')).rejects.toThrow('invalid or repeated')
  })

  it.each([{ mode: 2 ** 32 + S_IFLNK }, { sizeBytes: -1 }, { target: 'a\0' }])('cannot state %j', async (wrong) => {
    using steady = listing([{ ...LINK, ...wrong }])
    await expect(steady.list('', undefined)).rejects.toThrow(Object.keys(wrong)[0])
  })

  it.each([true, false])('cannot add a link to what it has listed (more: %s)', async (more) => {
    const entries = [entry('g')]
    using steady = new SteadyTree({ ...tree, stat: async () => LINK, list: async () => ({ entries, more }) })
    await steady.list('d', undefined)
    entries.unshift(LINK)
    await expect(steady.list('d', undefined)).rejects.toThrow('gained an entry')
    expect([await steady.stat('d/f'), await steady.stat('d/\xff')]).toEqual([null, more ? LINK : null])
  })

  it('cannot deny a link that it has listed', async () => {
    using steady = listing([...MANY.slice(0, 511), LINK])
    for (let nth = 0; nth < 4; nth++) await steady.list(`d${nth}`, undefined)
    expect(await steady.stat('d0/f')).toMatchObject({ mode: S_IFLNK, target: LINK.target })
  })
})

describe('an open snapshot', needs('fuse'), () => {
  let directory: string
  let serving: Promise<void>
  const shell = async (script: string) => {
    const { stdout, stderr } = await run('sh', ['-c', `cd "$0" && ${script}`, directory], { LC_ALL: 'C' })
    return (stdout + stderr).trim()
  }

  beforeAll(async () => {
    directory = mkdtempSync(join(tmpdir(), 'open volume-'))
    serving = new FuseServer(await mount(directory, 'db,suid'), tree, entry('', S_IFREG)).serve()
  })
  afterAll(async () => {
    unmount(directory, { isLazy: true })
    // This also ends the copies in mount namespaces that other tests have made meanwhile.
    rmdirSync(directory)
    await serving
  })

  it('has no special files or bits, and cannot be changed', async () => {
    expect(openDirectories()).toContain(directory)
    expect(await shell('findmnt -no OPTIONS "$0"')).toMatch(/^ro,nosuid,nodev/)
    expect(await shell('echo *')).toBe('denied endless fickle film lost many setuid short')
    expect(await shell('stat -c "%a %u %.1Y" setuid film')).toBe(
      `755 ${process.getuid?.()} 1.5\n400 ${process.getuid?.()} 1.5`,
    )
    expect(await shell('cat device')).toContain('No such file')
    expect(await shell('touch new')).toContain('Read-only')
  })

  it('lists a directory of several pages', async () => {
    const names = ['.', '..', ...MANY.map(({ name }) => name)].join('\n')
    expect(await shell('ls -f many')).toBe(names)
  })

  it('never lists a link as a file later', async () => {
    expect(await shell('find fickle -type l; find fickle -type l')).toBe('fickle/f\nfickle/f')
  })

  it('fails instead of hanging or passing on wrong data', async () => {
    for (const script of ['cat short', 'cat lost', 'ls endless'])
      expect(await shell(script)).toContain('Input/output error')
    expect(await shell('cat denied')).toContain('Permission denied')
  })

  it('lets a waiting program be killed', async () => {
    const waiting = spawn('stat', [join(directory, 'stuck')])
    await stuck.promise
    waiting.kill('SIGTERM')
    expect(await once(waiting, 'exit')).toEqual([null, 'SIGTERM'])
  })

  it('fetches little more than was asked for, and reads ahead only in sequence', async () => {
    const fetchedBytes = () => reads.reduce((sum, { length }) => sum + length, 0)
    await shell(`dd if=film of=/dev/null bs=4096 count=1 skip=${2 ** 37}`)
    expect(reads).toEqual([{ offset: 2 ** 49, length: 4_096 }])
    const expected = Buffer.from(await tree.read('film', 0, 6 * MIB))
    reads.length = 0
    expect(await shell(`head -c ${6 * MIB} film | sha256sum`)).toContain(hash('sha256', expected))
    await vi.waitFor(() => expect(fetchedBytes()).toBeGreaterThan(7 * MIB))
    expect(fetchedBytes()).toBeLessThanOrEqual(9 * MIB)
  })
})

it('finds no path again once it has failed to remember one', async () => {
  const link = { name: 'a', mode: 0o120777, sizeBytes: 1, modifiedMs: 0, target: '/' }
  using tree = new SteadyTree({ stat: async () => link, list: vi.fn(), read: vi.fn() })
  await tree.stat('a')
  using _full = vi.spyOn(StatementSync.prototype, 'get').mockImplementationOnce(() => {
    throw new Error('database or disk is full')
  })
  await expect(tree.stat('a')).rejects.toThrow('full')
  await expect(tree.stat('a')).rejects.toThrow()
})
