/**
 * Content-defined chunking: the bytes decide where they are cut, so an insertion changes only the chunks around it. See
 * "Chunking" in spec.md.
 */
import { hash } from 'node:crypto'

/** A chunk ends where the top `bits` of the rolling hash are zero, which is 2^bits bytes after `minBytes` on average. */
export type Chunking = { minBytes: number; maxBytes: number; bits: number }

/** A byte has been shifted out of the hash after this many others. */
const WINDOW_BYTES = 32
const GEAR = Int32Array.from({ length: 256 }, (_, byte) => hash('sha256', Uint8Array.of(byte), 'buffer').readInt32BE())

/** The length of the chunk that starts at `from`. `bytes` must go on for `maxBytes`, or to the end of the data. */
export function chunkLength(bytes: Uint8Array, from: number, { minBytes, maxBytes, bits }: Chunking): number {
  const end = Math.min(bytes.byteLength, from + maxBytes)
  const earliest = from + minBytes - 1
  if (earliest >= end) return end - from
  const shift = 32 - bits
  let rolling = 0
  for (let at = earliest + 1 - WINDOW_BYTES; at < end; at++) {
    rolling = ((rolling << 1) + (GEAR[bytes[at] as number] as number)) | 0
    if (rolling >>> shift === 0 && at >= earliest) return at + 1 - from
  }
  return end - from
}
