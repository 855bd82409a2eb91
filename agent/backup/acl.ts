/** A directory's default ACL decides the modes of new files, whatever their creator asks for. An intruder could leave one that locks the agent out. */
import type { Path } from '../state/entries.ts'

/** Loaded before the process gives up root, which may be needed to read it. A restore must work without it. */
const remove = await import('koffi')
  .then(({ default: koffi }) => koffi.load(null).func('int lremovexattr(const void *path, const char *name)'))
  .catch(() => undefined)

/** Does nothing if there is none, or the file system has no ACLs. */
export function removeDefaultAcl(directory: Path): void {
  remove?.(Buffer.concat([Buffer.from(directory), Buffer.of(0)]), 'system.posix_acl_default')
}
