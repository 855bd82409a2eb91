/** Reads a folder into the entries of a tree. Only files that changed since the previous scan are hashed. */
import { readdirSync, type Stats } from 'node:fs'
import { setImmediate } from 'node:timers/promises'
import { ENTRIES_MAX, type Entry, type FileEntry } from '../../../protocols/artifact/tree.ts'
import { AgentError } from '../../error.ts'
import { type Directory, stampOf, unlessGone } from './directory.ts'
import { PARTIAL_PATTERN } from './mirror.ts'
import { NOTES_DIRECTORY, Notes } from './notes.ts'

/** The coarsest timestamps (FAT). A file that is younger than this can change again without getting a new time. */
const TIMESTAMP_MS_MAX = 2_000

export type Listing = {
  /** Sorted by path. */
  found: { path: string; stats: Stats }[]
  skipped: { path: string; why: string }[]
  sizeBytes: number
}

type Hashed = { stamp: string; entry: FileEntry }

/** Lists a folder without reading its files. `onDirectory` is called before each directory is read. */
export async function listFolder(root: Directory, onDirectory?: (name: string) => void): Promise<Listing> {
  const listing: Listing = { found: [], skipped: [], sizeBytes: 0 }
  const queue = ['']
  for (const path of queue) {
    const stats = root.stat(path)
    if (stats === undefined) continue
    if (stats.isDirectory()) {
      const names = unlessGone(() => namesIn(root, path, onDirectory)) ?? []
      if (names.includes('node.key') && names.includes('state.db')) {
        if (path === '') throw new AgentError('not-allowed', `${root.path} holds an agent’s secret keys`)
        listing.skipped.push({ path, why: 'it holds an agent’s secret keys' })
        continue
      }
      for (const name of names) if (!isInternal(name)) queue.push(path === '' ? name : `${path}/${name}`)
      if (queue.length > ENTRIES_MAX) {
        const next = 'Publish its subfolders separately.'
        throw new AgentError('limit', `${root.path} has more than ${ENTRIES_MAX} entries`, { next })
      }
      // Peers may be waiting for blocks.
      await setImmediate()
    } else if (stats.isFile()) listing.sizeBytes += stats.size
    else if (!stats.isSymbolicLink()) {
      listing.skipped.push({ path, why: 'it is a socket, pipe or device' })
      continue
    }
    listing.found.push({ path, stats })
  }
  listing.found.sort((a, b) => (a.path < b.path ? -1 : 1))
  return listing
}

export class Hashes {
  readonly #notes: Notes<Hashed[]>
  #known: Map<string, Hashed>

  constructor(folder: string) {
    this.#notes = new Notes('published', folder)
    this.#known = new Map(this.#notes.read()?.map((one) => [one.entry.path, one]))
  }

  /** A file that is being written is listed in `changing` and keeps its previous entry, so that mirrors do not delete it. */
  async entriesOf(root: Directory, { found }: Listing, onBytes: (bytes: number) => void) {
    const entries: Entry[] = []
    const changing: string[] = []
    const known = new Map<string, Hashed>()
    let isChanged = false
    for (const { path, stats } of found) {
      if (!stats.isFile()) {
        const { mode, mtimeMs } = attributesOf(stats)
        if (stats.isDirectory()) entries.push({ type: 'directory', path, mode, mtimeMs })
        else unlessGone(() => entries.push({ type: 'link', path, mtimeMs, target: root.target(path) }))
        continue
      }
      let hashed = this.#known.get(path)
      if (hashed?.stamp === stampOf(stats)) onBytes(stats.size)
      else {
        const fresh = await hashFile(root, path, onBytes)
        if (fresh === undefined) changing.push(path)
        hashed = fresh ?? hashed
        isChanged = true
      }
      if (hashed === undefined) continue
      known.set(path, hashed)
      entries.push(hashed.entry)
    }
    this.#known = known
    if (isChanged) this.#notes.write([...known.values()])
    return { entries, changing }
  }
}

async function hashFile(root: Directory, path: string, onBytes: (bytes: number) => void): Promise<Hashed | undefined> {
  const stats = root.stat(path)
  if (!stats?.isFile()) return undefined
  const stamp = Math.abs(Date.now() - stats.ctimeMs) > TIMESTAMP_MS_MAX ? stampOf(stats) : ''
  const blocks = await root.hash(path, stats, onBytes)
  if (blocks === undefined) return undefined
  return { stamp, entry: { type: 'file', path, ...attributesOf(stats), sizeBytes: stats.size, blocks } }
}

function attributesOf({ mode, mtimeMs }: Stats): { mode: number; mtimeMs: number } {
  return { mode: mode & 0o777, mtimeMs: Math.floor(mtimeMs) }
}

function namesIn(root: Directory, path: string, onDirectory?: (name: string) => void): string[] {
  using directory = root.open(path)
  const name = `/proc/self/fd/${directory.fd}`
  onDirectory?.(name)
  return readdirSync(name, 'latin1')
}

/** What the file system and these commands keep for themselves. */
function isInternal(name: string): boolean {
  return name === 'lost+found' || name === NOTES_DIRECTORY || PARTIAL_PATTERN.test(name)
}
