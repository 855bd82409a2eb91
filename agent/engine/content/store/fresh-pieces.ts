/**
 * A cache of newly received pieces, shared by all fetches. Leechers request pieces as soon as they arrive, and the blob
 * hash needs those that arrived out of order. Reading them back costs more than sending them, and cached pieces need no
 * second verification. Buffers are recycled, because collecting megabytes of garbage costs more than handling the
 * pieces.
 */
import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'

/** About one second of data on a fast link. */
const BYTES_MAX = 24 * 1024 * 1024

export class FreshPieces {
  readonly #bytesMax: number
  /** By blob and piece, the oldest first. */
  readonly #pieces = new Map<string, Uint8Array>()
  #bytes = 0

  constructor(bytesMax = BYTES_MAX) {
    this.#bytesMax = bytesMax
  }

  /** `blob` identifies the fetch. @returns the buffer of an evicted piece, for reuse. */
  put(blob: string, index: number, bytes: Uint8Array): Uint8Array | undefined {
    const key = keyOf(blob, index)
    this.#remove(key)
    this.#pieces.set(key, bytes)
    this.#bytes += bytes.byteLength
    let free: Uint8Array | undefined
    for (const oldest of this.#pieces.keys()) {
      if (this.#bytes <= this.#bytesMax) break
      const gone = this.#remove(oldest)
      if (gone?.byteLength === PIECE_BYTES) free = gone
    }
    return free
  }

  /** Use the result synchronously: its buffer will be recycled. */
  peek(blob: string, index: number): Uint8Array | undefined {
    return this.#pieces.get(keyOf(blob, index))
  }

  /** Call when the blob's list changes or its fetch ends. */
  drop(blob: string): void {
    const prefix = keyOf(blob, '')
    for (const key of this.#pieces.keys()) if (key.startsWith(prefix)) this.#remove(key)
  }

  #remove(key: string): Uint8Array | undefined {
    const fresh = this.#pieces.get(key)
    if (!fresh) return undefined
    this.#pieces.delete(key)
    this.#bytes -= fresh.byteLength
    return fresh
  }
}

function keyOf(blob: string, index: number | ''): string {
  return `${blob} ${index}`
}
