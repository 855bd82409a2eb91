/** Reads the files that a compose project names. They may be anything, such as /dev/zero or a pipe. */
import { closeSync, constants, existsSync, fstatSync, openSync, readSync } from 'node:fs'
import { relative, resolve } from 'node:path'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { linkTarget, resolveLinks } from '../../../linux/files/exact-path.ts'
import { holdPath } from '../../../linux/files/held-path.ts'
import { showSize } from '../../../tools/cli/measures.ts'

/** `fault` continues a sentence that starts with the file's name. */
export type LocalFile = { bytes: Buffer; mode: number; fault?: never } | { fault: string; isMissing: boolean }

/** Adds the real path of what it has read to `sources`. A second lookup could lead elsewhere. */
export function readLocalFile(path: string, bytesMax: number, sources?: Set<string>): LocalFile {
  let fd: number | undefined
  try {
    using held = holdPath(path)
    fd = openSync(held.alias, constants.O_RDONLY | constants.O_NONBLOCK)
    const stats = fstatSync(fd)
    if (!stats.isFile()) return { fault: 'is not a regular file', isMissing: false }
    if (stats.size > bytesMax) return { fault: `is larger than ${showSize(bytesMax)}`, isMissing: false }
    sources?.add(linkTarget(`/proc/self/fd/${fd}`))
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

/** Those of the real paths that are not in the directory. A listed directory stands for its files. */
export function outsideOf(directory: string, realPaths: Iterable<string>): string[] {
  const covered = [resolveLinks(directory)]
  for (const path of realPaths) if (!covered.some((one) => isBelow(one, path))) covered.push(path)
  return covered.slice(1)
}

/** The real path of an entry that is read later; undefined if there is none. @throws {AgentError} `usage` if that cannot be told */
export function locate(path: string): string | undefined {
  try {
    return resolveLinks(path)
  } catch (cause) {
    if (['ENOENT', 'ENOTDIR'].includes((cause as NodeJS.ErrnoException).code ?? '') && !existsSync(path))
      return undefined
    throw new AgentError('usage', `cannot tell where ${shown(path)} leads: ${reasonOf(cause)}`, { cause })
  }
}

/** By their spelling alone. */
export function isBelow(directory: string, path: string): boolean {
  return relative(directory, path).split('/')[0] !== '..'
}
