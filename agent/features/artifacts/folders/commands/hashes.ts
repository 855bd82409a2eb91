/** Reads a listed folder into the entries of a tree. Only the files and packs that changed since the previous scan are read. */
import { hash } from 'node:crypto'
import type { Stats } from 'node:fs'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { BLOCK_BYTES_MAX, groupsOf, SMALL_FILE_BYTES_MAX } from '../../../../../protocols/artifact/blocks.ts'
import type { Entry, FileEntry, SizedBlob } from '../../../../../protocols/artifact/entry.ts'
import { blocksOf, parentOf, totalBytesOf } from '../../../../../protocols/artifact/tree.ts'
import { type Directory, stampOf, unlessGone } from './directory.ts'
import { Notes } from './notes.ts'
import { type Blob, OpenFile, readBlob } from './open-file.ts'
import type { Listing } from './scan.ts'

/** The coarsest timestamps (FAT). A file that is younger than this can change again without getting a new time. */
const TIMESTAMP_MS_MAX = 2_000

/** The entry has no pack. */
type Hashed = { stamp: string; entry: FileEntry }
/** `packs` has the digest of each pack, by the hash of its files' digests. */
type Known = { files: Map<string, Hashed>; packs: Map<string, string> }
type Saved = { files?: Hashed[]; packs?: [string, string][] }
/** A file's entry in the new tree, with its content if that has just been read. */
type Member = { entry: FileEntry; bytes?: Buffer | undefined }

/** A block or pack that the previous scan did not have, and the time of its newest file. */
export type NewBlob = Blob & { mtimeMs: number }

export class Hashes {
  readonly #notes: Notes<Saved>
  #known: Known

  constructor(folder: string) {
    this.#notes = new Notes('published', folder)
    const { files = [], packs = [] } = this.#notes.read() ?? {}
    this.#known = { files: new Map(files.map((one) => [one.entry.path, one])), packs: new Map(packs) }
  }

