/** A directory's default ACL decides the modes of new files, whatever their creator asks for. An intruder could leave one that locks the agent out. */
import koffi from 'koffi'
import type { Path } from '../state/entries.ts'

const remove = koffi.load(null).func('int lremovexattr(const void *path, const char *name)')

/** Does nothing if there is none, or the file system has no ACLs. */
export function removeDefaultAcl(directory: Path): void {
  remove(Buffer.concat([Buffer.from(directory), Buffer.of(0)]), 'system.posix_acl_default')
}
