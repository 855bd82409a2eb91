/**
 * Finds the administrator's mount points in directories that one of our accounts owns. An intruder can replace one with a link, and the next boot
 * then mounts the intruder's files wherever that leads. In place of a bind mount's source, a link gets it any directory.
 * The commands check this themselves, since the agent would not tell.
 */
import { closeSync, createReadStream, openSync } from 'node:fs'
import { join, normalize, relative } from 'node:path'
import { text } from 'node:stream/consumers'
import type { Check } from '../api/schemas.ts'
import { RESUME_SERVICE, SERVICE_STATE, STOP_SERVICE } from '../config/paths.ts'
import { linkTarget, O_PATH } from '../exact-path.ts'
import { isFixedByRoot } from '../shared-directory.ts'
import { RUN_HOME } from '../systemd/podman-units.ts'

/** The second covers mount units and ZFS, while the disk is in its place. */
const TABLES = ['/etc/fstab', '/proc/self/mounts']
/** An intruder's mounts can make the table huge, but follow those of the boot. */
const TABLE_BYTES_MAX = 1024 * 1024
/** A user's own FUSE mount. */
const USERS_PATTERN = /(?:^|,)user_id=[1-9]/

type Mount = { source: string; point: string; isBind: boolean }

export async function checkMountPoints(tables = TABLES): Promise<(Check & { next: string })[]> {
  const read = (path: string) => text(createReadStream(path, { end: TABLE_BYTES_MAX })).catch(() => '')
  const mounts = (await Promise.all(tables.map(read))).flatMap(mountsIn)
  const binds = mounts.filter(({ isBind }) => isBind)
  const tops = [...new Set([SERVICE_STATE, RUN_HOME].flatMap((top) => pathsOf(top, binds)))]
  const failed = { id: 'install.mount-point', name: 'install', state: 'failed' } as const
  const isReplaceable = ({ source, point }: Mount) =>
    tops.some((top) => isInside(source, top)) || (tops.includes(point) && isFixedByRoot(source) === false)
  return [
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

function mountsIn(table: string): Mount[] {
  return table
    .split('\n')
    .map((line) => line.trim().split(/[ \t]+/))
    .filter(([source = '', , , options = '']) => !source.startsWith('#') && !USERS_PATTERN.test(options))
    .map(([source = '', point = '', , options = '']) => ({
      source: plainPath(source),
      point: plainPath(point),
      isBind: /(?:^|,)r?bind(?:,|$)/.test(options),
    }))
}

function plainPath(field: string): string {
  return normalize(`${field.replaceAll('\\040', ' ')}/.`)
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
