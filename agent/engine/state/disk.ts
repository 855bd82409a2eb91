/** The disk under the state directory: free space, and translation of file system and SQLite errors into actionable AgentErrors. */
import { closeSync, existsSync, fsyncSync, openSync, statfsSync } from 'node:fs'
import { open } from 'node:fs/promises'
import { dirname } from 'node:path'
import { AgentError, reasonOf } from '../../base/error.ts'

/** https://www.sqlite.org/rescode.html; the extended codes have these in their low byte. */
const SQLITE_CORRUPT = 11
const SQLITE_FULL = 13
const SQLITE_NOTADB = 26
/** IOERR_READ, IOERR_DATA and IOERR_CORRUPTFS: the disk cannot give the file's bytes back. */
const UNREADABLE = [266, 8_202, 8_458]
/** ERROR, TOOBIG, CONSTRAINT and MISMATCH. In statements that are known to be right, these come from a garbled schema or row. */
const GARBLED = [1, 18, 19, 20]

/** Translates a disk error that occurred in `directory`; returns other errors unchanged. */
export function diskError(cause: unknown, directory: string): unknown {
  if (isDiskFull(cause)) {
    return new AgentError('limit', `the disk of ${directory} is full: ${freeText(directory)} free`, {
      cause,
      next: 'Free some space there, or lower `quota` in the configuration so that the agent keeps less.',
    })
  }
  if (isDamage(cause)) {
    return new AgentError('corrupt', `the state database in ${directory} is corrupt: ${reasonOf(cause)}`, {
      cause,
      next: 'The agent restarts to repair it: try again in a moment. Check the disk, too.',
    })
  }
  return cause
}

/** Whether an error of SQLite means that the file is damaged. */
export function isDamage(cause: unknown, { isOpening = false } = {}): boolean {
  const code = sqliteCodeOf(cause)
  if (code === undefined) return false
  if (code === SQLITE_CORRUPT || code === SQLITE_NOTADB || (isOpening && GARBLED.includes(code))) return true
  return UNREADABLE.includes((cause as { errcode: number }).errcode)
}

export function isDiskFull(cause: unknown): boolean {
  const { code } = cause as { code?: string }
  return code === 'ENOSPC' || code === 'EDQUOT' || sqliteCodeOf(cause) === SQLITE_FULL
}

function sqliteCodeOf(cause: unknown): number | undefined {
  const { code, errcode } = cause as { code?: string; errcode?: number }
  return code === 'ERR_SQLITE_ERROR' && errcode !== undefined ? errcode & 0xff : undefined
}

/** Wraps a write error as an AgentError, which marks it as a local failure and not a peer's fault. */
export function writeFault(cause: unknown, path: string): AgentError {
  const told = diskError(cause, dirname(path))
  if (told instanceof AgentError) return told
  return new AgentError('failed', `${path} cannot be written: ${reasonOf(cause)}`, { cause })
}

/** Syncs a file or directory to disk. */
export async function syncPath(path: string): Promise<void> {
  await using file = await open(path, 'r')
  await file.sync()
}

/** The same, blocking. */
export function syncPathNow(path: string | Buffer): void {
  const fd = openSync(path, 'r')
  fsyncSync(fd)
  closeSync(fd)
}

/** Undefined if the file system does not report it. */
export function freeBytesOf(directory: string): number | undefined {
  if (!existsSync(directory)) return undefined
  const { bavail, bsize } = statfsSync(directory)
  return bavail * bsize
}

export function sizeText(bytes: number): string {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB']
  const step = bytes < 1 ? 0 : Math.min(units.length - 1, Math.floor(Math.log2(bytes) / 10))
  return `${(bytes / 1024 ** step).toFixed(step === 0 ? 0 : 1)} ${units[step]}`
}

function freeText(directory: string): string {
  const free = freeBytesOf(directory)
  return free === undefined ? 'an unknown amount' : sizeText(free)
}
