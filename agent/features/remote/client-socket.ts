/**
 * A client's TCP socket, as the endpoint's TLS sees it. Until the client has authenticated, only its first records are handed on, in the strangers' time. Small records have
 * their own limit, because a key update or a one-byte record costs about as much as a full one, and may never yield any data. After that, all clients share a slice
 * of each turn of the event loop, for their input and their requests.
 */
import type { Socket } from 'node:net'
import { WireError } from '../../../protocols/error.ts'
import { GatedSocket } from '../../base/gated-socket.ts'
import { TimeSlice } from '../../base/slices.ts'

/** Enough for the handshake, the headers and the ends of a body. The worst of them together cost about as much as the handshake. */
const SMALL_RECORDS_MAX = 128
/** From this size on, a record costs what its bytes cost. */
const LARGE_RECORD_BYTES = 4_096
/** Above the largest signed body, which is an app's. */
const BYTES_MAX = 3 * 1024 * 1024
/** For a ClientHello and its retry. OpenSSL takes quadratic time over the key shares: 140 ms for 64 KB. */
const HELLO_BYTES_MAX = 8 * 1024
/** The type of the records that carry a ClientHello. */
const HANDSHAKE_RECORD = 22
/** A record's type, version and two bytes of length (RFC 8446, section 5.1). */
const HEADER_BYTES = 5
/** Decrypted at once: a full record, or some seven hundred of the smallest. */
const PIECE_BYTES = 16 * 1024

const authenticated = new TimeSlice()

export class ClientSocket extends GatedSocket {
  readonly #released = Promise.withResolvers<void>()
  readonly #turn: (signal: AbortSignal) => Promise<void>
  #smallRecords = 0
  #helloBytes = 0
  #bytes = 0
  #header: number[] = []
  /** What is still to come of the current record. */
  #restBytes = 0
  #isReleased = false

  /** `turn` waits until the client's address range may have input processed. */
  constructor(socket: Socket, turn: (signal: AbortSignal) => Promise<void>) {
    super(socket)
    this.#turn = turn
  }

  /** The client has authenticated. */
  release(): void {
    this.#isReleased = true
    this.#released.resolve()
  }

  /** Resolves when a request whose signature is valid may run. */
  requestTurn(): Promise<void> {
    return new Promise((resolve) => authenticated.later(resolve))
  }

  protected async *slices(): AsyncGenerator<Buffer, void> {
    const closed = new AbortController()
    this.once('close', () => closed.abort())
    for await (const chunk of this.chunks(() => this.#isReleased)) {
      const allowedBytes = this.#isReleased ? 0 : this.#count(chunk)
      for (let at = 0; at < allowedBytes; at += PIECE_BYTES) {
        await this.#turn(closed.signal)
        yield chunk.subarray(at, Math.min(at + PIECE_BYTES, allowedBytes))
      }
      if (allowedBytes === chunk.byteLength) continue
      // Not an error: an upload may be ahead of the check of its headers. Strangers are disconnected at their deadline.
      await this.#released.promise
      for (let at = allowedBytes; at < chunk.byteLength; at += PIECE_BYTES) {
        await authenticated.turn()
        yield chunk.subarray(at, at + PIECE_BYTES)
      }
    }
  }

  /** Counts the records in a chunk. Returns how many of its bytes are within the limits. @throws {WireError} `too-large` */
  #count(chunk: Buffer): number {
    let at = this.#restBytes
    while (at < chunk.byteLength) {
      if (this.#smallRecords >= SMALL_RECORDS_MAX || this.#bytes >= BYTES_MAX) return at
      if (this.#header.push(chunk.readUInt8(at++)) < HEADER_BYTES) continue
      const length = Buffer.from(this.#header).readUInt16BE(HEADER_BYTES - 2)
      if (this.#header[0] === HANDSHAKE_RECORD) this.#helloBytes += length
      if (this.#helloBytes > HELLO_BYTES_MAX) throw new WireError('too-large', 'a TLS handshake that is too long')
      this.#header = []
      if (length < LARGE_RECORD_BYTES) this.#smallRecords++
      this.#bytes += length
      at += length
    }
    this.#restBytes = at - chunk.byteLength
    return chunk.byteLength
  }
}
