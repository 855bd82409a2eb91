/**
 * Writes the files of a mirror, from fetched blobs and from the blocks that their old versions have. Every block is
 * verified here. Files get a temporary name, and are synced and renamed in batches, so after a crash each is either the
 * old or the new version.
 */
import { hash } from 'node:crypto'
import * as fs from 'node:fs'
import { setImmediate as nextTurn } from 'node:timers/promises'
import type { Block, Entry, FileContent, FileEntry, SizedBlob } from '../../../../../protocols/artifact/entry.ts'
import { parentOf } from '../../../../../protocols/artifact/outline.ts'
import { blocksOf, pathText } from '../../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../../base/error.ts'
import { FileSyncs, type SyncFs, syncFsFor } from '../../../../linux/files/file-syncs.ts'
import { ifSupported, setPermissions } from '../../commands/place.ts'
import { BATCH_BLOBS_MAX } from '../schemas.ts'
import type { Directory } from './directory.ts'
import { readBlob } from './open-file.ts'

export const PARTIAL_PATTERN = /(?:^|\/)\.undernet-[0-9a-f]{16}\.partial$/
/** A batch waits for the disk while the next one is written. */
const BATCH = { files: 8_192, bytes: 128 * 1024 * 1024, ms: 2_000 }
/** With this many files or packs unavailable, the publisher is probably gone. */
const UNAVAILABLE_MAX = 8
/** Aligned stretches of this many zeros become holes. */
const ZEROS = Buffer.alloc(64 * 1024)

/** Yields the blobs in order, each with the size that was asked for. They are not verified. */
export type ReadBlobs = (blobs: SizedBlob[]) => AsyncGenerator<Uint8Array, void>

export type FileToWrite = {
  entry: FileEntry
  /** The regular file that is at its path now. */
  replaced: { stats: fs.Stats; content: FileContent | undefined } | undefined
  mode: number
  /** Called just before the file gets its name. */
  makeWay(): void
}

type FileWriterInit = {
  root: Directory
  read: ReadBlobs
  /** The directory is new and gets its real name afterwards, so its files need no temporary ones. */
  isStaging: boolean
  /** Each file must replace its old version before the next is written. */
  isTight: boolean
  changes: { written: number; receivedBytes: number }
  signal: AbortSignal
}
/** Files from one pack, or one other file with the blocks that it has already. */
type Unit = { files: FileToWrite[]; pack: SizedBlob | undefined; local: Map<string, Block> }
type Batch = { syncs: FileSyncs; files: { file: FileToWrite; stats: fs.Stats }[]; sizeBytes: number; startedMs: number }

export class FileWriter {
  readonly #init: FileWriterInit
  readonly #syncFs: SyncFs | undefined
  #batch: Batch
  #committing: Promise<void> = Promise.resolve()

  /** Writes the files in order, except that unavailable ones do not hold up the others. */
  static async write(files: readonly FileToWrite[], init: FileWriterInit): Promise<void> {
    const writer = new FileWriter(init, await syncFsFor(files.length))
    try {
      await writer.#writeAvailable(unitsOf(files))
    } finally {
      await writer.#commit()
      await writer.#committing
    }
  }

  private constructor(init: FileWriterInit, syncFs: SyncFs | undefined) {
    this.#init = init
    this.#syncFs = syncFs
    this.#batch = this.#newBatch()
  }

