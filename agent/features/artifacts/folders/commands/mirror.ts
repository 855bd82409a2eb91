/**
 * Makes a directory match a tree, fetching only the blocks that its files lack.
 *
 * Only content that came from the publisher is replaced or deleted, and it is hashed first. Anything else stays, under a new name if it is
 * in the way.
 *
 * Known gap: an updated file loses its ACL, and a publisher can replace a private entry with one that has wider
 * permissions.
 */

import * as fs from 'node:fs'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { SMALL_FILE_BYTES_MAX, type TreeVersion } from '../../../../../protocols/artifact/blocks.ts'
import type { Entry, FileEntry, SizedBlob } from '../../../../../protocols/artifact/entry.ts'
import { parentOf } from '../../../../../protocols/artifact/outline.ts'
import { pathText } from '../../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../../base/error.ts'
import { createReceivedLink } from '../../../../linux/files/held-path.ts'
import { showSize } from '../../../../tools/cli/measures.ts'
import { ifSupported, type Kept, keptNameOf } from '../../commands/place.ts'
import { type Directory, isSameFile, stampOf } from './directory.ts'
import { type FileToWrite, FileWriter, PARTIAL_PATTERN, partialOf, type ReadBlobs, timeOf } from './file-writer.ts'
import { OpenFile } from './open-file.ts'
import { type Content, idOf, type Receipts } from './receipts.ts'

const STEPS_AT_ONCE = 64

export type Changes = { written: number; removed: number; receivedBytes: number }

/**
 * What is at a path now. `contents` describes it as the tree's version would, and then as that of the receipts would.
 * Special files, and files that are being written, have none.
 */
type Found = { stats: fs.Stats; contents: Content[] }
type Step = { entry: Entry; found: Found | undefined }
type Move = { path: string; found: Found }
/** `tight`: the new files fit only if each replaces its old version before the next is written. `after-deleting`: the obsolete ones must go first, too. */
type Room = 'ample' | 'tight' | 'after-deleting'
type FileStep = Step & { entry: FileEntry }
type MirrorInit = {
  root: Directory
  /** The whole tree or, with `removed`, its changes since an update that was completed. */
  entries: readonly Entry[]
  removed?: readonly string[] | undefined
  version: TreeVersion
  receipts: Receipts
  /** The directory is new, and gets its real name only when it is complete. */
  isStaging?: boolean
  onKept: (kept: Kept) => void
  signal: AbortSignal
}

export class Mirror {
  readonly #init: MirrorInit
  readonly #root: Directory
  readonly #umask = process.umask()
  readonly #edited = new Set<string>()
  /** The stamps of the files that had the publisher's content already, from when they were hashed. */
  readonly #verified = new Map<string, string>()
  /** By directory. Otherwise each move would take quadratic time in a depth that the publisher chooses. */
  readonly #reaches = new Map<string, number>()
  readonly #changes: Changes = { written: 0, removed: 0, receivedBytes: 0 }
  #steps = 0

  constructor(init: MirrorInit) {
    this.#init = init
    this.#root = init.root
    const reserved = init.entries.find(({ path }) => PARTIAL_PATTERN.test(path))
    if (reserved)
      throw new AgentError('corrupt', `the folder lists ${pathText(reserved.path)}, a name for temporary files`, {
        next: 'Nothing was written. Ask its publisher to publish it again.',
      })
  }

  /** Whether the directory has exactly the tree's content, apart from files that the user added. Changes nothing. */
  async isCurrent(): Promise<boolean> {
    const steps = await this.#plan({ hashesAll: true })
    return steps.length + this.#edited.size === 0 && !this.#obsolete().some((path) => this.#root.stat(path))
  }

