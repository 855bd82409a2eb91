/**
 * Finds the administrator's mount points in directories that one of our accounts owns. An intruder can replace one with a link, and the next boot
 * then mounts the intruder's files wherever that leads. The commands check this themselves, since the agent would not tell.
 */
import { createReadStream, existsSync, realpathSync } from 'node:fs'
import { normalize } from 'node:path'
import { text } from 'node:stream/consumers'
import type { Check } from '../api/schemas.ts'
import { RESUME_SERVICE, SERVICE_STATE, STOP_SERVICE } from '../config/paths.ts'
import { RUN_HOME } from '../systemd/podman-units.ts'

/** The second covers mount units and ZFS, while the disk is in its place. */
const TABLES = ['/etc/fstab', '/proc/self/mounts']
/** An intruder's mounts can make the table huge, but follow those of the boot. */
const TABLE_BYTES_MAX = 1024 * 1024
/** A user's own FUSE mount. */
const USERS_PATTERN = /(?:^|,)user_id=[1-9]/

export async function checkMountPoints(tables = TABLES): Promise<(Check & { next: string })[]> {
  const read = (path: string) => text(createReadStream(path, { end: TABLE_BYTES_MAX })).catch(() => '')
  const points = (await Promise.all(tables.map(read)))
    .flatMap((table) => table.split('\n'))
    .map((line) => line.trim().split(/[ \t]+/))
    .filter(([source = '', , , options = '']) => !source.startsWith('#') && !USERS_PATTERN.test(options))
    .map(([, point = '']) => normalize(`${point}/.`))
  return (
    [SERVICE_STATE, RUN_HOME]
      // The administrator may have made it a link to another disk.
      .flatMap((top) => [...new Set([top, existsSync(top) ? realpathSync.native(top) : top])])
      .filter((top) => points.some((point) => point.startsWith(`${top}/`)))
      .map((top) => ({
        id: 'install.mount-point',
        name: 'install',
        state: 'failed',
        message: `a disk has its mount point inside ${top}, which lets a compromised agent become root`,
        next: `Find it with \`grep ${top}/ ${TABLES.join(' ')} | cat -v\`. Run \`${STOP_SERVICE}\`, move all of ${top} to that disk, and mount the disk at ${top} itself. Then run \`${RESUME_SERVICE}\`.`,
      }))
  )
}
