/** Reads a folder into the entries of a tree. Only files that changed since the previous scan are hashed. */
import { accessSync, constants, readdirSync, type Stats } from 'node:fs'
import { setImmediate } from 'node:timers/promises'
import { blocksOf, ENTRIES_MAX, type Entry, type FileEntry, parentOf } from '../../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../../base/error.ts'
import { type Directory, type OnBlock, stampOf, unlessGone } from './directory.ts'
import type { Exclusions, LeftOut } from './left-out.ts'
import { PARTIAL_PATTERN } from './mirror.ts'
import { NOTES_DIRECTORY, Notes } from './notes.ts'

/** The coarsest timestamps (FAT). A file that is younger than this can change again without getting a new time. */
const TIMESTAMP_MS_MAX = 2_000
/** Memory for the new blocks of files that were just written, per scan. */
export const RECENT_BYTES_MAX = 16 * 1024 * 1024
const RECENT_MS = 60_000

export type Listing = {
  /** Sorted by path. */
  found: { path: string; stats: Stats }[]
  skipped: { path: string; why: string }[]
  leftOut: (LeftOut & { path: string })[]
  sizeBytes: number
}

type Hashed = { stamp: string; entry: FileEntry }

/** Lists a folder without reading its files. `onDirectory` is called before each directory is read. An unreadable entry is an error, unless `isNew`. */
export async function listFolder(
  root: Directory,
  onDirectory?: (name: string) => void,
  isNew?: (path: string) => boolean,
  exclusions?: Exclusions,
): Promise<Listing> {
  const listing: Listing = { found: [], skipped: [], leftOut: [], sizeBytes: 0 }
  const queue = ['']
  for (const path of queue) {
    const stats = root.stat(path)
    if (stats === undefined) continue
    const isUnreadable = isNew?.(path) === true && isForbidden(root, path, stats)
    const leftOut = exclusions?.judge(root, path, stats, { isUnreadable })
    if (leftOut) {
      listing.leftOut.push({ path, ...leftOut })
      continue
    }
    if (isUnreadable) {
      listing.skipped.push({ path, why: 'permission denied' })
      continue
    }
    if (stats.isDirectory()) {
      const names = unlessGone(() => namesIn(root, path, onDirectory)) ?? []
      if (names.includes('node.key') && names.some((name) => name.startsWith('state.'))) {
        if (path === '') throw new AgentError('not-allowed', `${root.path} holds an agent’s secret keys`)
        listing.skipped.push({ path, why: 'it holds an agent’s secret keys' })
        continue
      }
      exclusions?.enter(root, path, names)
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

  /** Returns a test for paths that the previous scan is known not to have had, so that leaving them out deletes no file in a mirror. */
  newPaths(): (path: string) => boolean {
    const old = new Set<string>()
    for (let path of this.#known.keys()) for (; !old.has(path); path = parentOf(path)) old.add(path)
    return (path) => old.size > 0 && !old.has(path)
  }

  /**
   * A file that is being written is listed in `changing` and keeps its previous entry, so that mirrors do not delete it. `recent` has the
   * new blocks of files that were just written, since those may change again before a peer asks.
   */
  async entriesOf(root: Directory, { found }: Listing, onBytes: (bytes: number) => void) {
    const entries: Entry[] = []
    const changing: string[] = []
    const known = new Map<string, Hashed>()
    const recent = new Map<string, Uint8Array>()
    let recentBytes = 0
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
        const old = new Set(hashed && blocksOf(hashed.entry).map(({ digest }) => digest))
        const isRecent = Date.now() - stats.mtimeMs < RECENT_MS
        const fresh = await hashFile(root, path, (bytes, digest) => {
          onBytes(bytes.byteLength)
          if (!isRecent || old.has(digest) || recentBytes + bytes.byteLength > RECENT_BYTES_MAX) return
          recentBytes += bytes.byteLength
          recent.set(digest, new Uint8Array(bytes))
        })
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
    return { entries, changing, recent }
  }
}

async function hashFile(root: Directory, path: string, onBlock: OnBlock): Promise<Hashed | undefined> {
  const stats = root.stat(path)
  if (!stats?.isFile()) return undefined
  const stamp = Math.abs(Date.now() - stats.ctimeMs) > TIMESTAMP_MS_MAX ? stampOf(stats) : ''
  const blocks = await root.hash(path, stats, onBlock)
  if (blocks === undefined) return undefined
  return { stamp, entry: { type: 'file', path, ...attributesOf(stats), sizeBytes: stats.size, blocks } }
}

function isForbidden(root: Directory, path: string, stats: Stats): boolean {
  if (stats.isSymbolicLink()) return false
  try {
    root.at(path, (name) => accessSync(name, constants.R_OK | (stats.isDirectory() ? constants.X_OK : 0)))
    return false
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === 'EACCES'
  }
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
