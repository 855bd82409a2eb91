/**
 * Finds the administrator's mount points in directories that one of our accounts owns. An intruder can replace one with a link, and the next boot
 * then mounts the intruder's files wherever that leads. In place of a bind mount's source, a link gets it any directory.
 * The commands check this themselves, since the agent would not tell.
 */
import { accessSync, closeSync, constants, openSync } from 'node:fs'
import { join, normalize, relative } from 'node:path'
import { linkTarget, O_PATH } from '../../linux/files/exact-path.ts'
import { mountLines, unescapedPath } from '../../linux/files/mount-table.ts'
import { isFixedByRoot } from '../../linux/files/shared-directory.ts'
import { RUN_HOME } from '../../linux/run-user.ts'
import type { Check } from '../../tools/api/schemas.ts'
import { RESUME_SERVICE, SERVICE_STATE, STOP_SERVICE } from '../../tools/config/paths.ts'

/** The second covers mount units and ZFS, while the disk is in its place. */
const TABLES = ['/etc/fstab', '/proc/self/mounts']
/** Any user's mounts can make the table huge, but follow those of the boot. */
const READ_MS_MAX = 5_000
/** A user's own FUSE mount. */
const USERS_PATTERN = /(?:^|,)user_id=[1-9]/

type Mount = { source: string; point: string; isBind: boolean }

type Finding = Check & { next: string }

const UNREAD: Finding = {
  id: 'install.mount-table',
  name: 'install',
  state: 'warning',
  message: 'the mount table is too large to check for mount points that let a compromised agent become root',
  next: `A user’s FUSE mounts can cause that. Remove any mount unit or ZFS mount point for a path inside ${SERVICE_STATE} or ${RUN_HOME}. Then restart the machine, and run \`sudo agent doctor\`.`,
}

export function checkMountPoints(tables = TABLES, readMsMax = READ_MS_MAX): Finding[] {
  const read = tables.map((table) => readTable(table, readMsMax))
  const mounts = read.flatMap((one) => one.mounts)
  const binds = mounts.filter(({ isBind }) => isBind)
  const tops = [...new Set([SERVICE_STATE, RUN_HOME].flatMap((top) => pathsOf(top, binds)))]
  const failed = { id: 'install.mount-point', name: 'install', state: 'failed' } as const
  const isReplaceable = ({ source, point }: Mount) =>
    tops.some((top) => isInside(source, top)) || (tops.includes(point) && isFixedByRoot(source) === false)
  return [
    ...(read.every(({ isWhole }) => isWhole) ? [] : [UNREAD]),
    ...tops
      .filter((top) => mounts.some(({ point }) => isInside(point, top)))
      .map((top) => ({
        ...failed,
        message: `a disk has its mount point inside ${top}, which lets a compromised agent become root`,
        next: `Find it with \`grep ${top}/ ${TABLES.join(' ')} | cat -v\`. Run \`${STOP_SERVICE}\`, move all of ${top} to that disk, and mount the disk at ${top} itself. Then run \`${RESUME_SERVICE}\`.`,
      })),
    ...binds.filter(isReplaceable).map(({ source, point }) => ({
      ...failed,
      message: `another user can replace ${source} with a link, and so choose what is mounted at ${point}`,
      next: 'Change that line of /etc/fstab: only root may be able to write to the directories above its source.',
    })),
  ]
}

function readTable(table: string, msMax: number): { mounts: Mount[]; isWhole: boolean } {
  const mounts: Mount[] = []
  const deadlineMs = performance.now() + msMax
  for (const line of isReadable(table) ? mountLines(table) : []) {
    if (performance.now() >= deadlineMs) return { mounts, isWhole: false }
    const [source = '', point = '', , options = ''] = line.trim().split(/[ \t]+/)
    if (source.startsWith('#') || USERS_PATTERN.test(options)) continue
    mounts.push({ source: plainPath(source), point: plainPath(point), isBind: /(?:^|,)r?bind(?:,|$)/.test(options) })
  }
  return { mounts, isWhole: true }
}

function isReadable(path: string): boolean {
  try {
    accessSync(path, constants.R_OK)
    return true
  } catch {
    return false
  }
}

function plainPath(field: string): string {
  return normalize(`${unescapedPath(field)}/.`)
}

/** The administrator may have put it, or a directory above it, on another disk with a link or a bind mount. */
function pathsOf(top: string, binds: readonly Mount[]): string[] {
  const moved = (path: string, from: string, to: string) =>
    path === from || isInside(path, from) ? [join(to, relative(from, path))] : []
  return [top, targetOf(top)].flatMap((path) => [
    path,
    ...binds.flatMap(({ source, point }) => [...moved(path, point, source), ...moved(path, source, point)]),
  ])
}

/** Where a path leads, without asking a mount there: an intruder's may never answer. */
function targetOf(path: string): string {
  try {
    using stack = new DisposableStack()
    return linkTarget(`/proc/self/fd/${stack.adopt(openSync(path, O_PATH), closeSync)}`)
  } catch {
    return path
  }
}

function isInside(path: string, directory: string): boolean {
  return path.startsWith(`${directory}/`)
}
