/**
 * Makes a directory match a tree, fetching only the blocks that its files lack.
 *
 * Only content that came from the publisher is replaced or deleted, and it is hashed first. Anything else stays, under a new name if it is
 * in the way. Files are written under a temporary name, synced and renamed, so after a crash each is either the old or the new version.
 *
 * Known gap: an updated file loses its ACL, and a publisher can replace a private entry with one that has wider
 * permissions.
 */
import { hash } from 'node:crypto'
import * as fs from 'node:fs'
import { basename, join } from 'node:path'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { promisify } from 'node:util'
import {
  type Block,
  blocksOf,
  type Entry,
  type FileEntry,
  parentOf,
  pathText,
  type SizedBlob,
} from '../../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../../base/error.ts'
import { createReceivedLink } from '../../../../linux/files/held-path.ts'
import { showSize } from '../../../../tools/cli/measures.ts'
import { ifSupported, type Kept, keptNameOf, setPermissions } from '../../commands/place.ts'
import { BATCH_BLOBS_MAX } from '../schemas.ts'
import { type Directory, stampOf, unlessGone } from './directory.ts'
import { type Content, idOf, type Receipts } from './receipts.ts'

export const PARTIAL_PATTERN = /^\.undernet-[0-9a-f]{16}\.partial$/
/** Files that wait for the disk while the next ones are written. */
const SYNCS_AT_ONCE = 32
/** With this many files unavailable, the publisher is probably gone. */
const UNAVAILABLE_MAX = 8
const STEPS_AT_ONCE = 64

const fsync = promisify(fs.fsync)

/** Yields the blobs in order, verified. */
export type ReadBlobs = (blobs: SizedBlob[]) => AsyncGenerator<Uint8Array, void>
export type Changes = { written: number; removed: number; receivedBytes: number }

