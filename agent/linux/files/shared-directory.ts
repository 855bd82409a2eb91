/**
 * Whether users other than a directory's owner can replace its entries. Which owners to trust is up to the caller: held-path.ts trusts
 * whoever ran sudo, `isOutOfOthersReach` the current user, and state/owner.ts only root.
 */
import { constants, type Stats, statSync } from 'node:fs'
import { dirname, isAbsolute, resolve } from 'node:path'
import { AgentError } from '../../base/error.ts'
import { linkTarget } from './exact-path.ts'
import { isInVolume } from './in-volume.ts'
import { trueStats } from './true-owner.ts'

/** In a sticky directory such as /tmp, users cannot replace each other's entries. */
const STICKY = 0o1000

/**
 * `ownGid` is a trusted user's private group, which a umask of 002 lets write. Root's group never counts as one: on its directories, the
 * same bit usually stands for an ACL.
 */
export function isShared({ gid, mode }: Pick<Stats, 'gid' | 'mode'>, ownGid?: number): boolean {
  const writers = gid === ownGid && gid !== 0 ? constants.S_IWOTH : constants.S_IWOTH | constants.S_IWGRP
  return (mode & writers) !== 0 && (mode & STICKY) === 0
}

/** Call before taking files that the user did not name from a directory. @throws {AgentError} `not-allowed` for one like /tmp */
export function refuseCommonDirectory(directory: string): void {
  if (!isCommon(statSync(directory))) return
  throw new AgentError(
    'not-allowed',
    `any user can add files to ${resolve(directory)}, and they would become part of the project`,
    {
      next: 'Move the project to a directory of its own.',
    },
  )
}

/**
 * Call before using an existing entry of a directory. Like the kernel's `protected_regular`, but for directories too.
 *
 * @throws {AgentError} `not-allowed` if another user has put it into a directory like /tmp
 */
export function refusePlanted(path: string, entry: Stats, parent = statSync(dirname(path))): void {
  const trusted = [0, process.getuid?.(), Number(process.env.SUDO_UID), parent.uid]
  if (!isCommon(parent) || trusted.includes(entry.uid)) return
  throw new AgentError('not-allowed', `${path} belongs to another user, and any user could have created it there`, {
    next: 'Use a directory of your own, such as one in your home.',
  })
}

/** `refusePlanted` for every entry on the way to an existing path. */
export function refusePlantedAbove(path: string): void {
  for (const [at, entry] of wayTo(path)) refusePlanted(at, entry)
}

/** Whether only this user and root can replace entries in an existing directory, and on the way to it. */
export function isOutOfOthersReach(directory: string): boolean {
  return wayTo(directory).every(
    ([at, entry]) =>
      [0, process.getuid?.()].includes(entry.uid) &&
      !(entry.isDirectory() && isShared(entry, process.getgid?.())) &&
      !isInVolume(at),
  )
}

/** Whether only root can make the path lead elsewhere, whoever owns its target. Undefined if that cannot be seen. */
export function isFixedByRoot(path: string): boolean | undefined {
  let isFixed = true
  try {
    for (const [at, entry] of wayTo(path)) {
      if (!isFixed) return false
      isFixed = isRoots(at, entry)
    }
    return true
  } catch {
    // Whoever can replace an entry can also hide it.
    return isFixed ? undefined : false
  }
}

/** Whether only root can change the path's content and where it leads, or create it if it is missing. Whoever ran sudo does not count as root. */
export function isRootsAlone(path: string): boolean {
  try {
    // Even with the sticky bit, a group can add an entry.
    const isClosed = (entry: Stats) => entry.isSymbolicLink() || (entry.mode & constants.S_IWGRP) === 0
    return wayTo(path).every(([at, entry]) => isRoots(at, entry) && isClosed(entry))
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === 'ENOENT'
  }
}

/** Every entry that resolving a path passes, through links too. From the top, so that nobody can change a part that was checked. */
export function* wayTo(
  given: string,
  statsOf: (path: string) => Stats = trueStats,
): Generator<[path: string, entry: Stats]> {
  // A slash at the end would make lstat follow a link.
  const path = (isAbsolute(given) ? given : `${process.cwd()}/${given}`).replace(/(?<=[^/])\/+$/, '')
  const parent = dirname(path)
  if (parent !== path) yield* wayTo(parent, statsOf)
  const entry = statsOf(path)
  yield [path, entry]
  if (!entry.isSymbolicLink()) return
  const target = linkTarget(path)
  yield* wayTo(isAbsolute(target) ? target : `${parent}/${target}`, statsOf)
}

/** A link is judged by its directory. */
function isRoots(at: string, entry: Stats): boolean {
  return entry.isSymbolicLink() || (entry.uid === 0 && !isShared(entry) && !isCommon(entry) && !isInVolume(at))
}

function isCommon({ mode }: Stats): boolean {
  return (mode & STICKY) !== 0 && (mode & constants.S_IWOTH) !== 0
}
