/**
 * What a restore leaves in place: content, and other members' restic repositories. Whoever made the restore necessary may have changed both, and
 * the agent uses them on trust, so nothing stays just because of its name.
 *
 * Known gap: the contents of restic repositories are not checked, and what stays can hold disk space that `du` does not
 * show.
 */
import { createHash, randomUUID } from 'node:crypto'
import {
  chmodSync,
  createReadStream,
  existsSync,
  lstatSync,
  renameSync,
  type Stats,
  statSync,
  writeFileSync,
} from 'node:fs'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { isDiskFull } from '../../../engine/state/disk.ts'
import {
  entriesOf,
  inside,
  isDirectory,
  makePrivate,
  type Path,
  remove,
  trimAllocation,
} from '../../../engine/state/entries.ts'
import { clearInherited } from './inherited.ts'

export const BLOBS = 'blobs'
/** Begins the name of a directory into which a restore moves things. */
export const ASIDE = 'replaced-'
/** How many such copies of a blob are hashed. An intruder can plant sparse ones at no cost. */
const ASIDE_COPIES_MAX = 2
const RESTIC = 'restic'
const PREFIX = /^[0-9a-f]{2}$/
const DIGEST = /^[0-9a-f]{64}$/
const UNFINISHED = ['incoming', 'partial', 'uploads']
const NETWORK_ID = /^[0-9a-f]{64}$/
/** A network's repositories need four levels. Paths of this many still fit the kernel's limit. */
const RESTIC_DEPTH_MAX = 12
/** A btrfs subvolume has its own device number, like a disk. */
const SUBVOLUME_INODE = 256

export type Survey = {
  /** What has to be deleted before an agent starts. */
  strays: Buffer[]
  /** Files that look like blobs which arrived after the backup. They may be the only copy of something, or an intruder's. */
  later: { path: Buffer; name: string; sizeBytes: number }[]
  /** Intact blobs that the backup lists, and that an earlier restore has moved aside. */
  returning: { path: Buffer; name: string }[]
  /** Other blobs in those directories. An intruder may have put them there. */
  stillAside: number
  /** Those that the backup may need but that were not checked, and directories of them on another disk or of another user. */
  unreturned: number
  /** How many strays take the place of a blob that the backup lists, or have other hard links, through which they could change. */
  damagedBlobs: number
  /** Links in place of `blobs` or `restic`, or inside them. A person may have made them, and has to be told. */
  links: number
  /** Entries of `blobs` and `restic` that the agent does not use. They stay, since they may be a person's. */
  unknown: number
  /** The size of the kept directories themselves, which never shrinks on ext4. */
  directoryBytes: number
  /** Restic repositories, whose contents only their owners can check. */
  repositories: number
}

/** Whether an entry of the state directory stays. These are directories, which may be mount points. */
export function isKept(name: string, path: Path): boolean {
  return name === BLOBS || name === RESTIC ? isDirectory(path) : isLostAndFound(name, path)
}

/** Deletes nothing, so the restore can still fail. `database` is the backup's `state.db`. */
export async function surveyKept(directory: string, database: string): Promise<Survey> {
  const [blobs, restic] = [join(directory, BLOBS), join(directory, RESTIC)]
  const survey: Survey = {
    strays: [],
    later: [],
    returning: [],
    stillAside: 0,
    unreturned: 0,
    damagedBlobs: 0,
    unknown: 0,
    repositories: 0,
    directoryBytes: statSync(directory).size,
    links: [blobs, restic].filter(isLink).length,
  }
  if (isDirectory(blobs)) await surveyBlobs(blobs, blobSizes(database), survey)
  if (isDirectory(restic))
    for (const { name, path } of keptEntries(restic, restic, survey)) {
      if (name === 'arriving') survey.strays.push(path)
      else if (NETWORK_ID.test(name)) surveyRepositories(path, restic, 1, survey)
      else noteUnknown(path, survey)
    }
  return survey
}

/** Unfinished transfers go too, since the agent trusts their saved progress. */
async function surveyBlobs(directory: string, sizes: Map<string, number>, survey: Survey): Promise<void> {
  const missing = new Map(sizes)
  const aside: Buffer[] = []
  for (const prefix of keptEntries(directory, directory, survey)) {
    if (prefix.name.startsWith(ASIDE) && isDirectory(prefix.path)) {
      aside.push(prefix.path)
      continue
    }
    if (!PREFIX.test(prefix.name) || !isDirectory(prefix.path)) {
      if (PREFIX.test(prefix.name) || UNFINISHED.includes(prefix.name)) survey.strays.push(prefix.path)
      else noteUnknown(prefix.path, survey)
      continue
    }
    for (const { name, path } of keptEntries(prefix.path, directory, survey)) {
      const sizeBytes = name.startsWith(prefix.name) ? sizes.get(name) : undefined
      if (sizeBytes !== undefined && (await isIntact(path, name, sizeBytes))) {
        missing.delete(name)
        continue
      }
      const stats = lstatSync(path)
      if (looksLikeBlob(name, stats) && name.startsWith(prefix.name) && sizeBytes === undefined) {
        repair(path, stats)
        survey.later.push({ path, name, sizeBytes: stats.size })
      } else survey.strays.push(path)
      if (sizeBytes !== undefined || (stats.isFile() && stats.nlink > 1)) survey.damagedBlobs++
    }
  }
  await surveyAside(
    aside.flatMap((one) => asideEntries(one, directory, survey)),
    missing,
    survey,
  )
}

