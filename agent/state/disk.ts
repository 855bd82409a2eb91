/** The disk under the state directory: free space, and translation of file system and SQLite errors into actionable AgentErrors. */
import { existsSync, statfsSync } from 'node:fs'
import { open } from 'node:fs/promises'
import { dirname } from 'node:path'
import { AgentError, reasonOf } from '../error.ts'

/** https://www.sqlite.org/rescode.html; the extended codes have these in their low byte. */
const SQLITE_CORRUPT = 11
const SQLITE_FULL = 13
const SQLITE_NOTADB = 26

/** Translates a disk error that occurred in `directory`; returns other errors unchanged. */
export function diskError(cause: unknown, directory: string): unknown {
  const sqlite = sqliteCodeOf(cause)
  if (isDiskFull(cause)) {
    return new AgentError('limit', `the disk of ${directory} is full: ${freeText(directory)} free`, {
      cause,
      next: 'Free some space there, or lower `quota` in the configuration so that the agent keeps less.',
    })
  }
  if (sqlite === SQLITE_CORRUPT || sqlite === SQLITE_NOTADB) {
    return new AgentError('corrupt', `the state database in ${directory} is corrupt: ${reasonOf(cause)}`, {
      cause,
      next: 'Restart the agent to see what can be recovered. Check the disk, too.',
    })
  }
  return cause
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
