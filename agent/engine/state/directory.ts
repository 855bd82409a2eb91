/**
 * The state directory: created with mode 0700 and locked by one agent at a time.
 *
 * The lock is an operating system lock (SQLite's reserved lock on `lock`), so it ends with the process. A kill -9 or
 * power cut leaves no stale lock.
 */

import {
  accessSync,
  chmodSync,
  closeSync,
  constants,
  existsSync,
  lstatSync,
  mkdirSync,
  openSync,
  readdirSync,
  readSync,
  statSync,
  writeFileSync,
} from 'node:fs'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { AgentError, reasonOf } from '../../base/error.ts'
import { shellWord } from '../../base/printable.ts'
import { refusePlantedAbove } from '../../linux/files/shared-directory.ts'
import { SERVICE_STATE, STOP_SERVICE } from '../../tools/config/paths.ts'
import { diskError } from './disk.ts'
import { makePrivate, remove, trimAllocation } from './entries.ts'
import { otherDirectoryOr, otherOwner } from './owner.ts'

/** A marker file that exists during a restore, while the state is inconsistent. */
export const RESTORING = 'restoring'
/** An empty file beside a closed network's database, from a restore until `agent policy accept`. */
export const RESTORED_SUFFIX = '.restored'

const LOCK = 'lock'
const HOLDER = 'holder.json'
const HOLDER_BYTES_MAX = 256
/** While the directory is held, these are an empty file and one that the holder wrote. */
export const LOCK_FILES = [LOCK, HOLDER]
type Holder = { pid: number; since: string }

export class StateDirectory implements Disposable {
  readonly path: string
  readonly #lock: DatabaseSync

  private constructor(path: string, lock: DatabaseSync) {
    this.path = path
    this.#lock = lock
  }

  /**
   * Creates the directory if needed, makes it private and locks it until disposed.
   *
   * @throws {AgentError} `taken` if another agent holds it; `not-allowed` if it is unusable, root opens another
   *   user's, or another user has planted it or a directory above it; `limit` if the disk is full; `failed` if a restore is unfinished, unless `evenRestoring` is set.
   */
  static open(path: string, { evenRestoring = false } = {}): StateDirectory {
    try {
      refuseRoot(path)
      mkdirSync(path, { recursive: true, mode: 0o700 })
      // Another user may have created it first, and may be moving it in and out of sight.
      refuseRoot(path, { mustExist: true })
      refusePlantedAbove(path)
      if ((statSync(path).mode & 0o777) !== 0o700) chmodSync(path, 0o700)
    } catch (cause) {
      throw cause instanceof AgentError ? cause : unusable(path, cause)
    }
    const directory = new StateDirectory(path, hold(path))
    if (evenRestoring || !existsSync(directory.file(RESTORING))) return directory
    directory[Symbol.dispose]()
    throw new AgentError('failed', `restoring a backup into ${path} did not finish`, {
      next: 'Run `agent restore` again with the same file to resume.',
    })
  }

  /** The path of a file in it. */
  file(name: string): string {
    return join(this.path, name)
  }

  [Symbol.dispose](): void {
    this.#lock.close()
  }
}

/** Holds the keys and the database of each closed network. */
const NETWORKS_DIRECTORY = 'networks'

/** Relative paths of the files with this suffix: databases or their companion files. */
export function databaseFiles(path: string, suffix = '.db'): string[] {
  return ['', NETWORKS_DIRECTORY].flatMap((place) => {
    if (!existsSync(join(path, place))) return []
    const names = readdirSync(join(path, place)).filter((name) => name.endsWith(suffix))
    // Opening a pipe would block forever.
    return names
      .map((name) => join(place, name))
      .filter((name) => statSync(join(path, name), { throwIfNoEntry: false })?.isFile())
  })
}

function hold(path: string): DatabaseSync {
  let lock: DatabaseSync | undefined
  try {
    clearLock(join(path, LOCK))
    lock = new DatabaseSync(join(path, LOCK), { timeout: 0 })
    lock.exec('PRAGMA journal_mode = MEMORY; BEGIN IMMEDIATE')
    const holder: Holder = { pid: process.pid, since: new Date().toISOString() }
    const file = join(path, HOLDER)
    // Remove whatever is there first: writing to a pipe would block forever.
    remove(file)
    writeFileSync(file, JSON.stringify(holder), { mode: 0o600, flag: 'wx' })
    return lock
  } catch (cause) {
    lock?.close()
    if (!/locked|busy/.test(reasonOf(cause))) throw unusable(path, cause)
    throw new AgentError('taken', `another agent uses the state in ${path}${whoHolds(path)}`, {
      cause,
      next: `Stop it first (the service: ${STOP_SERVICE}). For a second node, choose another directory with --state DIR.`,
    })
  }
}

/** An agent's lock is an empty file. SQLite would refuse anything else, or block on it, and likewise with a journal. On a file that it cannot write, it locks nothing. */
function clearLock(file: string): void {
  const stats = lstatSync(file, { throwIfNoEntry: false })
  if (stats && !(stats.isFile() && stats.size === 0 && isWritable(file) && (stats.nlink === 1 || makePrivate(file))))
    remove(file)
  else if (stats) trimAllocation(file, stats)
  for (const suffix of ['-journal', '-wal']) remove(`${file}${suffix}`)
}

function isWritable(file: string): boolean {
  try {
    accessSync(file, constants.R_OK | constants.W_OK)
    return true
  } catch {
    return false
  }
}

/** ` (process 1234, since ...)`; empty when the other agent has not written it yet. */
function whoHolds(path: string): string {
  try {
    using stack = new DisposableStack()
    const flags = constants.O_RDONLY | constants.O_NONBLOCK | constants.O_NOFOLLOW
    const [fd, bytes] = [stack.adopt(openSync(join(path, HOLDER), flags), closeSync), Buffer.alloc(HOLDER_BYTES_MAX)]
    const { pid, since } = JSON.parse(bytes.toString('utf8', 0, readSync(fd, bytes))) as Holder
    return ` (process ${Number(pid)}, since ${String(since)})`
  } catch {
    return ''
  }
}

/** Root would follow that user's symlinks, and the agent's child processes would get root's terminal. */
function refuseRoot(path: string, { mustExist = false } = {}): void {
  const owner = otherOwner(path, { mustExist })
  if (owner === undefined) return
  throw new AgentError(
    'not-allowed',
    `the state directory ${path} belongs to another user, but the agent is running as root`,
    {
      next:
        path === SERVICE_STATE
          ? 'Start the agent as that user: sudo systemctl start undernet'
          : otherDirectoryOr(owner.uid, `start --state ${shellWord(path)}`),
    },
  )
}

function unusable(path: string, cause: unknown): AgentError {
  const told = diskError(cause, path)
  if (told instanceof AgentError) return told
  return new AgentError('not-allowed', `the state directory ${path} cannot be used: ${reasonOf(cause)}`, {
    cause,
    next: 'Choose another with --state DIR, or start the agent as a user who may write there.',
  })
}
