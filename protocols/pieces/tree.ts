/**
 * Splits a blob into 256 KiB pieces, each with a SHA-256 hash, under a BitTorrent v2 Merkle tree (BEP 52: leaves padded with zero hashes to
 * a power of two). Pure; see spec.md.
 *
 * A blob is identified by the SHA-256 of its full contents, so a piece list proves nothing on its own. It only commits its sender to
 * certain bytes until the full hash can be checked.
 */
import { createHash, type Hash, hash } from 'node:crypto'

export const PIECE_BYTES = 256 * 1024
export const HASH_BYTES = 32
/** 256 GiB: the list of a blob's piece hashes is then 32 MiB, which a node can still hold in memory. */
export const BLOB_BYTES_MAX = 2 ** 38
/** Hashes computed in one turn of the event loop: a few milliseconds. */
const STEP_HASHES = 2_048

export function pieceCount(sizeBytes: number): number {
  return Math.ceil(sizeBytes / PIECE_BYTES)
}

/** Length of one piece: all but the last are full. */
export function pieceBytes(sizeBytes: number, index: number): number {
  return Math.max(0, Math.min(PIECE_BYTES, sizeBytes - index * PIECE_BYTES))
}

/** Length of `count` pieces from `from` on. */
export function rangeBytes(sizeBytes: number, from: number, count: number): number {
  return Math.max(0, Math.min(sizeBytes, (from + count) * PIECE_BYTES) - from * PIECE_BYTES)
}

export function pieceHash(hashes: Uint8Array, index: number): Uint8Array {
  return hashes.subarray(index * HASH_BYTES, (index + 1) * HASH_BYTES)
}

/** The root of concatenated piece hashes: the hash itself if there is one, zeros if there are none. */
export function merkleRoot(hashes: Uint8Array): Uint8Array {
  const steps = merkleSteps(hashes)
  for (;;) {
    const step = steps.next()
    if (step.done) return step.value
  }
}

/** Like `merkleRoot`, for a peer's list: the longest takes seconds. */
export async function merkleRootInTurns(hashes: Uint8Array, turn: () => Promise<void>): Promise<Uint8Array> {
  const steps = merkleSteps(hashes)
  for (;;) {
    const step = steps.next()
    if (step.done) return step.value
    await turn()
  }
}

function* merkleSteps(hashes: Uint8Array): Generator<void, Uint8Array> {
  let level = hashes
  let padding: Uint8Array = new Uint8Array(HASH_BYTES)
  if (level.byteLength === 0) return padding
  while (level.byteLength > HASH_BYTES) {
    const parents = Math.ceil(level.byteLength / HASH_BYTES / 2)
    const above = new Uint8Array(parents * HASH_BYTES)
    for (let at = 0; at < parents; at++) {
      if ((at + 1) % STEP_HASHES === 0) yield
      const pair = level.subarray(at * 2 * HASH_BYTES, (at + 1) * 2 * HASH_BYTES)
      above.set(sha256(pair.byteLength === HASH_BYTES ? Buffer.concat([pair, padding]) : pair), at * HASH_BYTES)
    }
    padding = sha256(Buffer.concat([padding, padding]))
    level = above
  }
  return level.slice()
}

/** One piece's hash is the one that the list gives. */
export function isPiece(bytes: Uint8Array, hashes: Uint8Array, index: number): boolean {
  return Buffer.compare(sha256(bytes), pieceHash(hashes, index)) === 0
}

/** Hashes a blob as it goes by: the whole, and each piece. */
export class PieceHasher {
  readonly #whole = createHash('sha256')
  readonly #hashes: Uint8Array[] = []
  #piece: Hash | undefined
  #sizeBytes = 0

  get sizeBytes(): number {
    return this.#sizeBytes
  }

  update(chunk: Uint8Array): void {
    this.#whole.update(chunk)
    for (let at = 0; at < chunk.byteLength;) {
      const room = PIECE_BYTES - (this.#sizeBytes % PIECE_BYTES)
      const part = chunk.subarray(at, at + room)
      this.#sizeBytes += part.byteLength
      at += part.byteLength
      if (part.byteLength === PIECE_BYTES) {
        this.#hashes.push(sha256(part))
        continue
      }
      this.#piece ??= createHash('sha256')
      this.#piece.update(part)
      if (part.byteLength === room) this.#endPiece()
    }
  }

  finish(): { digest: string; sizeBytes: number; hashes: Uint8Array } {
    this.#endPiece()
    return { digest: this.#whole.digest('hex'), sizeBytes: this.#sizeBytes, hashes: Buffer.concat(this.#hashes) }
  }

  #endPiece(): void {
    if (this.#piece) this.#hashes.push(this.#piece.digest())
    this.#piece = undefined
  }
}

function sha256(bytes: Uint8Array): Uint8Array {
  return hash('sha256', bytes, 'buffer')
}

/** What identifies a list. The root alone does not: anybody can state a true root with a false size. */
export type ListId = { sizeBytes: number; root: Uint8Array }

export function isSameList(one: ListId, other: ListId): boolean {
  return one.sizeBytes === other.sizeBytes && Buffer.compare(one.root, other.root) === 0
}
