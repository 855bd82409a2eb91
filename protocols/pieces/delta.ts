/**
 * Pieces as a difference from a base: similar bytes that the requester has already. The requester sends a checksum for
 * each small chunk of its base, so the holder needs no earlier version. See "Differences" in spec.md.
 *
 * Checksums can collide, so a result that does not match its digest is no lie.
 */
import { promisify } from 'node:util'
import { constants, crc32, zstdCompress, zstdDecompress } from 'node:zlib'
import { type Chunking, chunkLength } from '../chunking.ts'
import { WireError } from '../error.ts'

/** An edit costs about 2 KB before compression, and the checksums are 0.3 % of the base. */
const CHUNKING: Chunking = { minBytes: 512, maxBytes: 8_192, bits: 10 }
const CHECKSUM_BYTES = 4
/** Enough for the smallest chunks of 4 MiB. */
export const CHECKSUMS_BYTES_MAX = 8_192 * CHECKSUM_BYTES
/** The first of the base's chunks to copy, their number, and the length of the new bytes that follow. */
const STEP_BYTES = 2 + 2 + 4
/** 8 MiB. */
const WINDOW_LOG_MAX = 23

export class Base {
  readonly checksums: Uint8Array
  readonly #bytes: Uint8Array
  /** Where each chunk begins, and where the last one ends. */
  readonly #offsets = [0]

  constructor(bytes: Uint8Array) {
    const chunks = [...chunksOf(bytes).take(CHECKSUMS_BYTES_MAX / CHECKSUM_BYTES)]
    const checksums = Buffer.alloc(CHECKSUM_BYTES * chunks.length)
    for (const [index, { checksum, end }] of chunks.entries()) {
      checksums.writeUInt32BE(checksum, CHECKSUM_BYTES * index)
      this.#offsets.push(end)
    }
    this.checksums = checksums
    this.#bytes = bytes
  }

  /** The `sizeBytes` bytes that a difference describes. @throws {WireError} `malformed` */
  async apply(delta: Uint8Array, sizeBytes: number): Promise<Uint8Array> {
    const options = {
      maxOutputLength: deltaBytesMax(sizeBytes),
      params: { [constants.ZSTD_d_windowLogMax]: WINDOW_LOG_MAX },
    }
    const steps = await promisify(zstdDecompress)(delta, options).catch((cause: unknown) => {
      throw new WireError('malformed', 'a difference that cannot be decompressed', { cause })
    })
    const result = Buffer.allocUnsafe(sizeBytes)
    let [at, filled] = [0, 0]
    while (at + STEP_BYTES <= steps.byteLength) {
      const first = steps.readUInt16BE(at)
      const [from, to] = [this.#offsets[first], this.#offsets[first + steps.readUInt16BE(at + 2)]]
      const newBytes = steps.readUInt32BE(at + 4)
      if (from === undefined || to === undefined || filled + to - from + newBytes > sizeBytes) break
      result.set(this.#bytes.subarray(from, to), filled)
      filled += to - from
      filled += steps.copy(result, filled, at + STEP_BYTES, at + STEP_BYTES + newBytes)
      at += STEP_BYTES + newBytes
    }
    if (at !== steps.byteLength || filled !== sizeBytes)
      throw new WireError('malformed', 'a difference that does not fit its base')
    return result
  }
}

/** Describes `bytes` to a requester whose base has these checksums. */
export async function encodeDelta(bytes: Uint8Array, checksums: Uint8Array): Promise<Uint8Array> {
  const list = Buffer.from(checksums)
  const known = Array.from({ length: list.byteLength / CHECKSUM_BYTES }, (_, at) =>
    list.readUInt32BE(CHECKSUM_BYTES * at),
  )
  const indices = new Map(known.map((checksum, index) => [checksum, index]))
  let step = { first: 0, count: 0, from: 0, to: 0 }
  const steps = [step]
  for (const { checksum, end } of chunksOf(bytes)) {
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
  return await promisify(zstdCompress)(Buffer.concat(parts))
}

/** The most that a difference for so many bytes may take, compressed or not. */
export function deltaBytesMax(sizeBytes: number): number {
  return sizeBytes + Math.ceil(sizeBytes / 64) + 128
}

export function areChecksums(value: unknown): value is Uint8Array {
  return (
    value instanceof Uint8Array && value.byteLength <= CHECKSUMS_BYTES_MAX && value.byteLength % CHECKSUM_BYTES === 0
  )
}

function* chunksOf(bytes: Uint8Array): Generator<{ checksum: number; end: number }> {
  for (let from = 0; from < bytes.byteLength;) {
    const end = from + chunkLength(bytes, from, CHUNKING)
    yield { checksum: crc32(bytes.subarray(from, end)), end }
    from = end
  }
}
