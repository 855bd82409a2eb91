/** Lists what a folder has to publish. */

import { accessSync, constants, readdirSync, type Stats } from 'node:fs'
import { basename } from 'node:path'
import { setImmediate } from 'node:timers/promises'
import { endsPage } from '../../../../../protocols/artifact/blocks.ts'
import { ENTRIES_MAX, parentOf } from '../../../../../protocols/artifact/outline.ts'
import { firstIndex } from '../../../../../protocols/first-index.ts'
import { AgentError } from '../../../../base/error.ts'
import { type Directory, unlessGone } from './directory.ts'
import { PARTIAL_PATTERN } from './file-writer.ts'
import type { Exclusions, LeftOut } from './left-out.ts'
import { NOTES_DIRECTORY } from './notes.ts'
import type { Watcher } from './watcher.ts'

/** These decide what else is published from their directory. */
const DECIDING_NAME = /^(\.gitignore|\.undernetignore|node\.key|state\..*)$/s

/** An entry that has not been listed anew is the same object in the next listing. */
export type Found = { path: string; stats: Stats; endsPage: boolean }

export type Listing = {
  /** Sorted by path. */
  found: Found[]
  skipped: { path: string; why: string }[]
  leftOut: (LeftOut & { path: string })[]
}

type Options = {
  /** Gets each directory before it is read. */
  watcher?: Pick<Watcher, 'add' | 'remove'> | undefined
  /** An unreadable entry is an error, unless it is new. */
  isNew?: ((path: string) => boolean) | undefined
  exclusions?: Exclusions
}

/** Lists a folder, or only the entries at `tops` and below, without reading its files. */
export async function listFolder(root: Directory, options: Options = {}, tops = ['']): Promise<Listing> {
  const { watcher, isNew, exclusions } = options
  const listing: Listing = { found: [], skipped: [], leftOut: [] }
  const queue = [...tops]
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
      const names = unlessGone(() => namesIn(root, path, watcher)) ?? []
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
    } else if (!stats.isFile() && !stats.isSymbolicLink()) {
      listing.skipped.push({ path, why: 'it is a socket, pipe or device' })
      continue
    }
    listing.found.push({ path, stats, endsPage: endsPage(path) })
  }
  listing.found.sort(byPath)
  return listing
}

/** Lists the changed paths again, with all below them. Undefined if that takes the whole folder. */
export async function listChanges(
  root: Directory,
  before: Listing,
  changed: ReadonlySet<string>,
  options: Omit<Options, 'isNew'>,
): Promise<Listing | undefined> {
  const found = [...before.found]
  const indexOf = (path: string) => firstIndex(found, (one) => one.path >= path)
  const at = (path: string) => [found[indexOf(path)]].find((one) => one?.path === path)
  const paths = new Set(changed.values().map((path) => (DECIDING_NAME.test(basename(path)) ? parentOf(path) : path)))
  const [was, is] = [at('')?.stats, root.stat('')]
  if (paths.has('') || was?.ino !== is?.ino || was?.dev !== is?.dev) return undefined
  const isChanged = (path: string): boolean => path !== '' && (paths.has(path) || isChanged(parentOf(path)))
  const tops = [...paths].filter((path) => !isChanged(parentOf(path)) && at(parentOf(path))?.stats.isDirectory())
  for (const path of new Set(tops.map(parentOf))) {
    const stats = root.stat(path)
    if (stats?.isDirectory()) found[indexOf(path)] = { path, stats, endsPage: endsPage(path) }
  }
  // `0` follows `/`.
  const old = new Set(
    tops.flatMap((top) => [at(top) ?? [], found.slice(indexOf(`${top}/`), indexOf(`${top}0`))].flat()),
  )
  for (const { path } of old) options.watcher?.remove(path)
  const isNew = newSince(old.values().flatMap(({ path, stats }) => (stats.isFile() ? [path] : [])))
  const published = tops.filter((path) => !isInternal(basename(path)))
  const part = await listFolder(root, { ...options, isNew }, published)
  return {
    found: [...found.filter((one) => !old.has(one)), ...part.found].sort(byPath),
    skipped: [...before.skipped.filter(({ path }) => !isChanged(path)), ...part.skipped],
    leftOut: [...before.leftOut.filter(({ path }) => !isChanged(path)), ...part.leftOut],
  }
}

/** Returns a test for paths that hold none of these files, so that leaving them out deletes no file in a mirror. */
export function newSince(files: Iterable<string>): (path: string) => boolean {
  const old = new Set<string>()
  for (let path of files) for (; !old.has(path); path = parentOf(path)) old.add(path)
  return (path) => !old.has(path)
}

function byPath(a: Found, b: Found): number {
  return a.path < b.path ? -1 : 1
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

function namesIn(root: Directory, path: string, watcher: Options['watcher']): string[] {
  using directory = root.open(path)
  const name = `/proc/self/fd/${directory.fd}`
  watcher?.add(path, name)
  return readdirSync(name, 'latin1')
}

/** What the file system and these commands keep for themselves. */
function isInternal(name: string): boolean {
  return name === 'lost+found' || name === NOTES_DIRECTORY || PARTIAL_PATTERN.test(name)
}