  async #writeAvailable(units: Unit[]): Promise<void> {
    const groups = [units]
    const failures: AgentError[] = []
    for (let group = groups.shift(); group && failures.length < UNAVAILABLE_MAX; group = groups.shift()) {
      const fetched = this.#init.read(group.flatMap(missingBlobsOf))
      let done = 0
      try {
        for (const unit of group) {
          await this.#writeUnit(unit, async () => (await fetched.next()).value ?? new Uint8Array(0))
          done++
        }
      } catch (error) {
        if (!(error instanceof AgentError) || error.code !== 'not-found') throw error
        // Blobs are fetched in batches, so any of the next units may be the cause.
        const end = done + BATCH_BLOBS_MAX
        if (group.length === 1) failures.push(error)
        else groups.unshift(...group.slice(done, end).map((unit) => [unit]), group.slice(end))
      } finally {
        await fetched.return()
      }
    }
    if (failures[0]) throw failures[0]
  }

  async #writeUnit({ files, pack, local }: Unit, next: () => Promise<Uint8Array>): Promise<void> {
    const { root, isTight, signal } = this.#init
    signal.throwIfAborted()
    const packed = pack && (await next())
    using _kept = packed && root.keepOpen()
    for (const file of files) {
      const fd = this.#create(file)
      try {
        if (packed) this.#writePacked(fd, file.entry, packed)
        else await this.#writeBlocks(fd, file.entry, local, next)
        this.#finish(fd, file)
      } catch (error) {
        fs.closeSync(fd)
        root.unlink(this.#nameOf(file))
        throw error
      }
      const mustReplace = isTight && file.replaced !== undefined
      if (mustReplace || this.#isBatchFull) await this.#commit()
      if (mustReplace) await this.#committing
    }
  }

  #writePacked(fd: number, { pack, sizeBytes, blocks }: FileEntry, packed: Uint8Array): void {
    const offset = pack?.offset ?? 0
    fs.writeFileSync(fd, verified(packed.subarray(offset, offset + sizeBytes), blocks))
    this.#init.changes.receivedBytes += sizeBytes
  }

  async #writeBlocks(fd: number, entry: FileEntry, local: Unit['local'], next: () => Promise<Uint8Array>) {
    const { root, changes, signal } = this.#init
    for (const block of blocksOf(entry)) {
      const here = local.get(keyOf(block))
      // Lets Ctrl-C through.
      if (here) await nextTurn()
      signal.throwIfAborted()
      const bytes = here
        ? readBlob(root, block.digest, [{ ...here, path: entry.path }])
        : verified(await next(), block.digest)
      if (bytes === undefined) throw changedMeanwhile(entry)
      if (!here) changes.receivedBytes += block.sizeBytes
      writeSparse(fd, bytes, block.offset)
    }
    if (fs.fstatSync(fd).size < entry.sizeBytes) fs.ftruncateSync(fd, entry.sizeBytes)
  }

  #nameOf({ entry }: FileToWrite): string {
    return this.#init.isStaging ? entry.path : partialOf(entry.path)
  }

  #create(file: FileToWrite): number {
    const { root, isStaging } = this.#init
    const name = this.#nameOf(file)
    if (!isStaging) root.unlink(name)
    return root.at(name, (path) => fs.openSync(path, 'wx', file.replaced ? 0o600 : file.mode))
  }

  #finish(fd: number, file: FileToWrite): void {
    if (file.replaced) setPermissions(fd, file.mode, file.replaced.stats)
    ifSupported(() => fs.futimesSync(fd, Date.now() / 1_000, timeOf(file.entry)))
    const stats = fs.fstatSync(fd)
    this.#batch.syncs.add(fd, stats.dev)
    this.#batch.files.push({ file, stats })
    this.#batch.sizeBytes += file.entry.sizeBytes
  }

  get #isBatchFull(): boolean {
    const { syncs, files, sizeBytes, startedMs } = this.#batch
    const isLarge = files.length >= BATCH.files || sizeBytes >= BATCH.bytes
    return syncs.isFull || isLarge || performance.now() - startedMs >= BATCH.ms
  }

  #newBatch(): Batch {
    return { syncs: new FileSyncs(this.#syncFs), files: [], sizeBytes: 0, startedMs: performance.now() }
  }

  /** Starts to sync and rename this batch, and waits for the previous one. */
  async #commit(): Promise<void> {
    const [previous, { syncs, files }] = [this.#committing, this.#batch]
    this.#batch = this.#newBatch()
    this.#committing = Promise.all([previous, syncs.sync()]).then(() => this.#rename(files))
    // The next commit throws the failure.
    this.#committing.catch(() => undefined)
    await previous
  }

  #rename(files: Batch['files']): void {
    const { root, isStaging, changes } = this.#init
    using _kept = root.keepOpen()
    for (const { file, stats } of files) {
      if (!isStaging) {
        const partial = this.#nameOf(file)
        const now = root.stat(partial)
        // On some file systems, another entry can take the temporary name under a different spelling.
        if (now?.ino !== stats.ino || now.birthtimeMs !== stats.birthtimeMs) throw changedMeanwhile(file.entry)
        file.makeWay()
        root.rename(partial, file.entry.path)
      }
      changes.written++
    }
  }
}

export function partialOf(path: string): string {
  const name = `.undernet-${hash('sha256', path).slice(0, 16)}.partial`
  return path.includes('/') ? `${parentOf(path)}/${name}` : name
}

/** Seconds, as text because Node takes a negative number to mean now. Half a microsecond keeps a fraction from rounding down. */
export function timeOf({ mtimeMs }: Entry): string {
  return String((mtimeMs % 1_000 === 0 ? mtimeMs : mtimeMs + 0.0005) / 1_000)
}

export function verified(bytes: Uint8Array, digest: string): Uint8Array {
  if (hash('sha256', bytes) === digest) return bytes
  throw new AgentError('corrupt', 'the data that the agent sent does not match its digest', {
    next: 'Run the command again; if it fails again, check the agent’s disk and memory.',
  })
}

function unitsOf(files: readonly FileToWrite[]): Unit[] {
  const units: Unit[] = []
  for (const file of files) {
    const { pack } = file.entry
    const last = units.at(-1)
    if (pack && last?.pack && keyOf(last.pack) === keyOf(pack)) last.files.push(file)
    else {
      const blocks = file.replaced?.content && !pack ? blocksOf(file.replaced.content) : []
      units.push({ files: [file], pack, local: new Map(Array.from(blocks, (block) => [keyOf(block), block])) })
    }
  }
  return units
}

function missingBlobsOf({ files, pack, local }: Unit): SizedBlob[] {
  return pack ? [pack] : files.flatMap(({ entry }) => [...blocksOf(entry)].filter((block) => !local.has(keyOf(block))))
}

/** With the size, or each block of one large entry could be a guess at a small file of the user's. */
function keyOf({ digest, sizeBytes }: SizedBlob): string {
  return `${digest} ${sizeBytes}`
}

function writeSparse(fd: number, bytes: Uint8Array, offset: number): void {
  let from = 0
  const writeUpTo = (to: number) => {
    while (from < to) from += fs.writeSync(fd, bytes, from, to - from, offset + from)
  }
  for (let at = 0; at < bytes.byteLength;) {
    const end = Math.min(bytes.byteLength, at + ZEROS.byteLength - ((offset + at) % ZEROS.byteLength))
    if (ZEROS.compare(bytes, at, end, 0, end - at) === 0) {
      writeUpTo(at)
      from = end
    }
    at = end
  }
  writeUpTo(bytes.byteLength)
}

function changedMeanwhile({ path }: Entry): AgentError {
  return new AgentError('failed', `${pathText(path)} changed while it was being updated`, {
    next: 'Run the command again.',
  })
}
