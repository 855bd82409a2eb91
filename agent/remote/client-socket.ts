/**
 * A client's TCP socket, as the endpoint's TLS sees it. Until the client has authenticated, only its first records are handed on. Small records have
 * their own limit, because a key update or a one-byte record costs about as much as a full one, and may never yield any data. After that, all clients share a slice
 * of each turn of the event loop.
 */
import { GatedSocket } from '../gated-socket.ts'
import { TimeSlice } from '../slices.ts'

/** Enough for the handshake, the headers and the ends of a body. The worst of them together cost about as much as the handshake. */
const SMALL_RECORDS_MAX = 128
/** From this size on, a record costs what its bytes cost. */
const LARGE_RECORD_BYTES = 4_096
/** Above the largest signed body, which is an app's. */
const BYTES_MAX = 3 * 1024 * 1024
/** A record's type, version and two bytes of length (RFC 8446, section 5.1). */
const HEADER_BYTES = 5
/** Decrypted at once: a full record, or some seven hundred of the smallest. */
const PIECE_BYTES = 16 * 1024

const authenticated = new TimeSlice()

export class ClientSocket extends GatedSocket {
  readonly #released = Promise.withResolvers<void>()
  #smallRecords = 0
  #bytes = 0
  #header: number[] = []
  /** What is still to come of the current record. */
  #restBytes = 0
  #isReleased = false

  /** The client has authenticated. */
  release(): void {
    this.#isReleased = true
    this.#released.resolve()
  }

  protected async *slices(): AsyncGenerator<Buffer, void> {
    for await (const chunk of this.chunks(() => this.#isReleased)) {
      const allowedBytes = this.#isReleased ? 0 : this.#count(chunk)
      if (allowedBytes > 0) yield chunk.subarray(0, allowedBytes)
      if (allowedBytes === chunk.byteLength) continue
      // Not an error: an upload may be ahead of the check of its headers. Strangers are disconnected at their deadline.
      await this.#released.promise
      for (let at = allowedBytes; at < chunk.byteLength; at += PIECE_BYTES) {
        await authenticated.turn()
        yield chunk.subarray(at, at + PIECE_BYTES)
      }
    }
  }

  /** Counts the records in a chunk. Returns how many of its bytes are within the limits. */
  #count(chunk: Buffer): number {
    let at = this.#restBytes
    while (at < chunk.byteLength) {
      if (this.#smallRecords >= SMALL_RECORDS_MAX || this.#bytes >= BYTES_MAX) return at
      if (this.#header.push(chunk.readUInt8(at++)) < HEADER_BYTES) continue
      const length = Buffer.from(this.#header).readUInt16BE(HEADER_BYTES - 2)
      this.#header = []
      if (length < LARGE_RECORD_BYTES) this.#smallRecords++
      this.#bytes += length
      at += length
    }
    this.#restBytes = at - chunk.byteLength
    return chunk.byteLength
  }
}
