/** Lists and deletes what an intruder may have left in the state directory: links, pipes, locked or very deep directories, names that are not UTF-8. */
import { randomUUID } from 'node:crypto'
import {
  chmodSync,
  lstatSync,
  readdirSync,
  renameSync,
  rmdirSync,
  type Stats,
  statSync,
  truncateSync,
  unlinkSync,
} from 'node:fs'
import { join } from 'node:path'
import { AgentError } from '../../base/error.ts'

/** The unit of `blocks` in stat(2). */
export const STAT_BLOCK_BYTES = 512
/** What rounding up to the file system's blocks may add. */
const SLACK_BYTES_MAX = 64 * 1024

export type Path = string | Buffer
/** `name` is only for comparing: it has lost any bytes that are not UTF-8. */
type Entry = { name: string; path: Buffer; bytes: Buffer }

export function inside(directory: Path, name: Path): Buffer {
  return Buffer.concat([directory, '/', name].map((part) => Buffer.from(part)))
}

/**
 * The path for a name that may come from a database, which a forged backup can supply.
 *
 * @throws {AgentError} `corrupt` if it would not be directly inside the directory
 */
export function entryIn(directory: string, name: string): string {
  if (/^\.{0,2}$|\//.test(name))
    throw new AgentError('corrupt', `the state refers to a file outside ${directory}`, {
      next: 'It is damaged, or someone has tampered with it. Restore an older backup.',
    })
  return join(directory, name)
}

/** False for a link to a directory. */
export function isDirectory(path: Path): boolean {
  return lstatSync(path, { throwIfNoEntry: false })?.isDirectory() === true
}

/** Gives the owner full access to the directory first. */
export function entriesOf(directory: Path): Entry[] {
  unlock(directory)
  return readdirSync(directory, 'buffer').map((bytes) => ({
    name: bytes.toString(),
    path: inside(directory, bytes),
    bytes,
  }))
}

/** Deletes whatever is there, and follows no links. */
export function remove(path: Path): void {
  const stats = lstatSync(path, { throwIfNoEntry: false })
  if (stats === undefined) return
  if (stats.isDirectory()) removeDirectory(path)
  else unlinkSync(path)
}

/** Lists each directory once: on ext4 that takes as long as it did when the directory was at its fullest. */
function removeDirectory(top: Path): void {
  const left = entriesOf(top).map(({ path }) => path)
  for (let path = left.pop(); path !== undefined; path = left.pop()) {
    if (!isDirectory(path)) {
      unlinkSync(path)
      continue
    }
    // Its contents move up, since a tree can be deeper than a path can be long.
    for (const below of entriesOf(path)) {
      const moved = inside(top, randomUUID())
      unlock(below.path)
      renameSync(below.path, moved)
      left.push(moved)
    }
    rmdirSync(path)
  }
  rmdirSync(top)
}

function unlock(path: Path): void {
  const stats = lstatSync(path)
  if (stats.isDirectory() && (stats.mode & 0o700) !== 0o700) chmodSync(path, 0o700)
}

/** Closes a plain file to other users, who may have a hard link to it. Returns false if one of them owns it. */
export function makePrivate(file: Path): boolean {
  const { uid, mode } = lstatSync(file)
  // Some file systems show one owner for everything.
  if (uid !== process.getuid?.()) return uid === 0 || uid === statSync(file.slice(0, file.lastIndexOf('/') + 1)).uid
  if ((mode & 0o077) !== 0) chmodSync(file, 0o600)
  return true
}

/** Frees the blocks that are allocated beyond the end of a plain file, which no size shows. Closing the file releases this process's locks on it. */
export function trimAllocation(file: Path, { size, blocks }: Stats): void {
  if (blocks * STAT_BLOCK_BYTES <= size + SLACK_BYTES_MAX) return
  try {
    chmodSync(file, 0o600)
    truncateSync(file, size)
  } catch {
    // It belongs to another user, and only takes space.
  }
}
