/**
 * Computes a blob's digest incrementally while pieces arrive in any order. In-order pieces are hashed from memory; the
 * rest are read back from the file. A worker does this when available, so that bytes received in workers never reach
 * the main thread.
 */
import { createHash } from 'node:crypto'
import { setImmediate } from 'node:timers/promises'
import { PIECE_BYTES, pieceCount, rangeBytes } from '../../../../protocols/pieces/tree.ts'
import { untilAborted } from '../../../base/abort.ts'
import type { PieceList } from '../content.ts'

/** Pieces per read, into a reused buffer. */
const READ_BACK_PIECES = 4
/** Cached pieces hashed before yielding to the event loop: about 2 ms. */
const HASHED_MAX = 16
/** Pieces per worker task: 4 MiB, which blocks its bulk connections for about 5 ms. */
const ORDERED_PIECES_MAX = 16

/** The partial file. */
export type HashedFile = {
  /** The current list, which may be replaced. */
  shape(): PieceList
  has(index: number): boolean
  /** A piece that is still in memory. */
  peek(index: number): Uint8Array | undefined
  fill(bytes: Uint8Array, offset: number): Promise<void>
  /** The file does not have the piece after all. */
  lose(index: number): void
}

/** Hashes one file in a thread, from its beginning to its end. */
export type Hasher = {
  /** Hashes the next range of the file. @returns whether that succeeded. */
  update(offset: number, length: number): Promise<boolean>
  /** The final digest; undefined if the thread has ended. */
  digest(): Promise<string | undefined>
  end(): void
}

export class WholeHash {
  readonly #file: HashedFile
  #hash = createHash('sha256')
  #makeHasher: (() => Hasher | undefined) | undefined
  #hasher: Hasher | undefined
  /** Number of pieces hashed so far. */
  #count = 0
  /** Changes on every restart. */
  #epoch = 0
  #running: Promise<void> | undefined
  #back: Uint8Array | undefined

  constructor(file: HashedFile) {
    this.#file = file
  }

  /** Resolves when nothing is being read for it. */
  get settled(): Promise<void> {
    return this.#running ?? Promise.resolve()
  }

  /** Delegates to a worker for as long as one is available. */
  useThread(make: () => Hasher | undefined): void {
    if (this.#makeHasher !== undefined) return
    this.#makeHasher = make
    this.restart()
    this.catchUp()
  }

  /** Hashes a piece from memory if it is next in order. @returns whether it was. */
  take(index: number, bytes: Uint8Array): boolean {
    if (index !== this.#count || this.#running !== undefined || this.#makeHasher !== undefined) return false
    this.#hash.update(bytes)
    this.#count++
    return true
  }

  /** Starts hashing stored pieces that are next in order. */
  catchUp(): void {
    if (this.#running !== undefined || !this.#file.has(this.#count)) return
    this.#running = this.#catchUp().finally(() => {
      this.#running = undefined
    })
  }

  restart(): void {
    this.end()
    this.#hash = createHash('sha256')
    this.#count = 0
  }

  /** The digest, once all pieces are present; undefined if one is unreadable, which is then marked as missing. */
  async digest(signal: AbortSignal): Promise<string | undefined> {
    for (;;) {
      // A second loop beside that of `catchUp` would hash pieces twice or skip them.
      for (this.catchUp(); this.#running !== undefined; this.catchUp()) await untilAborted(this.#running, signal)
      if (this.#count < pieceCount(this.#file.shape().sizeBytes)) return undefined
      const hasher = this.#thread()
      const digest = hasher === undefined ? this.#hash.digest('hex') : await hasher.digest()
      if (digest === undefined) this.#leaveThread()
      this.restart()
      if (digest !== undefined) return digest
    }
  }

  end(): void {
    this.#epoch++
    this.#hasher?.end()
    this.#hasher = undefined
  }

  async #catchUp(): Promise<void> {
    const epoch = this.#epoch
    let taken = 0
    while (this.#epoch === epoch && this.#file.has(this.#count)) {
      const before = this.#count
      if (!(await this.#next())) return
      taken += this.#count - before
      if (taken < HASHED_MAX) continue
      taken = 0
      await setImmediate()
    }
  }

  /** Hashes the next pieces. @returns whether they could be read. */
  async #next(): Promise<boolean> {
    const hasher = this.#thread()
    if (hasher !== undefined) return await this.#order(hasher)
    const [epoch, index] = [this.#epoch, this.#count]
    const bytes = this.#file.peek(index) ?? (await this.#readBack(index))
    if (this.#epoch !== epoch) return false
    if (bytes === undefined) {
      this.#file.lose(index)
      return false
    }
    this.#hash.update(bytes)
    this.#count += Math.ceil(bytes.byteLength / PIECE_BYTES)
    return true
  }

  async #order(hasher: Hasher): Promise<boolean> {
    const [epoch, from] = [this.#epoch, this.#count]
    const count = this.#ready(from, ORDERED_PIECES_MAX)
    const isDone = await hasher.update(from * PIECE_BYTES, rangeBytes(this.#file.shape().sizeBytes, from, count))
    if (this.#epoch !== epoch) return false
    // If the worker failed to read, retry on this thread to find the bad piece.
    if (isDone) this.#count += count
    else this.#leaveThread()
    return true
  }

  #thread(): Hasher | undefined {
    this.#hasher ??= this.#makeHasher?.()
    if (this.#hasher === undefined) this.#makeHasher = undefined
    return this.#hasher
  }

  #leaveThread(): void {
    this.#makeHasher = undefined
    this.restart()
  }

  /** Reads the piece and any that follow it, valid until the next call. Undefined if the piece is unreadable. */
  async #readBack(index: number): Promise<Uint8Array | undefined> {
    this.#back ??= Buffer.allocUnsafeSlow(READ_BACK_PIECES * PIECE_BYTES)
    for (const count of new Set([this.#ready(index, READ_BACK_PIECES), 1])) {
      const bytes = this.#back.subarray(0, rangeBytes(this.#file.shape().sizeBytes, index, count))
      try {
        await this.#file.fill(bytes, index * PIECE_BYTES)
        return bytes
      } catch {
        // The unreadable piece may be a later one in the batch.
      }
    }
    return undefined
  }

  /** Counts the consecutive pieces present, starting at `from`. */
  #ready(from: number, countMax: number): number {
    let count = 1
    while (count < countMax && this.#file.has(from + count)) count++
    return count
  }
}
