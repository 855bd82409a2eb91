/**
 * Resolves the paths that commands are given. Root follows no symbolic link that another user or a publisher could have placed: it would
 * share or overwrite files of their choice. Root trusts whoever ran sudo. Other users follow all links, except a planted one in a destination.
 *
 * Known gap: links that git or tar made for root or the sudo user are trusted, and ACLs on their directories are not
 * seen.
 */

import {
  accessSync,
  chownSync,
  closeSync,
  constants,
  fstatSync,
  lstatSync,
  mkdirSync,
  openSync,
  readFileSync,
  type Stats,
  statSync,
  symlinkSync,
  unlinkSync,
} from 'node:fs'
import { type FileHandle, open } from 'node:fs/promises'
import { basename, dirname, isAbsolute, join, resolve } from 'node:path'
import { AgentError } from '../../base/error.ts'
import { decodeText } from '../../base/user-text.ts'
import { LINKS_MAX, linkTarget, O_PATH, refuseReplacedBytes } from './exact-path.ts'
import { isInVolume, VOLUMES_MOUNTS } from './in-volume.ts'
import { isShared, refusePlanted } from './shared-directory.ts'
import { mounterOf, NO_UID } from './true-owner.ts'

/** Any user can add links there, and root owns them. */
const NIX_STORE = '/nix/store/'
/** How chown fails in file systems and user namespaces that have only one owner. */
const ONE_OWNER_ERRORS = ['EPERM', 'EACCES', 'EINVAL', 'ENOTSUP', 'ENOSYS', 'EOVERFLOW']
/** What the shell has opened, as for `<(command)`. */
const DESCRIPTOR_PATTERN = /^\/(?:dev\/stdin|(?:dev|proc\/self)\/fd\/\d+)$/

/** Until it is disposed, no other user can change where root's `alias` leads. */
type Held = Disposable & { alias: string }
/** `path` has no links. `isExposed`: this is root, and another user can change where it leads, so use it only through a Directory. */
type Resolved = { path: string; isExposed: boolean }

/** An existing file or directory. @throws {AgentError} `not-allowed` for an untrusted link, as do the other functions that take a given path */
export function holdPath(given: string): Held {
  return isRoot() && !DESCRIPTOR_PATTERN.test(given) ? walk(given) : { alias: given, [Symbol.dispose]: () => undefined }
}

/** A file that is to be created exclusively, in an existing directory. */
export function holdNewPath(given: string): Held {
  const parent = holdPath(dirname(given))
  return { ...parent, alias: `${parent.alias}/${basename(given)}` }
}

/** A helper passes its command's `pid`, since a path such as /dev/stdin means a descriptor of that process. */
export async function openHeld(given: string, pid = process.pid): Promise<FileHandle> {
  if (pid !== process.pid && DESCRIPTOR_PATTERN.test(given))
    return await open(`/proc/${pid}/fd/${basename(given).replace('stdin', '0')}`)
  using file = holdPath(given)
  return await open(file.alias)
}

export function readHeld(given: string): string {
  using file = holdPath(given)
  return decodeText(readFileSync(file.alias))
}

export function realPathOf(given: string): string {
  using held = holdPath(given)
  const fd = openSync(held.alias, O_PATH)
  try {
    return linkTarget(aliasOf(fd))
  } finally {
    closeSync(fd)
  }
}

/** Creates a directory and its parents, if they are missing. @throws {AgentError} `not-found` at a dangling link, `not-allowed` at a planted directory */
export function createDestination(given: string): Resolved {
  const path = resolve(given)
  refuseReplacedBytes(path)
  using held = walk(path, ensureDirectory)
  return { path: linkTarget(held.alias), isExposed: held.isExposed }
}

/** Leaves any existing entry alone: another command may just have created it. */
export function ensureDirectory(entry: string | Buffer): void {
  try {
    mkdirSync(entry)
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'EEXIST') throw error
  }
}

/** Creates a link that a publisher chose. Root gives it away, so that later commands do not trust it: even one within its folder can lead to root's own files. */
export function createReceivedLink(target: Buffer, entry: Buffer): void {
  symlinkSync(target, entry)
  if (!isRoot()) return
  try {
    // Through a descriptor, since the directory's owner may have swapped in a file of root's.
    using stack = new DisposableStack()
    const fd = stack.adopt(openSync(entry, O_PATH | constants.O_NOFOLLOW), closeSync)
    if (fstatSync(fd).isSymbolicLink()) chownSync(aliasOf(fd), NO_UID, -1)
  } catch (error) {
    if (ONE_OWNER_ERRORS.includes((error as NodeJS.ErrnoException).code ?? '')) return
    // A publisher can use up descriptors or disk space.
    unlinkSync(entry)
    throw error
  }
}

