/**
 * What new files inherit from their directory, whatever their creator asks for. An intruder could leave a default ACL that locks the agent out,
 * or flags that slow its writes and hide its keys from backup tools.
 */
import { closeSync, constants, openSync } from 'node:fs'
import type { Path } from '../state/entries.ts'

/** See ioctl_iflags(2). */
const [FS_IOC_GETFLAGS, FS_IOC_SETFLAGS] = [0x80086601, 0x40086602]
const [FS_SYNC_FL, FS_NODUMP_FL, FS_DIRSYNC_FL] = [0x8, 0x40, 0x10000]
const UNWANTED = FS_SYNC_FL | FS_NODUMP_FL | FS_DIRSYNC_FL

/** Loaded before the process gives up root, which may be needed to read it. A restore must work without it. */
const libc = await import('koffi').then(({ default: koffi }) => koffi.load(null)).catch(() => undefined)
const removeAttribute = libc?.func('int lremovexattr(const void *path, const char *name)')
const ioctl = libc?.func('int ioctl(int fd, unsigned long request, void *value)')

/** Ignores what the file system does not support. @throws if the directory cannot be read */
export function clearInherited(directory: Path): void {
  removeAttribute?.(Buffer.concat([Buffer.from(directory), Buffer.of(0)]), 'system.posix_acl_default')
  using stack = new DisposableStack()
  const fd = stack.adopt(openSync(directory, constants.O_DIRECTORY | constants.O_NOFOLLOW), closeSync)
  const flags = Buffer.alloc(8)
  if (ioctl?.(fd, FS_IOC_GETFLAGS, flags) !== 0 || (flags.readInt32LE() & UNWANTED) === 0) return
  flags.writeInt32LE(flags.readInt32LE() & ~UNWANTED)
  ioctl(fd, FS_IOC_SETFLAGS, flags)
}