  /** Returns a test for paths that the previous scan is known not to have had, so that leaving them out deletes no file in a mirror. */
  newPaths(): (path: string) => boolean {
    const old = new Set<string>()
    for (let path of this.#known.files.keys()) for (; !old.has(path); path = parentOf(path)) old.add(path)
    return (path) => old.size > 0 && !old.has(path)
  }

  /** The result's `entries` are complete when its `blobs` have ended. */
  scan(root: Directory, { found }: Listing, onBytes: (bytes: number) => void) {
    const scan = new Scan(root, this.#known, onBytes)
    return { entries: scan.entries, changing: scan.changing, blobs: this.#run(scan, found) }
  }

  async *#run(scan: Scan, found: Listing['found']): AsyncGenerator<NewBlob> {
    for (const group of groupsOf(found, ({ stats }) => (stats.isFile() ? stats.size : 0)))
      for (const blob of scan.read(group)) {
        if (blob) yield blob
        // Peers may be waiting for blocks.
        await nextTurn()
      }
    this.#known = scan.known
    if (scan.isChanged) this.#notes.write({ files: [...scan.known.files.values()], packs: [...scan.known.packs] })
  }
}

class Scan {
  readonly entries: Entry[] = []
  /** Files that were being written. Each keeps its previous entry, so that mirrors do not delete it. */
  readonly changing: string[] = []
  readonly known: Known = { files: new Map(), packs: new Map() }
  isChanged = false
  readonly #root: Directory
  readonly #before: Known
  readonly #onBytes: (bytes: number) => void

  constructor(root: Directory, before: Known, onBytes: (bytes: number) => void) {
    this.#root = root
    this.#before = before
    this.#onBytes = onBytes
  }

  /** Adds the entries of one group. Yields undefined after long work without a new blob. */
  *read(group: Listing['found']): Generator<NewBlob | undefined> {
    using _kept = this.#root.keepOpen()
    const members: Member[] = []
    for (const { path, stats } of group) {
      const { mode, mtimeMs } = attributesOf(stats)
      if (stats.isDirectory()) this.entries.push({ type: 'directory', path, mode, mtimeMs })
      else if (!stats.isFile())
        unlessGone(() => this.entries.push({ type: 'link', path, mtimeMs, target: this.#root.target(path) }))
      else {
        const before = this.#before.files.get(path)
        const isSame = before?.stamp === stampOf(stats)
        if (isSame) this.#onBytes(stats.size)
        const read = isSame ? undefined : yield* this.#hash(path, before)
        if (!isSame && !read) this.changing.push(path)
        const hashed = read ?? before
        if (hashed === undefined) continue
        this.known.files.set(path, read ? { stamp: read.stamp, entry: read.entry } : hashed)
        const entry = { ...hashed.entry }
        this.entries.push(entry)
        if (entry.sizeBytes === 0) continue
        // The file has grown since it was listed, or its content is gone.
        const isAlone = read ? read.bytes === undefined : !isSame || entry.lengths !== undefined
        if (isAlone) yield* this.#pack(members.splice(0))
        else members.push({ entry, bytes: read?.bytes })
      }
    }
    yield* this.#pack(members)
  }

  /** Yields the new blocks of a large file, and returns the bytes of a small one. Undefined if the file changed meanwhile. */
  *#hash(path: string, before: Hashed | undefined): Generator<NewBlob | undefined, (Hashed & Member) | undefined> {
    this.isChanged = true
    using file = OpenFile.at(this.#root, path)
    if (file === undefined) return undefined
    const { stats } = file
    const stamp = Math.abs(Date.now() - stats.ctimeMs) > TIMESTAMP_MS_MAX ? stampOf(stats) : ''
    const old = new Set(before && blocksOf(before.entry).map(({ digest }) => digest))
    const blocks: SizedBlob[] = []
    let bytes: Buffer | undefined
    for (const block of file.blocks(2)) {
      this.#onBytes(block.bytes.byteLength)
      blocks.push({ digest: block.digest, sizeBytes: block.bytes.byteLength })
      if (stats.size <= SMALL_FILE_BYTES_MAX) bytes = block.bytes
      else yield old.has(block.digest) ? undefined : { ...block, mtimeMs: stats.mtimeMs }
    }
    const content = file.contentOf(blocks)
    return content && { stamp, entry: { type: 'file', path, ...attributesOf(stats), ...content }, bytes }
  }

  /** Assigns the files to one pack, or to several around a file that has changed since it was listed. */
  *#pack(members: Member[]): Generator<NewBlob> {
    const entries = members.map(({ entry }) => entry)
    const mtimeMs = Math.max(...entries.map((entry) => entry.mtimeMs))
    const sizeBytes = totalBytesOf(entries)
    if (members.length < 2 || sizeBytes > BLOCK_BYTES_MAX) {
      for (const { entry, bytes } of members) if (bytes) yield { digest: entry.blocks, bytes, mtimeMs }
      return
    }
    const key = hash('sha256', entries.map(({ blocks }) => blocks).join(''), 'base64')
    let digest = this.#before.packs.get(key)
    if (digest === undefined) {
      const parts: Buffer[] = []
      for (const [at, { entry, bytes }] of members.entries()) {
        const part = bytes ?? readBlob(this.#root, entry.blocks, [{ ...entry, offset: 0 }])
        if (part === undefined) {
          yield* this.#pack(members.slice(0, at))
          return yield* this.#pack(members.slice(at + 1))
        }
        parts.push(part)
      }
      const bytes = Buffer.concat(parts)
      digest = hash('sha256', bytes)
      this.isChanged = true
      yield { digest, bytes, mtimeMs }
    }
    this.known.packs.set(key, digest)
    let offset = 0
    for (const entry of entries) {
      entry.pack = { digest, sizeBytes, offset }
      offset += entry.sizeBytes
    }
  }
}

function attributesOf({ mode, mtimeMs }: Stats): { mode: number; mtimeMs: number } {
  return { mode: mode & 0o777, mtimeMs: Math.floor(mtimeMs) }
}
