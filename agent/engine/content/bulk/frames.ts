/** Framing for the server side of a bulk connection, like Frames (protocols/frame.ts) for a stream. Both buffers are bounded. */

import type { TLSSocket } from 'node:tls'
import { WireError } from '../../../../protocols/error.ts'
import { encodeFrame, FRAME_BYTES_MAX } from '../../../../protocols/frame.ts'
import { untilAborted } from '../../../base/abort.ts'
import { UnreadBytes } from '../../../base/unread-bytes.ts'

/** Requests are small, and an honest requester has a few dozen in flight. */
const READ_AHEAD_BYTES = 64 * 1024
/** Queued before waiting for a drain: the next piece, while the previous one is sent. */
const WRITE_AHEAD_BYTES = 256 * 1024
const PREFIX_BYTES_MAX = 4

export class BulkFrames {
  readonly #socket: TLSSocket
  readonly #turn: (() => Promise<void> | undefined) | undefined
  readonly #unread = new UnreadBytes()
  readonly #closing = new AbortController()
  #isEnded = false
  #wake: (() => void) | undefined
  #sentBytes = 0

  /** `turn` is awaited before each request is handed on. */
  constructor(socket: TLSSocket, turn?: () => Promise<void> | undefined) {
    this.#turn = turn
    this.#socket = socket
    socket.on('data', (chunk: Buffer) => {
      this.#unread.append(chunk)
      if (this.#unread.bytes.byteLength > READ_AHEAD_BYTES) socket.pause()
      this.#wake?.()
    })
    // The cause does not matter: the requester continues elsewhere.
    socket.on('error', () => undefined)
    socket.once('close', () => this.#closing.abort())
    for (const event of ['end', 'close'] as const)
      socket.on(event, () => {
        this.#isEnded = true
        this.#wake?.()
      })
  }

  /** Fires when nothing more can be sent. */
  get closed(): AbortSignal {
    return this.#closing.signal
  }

  get sentBytes(): number {
    return this.#sentBytes
  }

  /** The next frame's payload; undefined when the other end is done. @throws {WireError} */
  async read(signal: AbortSignal, bytesMax = FRAME_BYTES_MAX): Promise<Uint8Array | undefined> {
    for (;;) {
      const payload = this.#next(bytesMax)
      if (payload !== undefined) {
        await this.turn()
        return payload
      }
      if (this.#isEnded) {
        if (this.#unread.bytes.byteLength === 0) return undefined
        throw new WireError('closed', 'the bulk connection ended in the middle of a request')
      }
      this.#socket.resume()
      await this.#nextEvent(signal)
    }
  }

  /** Waits for the peer's turn during long work on a request. */
  async turn(): Promise<void> {
    await this.#turn?.()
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

  /** Takes a whole frame from what is buffered, if there is one. */
  #next(bytesMax: number): Uint8Array | undefined {
    let length = 0
    for (let at = 0; at < PREFIX_BYTES_MAX; at++) {
      const byte = this.#unread.bytes[at]
      if (byte === undefined) return undefined
      length |= (byte & 0x7f) << (7 * at)
      if (byte >= 0x80) continue
      if (byte === 0 && at > 0) throw new WireError('malformed', 'a frame length that is not minimal')
      if (length > bytesMax) throw new WireError('too-large', `a frame of ${length} bytes; the limit is ${bytesMax}`)
      const end = at + 1 + length
      if (this.#unread.bytes.byteLength < end) return undefined
      return this.#unread.take(end).subarray(at + 1)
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
