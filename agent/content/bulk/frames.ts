/** Framing for the server side of a bulk connection, like Frames (protocols/frame.ts) for a stream. Both buffers are bounded. */

import type { TLSSocket } from 'node:tls'
import { WireError } from '../../../protocols/error.ts'
import { encodeFrame, FRAME_BYTES_MAX } from '../../../protocols/frame.ts'
import { untilAborted } from '../../abort.ts'

/** Requests are small, and an honest requester has a few dozen in flight. */
const READ_AHEAD_BYTES = 64 * 1024
/** Queued before waiting for a drain: the next piece, while the previous one is sent. */
const WRITE_AHEAD_BYTES = 256 * 1024
const PREFIX_BYTES_MAX = 4
const NOTHING = Buffer.alloc(0)

export class BulkFrames {
  readonly #socket: TLSSocket
  readonly #turn: (() => Promise<void> | undefined) | undefined
  /** Unread input, and the free space that follows it in the same allocation. */
  #buffered: Buffer = NOTHING
  #room: Buffer = NOTHING
  #isEnded = false
  #wake: (() => void) | undefined
  #sentBytes = 0

  /** `turn` is awaited before each request is handed on. */
  constructor(socket: TLSSocket, turn?: () => Promise<void> | undefined) {
    this.#turn = turn
    this.#socket = socket
    socket.on('data', (chunk: Buffer) => {
      this.#append(chunk)
      if (this.#buffered.byteLength > READ_AHEAD_BYTES) socket.pause()
      this.#wake?.()
    })
    // The cause does not matter: the requester continues elsewhere.
    socket.on('error', () => undefined)
    for (const event of ['end', 'close'] as const)
      socket.on(event, () => {
        this.#isEnded = true
        this.#wake?.()
      })
  }

  get sentBytes(): number {
    return this.#sentBytes
  }

  /** The next frame's payload; undefined when the other end is done. @throws {WireError} */
  async read(signal: AbortSignal, bytesMax = FRAME_BYTES_MAX): Promise<Uint8Array | undefined> {
    for (;;) {
      const payload = this.#next(bytesMax)
      if (payload !== undefined) {
        await this.#turn?.()
        return payload
      }
      if (this.#isEnded) {
        if (this.#buffered.byteLength === 0) return undefined
        throw new WireError('closed', 'the bulk connection ended in the middle of a request')
      }
      this.#socket.resume()
      await this.#nextEvent(signal)
    }
  }

  async write(payload: Uint8Array, signal: AbortSignal): Promise<void> {
    await this.writeBytes(encodeFrame(payload), signal)
  }

  /** @throws {WireError} `closed` */
  async writeBytes(bytes: Uint8Array, signal: AbortSignal): Promise<void> {
    signal.throwIfAborted()
    if (this.#socket.destroyed) throw new WireError('closed', 'the peer closed the bulk connection')
    this.#sentBytes += bytes.byteLength
    this.#socket.write(bytes)
    while (this.#socket.writableLength > WRITE_AHEAD_BYTES) {
      if (this.#socket.destroyed) throw new WireError('closed', 'the peer closed the bulk connection')
      await this.#nextEvent(signal, 'drain')
    }
  }

  async close(): Promise<void> {
    this.#socket.end()
  }

  abort(): void {
    this.#socket.destroy()
  }

  /** Doubles the allocation when it is full, so that tiny chunks take linear time. Frames that were handed on are never overwritten. */
  #append(chunk: Buffer): void {
    const unreadBytes = this.#buffered.byteLength
    if (chunk.byteLength > this.#room.byteLength) {
      const larger = Buffer.allocUnsafe(2 * (unreadBytes + chunk.byteLength))
      larger.set(this.#buffered)
      this.#room = larger.subarray(unreadBytes)
    }
    const room = this.#room
    room.set(chunk)
    this.#buffered = Buffer.from(room.buffer, room.byteOffset - unreadBytes, unreadBytes + chunk.byteLength)
    this.#room = room.subarray(chunk.byteLength)
  }

  /** Takes a whole frame from what is buffered, if there is one. */
  #next(bytesMax: number): Uint8Array | undefined {
    let length = 0
    for (let at = 0; at < PREFIX_BYTES_MAX; at++) {
      const byte = this.#buffered[at]
      if (byte === undefined) return undefined
      length |= (byte & 0x7f) << (7 * at)
      if (byte >= 0x80) continue
      if (byte === 0 && at > 0) throw new WireError('malformed', 'a frame length that is not minimal')
      if (length > bytesMax) throw new WireError('too-large', `a frame of ${length} bytes; the limit is ${bytesMax}`)
      const end = at + 1 + length
      if (this.#buffered.byteLength < end) return undefined
      const payload = this.#buffered.subarray(at + 1, end)
      this.#buffered = this.#buffered.subarray(end)
      return payload
    }
    throw new WireError('too-large', 'a frame length over four bytes')
  }

  /** Waits for data, the end of the connection or, if requested, a drain. */
  async #nextEvent(signal: AbortSignal, event?: 'drain'): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>()
    if (event) this.#socket.once(event, resolve)
    this.#wake = resolve
    try {
      await untilAborted(promise, signal)
    } finally {
      this.#wake = undefined
      if (event) this.#socket.off(event, resolve)
    }
  }
}
