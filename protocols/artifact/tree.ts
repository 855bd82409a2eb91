/**
 * A folder as a sorted list of entries, which is split into pages. Every page, block and pack (blocks.ts) is a blob, so
 * two versions of a folder share all that did not change. See "Trees" in spec.md.
 *
 * File names are bytes. Here they are strings with one character per byte (latin1), which sort like the bytes.
 */
import { hash } from 'node:crypto'
import { WireError } from '../error.ts'
import { hexOf } from '../hex.ts'
import { BLOB_BYTES_MAX, HASH_BYTES } from '../pieces/tree.ts'
import { encodeManifest, PAGES_MAX, type TreeManifest } from './artifact.ts'
import { endsPage, type TreeVersion } from './blocks.ts'
import type { Block, Entry, FileContent, FileEntry, SizedBlob } from './entry.ts'
import { decodePage, encodePage } from './page.ts'
import { decodePageV1 } from './page-v1.ts'

const MIB = 1024 * 1024
/** A reader holds the whole list in memory. */
export const ENTRIES_MAX = 250_000
const BLOCKS_MAX = 1_250_000
const LIST_BYTES_MAX = 64 * MIB
/** The limits of Linux. */
const PATH_BYTES_MAX = 4_095
const DEPTH_MAX = 128
const NAME = '(?!\\.\\.?(?:/|$))[^/\\0]{1,255}'
const PATH_PATTERN = new RegExp(`^${NAME}(?:/${NAME}){0,${DEPTH_MAX - 1}}$`)
const PAGE_FULL = { entries: 2_048, bytes: MIB / 2 }
const DIGEST_LENGTH = 2 * HASH_BYTES

/** Encodes entries that are sorted by path. @throws {WireError} if a reader would reject them. */
export function encodeTree(entries: readonly Entry[]): { manifest: Uint8Array; pages: Uint8Array[] } {
  const check = entryChecker()
  const pages: Uint8Array[] = []
  let [from, weightBytes, isInPack, isChosen] = [0, 0, false, false]
  for (const [at, one] of entries.entries()) {
    check(one)
    weightBytes += weightOf(one)
    if (one.type === 'file' && one.pack) isInPack = one.pack.offset + one.sizeBytes < one.pack.sizeBytes
    isChosen ||= endsPage(one.path)
    const isFull = at + 1 - from >= PAGE_FULL.entries || weightBytes >= PAGE_FULL.bytes
    if (at < entries.length - 1 && (isInPack || !(isChosen || isFull))) continue
    pages.push(encodePage(entries.slice(from, at + 1)))
    from = at + 1
    weightBytes = 0
    isChosen = false
  }
  const listed = pages.map((one): [Uint8Array<ArrayBuffer>, number] => [hash('sha256', one, 'buffer'), one.byteLength])
  const manifest = { v: 2, type: 'tree', pages: listed } as const
  checkPages(manifest)
  return { manifest: encodeManifest(manifest), pages }
}

/** @throws {WireError} `too-large`, so that nothing is fetched for a list that would be rejected. */
export function pagesOf(manifest: TreeManifest): SizedBlob[] {
  checkPages(manifest)
  return manifest.pages.map(([digest, sizeBytes]) => ({ digest: hexOf(digest), sizeBytes }))
}

/**
 * Decodes the pages of a manifest, which `read` yields in order and has verified by their digests. In the result, every
 * entry follows the directory that contains it, so no path leads through a link or out of the folder.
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
    for (const one of entriesIn(encoded, manifest.v)) {
      check(one)
      entries.push(one)
    }
  }
  return entries
}

/** The entries of one page. Their paths are not checked, so nothing may be written by them. @throws {WireError} */
export function entriesIn(page: Uint8Array, version: TreeVersion): Entry[] {
  return version === 1 ? decodePageV1(page) : decodePage(page)
}

export function blockCountOf({ blocks }: FileContent): number {
  return blocks.length / DIGEST_LENGTH
}

export function blockAt({ sizeBytes, blocks, lengths }: FileContent, at: number): SizedBlob {
  return { digest: blocks.slice(DIGEST_LENGTH * at, DIGEST_LENGTH * (at + 1)), sizeBytes: lengths?.[at] ?? sizeBytes }
}

export function* blocksOf(file: FileContent): Generator<Block> {
  for (let at = 0, offset = 0; at < blockCountOf(file); at++) {
    const { digest, sizeBytes } = blockAt(file, at)
    yield { digest, sizeBytes, offset }
    offset += sizeBytes
  }
}

export function filesOf(entries: readonly Entry[]): FileEntry[] {
  return entries.filter((one) => one.type === 'file')
}

/** The packs and the other blocks of all files, made on demand, since there may be a million. */
export function* blobsOf(entries: readonly Entry[]): Generator<SizedBlob> {
  for (const file of filesOf(entries))
    if (!file.pack) yield* blocksOf(file)
    else if (file.pack.offset === 0) yield file.pack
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
    else if (path.length > PATH_BYTES_MAX || !PATH_PATTERN.test(path)) throw malformed('is not a valid path')
    else if (!directories.has(parentOf(path))) throw malformed('is not in a directory')
    previous = path
    if (type === 'directory') directories.add(path)
    if (type === 'link' && (one.target === '' || one.target.length > PATH_BYTES_MAX))
      throw malformed('has no valid target')
    if (type !== 'file') return
    if (one.sizeBytes > BLOB_BYTES_MAX) throw malformed(`is larger than ${BLOB_BYTES_MAX / 2 ** 30} GiB`)
    blocks += blockCountOf(one)
    if (blocks > BLOCKS_MAX) throw new WireError('too-large', `more than ${BLOCKS_MAX} blocks`)
  }
}

function checkPages({ pages }: TreeManifest): void {
  if (pages.length > PAGES_MAX || pages.reduce((sum, [, sizeBytes]) => sum + sizeBytes, 0) > LIST_BYTES_MAX)
    throw new WireError('too-large', 'the list of files is too long')
  // Its entries would repeat too, but that shows only after each page has been fetched.
  if (new Set(pages.map(([digest]) => hexOf(digest))).size < pages.length)
    throw new WireError('malformed', 'the list of files repeats a page')
}

/** The bytes of an entry's path, digests and target. */
function weightOf(one: Entry): number {
  return one.path.length + (one.type === 'file' ? one.blocks.length / 2 : one.type === 'link' ? one.target.length : 0)
}