function walk(given: string, onMissing?: (entry: string) => void): Held & { isExposed: boolean } {
  const names = (isAbsolute(given) ? given : `${process.cwd()}/${given}`).split('/')
  let fd = openSync('/', O_PATH)
  let isExposed = false
  let links = 0
  let storeLink: string | undefined
  const expectInStore = () => {
    if (storeLink !== undefined && !linkTarget(aliasOf(fd)).startsWith(NIX_STORE)) throw untrustedLink(storeLink)
  }
  const enter = (entry: string, isDirectory: boolean) => {
    const parent = fstatSync(fd)
    // Only O_DIRECTORY triggers an automount.
    const inner = openSync(entry, O_PATH | constants.O_NOFOLLOW | (isDirectory ? constants.O_DIRECTORY : 0))
    closeSync(fd)
    fd = inner
    const stats = fstatSync(fd)
    if (stats.isSymbolicLink()) throw untrustedLink(given)
    if (stats.dev !== parent.dev) Object.assign(stats, mounterOf(fd))
    if (onMissing) refusePlanted(linkTarget(aliasOf(fd)), stats, parent)
    // A user's private group has the same number as the user.
    isExposed ||= isForeign(stats) || (isRoot() && (isShared(stats, stats.uid) || hasChosenOwners(fd)))
  }
  try {
    for (let name = names.shift(); name !== undefined; name = names.shift()) {
      const entry = `${aliasOf(fd)}/${name || '.'}`
      const stats = lstatSync(entry, { throwIfNoEntry: false })
      if (stats === undefined) {
        expectInStore()
        onMissing?.(entry)
      }
      if (!stats?.isSymbolicLink()) {
        enter(entry, onMissing !== undefined || stats?.isDirectory() === true)
        continue
      }
      const parent = linkTarget(aliasOf(fd))
      // A process's links in /proc do not lead where their text says.
      if (isExposed || isForeign(stats) || isLikeTmp(fd) || parent.startsWith('/proc/'))
        throw untrustedLink(join(parent, name))
      refuseReplacedBytes(join(parent, name))
      if (onMissing) refusePlanted(join(parent, name), stats, fstatSync(fd))
      if (isRoot() && `${parent}/`.startsWith(NIX_STORE)) storeLink = join(parent, name)
      if (++links > LINKS_MAX) throw new AgentError('usage', `${given} has too many levels of symbolic links`)
      const target = linkTarget(entry)
      if (onMissing && statSync(entry, { throwIfNoEntry: false }) === undefined)
        throw new AgentError('not-found', `${join(parent, name)} leads to ${target}, which does not exist`, {
          next: 'Check that its disk is mounted.',
        })
      if (isAbsolute(target)) enter('/', true)
      names.unshift(...target.split('/'))
    }
    expectInStore()
    return { alias: aliasOf(fd), isExposed, [Symbol.dispose]: () => closeSync(fd) }
  } catch (error) {
    closeSync(fd)
    throw errorAt(given, error)
  }
}

/** Makes an error of the file system name the path that the user knows, instead of an alias. */
export function errorAt(given: string, error: unknown): unknown {
  const { path, message } = error as NodeJS.ErrnoException
  if (path === undefined) return error
  return Object.assign(error as Error, { path: given, message: message.replace(path, () => given) })
}

function aliasOf(fd: number): string {
  return `/proc/self/fd/${fd}`
}

function isRoot(): boolean {
  return process.getuid?.() === 0
}

function isForeign({ uid }: Stats): boolean {
  return isRoot() && uid !== 0 && uid !== Number(process.env.SUDO_UID)
}

/** The usual place counts even where /sys is hidden. */
function hasChosenOwners(fd: number): boolean {
  return linkTarget(aliasOf(fd)).startsWith(`${VOLUMES_MOUNTS}/`) || isInVolume(fd)
}

/** Whether any user can move a link of root's into this directory. Kubernetes gives its secrets the same mode, but mounts them read-only. */
function isLikeTmp(fd: number): boolean {
  if (!isRoot() || (fstatSync(fd).mode & constants.S_IWOTH) === 0) return false
  try {
    accessSync(aliasOf(fd), constants.W_OK)
    return true
  } catch (error) {
    return (error as NodeJS.ErrnoException).code !== 'EROFS'
  }
}

function untrustedLink(path: string): AgentError {
  return new AgentError('not-allowed', `${path} is a symbolic link that someone else could have placed`, {
    next: 'Root does not follow it. See where it leads with `ls -l`. If you trust the target, use its path instead.',
  })
}
