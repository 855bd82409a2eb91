/**
 * Pieces as a difference from a base: similar bytes that the requester has already. The requester sends a checksum for
 * each small chunk of its base, so the holder needs no earlier version. See "Differences" in spec.md.
 *
 * Checksums can collide, so a result that does not match its digest is no lie.
 */
import { promisify } from 'node:util'
import { crc32, zstdCompress, zstdDecompress } from 'node:zlib'
import { chunkLength } from '../chunking.ts'
import { WireError } from '../error.ts'
import { ZSTD_PARAMS } from './compression.ts'

const MIB = 1024 * 1024
/** A chunk has 1.5 times 2^bits bytes on average. With the fewest, an edit costs about 2 KB, and the checksums are 0.4 % of the base. */
export const CHUNK_BITS = { min: 10, max: 19 }
const CHUNKS_MAX = 0xffff
/** The checksums of a larger base would not fit. */
export const BASE_BYTES_MAX = CHUNKS_MAX * 2 ** CHUNK_BITS.max
/** A CRC-32, and the low 16 bits of the length. */
const CHECKSUM_BYTES = 6
export const CHECKSUMS_BYTES_MAX = CHUNKS_MAX * CHECKSUM_BYTES
export const SEGMENT_BYTES_MAX = 4 * MIB
/** Bytes that are cut at once: more than the largest chunk, and a mebibyte less than a segment. */
const WINDOW_BYTES = 3 * MIB
/** The first of the base's chunks to copy, their number, and the length of the new bytes that follow. */
const STEP_BYTES = 2 + 2 + 4

type Chunks = AsyncIterable<Uint8Array> | Iterable<Uint8Array>
export type BaseSource = { sizeBytes: number; read(offset: number, length: number): Chunks }
/** A part of a difference, which yields `sizeBytes` bytes. */
export type Segment = { sizeBytes: number; encoded: Uint8Array }
/** Whole chunks, each with the offset at which it ends. */
type Window = { bytes: Buffer; chunks: { checksum: number; end: number }[] }

export class Base {
  readonly bits: number
  readonly checksums: Uint8Array
  readonly #source: BaseSource
  /** Where each chunk begins, and where the last one ends. */
  readonly #offsets: number[]

  /** Reads the whole source, which has at most BASE_BYTES_MAX. */
  static async of(source: BaseSource): Promise<Base> {
    const bits = Math.max(CHUNK_BITS.min, Math.ceil(Math.log2(source.sizeBytes / CHUNKS_MAX)))
    const checksums = Buffer.alloc(Math.min(CHUNKS_MAX, Math.ceil(source.sizeBytes / 2 ** (bits - 1))) * CHECKSUM_BYTES)
    const offsets = [0]
    for await (const { chunks } of windowsOf(source.read(0, source.sizeBytes), bits)) {
      const start = offsets.at(-1) ?? 0
      for (const { checksum, end } of chunks.slice(0, CHUNKS_MAX + 1 - offsets.length)) {
        checksums.writeUIntBE(checksum, CHECKSUM_BYTES * (offsets.length - 1), CHECKSUM_BYTES)
        offsets.push(start + end)
      }
    }
    return new Base(source, bits, checksums.subarray(0, CHECKSUM_BYTES * (offsets.length - 1)), offsets)
  }

  private constructor(source: BaseSource, bits: number, checksums: Uint8Array, offsets: number[]) {
    this.#source = source
    this.bits = bits
    this.checksums = checksums
    this.#offsets = offsets
  }

