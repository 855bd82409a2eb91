/**
 * Checks a tree: each page by itself, and then the pages' outlines against each other. A reader that has kept the
 * outlines of one version checks the next without decoding the pages that both share.
 *
 * In a tree that passes, every entry follows the directory that contains it, so no path leads through a link or out of the folder.
 */
import { WireError } from '../error.ts'
import { BLOB_BYTES_MAX, HASH_BYTES } from '../pieces/tree.ts'
import type { Entry } from './entry.ts'

/** A reader holds the whole list in memory. */
export const ENTRIES_MAX = 250_000
const BLOCKS_MAX = 1_250_000
/** The limits of Linux. */
const PATH_BYTES_MAX = 4_095
const DEPTH_MAX = 128
const NAME = '(?!\\.\\.?(?:/|$))[^/\\0]{1,255}'
const PATH_PATTERN = new RegExp(`^${NAME}(?:/${NAME}){0,${DEPTH_MAX - 1}}$`)

export type Outline = {
  first: string
  last: string
  directories: Set<string>
  /** For each directory that an earlier page must have, one entry in it. */
  needs: Map<string, string>
  entries: number
  files: number
  blocks: number
  sizeBytes: number
}

/** @throws {WireError} `malformed` */
export function outlineOf(entries: readonly Entry[]): Outline {
  const first = entries[0]?.path ?? ''
  const [directories, needs] = [new Set<string>(), new Map<string, string>()]
  const outline = { first, last: first, directories, needs, entries: 0, files: 0, blocks: 0, sizeBytes: 0 }
  for (const one of entries) {
    const { path, type } = one
    if (outline.entries++ > 0 && path <= outline.last) throw malformed(path, 'is out of order')
    outline.last = path
    if (path !== '' || type !== 'directory') {
      if (path.length > PATH_BYTES_MAX || !PATH_PATTERN.test(path)) throw malformed(path, 'is not a valid path')
      const parent = parentOf(path)
      if (!directories.has(parent)) needs.set(parent, path)
    }
    if (type === 'directory') directories.add(path)
    if (type === 'link' && (one.target === '' || one.target.length > PATH_BYTES_MAX))
      throw malformed(path, 'has no valid target')
    if (type !== 'file') continue
    if (one.sizeBytes > BLOB_BYTES_MAX) throw malformed(path, `is larger than ${BLOB_BYTES_MAX / 2 ** 30} GiB`)
    outline.files++
    outline.blocks += one.blocks.length / (2 * HASH_BYTES)
    outline.sizeBytes += one.sizeBytes
  }
  return outline
}

/** Returns a function that checks each page's outline against those before it. It throws a {@link WireError}. */
export function outlineChecker(): (outline: Outline) => void {
  const directories = new Set<string>()
  let last: string | undefined
  let [entries, blocks] = [0, 0]
  return (page) => {
    if (last === undefined && page.first !== '') throw malformed(page.first, 'is not the folder itself')
    if (last !== undefined && page.first <= last) throw malformed(page.first, 'is out of order')
    last = page.last
    for (const [parent, path] of page.needs)
      if (!directories.has(parent)) throw malformed(path, 'is not in a directory')
    for (const path of page.directories) directories.add(path)
    entries += page.entries
    blocks += page.blocks
    if (entries > ENTRIES_MAX) throw new WireError('too-large', `more than ${ENTRIES_MAX} entries`)
    if (blocks > BLOCKS_MAX) throw new WireError('too-large', `more than ${BLOCKS_MAX} blocks`)
  }
}

export function parentOf(path: string): string {
  return path.slice(0, Math.max(0, path.lastIndexOf('/')))
}

function malformed(path: string, why: string): WireError {
  // Any other path could read like a sentence of ours.
  return new WireError('malformed', `${/^[\w./-]{0,128}$/.test(path) ? `"${path}"` : 'an entry'} ${why}`)
}
