/** Pending piece writes and their buffer pool. Applies backpressure to a source when the disk is slower. */
import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import type { PartialBlob } from './partial-blob.ts'

/** Pending writes per source before reading pauses. */
const BUFFERS = 8

export class PieceWrites {
  readonly #partial: PartialBlob
  readonly #onWritten: (index: number, bytes: number) => void
  readonly #free: Uint8Array[] = []
  readonly #running = new Set<Promise<void>>()
  #failure: { error: unknown } | undefined

  constructor(partial: PartialBlob, onWritten: (index: number, bytes: number) => void) {
    this.#partial = partial
    this.#onWritten = onWritten
  }

  /** Waits for a free buffer. */
  async buffer(length: number): Promise<Uint8Array> {
    while (this.#running.size >= BUFFERS) await Promise.race(this.#running)
    this.throwIfFailed()
    const buffer = length === PIECE_BYTES ? this.#free.pop() : undefined
    return buffer ?? Buffer.allocUnsafeSlow(length)
  }

  begin(index: number, piece: Uint8Array): void {
    const writing = this.#write(index, piece).finally(() => this.#running.delete(writing))
    this.#running.add(writing)
  }

  async settle(): Promise<void> {
    await Promise.all(this.#running)
  }

  /** Fails this writer because a write failed elsewhere. */
  fail(error: unknown): void {
    this.#failure ??= { error }
  }

  throwIfFailed(): void {
    if (this.#failure) throw this.#failure.error
  }

  async #write(index: number, piece: Uint8Array): Promise<void> {
    try {
      const free = await this.#partial.write(index, piece)
      this.#onWritten(index, piece.byteLength)
      if (free?.byteLength === PIECE_BYTES) this.#free.push(free)
    } catch (error) {
      this.#failure ??= { error }
    }
  }
}