  /** The bytes that a segment describes. @throws {WireError} `malformed` */
  async apply({ sizeBytes, encoded }: Segment): Promise<Uint8Array> {
    const options = { maxOutputLength: encodedBytesMax(sizeBytes), params: ZSTD_PARAMS }
    const steps = await promisify(zstdDecompress)(encoded, options).catch((cause: unknown) => {
      throw new WireError('malformed', 'a difference that cannot be decompressed', { cause })
    })
    const result = Buffer.allocUnsafe(sizeBytes)
    let [at, filled] = [0, 0]
    while (at + STEP_BYTES <= steps.byteLength) {
      const first = steps.readUInt16BE(at)
      const [from, to] = [this.#offsets[first], this.#offsets[first + steps.readUInt16BE(at + 2)]]
      const newBytes = steps.readUInt32BE(at + 4)
      if (from === undefined || to === undefined || filled + to - from + newBytes > sizeBytes) break
      for await (const chunk of to > from ? this.#source.read(from, to - from) : []) {
        result.set(chunk, filled)
        filled += chunk.byteLength
      }
      filled += steps.copy(result, filled, at + STEP_BYTES, at + STEP_BYTES + newBytes)
      at += STEP_BYTES + newBytes
    }
    if (at !== steps.byteLength || filled !== sizeBytes)
      throw new WireError('malformed', 'a difference that does not fit its base')
    return result
  }
}

/** Describes pieces to a requester whose base has these checksums. @throws {WireError} `malformed` */
export async function* segmentsOf(pieces: Chunks, bits: number, checksums: Uint8Array): AsyncGenerator<Segment> {
  if (checksums.byteLength % CHECKSUM_BYTES !== 0) throw new WireError('malformed', 'a truncated list of checksums')
  const list = Buffer.from(checksums)
  const length = list.byteLength / CHECKSUM_BYTES
  const known = Array.from({ length }, (_, at) => list.readUIntBE(CHECKSUM_BYTES * at, CHECKSUM_BYTES))
  const indices = new Map(known.map((checksum, index) => [checksum, index]))
  for await (const { bytes, chunks } of windowsOf(pieces, bits)) {
    let step = { first: 0, count: 0, from: 0, to: 0 }
    const steps = [step]
    for (const { checksum, end } of chunks) {
      const first = indices.get(checksum)
      if (first === undefined) step.to = end
      else if (step.from === step.to && known[step.first + step.count] === checksum) {
        step.count++
        step.from = step.to = end
      } else {
        step = { first, count: 1, from: end, to: end }
        steps.push(step)
      }
    }
    const parts = steps.flatMap(({ first, count, from, to }) => {
      const head = Buffer.alloc(STEP_BYTES)
      head.writeUInt16BE(first)
      head.writeUInt16BE(count, 2)
      head.writeUInt32BE(to - from, 4)
      return [head, bytes.subarray(from, to)]
    })
    yield { sizeBytes: bytes.byteLength, encoded: await promisify(zstdCompress)(Buffer.concat(parts)) }
  }
}

/** The most that a segment for so many bytes may take, compressed or not. */
export function encodedBytesMax(sizeBytes: number): number {
  return sizeBytes + Math.ceil(sizeBytes / 64) + 128
}

async function* windowsOf(source: Chunks, bits: number): AsyncGenerator<Window> {
  const chunking = { minBytes: 2 ** (bits - 1), maxBytes: Math.min(2 ** (bits + 3), 2 * MIB), bits }
  let waiting: Uint8Array[] = []
  let waitingBytes = 0
  /** Leaves the bytes that may belong to a chunk which has not arrived in full. */
  const cut = (leftBytesMax: number): Window => {
    const bytes = Buffer.concat(waiting)
    const chunks: Window['chunks'] = []
    let from = 0
    while (bytes.byteLength - from > leftBytesMax) {
      const length = chunkLength(bytes, from, chunking)
      const checksum = crc32(bytes.subarray(from, from + length)) * 0x1_0000 + (length % 0x1_0000)
      from += length
      chunks.push({ checksum, end: from })
    }
    waiting = [bytes.subarray(from)]
    waitingBytes = bytes.byteLength - from
    return { bytes: bytes.subarray(0, from), chunks }
  }
  for await (const bytes of source)
    for (let at = 0; at < bytes.byteLength; at += MIB) {
      const part = bytes.subarray(at, at + MIB)
      waiting.push(part)
      waitingBytes += part.byteLength
      if (waitingBytes >= WINDOW_BYTES) yield cut(chunking.maxBytes)
    }
  if (waitingBytes > 0) yield cut(0)
}
