/**
 * Writes a fetched part under a temporary name next to its destination, and moves it into place once its hash is verified. Existing files are
 * never written through, and identical ones are left alone. An update replaces only an earlier version, and renames any other file.
 *
 * The caller may be root and the destination another user's, so every change goes through a Directory.
 */
import { createHash, type Hash, randomBytes } from 'node:crypto'
import {
  createWriteStream,
  existsSync,
  fchmodSync,
  fchownSync,
  fstatSync,
  linkSync,
  openSync,
  type Stats,
  statfsSync,
  unlinkSync,
} from 'node:fs'
import { basename, dirname, join, parse, resolve } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { pipe } from 'it-pipe'
import { WireError } from '../../../../protocols/error.ts'
import { layoutNar } from '../../../../protocols/nar/write.ts'
import { AgentError } from '../../../base/error.ts'
import { createDestination, ensureDirectory } from '../../../linux/files/held-path.ts'
import { refusePlanted } from '../../../linux/files/shared-directory.ts'
import { showSize } from '../../../tools/cli/measures.ts'
import { Directory } from '../folders/commands/directory.ts'
import type { ArtifactPart } from '../schemas.ts'
import { unpackNar } from './unpack.ts'

/** The rules of protocols/artifact and Nix, checked again here because names become paths. */
const NAME_PATTERN = /^[0-9a-zA-Z+\-_?=][0-9a-zA-Z+\-._?=]{0,127}$/
const STORE_PATH_PATTERN = /^\/[^\0]*\/([0-9a-df-np-sv-z]{32}-[0-9a-zA-Z+\-._?=]{1,211})$/

/** Size of one write, which overlaps with receiving and hashing the next. */
const WRITE_BYTES = 1024 * 1024

/** Leave room for the suffix of a kept file within the 255 bytes of a name. */
const STEM_LENGTH_MAX = 200
const EXTENSION_LENGTH_MAX = 16

/** A local change that an update preserved, with its new path if it had to move. */
export type Kept = { path: string; movedTo?: string }
/** `earlier` has the digests of the versions that may be replaced. */
type Update = { earlier: readonly string[]; onKept: (kept: Kept) => void }
export type Destination = { name: string; directory: string; update?: Update | undefined; isExecutable?: boolean }
export type Placed = { path: string /** false if an identical copy existed. */; isNew: boolean }

/**
 * `open` starts the download; it is not called if the part already exists.
 *
 * @throws {AgentError} `taken` if the destination has different content, `corrupt` if the bytes do not match the digest.
 */
export async function place(
  part: ArtifactPart,
  { name, directory, update, isExecutable = false }: Destination,
  open: () => AsyncIterable<Uint8Array>,
  signal: AbortSignal,
): Promise<Placed> {
  const path = pathOf(part, { name, directory })
  using parent = openParent(part, directory)
  const entry = basename(path)
  const there = parent.stat(entry)
  if (there) {
    refusePlanted(join(parent.path, entry), there)
    if (await isIdentical(parent, entry, there, part, signal)) {
      if (update && isExecutable && there.isFile()) makeExecutable(parent, entry)
      return { path, isNew: false }
    }
    const canUpdate = part.kind === 'file' && there.isFile()
    if (!canUpdate || !update) throw taken(path, { canUpdate })
    checkRoom(part.sizeBytes, { name, directory })
  }
  const temporary = `.${randomBytes(6).toString('hex')}.partial`
  const hash = createHash('sha256')
  try {
    const bytes = pipe(open(), hashing(hash))
    if (part.kind === 'file') await writeFile(bytes, parent, temporary, there, signal)
    else await unpackNar(bytes, parent, temporary, signal)
    if (hash.digest('hex') !== part.digest) {
      throw new AgentError('corrupt', `the data that the agent sent for ${path} does not match its digest`, {
        next: 'Nothing was kept. Run the command again; if it fails again, check the agent’s disk and memory.',
      })
    }
    if (isExecutable && part.kind === 'file') makeExecutable(parent, temporary)
    // Later commands follow a link that the user names, so `agent publish NAME` would send whatever this one leads to.
    // Nix follows one that passes for a lock file, should it take over this store later.
    if ((part.path?.endsWith('.lock') ?? true) && parent.stat(temporary)?.isSymbolicLink())
      throw new AgentError('corrupt', `${part.path ?? name} is a symbolic link instead of a folder`, {
        next: 'Nothing was written.',
      })
    if (there && update) await replace(parent, temporary, entry, update, signal)
    else move(parent, temporary, entry, part.kind)
  } catch (error) {
    parent.remove(temporary)
    if (!(error instanceof WireError)) throw error
    throw new AgentError('corrupt', `${part.path ?? name} is not a valid Nix archive: ${error.message}`, {
      cause: error,
      next: 'It was not written. Ask its publisher to publish it again.',
    })
  }
  return { path, isNew: true }
}

