/** The checks of `agent doctor` for a stopped agent's state directory. */
import { accessSync, constants, statfsSync, statSync } from 'node:fs'
import type { Check } from '../../../tools/api/schemas.ts'
import { showSize } from '../../../tools/cli/measures.ts'
import { SERVICE_STATE } from '../../../tools/config/paths.ts'

/** Below this, fetching anything worth having fails. */
const FREE_BYTES_MIN = 512 * 1024 * 1024

/** The caller loads `examineState` from state/examine.ts, because it is expensive to import. */
export function examine(
  path: string,
  examineState: (path: string) => (Omit<Check, 'name'> & { name?: string })[],
): Check[] {
  const check = checkDirectory(path)
  if (!mayRead(path) || check.state === 'failed') return [check]
  return [check, ...examineState(path).map((finding) => ({ name: finding.id.split('.')[0] ?? '', ...finding }))]
}

function mayRead(path: string): boolean {
  try {
    accessSync(path, constants.R_OK | constants.X_OK)
    return true
  } catch {
    return false
  }
}

function checkDirectory(path: string): Check {
  const name = 'state'
  const stats = statSync(path, { throwIfNoEntry: false })
  if (!stats) return { id: name, name, state: 'ok', message: `${path} will be created on first start` }
  if (stats.uid !== process.getuid?.() && process.getuid?.() !== 0) {
    if (path === SERVICE_STATE)
      return {
        id: name,
        name,
        state: 'ok',
        message: `${path} belongs to the service; run sudo agent doctor to check it`,
      }
    const next = 'Run the agent as that user, or choose another directory with --state.'
    return { id: 'state.other-user', name, state: 'failed', message: `${path} belongs to another user`, next }
  }
  if (!mayRead(path)) {
    const message = `the owner of ${path} cannot read it, so its contents were not checked`
    const next = 'The agent resets the permissions when it starts. Find out who changed them.'
    return { id: 'state.check-failed', name, state: 'failed', message, next }
  }
  if ((stats.mode & 0o077) !== 0) {
    const next = 'The agent restricts the permissions when it starts, so that only its user can read the key.'
    return { id: 'state.open', name, state: 'warning', message: `${path} is accessible to other users`, next }
  }
  const { bavail, bsize } = statfsSync(path)
  if (bavail * bsize < FREE_BYTES_MIN) {
    const next = 'Free some space, or choose a larger disk with --state.'
    return {
      id: 'disk.low',
      name: 'disk',
      state: 'warning',
      message: `only ${showSize(bavail * bsize)} free at ${path}`,
      next,
    }
  }
  return { id: name, name, state: 'ok', message: `${path}, ${showSize(bavail * bsize)} free` }
}
