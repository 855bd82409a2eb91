/**
 * What new files inherit from their directory, whatever their creator asks for. An intruder could leave a default ACL that locks the agent out,
 * flags that slow its writes and hide its keys from backup tools, or an XFS hint that gives each file gigabytes.
 */

import { closeSync, constants, openSync } from 'node:fs'
import type { Path } from '../../../engine/state/entries.ts'
import { libc } from '../../../linux/libc.ts'

/** See ioctl_iflags(2). */
const [FS_IOC_GETFLAGS, FS_IOC_SETFLAGS] = [0x80086601, 0x40086602]
const [FS_SYNC_FL, FS_NODUMP_FL, FS_DIRSYNC_FL] = [0x8, 0x40, 0x10000]
const UNWANTED = FS_SYNC_FL | FS_NODUMP_FL | FS_DIRSYNC_FL
/** See ioctl_xfs_fsgetxattr(2). `struct fsxattr` has seven words. */
const [FS_IOC_FSGETXATTR, FS_IOC_FSSETXATTR] = [0x801c581f, 0x401c5820]
const [FS_XFLAG_EXTSZINHERIT, FS_XFLAG_COWEXTSIZE] = [0x1000, 0x10000]
const FSXATTR = { bytes: 28, extentSizeAt: 4, cowExtentSizeAt: 16 }

/** A restore must work without libc. */
const removeAttribute = libc?.declare('int lremovexattr(const void *path, const char *name)')
const ioctl = libc?.declare('int ioctl(int fd, unsigned long request, void *value)')

/** Ignores what the file system does not support. @throws if the directory cannot be read */
export function clearInherited(directory: Path): void {
  removeAttribute?.(Buffer.concat([Buffer.from(directory), Buffer.of(0)]), 'system.posix_acl_default')
  using stack = new DisposableStack()
  const fd = stack.adopt(openSync(directory, constants.O_DIRECTORY | constants.O_NOFOLLOW), closeSync)
  clearExtentHints(fd)
  const flags = Buffer.alloc(8)
  if (ioctl?.(fd, FS_IOC_GETFLAGS, flags) !== 0 || (flags.readInt32LE() & UNWANTED) === 0) return
  flags.writeInt32LE(flags.readInt32LE() & ~UNWANTED)
  ioctl(fd, FS_IOC_SETFLAGS, flags)
}

function clearExtentHints(fd: number): void {
  const [attributes, hints] = [Buffer.alloc(FSXATTR.bytes), FS_XFLAG_EXTSZINHERIT | FS_XFLAG_COWEXTSIZE]
  if (ioctl?.(fd, FS_IOC_FSGETXATTR, attributes) !== 0 || (attributes.readInt32LE() & hints) === 0) return
  attributes.writeInt32LE(attributes.readInt32LE() & ~hints)
  for (const at of [FSXATTR.extentSizeAt, FSXATTR.cowExtentSizeAt]) attributes.writeInt32LE(0, at)
  ioctl(fd, FS_IOC_FSSETXATTR, attributes)
}