  /** Whether the directory has anything that the tree does not list. Call this only if it is current. */
  hasUnlisted(): boolean {
    const { entries } = this.#init
    const directories = entries.filter(({ type }) => type === 'directory')
    return directories.reduce((count, { path }) => count + this.#root.names(path).length, 1) > entries.length
  }

  /** The entries that need to be written. */
  async #plan({ hashesAll = false } = {}): Promise<Step[]> {
    const { entries, receipts } = this.#init
    const steps: Step[] = []
    const absent = new Set<string>()
    using _kept = this.#root.keepOpen()
    for (const entry of entries) {
      if (this.#isDue()) await this.#pause()
      const isUnchanged = entry.type !== 'directory' && receipts.isUnchanged(entry)
      const isSameMode = 'mode' in entry && entry.mode === receipts.modeOf(entry.path)
      if (!hashesAll && isUnchanged && isSameMode && looksLike(entry, this.#root.stat(entry.path))) continue
      const found = absent.has(parentOf(entry.path)) ? undefined : await this.#find(entry.path)
      if (entry.type === 'directory' && !found) absent.add(entry.path)
      const isClosed = found?.stats.isFile() && (found.stats.mode & fs.constants.S_IROTH) === 0
      if (isClosed && !receipts.covers(entry.path, found?.contents ?? [])) receipts.adopt(entry.path)
      if (found && matches(found, entry)) this.#verified.set(entry.path, stampOf(found.stats))
      else if (found && isUnchanged) this.#edited.add(entry.path)
      else steps.push({ entry, found })
    }
    return steps
  }

  /** The caller finishes the receipts afterwards. Deletions come last, unless they make way or room for something. */
  async update(read: ReadBlobs): Promise<Changes> {
    const { entries, removed, version, receipts, isStaging } = this.#init
    for (const path of removed ? [] : receipts.paths().filter((one) => receipts.isPending(one))) {
      if (this.#isDue()) await this.#pause()
      this.#root.unlink(partialOf(path))
      // Otherwise a publisher could add any number, by listing new files and never sending them.
      if (this.#root.stat(path) === undefined) receipts.forget(path)
    }
    const steps = await this.#plan()
    for (const path of this.#edited) this.#init.onKept({ path: pathText(path) })
    const replaced = new Set(steps.map(({ entry }) => entry.path))
    const isInTheWay = (path: string): boolean => path !== '' && (replaced.has(path) || isInTheWay(parentOf(path)))
    const obsolete = this.#obsolete()
    const moves = await this.#moves(
      steps,
      obsolete.filter((path) => !isInTheWay(path)),
    )
    const moved = new Set(moves.values().map(({ path }) => path))
    const room = this.#checkRoom(
      steps.filter((step) => !moves.has(step)),
      obsolete.filter((path) => !moved.has(path)),
    )
    if (!isStaging)
      receipts.begin(
        steps.map(({ entry }) => entry),
        version,
      )

    for (const path of obsolete) if (isInTheWay(path)) await this.#remove(path)
    await this.#createDirectoriesAndLinks(steps)
    const unwritten = steps.filter((step) => !this.#move(moves.get(step), step))
    if (room !== 'after-deleting') await this.#writeFiles(unwritten, room, read)
    for (const path of obsolete) if (!isInTheWay(path)) await this.#remove(path)
    if (room === 'after-deleting') await this.#writeFiles(unwritten, room, read)
    const written = new Set(unwritten.map(({ entry }) => entry.type === 'file' && entry))
    using _kept = this.#root.keepOpen()
    for (const entry of entries) {
      if (this.#isDue()) await this.#pause()
      if (!this.#edited.has(entry.path) && !(entry.type === 'file' && written.has(entry))) this.#setAttributes(entry)
    }
    return this.#changes
  }

  async #createDirectoriesAndLinks(steps: readonly Step[]): Promise<void> {
    using _kept = this.#root.keepOpen()
    for (const { entry, found } of steps) {
      if (entry.type === 'file') continue
      if (this.#isDue()) await this.#pause()
      if (this.#makeWay(entry.path, found)) this.#root.unlink(entry.path)
      this.#root.at(entry.path, (name) => {
        if (entry.type === 'link') createReceivedLink(Buffer.from(entry.target, 'latin1'), name)
        else fs.mkdirSync(name, this.#modeOf(entry, undefined))
      })
      this.#changes.written++
    }
  }

  #isDue(): boolean {
    return ++this.#steps % STEPS_AT_ONCE === 0
  }

  /** Lets Ctrl-C through: local work involves no waiting. */
  async #pause(): Promise<void> {
    await nextTurn()
    this.#init.signal.throwIfAborted()
  }

  /** What the publisher has deleted, each directory after its contents. */
  #obsolete(): string[] {
    const { entries, receipts, removed = receipts.paths() } = this.#init
    const listed = new Set(entries.map(({ path }) => path))
    const paths = removed.filter((path) => !listed.has(path))
    return paths.sort().reverse()
  }

  /** Pairs new files with obsolete ones that are identical, so that a rename needs neither a transfer nor room. */
  async #moves(steps: readonly Step[], obsolete: readonly string[]): Promise<Map<Step, Move>> {
    const { receipts } = this.#init
    const candidates = Map.groupBy(obsolete, (path) => `${receipts.contentOf(path)} ${receipts.modeOf(path)}`)
    const moves = new Map<Step, Move>()
    for (const step of obsolete.length > 0 ? steps : []) {
      const { entry } = step
      if (entry.type !== 'file' || step.found) continue
      const path = candidates.get(`${idOf(entry)} ${entry.mode}`)?.pop()
      if (path === undefined || receipts.isAdopted(path)) continue
      const found = await this.#find(path)
      if (found && matches(found, entry)) moves.set(step, { path, found })
    }
    return moves
  }

  /** Returns false if the entry still has to be written. */
  #move(from: Move | undefined, { entry }: Step): boolean {
    if (!from || !this.#isReplaceable(from.path, from.found) || this.#root.stat(entry.path)) return false
    // Whoever opens a file outside a closed directory can go on reading it inside.
    if (this.#reachOf(from.path) !== this.#reachOf(entry.path)) return false
    try {
      this.#root.rename(from.path, entry.path)
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === 'EXDEV') return false
      throw error
    }
    const stats = this.#root.stat(entry.path)
    if (stats) this.#verified.set(entry.path, stampOf(stats))
    this.#changes.written++
    this.#changes.removed++
    return true
  }

  /** Whether the group and others may enter all directories above an entry, as permission bits. */
  #reachOf(path: string): number {
    if (path === '') return 0o011
    const parent = parentOf(path)
    const reach = this.#reaches.get(parent) ?? (this.#root.stat(parent)?.mode ?? 0) & this.#reachOf(parent)
    this.#reaches.set(parent, reach)
    return reach
  }

  async #find(path: string): Promise<Found | undefined> {
    const stats = this.#root.stat(path)
    if (stats === undefined) return undefined
    if (stats.isDirectory()) return { stats, contents: [{ type: 'directory' }] }
    if (stats.isSymbolicLink()) return { stats, contents: [{ type: 'link', target: this.#root.target(path) }] }
    using file = stats.isFile() ? OpenFile.at(this.#root, path) : undefined
    const contents: Content[] = []
    if (!file || !isSameFile(file.stats, stats)) return { stats, contents }
    const { version, receipts } = this.#init
    for (const one of new Set([version, ...(stats.size > SMALL_FILE_BYTES_MAX ? receipts.versions : [])])) {
      const blocks: SizedBlob[] = []
      for (const { digest, bytes } of file.blocks(one))
        if (blocks.push({ digest, sizeBytes: bytes.byteLength }) > 1) await this.#pause()
      const content = file.contentOf(blocks)
      if (content === undefined) return { stats, contents: [] }
      contents.push({ type: 'file', ...content })
    }
    return { stats, contents }
  }

  #checkRoom(steps: readonly Step[], obsolete: readonly string[]): Room {
    const { bavail, bsize, blocks } = fs.statfsSync(this.#root.path)
    const files = filesOf(steps, 'tight')
    let [neededBytes, grownBytes, totalBytes] = [0, 0, 0]
    for (const file of files) {
      // The old version stays until the new one is complete.
      neededBytes = Math.max(neededBytes, grownBytes + file.entry.sizeBytes)
      grownBytes += growthOf(file)
      totalBytes += file.entry.sizeBytes
    }
    // Each entry may waste a block. That is no reason to refuse, since some file systems pack small files.
    const sureBytes = (bavail - steps.length) * bsize
    // Some file systems report no size.
    if (blocks === 0 || totalBytes <= sureBytes) return 'ample'
    if (neededBytes <= sureBytes) return 'tight'
    for (const path of obsolete) neededBytes -= this.#root.stat(path)?.size ?? 0
    if (neededBytes <= bavail * bsize) return 'after-deleting'
    throw new AgentError(
      'limit',
      `the folder needs ${showSize(neededBytes)}, but only ${showSize(bavail * bsize)} is free`,
      {
        next: 'Free some space, or choose another disk with --to.',
      },
    )
  }

  async #writeFiles(steps: readonly Step[], room: Room, read: ReadBlobs): Promise<void> {
    const { isStaging = false, signal } = this.#init
    const files = filesOf(steps, room).map(({ entry, found }): FileToWrite => {
      const content = found?.contents.find((one) => one.type === 'file')
      const replaced = found?.stats.isFile() ? { stats: found.stats, content } : undefined
      const makeWay = () => void this.#makeWay(entry.path, found)
      return { entry, replaced, mode: this.#modeOf(entry, replaced?.stats), makeWay }
    })
    const isTight = room !== 'ample'
    await FileWriter.write(files, { root: this.#root, read, isStaging, isTight, changes: this.#changes, signal })
  }

  /** Frees a path, unless it holds a file or link that may be replaced, in which case this returns true. */
  #makeWay(path: string, found: Found | undefined): boolean {
    const stats = this.#root.stat(path)
    if (stats === undefined || (stats.isDirectory() && this.#removeIfEmpty(path))) return false
    if (!stats.isDirectory() && this.#isReplaceable(path, found)) return true
    // Under a name that has a receipt, it would pass for the publisher's.
    const movedTo = keptNameOf(path, (other) => this.#root.stat(other) !== undefined || this.#init.receipts.has(other))
    this.#root.rename(path, movedTo)
    this.#init.onKept({ path: pathText(path), movedTo: pathText(movedTo) })
    return false
  }

  /** Whether it came from the publisher, and has not been touched since it was hashed. */
  #isReplaceable(path: string, found: Found | undefined): boolean {
    const stats = this.#root.stat(path)
    if (found === undefined || stats === undefined) return false
    return isSameFile(stats, found.stats) && this.#init.receipts.covers(path, found.contents)
  }

  async #remove(path: string): Promise<void> {
    if (this.#isDue()) await this.#pause()
    const found = await this.#find(path)
    if (found === undefined) return
    if (found.stats.isDirectory()) {
      if (this.#removeIfEmpty(path)) this.#changes.removed++
    } else if (this.#isReplaceable(path, found)) {
      this.#root.unlink(path)
      this.#changes.removed++
    } else this.#init.onKept({ path: pathText(path) })
  }

  #setAttributes(entry: Entry): void {
    const stats = this.#root.stat(entry.path)
    if (stats === undefined || stats.isDirectory() !== (entry.type === 'directory')) return
    // A sender can stall the download until the user has edited the file. The publisher's date would hide that, and its mode could expose it.
    const isVerified = this.#verified.get(entry.path) === stampOf(stats)
    if (Math.floor(stats.mtimeMs) !== entry.mtimeMs && (isVerified || !stats.isFile()))
      ifSupported(() => this.#root.at(entry.path, (name) => fs.lutimesSync(name, stats.atime, timeOf(entry))))
    if (entry.type === 'link' || stats.isSymbolicLink()) return
    const mode = this.#modeOf(entry, stats) & (isVerified ? 0o777 : stats.mode | 0o700)
    if (mode === (stats.mode & 0o777)) return
    using opened = this.#root.open(entry.path)
    // The directory's owner may have swapped in a private file.
    const now = fs.fstatSync(opened.fd)
    if (now.dev !== stats.dev || now.ino !== stats.ino) return
    const setgidAndSticky = now.isDirectory() ? stats.mode & 0o3000 : 0
    ifSupported(() => fs.fchmodSync(opened.fd, mode | setgidAndSticky))
  }

  /**
   * The publisher can widen only a file whose permissions have always been its own, and no directory, which may protect the user's files.
   * The owner keeps what the next update needs.
   */
  #modeOf({ type, path, mode }: Exclude<Entry, { type: 'link' }>, existing: fs.Stats | undefined): number {
    const needed = type === 'directory' ? 0o700 : 0o400
    const applied = (published: number) => (published & 0o777 & ~this.#umask) | needed
    const before = this.#init.receipts.modeOf(path)
    if (existing === undefined) return applied(mode)
    const present = existing.mode & 0o777
    if (before === mode) return present
    const mayWiden =
      type === 'file' && !this.#init.receipts.isAdopted(path) && before !== undefined && present === applied(before)
    return mayWiden ? applied(mode) : applied(mode) & (present | 0o700)
  }

  #removeIfEmpty(path: string): boolean {
    try {
      this.#root.at(path, (name) => fs.rmdirSync(name))
      return true
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === 'ENOTEMPTY') return false
      throw error
    }
  }
}

function matches({ contents: [content] }: Found, entry: Entry): boolean {
  return content !== undefined && idOf(content) === idOf(entry)
}

function looksLike(entry: Entry, stats: fs.Stats | undefined): boolean {
  if (entry.type !== 'file' || !stats?.isFile()) return false
  return stats.size === entry.sizeBytes && Math.floor(stats.mtimeMs) === entry.mtimeMs
}

/**
 * Oldest first, with the files of a pack together: a file that keeps changing may no longer be available, and must not
 * hold up the others. If room is short, those that free some go first.
 */
function filesOf(steps: readonly Step[], room: Room): FileStep[] {
  const files = steps.filter((step): step is FileStep => step.entry.type === 'file')
  const rankOf = (file: FileStep) => (room === 'ample' ? 0 : Math.sign(growthOf(file)))
  return [
    ...Map.groupBy(files, (file) => (file.entry.pack ? `${rankOf(file)} ${file.entry.pack.digest}` : file)).values(),
  ]
    .map((group) => ({
      group,
      rank: rankOf(group[0] as FileStep),
      mtimeMs: group.reduce((newest, { entry }) => Math.max(newest, entry.mtimeMs), Number.NEGATIVE_INFINITY),
    }))
    .sort((a, b) => a.rank - b.rank || a.mtimeMs - b.mtimeMs)
    .flatMap(({ group }) => group)
}

function growthOf({ entry, found }: FileStep): number {
  return entry.sizeBytes - (found?.stats.size ?? 0)
}
