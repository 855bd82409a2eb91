/** Whoever can replace the helper's directories can make root mount any image anywhere, so only root may be able to. */
import { existsSync, statSync } from 'node:fs'
import { dirname, resolve } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { resolveLinks } from '../../../linux/files/exact-path.ts'
import { isInVolume } from '../../../linux/files/in-volume.ts'
import { isThere, trueStats } from '../../../linux/files/true-owner.ts'

const [WRITABLE_BY_OTHERS, STICKY] = [0o022, 0o1000]

/** The directory need not exist yet. @throws {AgentError} `not-allowed` */
export function requireRootOnly(directory: string): void {
  const path = changeableByOthers(directory)
  if (path !== undefined)
    throw new AgentError('not-allowed', `volumes cannot use ${directory}: users other than root can change ${path}`, {
      next: 'Choose a directory that belongs to root, as do all above it.',
    })
}

/** The first path, from this one upwards, that a user other than root can change. It also works for a file. */
export function changeableByOthers(directory: string): string | undefined {
  const existing = ancestry(resolve(directory)).filter(isThere)
  // A user's mount can refuse to answer, and a dangling link leads to whatever somebody creates.
  const unclear = existing.findLast((path) => !isReadable(path))
  if (unclear !== undefined) return unclear
  const own = existsSync(directory) ? resolveLinks(directory) : undefined
  for (const path of existing.flatMap((each) => [each, ...ancestry(resolveLinks(each))])) {
    // The owner of a link counts, but not its mode.
    const [{ uid }, { mode }] = [trueStats(path), statSync(path)]
    // The sticky bit protects what root has made in a directory, but anybody could still plant an image there.
    const isProtected = (mode & STICKY) !== 0 && resolveLinks(path) !== own
    if (uid !== 0 || ((mode & WRITABLE_BY_OTHERS) !== 0 && !isProtected) || isInVolume(path)) return path
  }
  return undefined
}

function isReadable(path: string): boolean {
  try {
    return statSync(path, { throwIfNoEntry: false }) !== undefined
  } catch {
    return false
  }
}

function ancestry(path: string): string[] {
  return path === '/' ? [path] : [path, ...ancestry(dirname(path))]
}
