/** A piece as a frame's payload: compressed by itself with zstd, unless that makes it no shorter. See "Compression" in spec.md. */
import { promisify } from 'node:util'
import { constants, zstdCompress, zstdDecompressSync } from 'node:zlib'
import { WireError } from '../error.ts'

/** The largest window that a frame may ask for: 8 MiB. */
export const ZSTD_PARAMS = { [constants.ZSTD_d_windowLogMax]: 23 }

export async function compressPiece(piece: Uint8Array): Promise<Uint8Array> {
  const compressed = await promisify(zstdCompress)(piece, { chunkSize: Math.max(64, piece.byteLength) })
  return compressed.byteLength < piece.byteLength ? compressed : piece
}

/** @throws {WireError} `malformed` */
export function decompressPiece(payload: Uint8Array, lengthBytes: number): Uint8Array {
  let piece = payload
  try {
    if (payload.byteLength < lengthBytes)
      piece = zstdDecompressSync(payload, { maxOutputLength: lengthBytes, params: ZSTD_PARAMS })
  } catch (cause) {
    throw new WireError('malformed', 'a piece that cannot be decompressed', { cause })
  }
  if (piece.byteLength !== lengthBytes) throw new WireError('malformed', 'a compressed piece of the wrong length')
  return piece
}
