/** Creates the directory that a user names as a destination. For root, no other user can redirect that with a symbolic link. */
import { closeSync, constants, fstatSync, lstatSync, mkdirSync, openSync, readlinkSync, type Stats } from 'node:fs'
import { join, resolve } from 'node:path'
import { AgentError } from '../../error.ts'
import { HOLDING } from './directory.ts'

/** As many as Linux follows. */
const LINKS_MAX = 40
/** In a sticky directory such as /tmp, users cannot move each other's entries. They can still bring in a link that root owns. */
const STICKY = 0o1000

/**
 * Returns the path without links. `isExposed`: this is root, and another user can change where that path leads, so use it only through a Directory.
 *
 * @throws {AgentError} `not-allowed` for a link that another user could have placed
 */
export function createDestination(given: string): { path: string; isExposed: boolean } {
  const names = resolve(given).split('/')
  let fd = openSync('/', HOLDING)
  let isExposed = false
  let links = 0
  const here = () => readlinkSync(`/proc/self/fd/${fd}`)
  const enter = (entry: string) => {
    const inner = openSync(entry, HOLDING)
    closeSync(fd)
    fd = inner
    isExposed ||= othersMay(fstatSync(fd)) === 'replace'
  }
  try {
    for (let name = names.shift(); name !== undefined; name = names.shift()) {
      const entry = `/proc/self/fd/${fd}/${name || '.'}`
      const stats = lstatSync(entry, { throwIfNoEntry: false })
      if (stats === undefined) ensureDirectory(entry)
      if (!stats?.isSymbolicLink()) {
        enter(entry)
        continue
      }
      if (isExposed || othersMay(fstatSync(fd)) === 'add') throw untrustedLink(join(here(), name))
      if (++links > LINKS_MAX) throw new AgentError('usage', `${given} has too many levels of symbolic links`)
      const target = readlinkSync(entry)
      if (target.startsWith('/')) enter('/')
      names.unshift(...target.split('/'))
    }
    return { path: here(), isExposed }
  } catch (error) {
    throw Object.assign(error as Error, { path: resolve(given) })
  } finally {
    closeSync(fd)
  }
}

/** Leaves any existing entry alone: another command may just have created it. */
export function ensureDirectory(entry: string | Buffer): void {
  try {
    mkdirSync(entry)
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'EEXIST') throw error
  }
}

/** What users whom root does not trust may do to a directory's entries. Root trusts whoever ran sudo. */
function othersMay({ uid, gid, mode }: Stats): 'replace' | 'add' | undefined {
  if (process.getuid?.() !== 0) return undefined
  if (uid !== 0 && uid !== Number(process.env.SUDO_UID)) return 'replace'
  // A user's private group, with a umask of 002.
  const writers = gid === uid ? constants.S_IWOTH : constants.S_IWOTH | constants.S_IWGRP
  if ((mode & writers) === 0) return undefined
  return mode & STICKY ? 'add' : 'replace'
}

function untrustedLink(path: string): AgentError {
  return new AgentError('not-allowed', `${path} is a symbolic link that another user could have placed`, {
    next: 'Root does not follow it. Name the real directory, or run the command as an ordinary user.',
  })
}
