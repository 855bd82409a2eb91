/** Recognises a mounted volume under any path. Its writers choose the owners of its files, root included, so ownership proves nothing there. */
import { closeSync, constants, openSync, readFileSync, statfsSync } from 'node:fs'
import { O_PATH } from './exact-path.ts'
import { mountLineOf } from './mount-table.ts'

/** See statfs(2). */
const BTRFS_MAGIC = 0x9123683e
/** As system/helpers/volumes/image-files.ts names them. */
const IMAGE_PATTERN = /\/[0-9a-f]{32}\.img(?: \(deleted\))?\n$/

/** Takes a descriptor, or an existing path, at whose end it follows no link. */
export function isInVolume(entry: number | string): boolean {
  using stack = new DisposableStack()
  const fd = typeof entry === 'number' ? entry : stack.adopt(openSync(entry, O_PATH | constants.O_NOFOLLOW), closeSync)
  try {
    if (statfsSync(`/proc/self/fd/${fd}`).type >>> 0 !== BTRFS_MAGIC) return false
    const device = / - btrfs \/dev\/(loop\d+) /.exec(mountLineOf(fd) ?? '')?.[1]
    return device !== undefined && IMAGE_PATTERN.test(readFileSync(`/sys/block/${device}/loop/backing_file`, 'latin1'))
  } catch (error) {
    // A container may hide /proc or /sys, and some file systems have no statistics.
    if (['ENOENT', 'EACCES', 'EPERM', 'ENOSYS', 'ENOTSUP'].includes((error as NodeJS.ErrnoException).code ?? ''))
      return false
    throw error
  }
}
/** Where the helper for volumes mounts them. */
export const VOLUMES_MOUNTS = '/run/undernet-volumes'
