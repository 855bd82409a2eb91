/** Input that waits for the rest of its message. Appending takes linear time and memory, however the sender splits it. */

const NOTHING = Buffer.alloc(0)

export class UnreadBytes {
  #bytes: Buffer = NOTHING
  /** The free space that follows them in the same allocation. */
  #room: Buffer = NOTHING

  /** Never overwritten, so parts of it may be handed on. */
  get bytes(): Buffer {
    return this.#bytes
  }

  get allocatedBytes(): number {
    return this.#bytes.buffer.byteLength
  }

  /** The chunk must not be changed afterwards. */
  append(chunk: Uint8Array): void {
    const { length } = this.#bytes
    if (length === 0) {
      this.#bytes = Buffer.from(chunk.buffer, chunk.byteOffset, chunk.byteLength)
      return
    }
    if (chunk.byteLength === 0) return
    if (chunk.byteLength > this.#room.byteLength) {
      const larger = Buffer.allocUnsafe(2 * length + chunk.byteLength)
      larger.set(this.#bytes)
      this.#room = larger.subarray(length)
    }
    const room = this.#room
    room.set(chunk)
    this.#bytes = Buffer.from(room.buffer, room.byteOffset - length, length + chunk.byteLength)
    this.#room = room.subarray(chunk.byteLength)
  }

  /** Removes and returns up to `count` bytes from the start. */
  take(count = this.#bytes.length): Buffer {
    const taken = this.#bytes.subarray(0, count)
    this.#bytes = this.#bytes.subarray(count)
    if (this.#bytes.length === 0) this.#bytes = this.#room = NOTHING
    return taken
  }
}
