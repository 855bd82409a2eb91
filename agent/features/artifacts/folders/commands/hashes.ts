/**
 * Reads a listed folder into the pages of a tree. It goes by sections, which no page or pack crosses. A section whose
 * entries were not listed anew is kept as it is, and in any other only the files and packs that changed are read.
 */

import { hash } from 'node:crypto'
import type { Stats } from 'node:fs'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { BLOCK_BYTES_MAX, groupsOf, SMALL_FILE_BYTES_MAX } from '../../../../../protocols/artifact/blocks.ts'
import type { Entry, FileEntry, SizedBlob } from '../../../../../protocols/artifact/entry.ts'
import {
  blocksOf,
  type EncodedPage,
  encodePages,
  filesOf,
  totalBytesOf,
} from '../../../../../protocols/artifact/tree.ts'
import { type Directory, stampOf, unlessGone } from './directory.ts'
import { Notes } from './notes.ts'
import { type Blob, OpenFile, readBlob } from './open-file.ts'
import { type Found, type Listing, newSince } from './scan.ts'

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

/** The parts of files that make up a block or pack. */
export type Parts = Parameters<typeof readBlob>[2][number][]
/** `changing` are files that were being written. Each keeps its previous entry, so that mirrors do not delete it. */
export type Section = {
  found: Found[]
  known: Known
  changing: string[]
  pages: EncodedPage[]
  blobs: Map<string, Parts>
}

export class Hashes {
  readonly #notes: Notes<Saved>
  #sections: Section[]
  #isSaved = true

  constructor(folder: string) {
    this.#notes = new Notes('published', folder)
    const { files = [], packs = [] } = this.#notes.read() ?? {}
    const known = { files: new Map(files.map((one) => [one.entry.path, one])), packs: new Map(packs) }
    this.#sections = [{ found: [], known, changing: [], pages: [], blobs: new Map() }]
  }

  /** Those of the latest scan that has ended. */
  get sections(): readonly Section[] {
    return this.#sections
  }

  /** As `newSince`. Without a previous scan, nothing is known to be new. */
  newPaths(): (path: string) => boolean {
    const paths = this.#sections.flatMap(({ known }) => [...known.files.keys()])
    return paths.length > 0 ? newSince(paths) : () => false
  }

  /** Yields the new blobs. @throws {WireError} if a reader would reject an entry. */
  async *scan(root: Directory, listing: Listing, onBytes: (bytes: number) => void): AsyncGenerator<NewBlob> {
    const byFirst = new Map(this.#sections.map((one) => [one.found[0], one]))
    const parts = sectionsOf(listing.found).map((found) => {
      const old = byFirst.get(found[0])
      const isSame = old?.found.length === found.length && old.found.every((one, at) => one === found[at])
      return { found, kept: isSame && old.changing.length === 0 ? old : undefined }
    })
    const replaced = [...new Set(this.#sections).difference(new Set(parts.map(({ kept }) => kept)))]
    const before = {
      files: new Map(replaced.flatMap(({ known }) => [...known.files])),
      packs: new Map(replaced.flatMap(({ known }) => [...known.packs])),
    }
    const sections: Section[] = []
    for (const { found, kept } of parts) {
      const scan = new Scan(root, before, onBytes)
      for (const group of kept ? [] : groupsOf(found, ({ stats }) => (stats.isFile() ? stats.size : 0)))
        for (const blob of scan.read(group)) {
          if (blob) yield blob
          // Peers may be waiting for blocks.
          await nextTurn()
        }
      const { known, changing, entries, isChanged } = scan
      if (isChanged) this.#isSaved = false
      sections.push(kept ?? { found, known, changing, pages: encodePages(entries), blobs: partsOf(entries) })
    }
    this.#sections = sections
  }

  /** Spares the next command from reading the files again. It takes time for each file, so it goes with a full scan. */
  save(): void {
    if (this.#isSaved) return
    const files = this.#sections.flatMap(({ known }) => [...known.files.values()])
    this.#notes.write({ files, packs: this.#sections.flatMap(({ known }) => [...known.packs]) })
    this.#isSaved = true
  }
}

/** Of one section. */
class Scan {
  readonly entries: Entry[] = []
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
  *read(group: Found[]): Generator<NewBlob | undefined> {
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

function sectionsOf(found: readonly Found[]): Found[][] {
  const sections: Found[][] = []
  for (let from = 0, at = 0; at < found.length; at++) {
    if (!found[at]?.endsPage && at < found.length - 1) continue
    sections.push(found.slice(from, at + 1))
    from = at + 1
  }
  return sections
}

function partsOf(entries: readonly Entry[]): Map<string, Parts> {
  const blobs = new Map<string, Parts>()
  let members: Parts = []
  for (const file of filesOf(entries)) {
    const { path, sizeBytes, pack } = file
    if (pack?.offset === 0) {
      members = []
      blobs.set(pack.digest, members)
    }
    if (pack) members.push({ path, sizeBytes, offset: 0 })
    else for (const block of blocksOf(file)) blobs.set(block.digest, [{ ...block, path }])
  }
  return blobs
}

function attributesOf({ mode, mtimeMs }: Stats): { mode: number; mtimeMs: number } {
  return { mode: mode & 0o777, mtimeMs: Math.floor(mtimeMs) }
}
