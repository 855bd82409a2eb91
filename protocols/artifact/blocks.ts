/** How a tree divides files into blobs: it cuts large files into blocks, and joins small ones into packs. See "Trees" in spec.md. */
import { crc32 } from 'node:zlib'
import type { Chunking } from '../chunking.ts'

const KIB = 1024
const MIB = 1024 * KIB
/** One request of the pieces protocol. */
export const BLOCK_BYTES_MAX = 4 * MIB
/** A file of up to this size is one block in every version, and goes into a pack. */
export const SMALL_FILE_BYTES_MAX = 512 * KIB
/** Larger files have larger blocks, which keeps their lists short. */
const LARGE_FILE_BYTES = 256 * MIB
const PACK = { minBytes: 512 * KIB, fullBytes: 2 * MIB, entriesMax: 500 }
/** A page ends after one path in this many, chosen by its checksum, so that adding a file changes only one page. */
const PAGE_ENTRIES_MEAN = 512

export type TreeVersion = 1 | 2

export function chunkingOf(fileBytes: number, version: TreeVersion): Chunking {
  const isLarge = fileBytes > LARGE_FILE_BYTES
  if (version === 2) return { minBytes: isLarge ? 3 * MIB : SMALL_FILE_BYTES_MAX, maxBytes: BLOCK_BYTES_MAX, bits: 19 }
  const blockBytes = isLarge ? BLOCK_BYTES_MAX : MIB
  return { minBytes: blockBytes, maxBytes: blockBytes, bits: 0 }
}

export function endsPage(path: string): boolean {
  return checksumOf(path) % PAGE_ENTRIES_MEAN === PAGE_ENTRIES_MEAN - 1
}

/** Divides sorted entries into groups. A large file is a group by itself, and the files of any other group form a pack. */
export function* groupsOf<Item extends { path: string }>(
  items: Iterable<Item>,
  fileBytesOf: (item: Item) => number,
): Generator<Item[]> {
  let group: Item[] = []
  let groupBytes = 0
  for (const item of items) {
    const sizeBytes = fileBytesOf(item)
    const isLarge = sizeBytes > SMALL_FILE_BYTES_MAX
    if (isLarge && group.length > 0) yield group.splice(0)
    group.push(item)
    groupBytes += sizeBytes
    // The chance grows with the size, so packs average a mebibyte whatever the sizes of their files.
    const isChosen = groupBytes >= PACK.minBytes && checksumOf(item.path) >>> 13 < sizeBytes
    const isFull = groupBytes >= PACK.fullBytes || group.length === PACK.entriesMax
    if (!isLarge && !isChosen && !isFull && !endsPage(item.path)) continue
    yield group
    group = []
    groupBytes = 0
  }
  if (group.length > 0) yield group
}

function checksumOf(path: string): number {
  return crc32(Buffer.from(path, 'latin1'))
}
