/** Reads the files that a compose project names. They may be anything, such as /dev/zero or a pipe. */
import { closeSync, constants, existsSync, fstatSync, openSync, readSync, realpathSync } from 'node:fs'
import { relative, resolve } from 'node:path'
import { showSize } from '../cli/measures.ts'
import { reasonOf } from '../error.ts'
import { holdPath } from '../held-path.ts'

/** `fault` continues a sentence that starts with the file's name. */
export type LocalFile = { bytes: Buffer; mode: number; fault?: never } | { fault: string; isMissing: boolean }

export function readLocalFile(path: string, bytesMax: number): LocalFile {
  let fd: number | undefined
  try {
    using held = holdPath(path)
    fd = openSync(held.alias, constants.O_RDONLY | constants.O_NONBLOCK)
    const stats = fstatSync(fd)
    if (!stats.isFile()) return { fault: 'is not a regular file', isMissing: false }
    if (stats.size > bytesMax) return { fault: `is larger than ${showSize(bytesMax)}`, isMissing: false }
    const bytes = Buffer.alloc(stats.size)
    return { bytes: bytes.subarray(0, readSync(fd, bytes)), mode: stats.mode & 0o777 }
  } catch (error) {
    const isMissing = (error as NodeJS.ErrnoException).code === 'ENOENT'
    return { fault: isMissing ? 'does not exist' : `cannot be read (${reasonOf(error)})`, isMissing }
  } finally {
    if (fd !== undefined) closeSync(fd)
  }
}

/** A path as the user would type it. */
export function shown(path: string): string {
  const below = relative('', path)
  return below.startsWith('..') ? resolve(path) : below
}

/** Those of the paths that exist and lead out of the directory, with links resolved. */
export function outsideOf(directory: string, paths: Iterable<string>): string[] {
  const home = realpathSync.native(directory)
  const outside = [...paths].filter(existsSync).flatMap((path) => {
    try {
      const real = realpathSync.native(path)
      return isBelow(home, real) ? [] : real
    } catch {
      // Its real path is too long, or it is an open file that has been deleted.
      return path
    }
  })
  return [...new Set(outside)]
}

/** By their spelling alone. */
export function isBelow(directory: string, path: string): boolean {
  return relative(directory, path).split('/')[0] !== '..'
}
