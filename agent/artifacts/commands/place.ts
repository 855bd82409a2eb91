/**
 * Writes a fetched part under a temporary name next to its destination, and moves it into place once its hash is verified. Existing files are
 * never written through, and identical ones are left alone. An update replaces only an earlier version, and renames any other file.
 */
import { createHash, type Hash, randomBytes } from 'node:crypto'
import { createReadStream, createWriteStream, existsSync, lstatSync, type Stats, statfsSync } from 'node:fs'
import { link, lstat, mkdir, rename, rm, unlink } from 'node:fs/promises'
import { basename, dirname, join, parse, resolve } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { pipe } from 'it-pipe'
import { unpackNar } from '../../../protocols/nar/read.ts'
import { layoutNar } from '../../../protocols/nar/write.ts'
import { showSize } from '../../cli/measures.ts'
import { AgentError } from '../../error.ts'
import type { ArtifactPart } from '../api.ts'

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
export type Destination = { name: string; directory: string; update?: Update | undefined }
export type Placed = { path: string /** false if an identical copy existed. */; isNew: boolean }

/**
 * `open` starts the download; it is not called if the part already exists.
 *
 * @throws {AgentError} `taken` if the destination has different content, `corrupt` if the bytes do not match the digest.
 */
export async function place(
  part: ArtifactPart,
  { name, directory, update }: Destination,
  open: () => AsyncIterable<Uint8Array>,
  signal: AbortSignal,
): Promise<Placed> {
  const path = pathOf(part, { name, directory })
  // An earlier artifact named `nix` could have left a link here, which would lead out of the directory.
  for (const parent of part.path === undefined ? [] : [dirname(dirname(path)), dirname(path)])
    if ((await statOf(parent))?.isDirectory() === false) throw taken(parent)
  const there = await statOf(path)
  if (there) {
    if (await isIdentical(path, there, part, signal)) return { path, isNew: false }
    const canUpdate = part.kind === 'file' && there.isFile()
    if (!canUpdate || !update) throw taken(path, { canUpdate })
    checkRoom(part.sizeBytes, { name, directory })
  }
  const parent = dirname(path)
  await mkdir(parent, { recursive: true })
  const temporary = join(parent, `.${randomBytes(6).toString('hex')}.partial`)
  const hash = createHash('sha256')
  try {
    const bytes = pipe(open(), hashing(hash))
    if (part.kind === 'file') await writeFile(bytes, temporary, there, signal)
    else await unpackNar(bytes, temporary, signal)
    if (hash.digest('hex') !== part.digest) {
      throw new AgentError('corrupt', `the data that the agent sent for ${path} does not match its digest`, {
        next: 'Nothing was kept. Run the command again; if it fails again, check the agent’s disk with `agent doctor`.',
      })
    }
    // Later commands follow a link that the user names, so `agent publish NAME` would send whatever this one leads to.
    if (part.path === undefined && (await lstat(temporary)).isSymbolicLink())
      throw new AgentError('corrupt', `${name} is a symbolic link instead of a folder`, {
        next: 'Nothing was written.',
      })
    if (there && update) await replace(temporary, path, update, signal)
    else await move(temporary, path, part.kind)
  } catch (error) {
    await rm(temporary, { recursive: true, force: true })
    throw error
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

async function replace(from: string, path: string, { earlier, onKept }: Update, signal: AbortSignal): Promise<void> {
  const before = await lstat(path)
  const hash = createHash('sha256')
  for await (const chunk of createReadStream(path, { signal })) hash.update(chunk)
  if (!earlier.includes(hash.digest('hex')) || lstatSync(path).ctimeMs !== before.ctimeMs) {
    const movedTo = keptNameOf(path, (other) => lstatSync(other, { throwIfNoEntry: false }) !== undefined)
    await rename(path, movedTo)
    onKept({ path: basename(path), movedTo: basename(movedTo) })
  }
  await rename(from, path)
}

/** Relative to the destination directory. Names and paths come from a peer and are untrusted. */
function relativePathOf(part: ArtifactPart, name: string): string {
  if (part.path !== undefined) {
    const [, base] = STORE_PATH_PATTERN.exec(part.path) ?? []
    if (base !== undefined) return join('nix', 'store', base)
  } else if (NAME_PATTERN.test(name)) return name
  throw new AgentError('corrupt', `refusing to write an artifact to ${JSON.stringify(part.path ?? name)}`, {
    next: 'Its publisher chose an unsafe file name; nothing was written.',
  })
}

async function writeFile(
  bytes: AsyncIterable<Uint8Array>,
  path: string,
  replaced: Stats | undefined,
  signal: AbortSignal,
): Promise<void> {
  const asUpdate = replaced && { mode: replaced.mode & 0o777, flush: true }
  await pipeline(bytes, createWriteStream(path, { flags: 'wx', highWaterMark: WRITE_BYTES, ...asUpdate }), { signal })
}

/** Never replaces: link and rename fail if something has appeared at the destination since the check. */
async function move(from: string, to: string, kind: ArtifactPart['kind']): Promise<void> {
  try {
    if (kind === 'file') {
      await link(from, to)
      await unlink(from)
    } else if (await statOf(to)) throw taken(to)
    else await rename(from, to)
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException
    if (code === 'EEXIST' || code === 'ENOTEMPTY') throw taken(to)
    // File systems without hard links.
    if (code !== 'EPERM' && code !== 'ENOTSUP') throw error
    if (await statOf(to)) throw taken(to)
    await rename(from, to)
  }
}

async function isIdentical(path: string, stats: Stats, part: ArtifactPart, signal: AbortSignal): Promise<boolean> {
  const hash = createHash('sha256')
  if (part.kind === 'file') {
    if (!stats.isFile() || stats.size !== part.sizeBytes) return false
    for await (const chunk of createReadStream(path, { signal })) hash.update(chunk)
  } else {
    const layout = await layoutNar(path, signal)
    if (layout.sizeBytes !== part.sizeBytes) return false
    for await (const chunk of layout.read(0, layout.sizeBytes, signal)) hash.update(chunk)
  }
  return hash.digest('hex') === part.digest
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

async function statOf(path: string): Promise<Stats | undefined> {
  try {
    return await lstat(path)
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === 'ENOENT') return undefined
    throw error
  }
}

export function taken(path: string, { canUpdate = false } = {}): AgentError {
  return new AgentError('taken', `${path} already exists with different content`, {
    next: canUpdate
      ? 'Nothing is overwritten. Add --update to bring it up to date while keeping your own changes, or choose another directory with --to.'
      : 'Nothing is overwritten: move it away, or choose another directory with --to.',
  })
}
