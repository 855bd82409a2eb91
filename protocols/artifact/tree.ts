/**
 * A folder as a sorted list of entries, which is split into pages; file contents are split into blocks. Every page and block is a blob, so
 * two versions of a folder share all that did not change. See "Trees" in spec.md.
 *
 * File names are bytes. Here they are strings with one character per byte (latin1), which sort like the bytes.
 */
import { hash } from 'node:crypto'
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import { fromHex, hexOf } from '../hex.ts'
import { BLOB_BYTES_MAX, HASH_BYTES } from '../pieces/tree.ts'
import { type Digest, encodeManifest, PAGES_MAX, TIME_MS_MAX, type TreeManifest } from './artifact.ts'

const MIB = 1024 * 1024
/** A reader holds the whole list in memory. */
export const ENTRIES_MAX = 250_000
const BLOCKS_MAX = 1024 * 1024
const LIST_BYTES_MAX = 64 * MIB
/** One request of the pieces protocol. Large files use this size, which keeps their lists short. */
export const BLOCK_BYTES_MAX = 4 * MIB
const LARGE_FILE_BYTES = 256 * MIB
/** The limits of Linux. */
const PATH_BYTES_MAX = 4_095
const NAME_BYTES_MAX = 255
const DEPTH_MAX = 128
/** A page ends after one path in this many, chosen by its hash, so that adding a file changes only one page. */
const PAGE_ENTRIES_MEAN = 64
const PAGE_ENTRIES_MAX = 512
const PAGE_FULL_BYTES = MIB
/** An entry is a map of up to six fields. */
const PAGE_VALUES_MAX = 13 * PAGE_ENTRIES_MAX + 1

const bytes = z.instanceof(Uint8Array)
const byteText = bytes
  .refine((value) => value.byteLength <= PATH_BYTES_MAX && !value.includes(0), 'not a path')
  .transform((value) => Buffer.from(value).toString('latin1'))
const common = { path: byteText, mtimeMs: z.int().min(-TIME_MS_MAX).max(TIME_MS_MAX) }
/** Permissions only: the setuid, setgid and sticky bits cannot be expressed. */
const mode = z.int().min(0).max(0o777)
const entry = z.discriminatedUnion('type', [
  z.strictObject({ type: z.literal('directory'), ...common, mode }),
  z.strictObject({ type: z.literal('link'), ...common, target: byteText }),
  z.strictObject({
    type: z.literal('file'),
    ...common,
    mode,
    sizeBytes: z.int().min(0),
    blocks: bytes.transform((value) => hexOf(value)),
  }),
])
const page = z.array(entry).min(1).max(PAGE_ENTRIES_MAX)

/** The folder itself has the empty path. A file's `blocks` are its blocks' digests, concatenated. */
export type Entry = z.infer<typeof entry>
export type FileEntry = Extract<Entry, { type: 'file' }>
export type SizedBlob = { digest: Digest; sizeBytes: number }
export type Block = SizedBlob & { offset: number }

/** Encodes entries that are sorted by path. @throws {WireError} if a reader would reject them. */
export function encodeTree(entries: readonly Entry[]): { manifest: Uint8Array; pages: Uint8Array[] } {
  const check = entryChecker()
  const pages: Uint8Array[] = []
  let [from, weightBytes] = [0, 0]
  for (const [at, one] of entries.entries()) {
    check(one)
    weightBytes += weightOf(one)
    const isChosen = hash('sha256', Buffer.from(one.path, 'latin1'), 'buffer').readUInt8() % PAGE_ENTRIES_MEAN === 0
    const isFull = at + 1 - from === PAGE_ENTRIES_MAX || weightBytes >= PAGE_FULL_BYTES
    if (!isChosen && !isFull && at < entries.length - 1) continue
    pages.push(encodeCbor(entries.slice(from, at + 1).map(wireFormOf)))
    from = at + 1
    weightBytes = 0
  }
  const listed = pages.map((one): [Uint8Array<ArrayBuffer>, number] => [hash('sha256', one, 'buffer'), one.byteLength])
  const manifest = { v: 1, type: 'tree', pages: listed } as const
  checkPages(manifest)
  return { manifest: encodeManifest(manifest), pages }
}

/** @throws {WireError} `too-large`, so that nothing is fetched for a list that would be rejected. */
export function pagesOf(manifest: TreeManifest): SizedBlob[] {
  checkPages(manifest)
  return manifest.pages.map(([digest, sizeBytes]) => ({ digest: hexOf(digest), sizeBytes }))
}

/**
 * Decodes the pages of a manifest, which `read` yields in order and has verified by their digests. In the result, every entry follows the
 * directory that contains it, so no path leads through a link or out of the folder.
 *
 * @throws {WireError} `malformed`, `too-large`
 */