/** Call before placing the first part. `place` checks those that replace a file. @throws {AgentError} `limit` */
export function checkRoomForAll(parts: readonly ArtifactPart[], destination: Destination): void {
  const absent = parts.filter((part) => !existsSync(pathOf(part, destination)))
  checkRoom(
    absent.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0),
    destination,
  )
}

function checkRoom(neededBytes: number, { name, directory }: Destination): void {
  let existing = resolve(directory)
  while (!existsSync(existing)) existing = dirname(existing)
  const { bavail, bsize, blocks } = statfsSync(existing)
  // Some file systems report no size.
  if (blocks === 0 || neededBytes <= bavail * bsize) return
  throw new AgentError(
    'limit',
    `${name} needs ${showSize(neededBytes)}, but only ${showSize(bavail * bsize)} is free in ${existing}`,
    {
      next: 'Free some space, or choose another disk with --to.',
    },
  )
}

export function pathOf(part: ArtifactPart, { name, directory }: Destination): string {
  return join(resolve(directory), relativePathOf(part, name))
}

/** A free name for a local file that is in the way: `notes.local-1.txt`. */
export function keptNameOf(path: string, exists: (path: string) => boolean): string {
  const { dir, name, ext } = parse(path)
  for (let nth = 1; ; nth++) {
    const kept = join(dir, `${name.slice(0, STEM_LENGTH_MAX)}.local-${nth}${ext.slice(0, EXTENSION_LENGTH_MAX)}`)
    if (!exists(kept)) return kept
  }
}

function openParent(part: ArtifactPart, directory: string): Directory {
  const { path } = createDestination(directory)
  if (part.path === undefined) return new Directory(path)
  using top = new Directory(path)
  // Nix trusts all that is in its store, and follows links that pass for its lock files.
  if (top.stat('nix/var') !== undefined)
    throw new AgentError('not-allowed', `${join(path, 'nix/store')} belongs to Nix, so only Nix may write there`, {
      next: 'Choose another directory with --to, or install the build with `nix-store --realise` (see `agent nix-conf`).',
    })
  for (const level of ['nix', 'nix/store']) {
    top.at(level, ensureDirectory)
    // An earlier artifact named `nix` could have left a link here.
    const stats = top.stat(level)
    if (!stats?.isDirectory()) throw taken(resolve(directory, level))
    refusePlanted(join(path, level), stats)
  }
  return new Directory(join(path, 'nix/store'))
}

async function replace(
  parent: Directory,
  from: string,
  name: string,
  { earlier, onKept }: Update,
  signal: AbortSignal,
): Promise<void> {
  const before = parent.stat(name)
  if (
    !earlier.includes(await digestOf(parent.stream(name, signal))) ||
    parent.stat(name)?.ctimeMs !== before?.ctimeMs
  ) {
    const movedTo = keptNameOf(name, (other) => parent.stat(other) !== undefined)
    parent.rename(name, movedTo)
    onKept({ path: name, movedTo })
  }
  parent.rename(from, name)
}

/** Relative to the destination directory. Names and paths come from a peer and are untrusted. */
function relativePathOf(part: ArtifactPart, name: string): string {
  if (part.path !== undefined) {
    const [, base] = STORE_PATH_PATTERN.exec(part.path) ?? []
    if (base !== undefined) return join('nix', 'store', base)
  } else if (typeof name === 'string' && NAME_PATTERN.test(name)) return name
  throw new AgentError('corrupt', `refusing to write an artifact to ${JSON.stringify(part.path ?? name)}`, {
    next: 'Its publisher chose an unsafe file name; nothing was written.',
  })
}

