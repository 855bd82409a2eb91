/**
 * A folder as a sorted list of entries, which is split into pages. Every page, block and pack (blocks.ts) is a blob, so
 * two versions of a folder share all that did not change. See "Trees" in spec.md.
 *
 * File names are bytes. Here they are strings with one character per byte (latin1), which sort like the bytes.
 */

import { hash } from 'node:crypto'
import { WireError } from '../error.ts'
import { fromHex, hexOf } from '../hex.ts'
import { HASH_BYTES } from '../pieces/tree.ts'
import { type Digest, encodeManifest, PAGES_MAX, type TreeManifest } from './artifact.ts'
import { endsPage, type TreeVersion } from './blocks.ts'
import type { Block, Entry, FileContent, FileEntry, SizedBlob } from './entry.ts'
import { type Outline, outlineChecker, outlineOf } from './outline.ts'
import { decodePage, encodePage } from './page.ts'
import { decodePageV1 } from './page-v1.ts'

const MIB = 1024 * 1024
const LIST_BYTES_MAX = 64 * MIB
const PAGE_FULL = { entries: 2_048, bytes: MIB / 2 }
const DIGEST_LENGTH = 2 * HASH_BYTES

/** Pages by their digests, in order, each with what its reader has kept of its entries. */
export type Pages<Kept> = Map<Digest, { outline: Outline; kept: Kept }>
export type EncodedPage = { digest: Digest; bytes: Uint8Array; outline: Outline }
/** Yields the pages in order, verified by their digests. */
type ReadPages = (pages: SizedBlob[]) => AsyncIterable<Uint8Array> | Iterable<Uint8Array>

/** Encodes sorted entries: a whole tree, or a part that ends where `endsPage`. @throws {WireError} if a reader would reject them. */
export function encodePages(entries: readonly Entry[]): EncodedPage[] {
  const pages: EncodedPage[] = []
  let [from, weightBytes, isInPack, isChosen] = [0, 0, false, false]
  for (const [at, one] of entries.entries()) {
    weightBytes += weightOf(one)
    if (one.type === 'file' && one.pack) isInPack = one.pack.offset + one.sizeBytes < one.pack.sizeBytes
    isChosen ||= endsPage(one.path)
    const isFull = at + 1 - from >= PAGE_FULL.entries || weightBytes >= PAGE_FULL.bytes
    if (at < entries.length - 1 && (isInPack || !(isChosen || isFull))) continue
    const some = entries.slice(from, at + 1)
    const [outline, bytes] = [outlineOf(some), encodePage(some)]
    pages.push({ digest: hash('sha256', bytes), bytes, outline })
    from = at + 1
    weightBytes = 0
    isChosen = false
  }
  return pages
}

/** @throws {WireError} as encodePages */
export function encodeTreeManifest(pages: readonly EncodedPage[]): Uint8Array {
  const check = outlineChecker()
  for (const { outline } of pages) check(outline)
  const listed = pages.map(({ digest, bytes }): [Uint8Array<ArrayBuffer>, number] => [
    fromHex(digest),
    bytes.byteLength,
  ])
  const manifest = { v: 2, type: 'tree', pages: listed } as const
  checkPages(manifest)
  return encodeManifest(manifest)
}

/** @throws {WireError} `too-large`, so that nothing is fetched for a list that would be rejected. */
export function pagesOf(manifest: TreeManifest): SizedBlob[] {
  checkPages(manifest)
  return manifest.pages.map(([digest, sizeBytes]) => ({ digest: hexOf(digest), sizeBytes }))
}

/** Decodes and checks the pages of a manifest. Those that are `known` from another version are not read. @throws {WireError} */
export async function decodePages<Kept>(
  manifest: TreeManifest,
  read: ReadPages,
  keep: (entries: Entry[]) => Kept,
  known: Pages<Kept> = new Map(),
): Promise<Pages<Kept>> {
  const check = outlineChecker()
  const listed = pagesOf(manifest)
  const pages: Pages<Kept> = new Map()
  await using reading = (async function* () {
    yield* read(listed.filter(({ digest }) => !known.has(digest)))
  })()
  for (const { digest, sizeBytes } of listed) {
    let page = known.get(digest)
    if (page === undefined) {
      const { value: encoded } = await reading.next()
      if (encoded?.byteLength !== sizeBytes) throw new WireError('malformed', 'a page has the wrong size')
      const entries = entriesIn(encoded, manifest.v)
      page = { outline: outlineOf(entries), kept: keep(entries) }
    }
    check(page.outline)
    pages.set(digest, page)
  }
  return pages
}

/** All entries, checked. @throws {WireError} `malformed`, `too-large` */
export async function decodeTree(manifest: TreeManifest, read: ReadPages): Promise<Entry[]> {
  return [...(await decodePages(manifest, read, (entries) => entries)).values()].flatMap(({ kept }) => kept)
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

/** A path as people read it. */
export function pathText(path: string): string {
  return Buffer.from(path, 'latin1').toString()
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
