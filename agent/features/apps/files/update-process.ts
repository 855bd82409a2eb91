/**
 * The program that applies an update to a project's directory volume: `update-process VOLUME`. It runs in a container that has nothing else, after
 * Podman has unpacked the update there, and prints the outcome. The format: protocols/run/spec.md.
 *
 * What a container has written is never replaced or removed. Each entry arrives by a rename, so running containers see no half-written file.
 */
import { createHash } from 'node:crypto'
import * as fs from 'node:fs'
import { dirname, join } from 'node:path'
import type * as Format from '../../../../protocols/run/directory-volume.ts'
import { mergeInto } from './merge.ts'

// Its container has only the files of this directory.
const SENT_FILE: typeof Format.SENT_FILE = 'sent.json'
const INCOMING: typeof Format.INCOMING = 'incoming'
const CHANGES_FILE: typeof Format.CHANGES_FILE = 'changes.json'
const UNDO_FILE: typeof Format.UNDO_FILE = 'undo'
const TARGET_FILE: typeof Format.TARGET_FILE = 'target'
/** The update that undoes the last one. */
const REVERSE = 'reverse'
/** In each list of the outcome. */
const PATHS_MAX = 5

if (import.meta.main) console.log(JSON.stringify(await update(process.argv[2] ?? '')))

export async function update(volume: string): Promise<Format.UpdateOutcome> {
  const incoming = join(volume, INCOMING)
  try {
    if (fs.existsSync(join(incoming, TARGET_FILE))) {
      const target = join(volume, fs.readFileSync(join(incoming, TARGET_FILE), 'utf8'))
      mergeInto(join(incoming, 'files'), target, (path, { uid, gid, mode }) => {
        fs.chownSync(path, uid, gid)
        fs.chmodSync(path, mode)
      })
      return { conflicts: [], kept: [] }
    }
    if (fs.existsSync(join(incoming, UNDO_FILE))) {
      fs.rmSync(incoming, { recursive: true })
      fs.renameSync(join(volume, REVERSE), incoming)
    }
    const changes = JSON.parse(fs.readFileSync(join(incoming, CHANGES_FILE), 'utf8')) as Format.Change[]
    const found = new Map<string, string | undefined>()
    for (const { path } of changes) found.set(path, await stateOf(join(volume, path)))
    const removed = new Set(changes.flatMap(({ path, now }) => (now === undefined ? path : [])))
    const isUntouched = ({ path, was, now }: Format.Change): boolean => {
      const state = found.get(path)
      if (state !== 'directory' || now === 'directory') return [undefined, was, now].includes(state)
      return namesIn(join(volume, path)).every((name) => removed.has(join(path, name)))
    }
    const touched = changes.filter((one) => !isUntouched(one))
    const pathsOf = (some: Format.Change[]) => some.slice(0, PATHS_MAX).map(({ path }) => path)
    const conflicts = pathsOf(touched.filter(({ now }) => now !== undefined))
    if (conflicts.length > 0) return { conflicts, kept: [] }
    const kept = new Set(touched)
    const made = changes.filter((one) => !kept.has(one))
    writeReverse(volume, made, found)
    for (const change of made.toReversed()) if (change.now === undefined) remove(join(volume, change.path))
    for (const { path, now } of changes) if (now !== undefined) put(join(incoming, 'files', path), join(volume, path))
    const theirs = changes.filter(
      ({ path, was, now }) => ![undefined, was, 'directory'].includes(now) && found.get(path) === now,
    )
    markAsData(join(incoming, SENT_FILE), new Set(theirs.map(({ path }) => path)))
    fs.renameSync(join(incoming, SENT_FILE), join(volume, SENT_FILE))
    return { conflicts, kept: pathsOf(touched.filter(({ was }) => was !== 'directory')) }
  } finally {
    fs.rmSync(incoming, { recursive: true, force: true })
  }
}

/** What the volume had before it was sent is a container's, of which the user has only made a copy. */
function markAsData(sentFile: string, paths: ReadonlySet<string>): void {
  if (paths.size === 0) return
  const sent = JSON.parse(fs.readFileSync(sentFile, 'utf8')) as { entries: [string, { isData?: true }][] }
  for (const [path, entry] of sent.entries) if (paths.has(path)) entry.isData = true
  fs.writeFileSync(sentFile, JSON.stringify(sent))
}

/** `found` has the present state of each path. The files are hard links, so this copies nothing. */
function writeReverse(volume: string, changes: Format.Change[], found: Map<string, string | undefined>): void {
  const reverse = join(volume, REVERSE)
  fs.rmSync(reverse, { recursive: true, force: true })
  fs.mkdirSync(reverse, { mode: 0o700 })
  const undoing = changes.map(({ path, now }) => ({ path, was: now, now: found.get(path) }))
  for (const { path, now } of undoing) {
    if (now === undefined) continue
    const [from, to] = [join(volume, path), join(reverse, 'files', path)]
    fs.mkdirSync(now === 'directory' ? to : dirname(to), { recursive: true })
    if (now !== 'directory') fs.linkSync(from, to)
  }
  fs.writeFileSync(join(reverse, CHANGES_FILE), JSON.stringify(undoing))
  if (fs.existsSync(join(volume, SENT_FILE))) fs.linkSync(join(volume, SENT_FILE), join(reverse, SENT_FILE))
  else fs.writeFileSync(join(reverse, SENT_FILE), JSON.stringify({ from: '', entries: [] }))
}

async function stateOf(path: string): Promise<string | undefined> {
  const stats = statOf(path)
  if (stats === undefined) return undefined
  if (stats.isDirectory()) return 'directory'
  if (stats.isSymbolicLink()) return `link:${fs.readlinkSync(path, 'latin1')}`
  if (!stats.isFile()) return 'special'
  const hash = createHash('sha256')
  for await (const chunk of fs.createReadStream(path)) hash.update(chunk as Buffer)
  return hash.digest('hex')
}

/** An entry that is replaced keeps its owner, which its container may have changed. */
function put(from: string, to: string): void {
  const [next, old] = [statOf(from), statOf(to)]
  // It has arrived with its directory.
  if (next === undefined) return
  if (next.isDirectory() && old?.isDirectory()) return
  if (old !== undefined) fs.lchownSync(from, old.uid, old.gid)
  if (old !== undefined && old.isDirectory() !== next.isDirectory()) remove(to)
  fs.mkdirSync(dirname(to), { recursive: true })
  fs.renameSync(from, to)
}

/** A directory stays unless it is empty. */
function remove(path: string): void {
  const stats = statOf(path)
  if (stats?.isDirectory() === false) fs.unlinkSync(path)
  else if (stats !== undefined && namesIn(path).length === 0) fs.rmdirSync(path)
}

function statOf(path: string): fs.Stats | undefined {
  try {
    return fs.lstatSync(path, { throwIfNoEntry: false })
  } catch (error) {
    // A file above it is about to become a directory.
    if ((error as NodeJS.ErrnoException).code === 'ENOTDIR') return undefined
    throw error
  }
}

function namesIn(directory: string): string[] {
  return fs.readdirSync(directory)
}
