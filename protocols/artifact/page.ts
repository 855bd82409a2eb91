/**
 * One page of a tree, in version 2. Each field of the entries is a packed list, which decodes many times faster than a
 * map for each entry. See "Trees" in spec.md.
 */
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import { HASH_BYTES } from '../pieces/tree.ts'
import { TIME_MS_MAX } from './artifact.ts'
import { BLOCK_BYTES_MAX } from './blocks.ts'
import type { Entry, FileEntry } from './entry.ts'

const ENTRIES_MAX = 4_096
/** As in `st_mode`. The setuid, setgid and sticky bits cannot be expressed. */
const TYPES = { directory: 0o040000, file: 0o100000, link: 0o120000 }
const PERMISSIONS = 0o777
/** A mode, a time and a number of blocks. */
const ATTRIBUTES_BYTES = 2 + 8 + 4
/** The indices of the first and the last entry, and a digest. */
const PACK_BYTES = 2 + 2 + HASH_BYTES
const LENGTH_BYTES = 4

const list = z
  .instanceof(Uint8Array)
  .transform((bytes) => Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength))
const page = z.strictObject({ paths: list, attributes: list, targets: list, blocks: list, lengths: list, packs: list })

/** A pack must begin and end among these entries. */
export function encodePage(entries: readonly Entry[]): Uint8Array {
  const attributes = Buffer.alloc(ATTRIBUTES_BYTES * entries.length)
  const files = entries.filter((one) => one.type === 'file')
  const packs: Buffer[] = []
  for (const [index, one] of entries.entries()) {
    const at = ATTRIBUTES_BYTES * index
    attributes.writeUInt16BE(TYPES[one.type] | (one.type === 'link' ? 0 : one.mode), at)
    attributes.writeBigInt64BE(BigInt(one.mtimeMs), at + 2)
    if (one.type !== 'file') continue
    attributes.writeUInt32BE(one.blocks.length / (2 * HASH_BYTES), at + 10)
    if (one.pack?.offset === 0)
      packs.push(Buffer.from(`${index.toString(16).padStart(4, '0')}0000${one.pack.digest}`, 'hex'))
    if (one.pack) packs.at(-1)?.writeUInt16BE(index, 2)
  }
  const blockLengths = files.flatMap(({ lengths, sizeBytes }) => lengths ?? (sizeBytes > 0 ? sizeBytes : []))
  const lengths = Buffer.alloc(LENGTH_BYTES * blockLengths.length)
  for (const [index, length] of blockLengths.entries()) lengths.writeUInt32BE(length, LENGTH_BYTES * index)
  return encodeCbor({
    paths: encodeTexts(entries.map(({ path }) => path)),
    attributes,
    targets: encodeTexts(entries.flatMap((one) => (one.type === 'link' ? one.target : []))),
    blocks: Buffer.from(files.map(({ blocks }) => blocks).join(''), 'hex'),
    lengths,
    packs: Buffer.concat(packs),
  })
}

/** Checks the form of each entry, but not its path. @throws {WireError} `malformed`, `too-large` */
export function decodePage(encoded: Uint8Array): Entry[] {
  const lists = decodeCbor(encoded, page)
  const paths = decodeTexts(lists.paths)
  const targets = decodeTexts(lists.targets).reverse()
  const blockCount = lists.blocks.byteLength / HASH_BYTES
  if (paths.length === 0 || lists.attributes.byteLength !== ATTRIBUTES_BYTES * paths.length)
    throw mismatch('attributes')
  if (lists.lengths.byteLength !== LENGTH_BYTES * blockCount) throw mismatch('lengths')
  let block = 0
  const entries = paths.map((path, index): Entry => {
    const at = ATTRIBUTES_BYTES * index
    const typeAndMode = lists.attributes.readUInt16BE(at)
    const [type, mode] = [typeAndMode & ~PERMISSIONS, typeAndMode & PERMISSIONS]
    const mtimeMs = Number(lists.attributes.readBigInt64BE(at + 2))
    const count = lists.attributes.readUInt32BE(at + 10)
    if (Math.abs(mtimeMs) > TIME_MS_MAX) throw new WireError('malformed', 'a page has a time that is out of range')
    if (type === TYPES.directory && count === 0) return { type: 'directory', path, mode, mtimeMs }
    if (typeAndMode === TYPES.link && count === 0) return { type: 'link', path, mtimeMs, target: targets.pop() ?? '' }
    if (type !== TYPES.file) throw new WireError('malformed', 'a page has an entry of an unknown type or mode')
    if (block + count > blockCount) throw mismatch('blocks')
    block += count
    return { type: 'file', path, mode, mtimeMs, ...contentOf(lists, block - count, block) }
  })
  if (targets.length > 0) throw mismatch('targets')
  if (block !== blockCount) throw mismatch('blocks')
  assignPacks(entries, lists.packs)
  return entries
}

function contentOf(lists: { blocks: Buffer; lengths: Buffer }, from: number, to: number) {
  const lengths: number[] = []
  let sizeBytes = 0
  for (let index = from; index < to; index++) {
    const length = lists.lengths.readUInt32BE(LENGTH_BYTES * index)
    if (length === 0 || length > BLOCK_BYTES_MAX) throw new WireError('malformed', 'a block is empty or too large')
    lengths.push(length)
    sizeBytes += length
  }
  const blocks = lists.blocks.toString('hex', HASH_BYTES * from, HASH_BYTES * to)
  return lengths.length > 1 ? { sizeBytes, blocks, lengths } : { sizeBytes, blocks }
}

function assignPacks(entries: readonly Entry[], packs: Buffer): void {
  const isMember = (one: Entry): one is FileEntry => one.type === 'file' && one.sizeBytes > 0
  if (packs.byteLength % PACK_BYTES !== 0) throw mismatch('packs')
  for (let at = 0, previous = -1; at < packs.byteLength; at += PACK_BYTES) {
    const [first, last] = [packs.readUInt16BE(at), packs.readUInt16BE(at + 2)]
    const members = entries.slice(first, last + 1).filter(isMember)
    const isBounded = members.length > 1 && members[0] === entries[first] && members.at(-1) === entries[last]
    const sizeBytes = members.reduce((sum, one) => sum + one.sizeBytes, 0)
    if (first <= previous || !isBounded || members.some((one) => one.lengths) || sizeBytes > BLOCK_BYTES_MAX)
      throw mismatch('packs')
    const digest = packs.toString('hex', at + 4, at + PACK_BYTES)
    let offset = 0
    for (const member of members) {
      member.pack = { digest, sizeBytes, offset }
      offset += member.sizeBytes
    }
    previous = last
  }
}

function encodeTexts(texts: readonly string[]): Buffer {
  return Buffer.from(texts.map((text) => `${text}\0`).join(''), 'latin1')
}

function decodeTexts(bytes: Buffer): string[] {
  const texts = bytes.toString('latin1').split('\0', ENTRIES_MAX + 2)
  if (texts.length > ENTRIES_MAX + 1) throw new WireError('too-large', `a page has more than ${ENTRIES_MAX} entries`)
  if (texts.pop() !== '') throw new WireError('malformed', 'a page has a path without an end')
  return texts
}

function mismatch(field: string): WireError {
  return new WireError('malformed', `the ${field} of a page do not fit its entries`)
}