async function writeFile(
  bytes: AsyncIterable<Uint8Array>,
  parent: Directory,
  name: string,
  replaced: Stats | undefined,
  signal: AbortSignal,
): Promise<void> {
  const fd = parent.at(name, (entry) => openSync(entry, 'wx', replaced ? 0o600 : 0o666))
  if (replaced) setPermissions(fd, replaced.mode & 0o777 & ~process.umask(), replaced)
  await pipeline(bytes, createWriteStream('', { fd, highWaterMark: WRITE_BYTES, flush: replaced !== undefined }), {
    signal,
  })
}

/** For those who may read it. A file with other names may be someone else's. */
function makeExecutable(parent: Directory, name: string): void {
  using file = parent.open(name)
  const { mode, nlink, uid } = fstatSync(file.fd)
  if (nlink > 1 || uid !== process.getuid?.()) return
  ifSupported(() => fchmodSync(file.fd, (mode & 0o777) | ((mode >> 2) & 0o111 & ~process.umask())))
}

/** A file that replaces another keeps its group. If it cannot, its group and others get only what both had. */
export function setPermissions(fd: number, mode: number, replaced: Stats | undefined): void {
  const { uid, gid } = fstatSync(fd)
  if (replaced?.uid === uid && replaced.gid !== gid) ifSupported(() => fchownSync(fd, -1, replaced.gid))
  const isSameGroup = replaced === undefined || fstatSync(fd).gid === replaced.gid
  const common = mode & (mode >> 3) & 0o7
  ifSupported(() => fchmodSync(fd, isSameGroup ? mode : (mode & 0o700) | (common << 3) | common))
}

/** Some file systems, such as FAT, have no permissions, and only an entry's owner may set its attributes. */
export function ifSupported(work: () => void): void {
  try {
    work()
  } catch (error) {
    // EINVAL: the user namespace has no such group.
    if (!['EPERM', 'ENOTSUP', 'EINVAL'].includes((error as NodeJS.ErrnoException).code ?? '')) throw error
  }
}

/** Never replaces: link and rename fail if something has appeared at the destination since the check. */
function move(parent: Directory, from: string, to: string, kind: ArtifactPart['kind']): void {
  const rename = () => {
    if (parent.stat(to)) throw taken(join(parent.path, to))
    parent.rename(from, to)
  }
  try {
    if (kind === 'file') {
      parent.at(to, (target) => parent.at(from, (source) => linkSync(source, target)))
      parent.at(from, unlinkSync)
    } else rename()
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException
    if (code === 'EEXIST' || code === 'ENOTEMPTY') throw taken(join(parent.path, to))
    // File systems without hard links.
    if (code !== 'EPERM' && code !== 'ENOTSUP') throw error
    rename()
  }
}

async function isIdentical(
  parent: Directory,
  name: string,
  stats: Stats,
  { kind, sizeBytes, digest }: ArtifactPart,
  signal: AbortSignal,
): Promise<boolean> {
  if (kind === 'file')
    return stats.isFile() && stats.size === sizeBytes && (await digestOf(parent.stream(name, signal))) === digest
  const layout = await layoutNar(join(parent.path, name), signal)
  return layout.sizeBytes === sizeBytes && (await digestOf(layout.read(0, sizeBytes, signal))) === digest
}

async function digestOf(bytes: AsyncIterable<Uint8Array>): Promise<string> {
  const hash = createHash('sha256')
  for await (const chunk of bytes) hash.update(chunk)
  return hash.digest('hex')
}

/** Hashes the bytes that pass through. */
function hashing(hash: Hash) {
  return async function* (bytes: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array, void, void> {
    for await (const chunk of bytes) {
      hash.update(chunk)
      yield chunk
    }
  }
}

export function taken(path: string, { canUpdate = false } = {}): AgentError {
  return new AgentError('taken', `${path} already exists with different content`, {
    next: canUpdate
      ? 'Nothing is overwritten. Add --update to bring it up to date while keeping your own changes, or choose another directory with --to.'
      : 'Nothing is overwritten: move it away, or choose another directory with --to.',
  })
}
