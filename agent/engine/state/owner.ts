/**
 * Makes root drop to the owner of a state directory before working in it. The owner can plant symlinks, pipes and
 * damaged databases at any time, even right after a check. After the switch, the process can do only what the owner
 * could do anyway. See state-work.ts for its further restrictions.
 */

import { chownSync, closeSync, existsSync, fstatSync, mkdirSync, openSync, readdirSync, readFileSync } from 'node:fs'
import { userInfo } from 'node:os'
import { dirname, join, resolve } from 'node:path'
import { AgentError } from '../../base/error.ts'
import { shellWord } from '../../base/printable.ts'
import { findUser, userName } from '../../linux/account-files.ts'
import { LINKS_MAX, linkTarget, O_PATH } from '../../linux/files/exact-path.ts'
import { isInVolume, VOLUMES_MOUNTS } from '../../linux/files/in-volume.ts'
import { isShared } from '../../linux/files/shared-directory.ts'
import { isThere, mounterOf, trueStats } from '../../linux/files/true-owner.ts'
import { SERVICE_STATE } from '../../tools/config/paths.ts'

const NO_GROUP = 65_534
const SERVICE_ACCOUNTS = /^undernet(?:-|$)/

type Owner = { uid: number; gid: number }

/**
 * The directory's owner, if this process is root and the owner is not.
 *
 * @throws {AgentError} `not-allowed` if other users could replace the directory
 */
export function otherOwner(directory: string, { mustExist = false } = {}): Owner | undefined {
  return process.getuid?.() === 0 ? ownerOf(directory, { mustExist }) : undefined
}

/** Gives the service's directory to its user if it is missing or empty, as systemd would. Otherwise root itself would open a backup's databases there. */
export function prepareServiceState(user: string): void {
  const account = findUser(user, readFileSync('/etc/passwd', 'utf8'))
  if (account === undefined || ownerOf(SERVICE_STATE) !== undefined) return
  mkdirSync(SERVICE_STATE, { recursive: true, mode: 0o700 })
  if (readdirSync(SERVICE_STATE).every((name) => name === 'lost+found'))
    chownSync(SERVICE_STATE, account.uid, account.gid)
}

/** The users to whom root hands a node's keys: whoever ran sudo, and the service's in its own directory. Anyone else may just have created the directory first. */
export function trustedOwners({ isServices }: { isServices: boolean }): number[] {
  if (process.getuid?.() !== 0) return []
  return [isServices ? serviceUid() : undefined, Number(process.env.SUDO_UID)].filter((uid): uid is number =>
    Number.isInteger(uid),
  )
}

/** The owner of the service's directory, unless a user has mounted something over it. */
function serviceUid(): number | undefined {
  if (process.platform !== 'linux' || !existsSync(SERVICE_STATE)) return undefined
  using stack = new DisposableStack()
  const fd = stack.adopt(openSync(SERVICE_STATE, O_PATH), closeSync)
  return mounterOf(fd) === undefined ? fstatSync(fd).uid : undefined
}

/**
 * Permanently switches a root process to the directory's owner. Open root-only files and resolve paths first. Pass `trusted` if the work leaves secrets there.
 *
 * @throws {AgentError} `not-allowed` if the owner is not trusted, and as otherOwner does
 */
export function becomeOwner(directory: string, trusted?: readonly number[]): void {
  const owner = otherOwner(directory)
  if (owner === undefined) return
  if (trusted?.includes(owner.uid) === false) throw untrustedOwner(directory, owner.uid)
  // A link to /proc/self/cwd would lead past the directories that protect root's.
  process.chdir('/')
  process.setgroups?.([])
  process.setgid?.(groupOf(owner))
  process.setuid?.(owner.uid)
}

/** Advice to run a command as a directory's owner. None for the service's accounts: it would take an intruder out of the sandbox, and to root's terminal. */
export function otherDirectoryOr(uid: number, command: string): string {
  const user = userName(uid)
  const other = 'Choose another directory with --state.'
  return SERVICE_ACCOUNTS.test(user)
    ? other
    : `${other} Only if the node is meant for ${user}, run the command as them: sudo -u '#${uid}' agent ${command}`
}

function untrustedOwner(directory: string, uid: number): AgentError {
  const user = userName(uid)
  const next =
    directory === SERVICE_STATE
      ? 'An intruder may have mounted something there. Run `sudo agent uninstall --run`, restart the machine, and restore again.'
      : otherDirectoryOr(uid, `restore FILE --state ${shellWord(directory)}`)
  const message = `${directory} or a directory above it belongs to user ${user}, who would get the node’s keys`
  return new AgentError('not-allowed', message, { next })
}

/** The user's own group. The directory's may be one that the user is not in, such as root's after `chown USER`. */
function groupOf({ uid, gid }: Owner): number {
  process.seteuid?.(uid)
  try {
    return userInfo().gid
  } catch {
    // The uid has no account.
    return gid === 0 ? NO_GROUP : gid
  } finally {
    process.seteuid?.(0)
  }
}

/**
 * The user who controls a path: the owner of its first component not owned by root, if any.
 *
 * @throws {AgentError} `not-allowed` if a root-owned directory on the path is writable by others, or is a volume
 */
export function ownerOf(path: string, { mustExist = false } = {}): Owner | undefined {
  const names = resolve(path).split('/')
  let at = '/'
  let links = 0
  for (let name = names.shift(); name !== undefined; name = names.shift()) {
    if (name === '..') at = dirname(at)
    if (name === '' || name === '.' || name === '..') continue
    const next = join(at, name)
    if (!mustExist && !isThere(next)) return undefined
    const stats = trueStats(next)
    // An agent in a container may keep its state in a volume, since no link leads out of the container.
    if (next === VOLUMES_MOUNTS || (existsSync(VOLUMES_MOUNTS) && isInVolume(next)))
      throw new AgentError('not-allowed', `${path} is in a volume, so root cannot trust what is in it`, {
        next: 'Choose another directory, or run the command in the container that uses the volume.',
      })
    if (stats.uid !== 0 && isUserHere(stats.uid)) return { uid: stats.uid, gid: stats.gid }
    if (stats.isSymbolicLink()) {
      if (++links > LINKS_MAX) throw new AgentError('usage', `${path} has too many levels of symbolic links`)
      const target = linkTarget(next)
      if (target.startsWith('/')) at = '/'
      names.unshift(...target.split('/'))
      continue
    }
    // Container volumes start out empty and world-writable; the mode is restricted before anything is stored.
    const isNew = () => names.length === 0 && readdirSync(next).length === 0
    if (stats.isDirectory() && isShared(stats) && !isNew())
      throw new AgentError('not-allowed', `other users can write to ${next}, so root cannot trust what is in it`, {
        next: `Close it: chmod go-w ${next}`,
      })
    at = next
  }
  return undefined
}

/** In a user namespace (`unshare -r`), files of outside users appear under an unmapped uid that no process can assume. */
function isUserHere(uid: number): boolean {
  const ranges = readFileSync('/proc/self/uid_map', 'utf8').trim().split('\n')
  return ranges.some((range) => {
    const [first = 0, , count = 0] = range.trim().split(/\s+/).map(Number)
    return uid >= first && uid < first + count
  })
}
