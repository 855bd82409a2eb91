/** Reads exact amounts from a stream of chunks. */
export class ByteReader {
  readonly #chunks: AsyncIterator<Uint8Array>
  #rest: Uint8Array = new Uint8Array(0)

  constructor(chunks: AsyncIterable<Uint8Array>) {
    this.#chunks = chunks[Symbol.asyncIterator]()
  }

  /** Undefined if the stream ends first. */
  async read(sizeBytes: number): Promise<Buffer | undefined> {
    const bytes = Buffer.allocUnsafe(sizeBytes)
    for (let at = 0; at < sizeBytes;) {
      if (this.#rest.byteLength === 0) {
        const next = await this.#chunks.next()
        if (next.done) return undefined
        this.#rest = next.value
      }
      const part = this.#rest.subarray(0, sizeBytes - at)
      bytes.set(part, at)
      at += part.byteLength
      this.#rest = this.#rest.subarray(part.byteLength)
    }
    return bytes
  }
}