/** `missing` has the sizes of the blobs that the backup lists and the store lacks. */
async function surveyAside(
  entries: ReturnType<typeof entriesOf>,
  missing: Map<string, number>,
  survey: Survey,
): Promise<void> {
  const hashed = new Map<string, number>()
  for (const { name, path } of entries) {
    const stats = lstatSync(path)
    const tries = hashed.get(name) ?? 0
    if (!looksLikeBlob(name, stats)) noteUnknown(path, survey)
    else if (stats.size !== missing.get(name)) survey.stillAside++
    else if (tries === ASIDE_COPIES_MAX) survey.unreturned++
    else if (await isIntact(path, name, stats.size)) {
      missing.delete(name)
      survey.returning.push({ path, name })
    } else {
      hashed.set(name, tries + 1)
      survey.stillAside++
    }
  }
}

/**
 * A file with other hard links stays if it can be closed to other users, since this may be a member's only backup. Empty files go, since
 * restic stores none and one could be the state's lock, which closing it would release.
 */
function surveyRepositories(path: Buffer, top: string, depth: number, survey: Survey): void {
  const stats = lstatSync(path)
  if (stats.isSymbolicLink()) survey.links++
  if (stats.isDirectory() && depth <= RESTIC_DEPTH_MAX)
    for (const entry of keptEntries(path, top, survey)) surveyRepositories(entry.path, top, depth + 1, survey)
  else if (depth === 1 || !stats.isFile() || stats.size === 0 || (stats.nlink > 1 && !makePrivate(path))) {
    survey.strays.push(path)
    return
  } else repair(path, stats)
  // A file takes a repository's place and quota too.
  if (depth === 2) survey.repositories++
}

/** A link goes, since root is told to tidy up here, and its commands would follow it. */
function noteUnknown(path: Buffer, survey: Survey): void {
  if (isLink(path)) {
    survey.links++
    survey.strays.push(path)
  } else survey.unknown++
}

function looksLikeBlob(name: string, stats: Stats): boolean {
  return DIGEST.test(name) && stats.isFile() && stats.nlink === 1
}

function repair(file: Path, stats: Stats): void {
  if (stats.uid === process.getuid?.() && (stats.mode & 0o400) === 0) chmodSync(file, 0o600)
  trimAllocation(file, stats)
}

function keptEntries(directory: Path, top: string, survey: Survey): ReturnType<typeof entriesOf> {
  if (isForeign(directory)) throw new Error(`${directory.toString()} belongs to another user`)
  const entries = entriesOf(directory)
  clearInherited(directory)
  checkMove(top, directory)
  survey.directoryBytes += lstatSync(directory).size
  return entries
}

/** The agent does not need this directory, so one on another disk or of another user must not stop the restore. */
function asideEntries(directory: Path, top: string, survey: Survey): ReturnType<typeof entriesOf> {
  try {
    return keptEntries(directory, top, survey)
  } catch {
    survey.unreturned++
    return []
  }
}

/** The agent moves finished files into place. Any user can prevent that with a btrfs subvolume or an XFS project, so try it. */
function checkMove(from: string, to: Path): void {
  const [source, target] = [inside(from, randomUUID()), inside(to, randomUUID())]
  try {
    writeFileSync(source, '', { flag: 'wx' })
    renameSync(source, target)
  } catch (cause) {
    if (!isDiskFull(cause))
      throw new Error(`the agent cannot store files in ${to.toString()} (${(cause as NodeJS.ErrnoException).code})`, {
        cause,
      })
  } finally {
    for (const path of [source, target]) remove(path)
  }
}

/** Its owner could lock the agent out of it. A disk that is mounted here may show any owner. */
function isForeign(directory: Path): boolean {
  const parent = statSync(directory.slice(0, directory.lastIndexOf('/') + 1))
  const [{ uid, dev, ino }, own] = [lstatSync(directory), process.getuid?.()]
  return own !== 0 && (dev === parent.dev || ino === SUBVOLUME_INODE) && ![0, own, parent.uid].includes(uid)
}

function blobSizes(database: string): Map<string, number> {
  if (!existsSync(database)) return new Map()
  using db = new DatabaseSync(database, { readOnly: true })
  const rows = db.prepare('SELECT digest, size_bytes FROM content_blobs').iterate()
  return new Map(rows.map((row) => [String(row.digest), Number(row.size_bytes)]))
}

/** The size comes first, so that the backup limits how much is read. */
async function isIntact(path: Buffer, digest: string, sizeBytes: number): Promise<boolean> {
  const stats = lstatSync(path)
  if (!stats.isFile() || stats.nlink !== 1 || stats.size !== sizeBytes) return false
  repair(path, stats)
  return (await hashOf(path).catch(() => undefined)) === digest
}

async function hashOf(path: Buffer): Promise<string> {
  const hash = createHash('sha256')
  for await (const chunk of createReadStream(path, { highWaterMark: 1024 * 1024 })) hash.update(chunk as Buffer)
  return hash.digest('hex')
}

/** The disk's own, which only root can make or move to another directory. */
function isLostAndFound(name: string, path: Path): boolean {
  return name === 'lost+found' && isDirectory(path) && lstatSync(path).uid === 0
}

function isLink(path: Path): boolean {
  return lstatSync(path, { throwIfNoEntry: false })?.isSymbolicLink() === true
}
