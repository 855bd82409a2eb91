/**
 * A FUSE file system reports any owners that it likes, root included. So all its entries count as belonging to the user who mounted it.
 *
 * Known gap: in a user namespace, a mount is believed if its user has the uid that the namespace's root has outside.
 */
import {
  closeSync,
  constants,
  existsSync,
  fstatSync,
  lstatSync,
  openSync,
  readFileSync,
  type Stats,
  statfsSync,
} from 'node:fs'
import { AgentError } from '../../base/error.ts'
import { O_PATH } from './exact-path.ts'
import { mountLineOf } from './mount-table.ts'

/** See statfs(2). */
const FUSE_MAGIC = 0x65735546
/** Reserved, so no account has it. */
export const NO_UID = 65_535

/** Like `lstat`. `checkMounter` can throw to refuse a user's file system before it is asked anything, since it may never answer. */
export function trueStats(path: string, checkMounter?: (uid: number) => void): Stats {
  if (process.platform !== 'linux') return lstatSync(path)
  using stack = new DisposableStack()
  const fd = stack.adopt(openSync(path, O_PATH | constants.O_NOFOLLOW), closeSync)
  // Every command gets here, and the list of mounts can be long.
  const mounter = checkMounter !== undefined || mayBeFuse(fd) ? mounterOf(fd) : undefined
  if (mounter === undefined) return fstatSync(fd)
  checkMounter?.(mounter.uid)
  try {
    return Object.assign(fstatSync(fd), mounter)
  } catch (cause) {
    // The user chooses the error too, and callers take ENOENT to mean that nobody controls the path.
    const message = `the user with uid ${mounter.uid} has mounted a file system at ${path} that cannot be read`
    throw new AgentError('not-allowed', message, {
      cause,
      next: 'If that is unexpected, it may be an intruder’s: restart the machine.',
    })
  }
}

/** Like `existsSync`, but follows no link at the end, and is true when in doubt. A mount is not asked, since it can deny that it exists. */
export function isThere(path: string): boolean {
  try {
    if (process.platform === 'linux') closeSync(openSync(path, O_PATH | constants.O_NOFOLLOW))
    else lstatSync(path)
    return true
  } catch (error) {
    return !['ENOENT', 'ENOTDIR'].includes((error as NodeJS.ErrnoException).code ?? '')
  }
}

/** The user who mounted the FUSE file system that a descriptor is on; undefined for root, for any other file system, or if /proc is hidden. */
export function mounterOf(fd: number): { uid: number; gid: number } | undefined {
  let line: string | undefined
  try {
    line = mountLineOf(fd)
  } catch (error) {
    if (['ENOENT', 'EACCES'].includes((error as NodeJS.ErrnoException).code ?? '')) return undefined
    throw error
  }
  // It may have been detached meanwhile.
  if (line === undefined) return mayBeFuse(fd) ? { uid: NO_UID, gid: NO_UID } : undefined
  // The user chooses the other fields, but spaces in them are escaped.
  const [, uid, gid] = /,user_id=([1-9]\d*),group_id=(\d+)/.exec(line.slice(line.lastIndexOf(' '))) ?? []
  return uid === undefined || isRootOutside(uid) ? undefined : { uid: Number(uid), gid: Number(gid) }
}

/** In a user namespace, an inherited mount has the ids of the host, such as that of the user who is root here. */
function isRootOutside(uid: string): boolean {
  const map = '/proc/self/uid_map'
  return existsSync(map) && /^\s*0\s+(\d+)/m.exec(readFileSync(map, 'latin1'))?.[1] === uid
}

function mayBeFuse(fd: number): boolean {
  try {
    return statfsSync(`/proc/self/fd/${fd}`).type === FUSE_MAGIC
  } catch {
    return true
  }
}
