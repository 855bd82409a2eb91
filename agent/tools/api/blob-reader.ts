/** The source of a binary reply. */
type Awaitable<T> = T | Promise<T>

/** Locally stored bytes with random access. */
export interface BlobReader {
  readonly sizeBytes: number
  read(offset: number, length: number, signal: AbortSignal): AsyncIterable<Uint8Array>
  /** Optional fast path for large reads that reuse a buffer. */
  readInto?(buffer: Uint8Array, offset: number): Promise<void>
  close?(): Awaitable<void>
}