/** What is at a path now. Special files, and files that are being written, have no content. */
type Found = { stats: fs.Stats; content: Content | undefined }
type Step = { entry: Entry; found: Found | undefined }
type Move = { path: string; found: Found }
/** `tight`: the new files fit only if each replaces its old version before the next is written. `after-deleting`: the obsolete ones must go first, too. */
type Room = 'ample' | 'tight' | 'after-deleting'
type FileStep = Step & { entry: FileEntry; local: Map<string, Block> }
type MirrorInit = {
  root: Directory
  entries: readonly Entry[]
  receipts: Receipts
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
    const reserved = init.entries.find(({ path }) => PARTIAL_PATTERN.test(basename(path)))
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
    for (const entry of entries) {
      await this.#pause()
      const isUnchanged = entry.type !== 'directory' && receipts.isUnchanged(entry)
      const isSameMode = 'mode' in entry && entry.mode === receipts.modeOf(entry.path)
      if (!hashesAll && isUnchanged && isSameMode && looksLike(entry, this.#root.stat(entry.path))) continue
      const found = await this.#find(entry.path)
      const isClosed = found?.stats.isFile() && (found.stats.mode & fs.constants.S_IROTH) === 0
      if (isClosed && !receipts.covers(entry.path, found?.content)) receipts.adopt(entry.path)
      if (found?.content && idOf(found.content) === idOf(entry)) this.#verified.set(entry.path, stampOf(found.stats))
      else if (found && isUnchanged) this.#edited.add(entry.path)
      else steps.push({ entry, found })
    }
    return steps
  }

  /** The caller finishes the receipts afterwards. Deletions come last, unless they make way or room for something. */
  async update(read: ReadBlobs): Promise<Changes> {
    const { entries, receipts } = this.#init
    for (const path of receipts.paths().filter((one) => receipts.isPending(one))) {
      await this.#pause()
      this.#unlink(partialOf(path))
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
    receipts.begin(steps.map(({ entry }) => entry))

    for (const path of obsolete) if (isInTheWay(path)) await this.#remove(path)
    for (const { entry, found } of steps) {
      if (entry.type === 'file') continue
      await this.#pause()
      if (this.#makeWay(entry.path, found)) this.#unlink(entry.path)
      this.#root.at(entry.path, (name) => {
        if (entry.type === 'link') createReceivedLink(Buffer.from(entry.target, 'latin1'), name)
        else fs.mkdirSync(name, this.#modeOf(entry, undefined))
      })
      this.#changes.written++
    }
    const unwritten = steps.filter((step) => !this.#move(moves.get(step), step))
    if (room !== 'after-deleting') await this.#writeFiles(unwritten, room, read)
    for (const path of obsolete) if (!isInTheWay(path)) await this.#remove(path)
    if (room === 'after-deleting') await this.#writeFiles(unwritten, room, read)
    for (const entry of entries) {
      await this.#pause()
      if (!this.#edited.has(entry.path)) this.#setAttributes(entry)
    }
    return this.#changes
  }

  /** Lets Ctrl-C through: entries without content involve no waiting. */
  async #pause(): Promise<void> {
    if (++this.#steps % STEPS_AT_ONCE !== 0) return
    await nextTurn()
    this.#init.signal.throwIfAborted()
  }

  /** What the publisher has deleted, each directory after its contents. */
  #obsolete(): string[] {
    const listed = new Set(this.#init.entries.map(({ path }) => path))
    const paths = this.#init.receipts.paths().filter((path) => !listed.has(path))
    return paths.sort().reverse()
  }

  /** Pairs new files with obsolete ones that are identical, so that a rename needs neither a transfer nor room. */
  async #moves(steps: readonly Step[], obsolete: readonly string[]): Promise<Map<Step, Move>> {
    const { receipts } = this.#init
    const candidates = Map.groupBy(obsolete, (path) => `${receipts.contentOf(path)} ${receipts.modeOf(path)}`)
    const moves = new Map<Step, Move>()
    for (const step of steps) {
      const { entry } = step
      if (entry.type !== 'file' || step.found) continue
      const path = candidates.get(`${idOf(entry)} ${entry.mode}`)?.pop()
      if (path === undefined || receipts.isAdopted(path)) continue
      const found = await this.#find(path)
      if (found?.content && idOf(found.content) === idOf(entry)) moves.set(step, { path, found })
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
    if (stats.isDirectory()) return { stats, content: { type: 'directory' } }
    if (stats.isSymbolicLink()) return { stats, content: { type: 'link', target: this.#root.target(path) } }
    const { signal } = this.#init
    const blocks = stats.isFile() ? await this.#root.hash(path, stats, () => signal.throwIfAborted()) : undefined
    return { stats, content: blocks === undefined ? undefined : { type: 'file', blocks } }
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
    const files = filesOf(steps, room).map((step) => ({ ...step, local: blocksIn(step.found) }))
    const groups = [files]
    const failures: AgentError[] = []
    for (let group = groups.shift(); group && failures.length < UNAVAILABLE_MAX; group = groups.shift()) {
      let done = 0
      try {
        await this.#writeGroup(group, room, read, () => done++)
      } catch (error) {
        if (!(error instanceof AgentError) || error.code !== 'not-found') throw error
        // Blocks are fetched in batches, so any of the next files may be the cause.
        const end = done + BATCH_BLOBS_MAX
        if (group.length === 1) failures.push(error)
        else groups.unshift(...group.slice(done, end).map((file) => [file]), group.slice(end))
      }
    }
    if (failures[0]) throw failures[0]
  }

  async #writeGroup(files: readonly FileStep[], room: Room, read: ReadBlobs, onWritten: () => void): Promise<void> {
    const missing = files.flatMap(({ entry, local }) => blocksOf(entry).filter((block) => !local.has(keyOf(block))))
    const fetched = read(missing)
    const finishing: Promise<void>[] = []
    const failed = new AbortController()
    try {
      for (const { entry, found, local } of files) {
        const fd = await this.#writePartial(entry, async ({ digest, sizeBytes }) => {
          const block = local.get(keyOf({ digest, sizeBytes }))
          if (!block) this.#changes.receivedBytes += sizeBytes
          return block ? await this.#root.block(entry.path, block) : ((await fetched.next()).value ?? undefined)
        })
        onWritten()
        finishing.push(this.#finish(fd, entry, found).catch((error) => failed.abort(error)))
        if (room !== 'ample' && found) await finishing.pop()
        if (finishing.length >= SYNCS_AT_ONCE) await finishing.shift()
        failed.signal.throwIfAborted()
      }
    } finally {
      await Promise.all(finishing)
      await fetched.return()
      // This must prevail over `not-found`, after which the caller takes these files for written.
      failed.signal.throwIfAborted()
    }
  }

  async #writePartial(entry: FileEntry, bytesOf: (block: Block) => Promise<Uint8Array | undefined>): Promise<number> {
    const partial = partialOf(entry.path)
    this.#unlink(partial)
    const fd = this.#root.at(partial, (name) => fs.openSync(name, 'wx', 0o600))
    try {
      for (const block of blocksOf(entry)) {
        this.#init.signal.throwIfAborted()
        const bytes = await bytesOf(block)
        if (bytes?.byteLength !== block.sizeBytes) throw changedMeanwhile(entry)
        fs.writeFileSync(fd, bytes)
      }
      return fd
    } catch (error) {
      fs.closeSync(fd)
      this.#unlink(partial)
      throw error
    }
  }

  async #finish(fd: number, entry: FileEntry, found: Found | undefined): Promise<void> {
    try {
      const replaced = found?.stats.isFile() ? found.stats : undefined
      setPermissions(fd, this.#modeOf(entry, replaced), replaced)
      ifSupported(() => fs.futimesSync(fd, new Date(), timeOf(entry)))
      await fsync(fd)
      // On some file systems, another entry can take the temporary name under a different spelling.
      if (this.#root.stat(partialOf(entry.path))?.ino !== fs.fstatSync(fd).ino) throw changedMeanwhile(entry)
    } finally {
      fs.closeSync(fd)
    }
    this.#makeWay(entry.path, found)
    this.#root.rename(partialOf(entry.path), entry.path)
    this.#changes.written++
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
    return stampOf(stats) === stampOf(found.stats) && this.#init.receipts.covers(path, found.content)
  }

  async #remove(path: string): Promise<void> {
    await this.#pause()
    const found = await this.#find(path)
    if (found === undefined) return
    if (found.stats.isDirectory()) {
      if (this.#removeIfEmpty(path)) this.#changes.removed++
    } else if (this.#isReplaceable(path, found)) {
      this.#unlink(path)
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

  #unlink(path: string): void {
    if (this.#root.stat(path)?.isDirectory() === false) unlessGone(() => this.#root.at(path, fs.unlinkSync))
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

function changedMeanwhile({ path }: Entry): AgentError {
  return new AgentError('failed', `${pathText(path)} changed while it was being updated`, {
    next: 'Run the command again.',
  })
}

function looksLike(entry: Entry, stats: fs.Stats | undefined): boolean {
  if (entry.type !== 'file' || !stats?.isFile()) return false
  return stats.size === entry.sizeBytes && Math.floor(stats.mtimeMs) === entry.mtimeMs
}

function blocksIn(found: Found | undefined): Map<string, Block> {
  const blocks = found?.content?.type === 'file' ? blocksOf({ ...found.content, sizeBytes: found.stats.size }) : []
  return new Map(blocks.map((block) => [keyOf(block), block]))
}

/** With the size, or each block of one large entry could be a guess at a small file of the user's. */
function keyOf({ digest, sizeBytes }: SizedBlob): string {
  return `${digest} ${sizeBytes}`
}

function partialOf(path: string): string {
  return join(parentOf(path), `.undernet-${hash('sha256', path).slice(0, 16)}.partial`)
}

/** Seconds, as text because Node takes a negative number to mean now. Half a microsecond keeps a fraction from rounding down. */
function timeOf({ mtimeMs }: Entry): string {
  return String((mtimeMs % 1_000 === 0 ? mtimeMs : mtimeMs + 0.0005) / 1_000)
}

/** Oldest first: a file that keeps changing may no longer be available, and must not hold up the others. If room is short, those that free some go first. */
function filesOf(steps: readonly Step[], room: Room): Omit<FileStep, 'local'>[] {
  const rankOf = (file: Omit<FileStep, 'local'>) => (room === 'ample' ? 0 : Math.sign(growthOf(file)))
  return steps
    .flatMap(({ entry, found }) => (entry.type === 'file' ? { entry, found } : []))
    .sort((a, b) => rankOf(a) - rankOf(b) || a.entry.mtimeMs - b.entry.mtimeMs)
}

function growthOf({ entry, found }: Omit<FileStep, 'local'>): number {
  return entry.sizeBytes - (found?.stats.size ?? 0)
}
