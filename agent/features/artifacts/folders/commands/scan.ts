/** Lists what a folder has to publish. */
import { accessSync, constants, readdirSync, type Stats } from 'node:fs'
import { setImmediate } from 'node:timers/promises'
import { ENTRIES_MAX } from '../../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../../base/error.ts'
import { type Directory, unlessGone } from './directory.ts'
import { PARTIAL_PATTERN } from './file-writer.ts'
import type { Exclusions, LeftOut } from './left-out.ts'
import { NOTES_DIRECTORY } from './notes.ts'

export type Listing = {
  /** Sorted by path. */
  found: { path: string; stats: Stats }[]
  skipped: { path: string; why: string }[]
  leftOut: (LeftOut & { path: string })[]
  sizeBytes: number
}

/** Lists a folder without reading its files. `onDirectory` is called before each directory is read. An unreadable entry is an error, unless `isNew`. */
export async function listFolder(
  root: Directory,
  onDirectory?: (name: string) => void,
  isNew?: (path: string) => boolean,
  exclusions?: Exclusions,
): Promise<Listing> {
  const listing: Listing = { found: [], skipped: [], leftOut: [], sizeBytes: 0 }
  const queue = ['']
  using _kept = root.keepOpen()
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

function isForbidden(root: Directory, path: string, stats: Stats): boolean {
  if (stats.isSymbolicLink()) return false
  try {
    root.at(path, (name) => accessSync(name, constants.R_OK | (stats.isDirectory() ? constants.X_OK : 0)))
    return false
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === 'EACCES'
  }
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
