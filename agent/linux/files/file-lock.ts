/** A lock that the kernel releases even after kill -9. Node has no flock(), so SQLite takes it. */
import { AgentError, reasonOf } from '../../base/error.ts'

/** Keep `path` where other users cannot open it. @throws {AgentError} `taken`, with `conflict` as its message */
export async function lockFile(path: string, conflict: string): Promise<Disposable> {
  const { DatabaseSync } = await import('node:sqlite')
  const lock = new DatabaseSync(path, { timeout: 0 })
  try {
    // Without a journal file, this works on a full disk.
    lock.exec('PRAGMA journal_mode = MEMORY; BEGIN IMMEDIATE')
  } catch (cause) {
    lock.close()
    if (!/locked|busy/.test(reasonOf(cause))) throw cause
    throw new AgentError('taken', conflict, { cause, next: 'Wait for it to finish.' })
  }
  return lock
}