export async function decodeTree(
  manifest: TreeManifest,
  read: (pages: SizedBlob[]) => AsyncIterable<Uint8Array> | Iterable<Uint8Array>,
): Promise<Entry[]> {
  const check = entryChecker()
  const entries: Entry[] = []
  const pages = pagesOf(manifest)
  let at = 0
  for await (const encoded of read(pages)) {
    if (encoded.byteLength !== pages[at++]?.sizeBytes) throw new WireError('malformed', 'a page has the wrong size')
    for (const one of decodeCbor(encoded, page, PAGE_VALUES_MAX)) {
      check(one)
      entries.push(one)
    }
  }
  return entries
}

export function blockBytesOf(fileBytes: number): number {
  return fileBytes > LARGE_FILE_BYTES ? BLOCK_BYTES_MAX : MIB
}

export function blockCountOf(fileBytes: number): number {
  return Math.ceil(fileBytes / blockBytesOf(fileBytes))
}

export function blockAt({ sizeBytes, blocks }: Pick<FileEntry, 'sizeBytes' | 'blocks'>, at: number): Block {
  const step = blockBytesOf(sizeBytes)
  return {
    digest: blocks.slice(2 * HASH_BYTES * at, 2 * HASH_BYTES * (at + 1)),
    offset: at * step,
    sizeBytes: Math.min(step, sizeBytes - at * step),
  }
}

export function blocksOf(file: Pick<FileEntry, 'sizeBytes' | 'blocks'>): Block[] {
  return Array.from({ length: blockCountOf(file.sizeBytes) }, (_, at) => blockAt(file, at))
}

export function filesOf(entries: readonly Entry[]): FileEntry[] {
  return entries.filter((one) => one.type === 'file')
}

/** The blocks of all files, made on demand, since there may be a million. */
export function* allBlocksOf(entries: readonly Entry[]): Generator<Block> {
  for (const file of filesOf(entries)) for (let at = 0; at < blockCountOf(file.sizeBytes); at++) yield blockAt(file, at)
}

export function totalBytesOf(items: readonly { sizeBytes: number }[]): number {
  return items.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0)
}

export function parentOf(path: string): string {
  return path.slice(0, Math.max(0, path.lastIndexOf('/')))
}

/** A path as people read it. */
export function pathText(path: string): string {
  return Buffer.from(path, 'latin1').toString()
}

/** Returns a function that checks each entry against those before it. */
function entryChecker(): (entry: Entry) => void {
  const directories = new Set<string>()
  let previous: string | undefined
  let [entries, blocks] = [0, 0]
  return (one) => {
    const { path, type } = one
    // Any other path could read like a sentence of ours.
    const shown = () => (/^[\w./-]{0,128}$/.test(path) ? `"${path}"` : `entry ${entries}`)
    const malformed = (why: string) => new WireError('malformed', `${shown()} ${why}`)
    if (++entries > ENTRIES_MAX) throw new WireError('too-large', `more than ${ENTRIES_MAX} entries`)
    if (previous === undefined) {
      if (path !== '' || type !== 'directory') throw malformed('is not the folder itself')
    } else if (path <= previous) throw malformed('is out of order')
    else if (!isPath(path)) throw malformed('is not a valid path')
    else if (!directories.has(parentOf(path))) throw malformed('is not in a directory')
    previous = path
    if (type === 'directory') directories.add(path)
    if (type === 'link' && one.target === '') throw malformed('has no target')
    if (type !== 'file') return
    if (one.sizeBytes > BLOB_BYTES_MAX) throw malformed(`is larger than ${BLOB_BYTES_MAX / 2 ** 30} GiB`)
    const count = blockCountOf(one.sizeBytes)
    if (one.blocks.length !== 2 * HASH_BYTES * count) throw malformed('has the wrong number of blocks')
    blocks += count
    if (blocks > BLOCKS_MAX) throw new WireError('too-large', `more than ${BLOCKS_MAX} blocks`)
  }
}

function isPath(path: string): boolean {
  const names = path.split('/')
  const isName = (name: string) => name !== '' && name !== '.' && name !== '..' && name.length <= NAME_BYTES_MAX
  return path.length <= PATH_BYTES_MAX && names.length <= DEPTH_MAX && names.every(isName)
}

function checkPages({ pages }: TreeManifest): void {
  if (pages.length > PAGES_MAX || pages.reduce((sum, [, sizeBytes]) => sum + sizeBytes, 0) > LIST_BYTES_MAX)
    throw new WireError('too-large', 'the list of files is too long')
  // Its entries would repeat too, but that shows only after each page has been fetched.
  if (new Set(pages.map(([digest]) => hexOf(digest))).size < pages.length)
    throw new WireError('malformed', 'the list of files repeats a page')
}

/** The bytes in an entry's byte strings. */
function weightOf(one: Entry): number {
  return one.path.length + (one.type === 'file' ? one.blocks.length / 2 : one.type === 'link' ? one.target.length : 0)
}

function wireFormOf(one: Entry): object {
  return {
    ...one,
    path: Buffer.from(one.path, 'latin1'),
    ...(one.type === 'link' && { target: Buffer.from(one.target, 'latin1') }),
    ...(one.type === 'file' && { blocks: fromHex(one.blocks) }),
  }
}
