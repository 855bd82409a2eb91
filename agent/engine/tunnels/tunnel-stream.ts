/**
 * Wraps a libp2p stream as a Node Duplex. It carries a few handshake frames and then the application's bytes, preserving backpressure, half-closes
 * and resets in both directions.
 *
 * The library has two pitfalls. Paused data may still be buffered when it reports that the peer closed, so only its `end` event ends reading. And
 * `end` also fires when the connection is lost without the peer closing the stream, which must surface as a reset.
 */

import { Duplex } from 'node:stream'
import type { Stream, StreamMessageEvent } from '@libp2p/interface'
import { varint } from 'multiformats'
import { onDrained } from '../../../protocols/drained.ts'
import { WireError } from '../../../protocols/error.ts'
import { encodeFrame, PAUSED_BYTES_MAX } from '../../../protocols/frame.ts'
import { untilAborted } from '../../base/abort.ts'
import { pushMerged } from '../../base/chunks.ts'
import { parserBytesOf } from '../../base/parser-bytes.ts'
import { UnreadBytes } from '../../base/unread-bytes.ts'
import { countBuffer, leaveToFlows } from '../mesh/limits/buffer-totals.ts'
import { limitWindow, WINDOW_BYTES_MAX, WINDOW_BYTES_MIN } from '../mesh/patches/yamux.ts'
import { QuicStream } from '../mesh/transports/quic-stream.ts'

/** Buffered for the reader before backpressure reaches the peer. */
const READ_AHEAD_BYTES = 256 * 1024
/** Buffered for the underlying stream before backpressure reaches the writer. */
const WRITE_AHEAD_BYTES = 256 * 1024
/** Enough for the varint of any length below 2^14. No handshake frame is longer. */
const PREFIX_BYTES_MAX = 2
/**
 * With the 12-byte yamux header, this exactly fills a Noise message of 65,519 bytes. Sockets read 65,536 bytes at a time, and sending the remaining
 * 29 separately would cost almost as much as a full message, so they wait for the next write or the end of the event loop turn.
 */
export const MESSAGE_BYTES = 65_507

const NOTHING = new Uint8Array(0)

/** A partly filled message. */
type Rest = { buffer: Uint8Array; usedBytes: number }
type Head = { unread: UnreadBytes; wake: () => void }

export class TunnelStream extends Duplex {
  /** Application bytes, excluding the handshake. */
  sentBytes = 0
  receivedBytes = 0
  /** Time of the last traffic in either direction, from performance.now(). */
  activeMs = performance.now()
  readonly #stream: Stream
  #windowShare = () => WINDOW_BYTES_MAX
  #windowBytesMax = 2 * WINDOW_BYTES_MIN
  /** The value of `receivedBytes` when the share was last read. */
  #sharedAtBytes = 0
  /** Set during the handshake. */
  #head: Head | undefined = { unread: new UnreadBytes(), wake: () => undefined }
  #isPaused = false
  /** True while `resume` delivers buffered data. */
  #isResuming = false
  #isFull = false
  /** The peer has half-closed, though data may still be buffered. */
  #isPeerDone = false
  /** This side has begun to half-close. */
  #isEnding = false
  #failure: Error | undefined
  #rest: Rest | undefined
  #flushing: NodeJS.Immediate | undefined

  constructor(stream: Stream) {
    super({ readableHighWaterMark: READ_AHEAD_BYTES, writableHighWaterMark: WRITE_AHEAD_BYTES })
    this.#stream = stream
    stream.maxReadBufferLength = PAUSED_BYTES_MAX
    countBuffer(stream, () => this.#head?.unread.bytes.byteLength ?? 0)
    // Without a listener an error of a stream that nobody uses yet would end the process.
    this.on('error', () => undefined)
    this.#isPeerDone = stream.status === 'open' && stream.remoteWriteStatus === 'closed'
    stream.addEventListener('message', ({ data }) => this.#arrived(data))
    stream.addEventListener('remoteCloseWrite', () => {
      this.#isPeerDone = true
    })
    stream.addEventListener('end', () => this.#ended())
    stream.addEventListener('close', ({ error }) => this.#closed(error))
    if (stream.status !== 'open') this.#closed(undefined)
    else if (stream.readableEnded) this.#ended()
  }

  /** Whether both sides can still write. */
  get isOpen(): boolean {
    const { status, remoteWriteStatus } = this.#stream
    return !this.destroyed && this.#failure === undefined && status === 'open' && remoteWriteStatus !== 'closed'
  }

  /** Whether pausing this stream could stall the others on its connection: see credit-stream.ts. */
  get needsCredit(): boolean {
    return this.#stream instanceof QuicStream
  }

  /** Application bytes buffered in either direction. */
  get heldBytes(): number {
    return (
      this.readableLength +
      this.writableLength +
      this.#stream.readBufferLength +
      this.#stream.writeBufferLength +
      parserBytesOf(this)
    )
  }

  /** Keeps the receive window within `share`, which is called once per WINDOW_BYTES_MIN received. */
  shareWindow(share: () => number): void {
    this.#windowShare = share
  }

  /** Reads the payload of the next handshake frame. @throws {WireError} `closed`, `too-large`, `malformed` */
  async readFrame(bytesMax: number, signal: AbortSignal): Promise<Uint8Array> {
    const head = this.#head
    if (head === undefined) throw new Error('cannot read a frame after the handshake')
    for (;;) {
      signal.throwIfAborted()
      const frame = takeFrame(head, bytesMax)
      if (frame !== undefined) return frame
      if (this.#failure !== undefined) throw new WireError('closed', 'the stream was reset', { cause: this.#failure })
      if (this.#stream.readableEnded) throw new WireError('closed', 'the stream ended before its first bytes')
      const { promise, resolve } = Promise.withResolvers<void>()
      head.wake = resolve
      await untilAborted(promise, signal)
    }
  }

  /** Writes a handshake frame. These are small, so backpressure is ignored. */
  writeFrame(payload: Uint8Array): void {
    if (this.#stream.status === 'open' && this.#stream.writeStatus === 'writable')
      this.#stream.send(encodeFrame(payload))
  }

  /** Ends the handshake: all further bytes belong to the application. */
  begin(): void {
    const rest = this.#head?.unread.bytes ?? new Uint8Array(0)
    this.#head = undefined
    leaveToFlows(this.#stream)
    if (rest.byteLength > 0) this.#take(rest)
    if (this.#failure !== undefined) this.destroy(this.#failure)
    else if (this.#stream.readableEnded) this.#ended()
  }

  override _read(): void {
    if (!this.#isPaused || this.#isResuming) return
    // A pause from inside resume() would be undone by its second half, which opens the window.
    this.#isResuming = true
    this.#isFull = false
    try {
      this.#stream.resume()
      this.#isPaused = this.#isFull
      if (this.#isPaused) this.#stream.pause()
    } catch {
      // The stream is closing, and its events have already delivered the remaining data.
    }
    this.#isResuming = false
  }

  override _write(chunk: Uint8Array, _encoding: string, done: (error?: Error | null) => void): void {
    this.#send(this.#packed([chunk]), done)
  }

  override _writev(chunks: { chunk: Uint8Array }[], done: (error?: Error | null) => void): void {
    this.#send(this.#packed(chunks.map(({ chunk }) => chunk)), done)
  }

  /** Half-closes: the peer reads the remaining data, then EOF. */
  override _final(done: (error?: Error | null) => void): void {
    this.#isEnding = true
    this.#flush()
    void this.#end(done)
  }

  override _destroy(error: Error | null, done: (error?: Error | null) => void): void {
    clearImmediate(this.#flushing)
    this.#rest = undefined
    this.#stream.abort(error ?? new Error('the tunnel was closed'))
    done(error)
  }

  async #end(done: (error?: Error | null) => void): Promise<void> {
    let failure: Error | undefined
    try {
      await this.#stream.close()
    } catch (cause) {
      // The library may reject with the close event instead of an Error.
      failure = this.#failure ?? resetError(cause)
    }
    done(failure)
  }

  /** Packs chunks into the messages to send now, filling each as far as possible. */
  #packed(chunks: readonly Uint8Array[]): Uint8Array[] {
    clearImmediate(this.#flushing)
    const messages: Uint8Array[] = []
    let rest = this.#rest
    this.#rest = undefined
    for (const chunk of chunks) {
      for (let at = 0; at < chunk.byteLength;) {
        const isWhole = rest === undefined && chunk.byteLength - at >= MESSAGE_BYTES
        const length = Math.min(chunk.byteLength - at, MESSAGE_BYTES - (rest?.usedBytes ?? 0))
        const part = chunk.subarray(at, at + length)
        at += length
        if (isWhole) messages.push(part)
        else rest = joined(rest, part)
        if (rest?.usedBytes !== MESSAGE_BYTES) continue
        messages.push(rest.buffer)
        rest = undefined
      }
    }
    if (rest !== undefined && messages.length > 0) {
      // Copy, because the writer may reuse its buffer.
      this.#rest = joined(rest, NOTHING)
      this.#flushing = setImmediate(() => this.#flush())
    } else if (rest !== undefined) messages.push(rest.buffer.subarray(0, rest.usedBytes))
    return messages
  }

  /** Sends the partly filled message. */
  #flush(): void {
    clearImmediate(this.#flushing)
    const rest = this.#rest
    this.#rest = undefined
    if (rest !== undefined) this.#send([rest.buffer.subarray(0, rest.usedBytes)], () => undefined)
  }

  #send(messages: readonly Uint8Array[], done: (error?: Error | null) => void): void {
    this.activeMs = performance.now()
    let isRoom = true
    try {
      for (const message of messages) {
        this.sentBytes += message.byteLength
        isRoom = this.#stream.send(message)
      }
    } catch (error) {
      done(this.#failure ?? resetError(error))
      return
    }
    if (isRoom) {
      done()
      return
    }
    const settle = (error?: Error) => {
      stopWaiting()
      this.#stream.removeEventListener('close', onClose)
      done(error)
    }
    const onClose = () => settle(this.#failure ?? resetError())
    const stopWaiting = onDrained(this.#stream, () => settle())
    this.#stream.addEventListener('close', onClose, { once: true })
  }

  #arrived(data: StreamMessageEvent['data']): void {
    const head = this.#head
    if (head === undefined) {
      if (data instanceof Uint8Array) this.#take(data)
      else for (const chunk of data) this.#take(chunk)
      return
    }
    head.unread.append(data.subarray())
    if (head.unread.bytes.byteLength > READ_AHEAD_BYTES) this.#pause()
    head.wake()
  }

  #take(chunk: Uint8Array): void {
    this.receivedBytes += chunk.byteLength
    this.activeMs = performance.now()
    if (this.receivedBytes - this.#sharedAtBytes >= WINDOW_BYTES_MIN) {
      this.#sharedAtBytes = this.receivedBytes
      this.#windowBytesMax = this.#windowShare()
    }
    limitWindow(this.#stream, this.#windowBytesMax, chunk.byteLength)
    // Wrap without copying, as Readable itself would do with a Uint8Array.
    if (!pushMerged(this, Buffer.from(chunk.buffer, chunk.byteOffset, chunk.byteLength))) this.#pause()
  }

  #pause(): void {
    if (this.#isResuming) this.#isFull = true
    if (this.#isPaused) return
    this.#isPaused = true
    try {
      this.#stream.pause()
    } catch {
      // The stream is closing, so there is nothing to pause.
    }
  }

  /** Also called when the stream is reset, and when its connection closes gracefully. */
  #ended(): void {
    if (this.#head !== undefined) {
      this.#head.wake()
      return
    }
    if (this.#stream.status === 'aborted' || this.#stream.status === 'reset') return
    if (this.#isPeerDone) this.push(null)
    else this.#fail(resetError())
  }

  #closed(error: Error | undefined): void {
    const { status } = this.#stream
    const isReset = error !== undefined || status === 'aborted' || status === 'reset'
    if (isReset || !this.#isPeerDone || !this.#isEnding) this.#fail(resetError(error))
    this.#head?.wake()
  }

  #fail(error: Error): void {
    this.#failure ??= error
    if (this.#head === undefined) this.destroy(this.#failure)
  }
}

/** Mimics a socket's reset error. */
export function resetError(cause?: unknown): Error {
  return Object.assign(new Error('the connection was reset', { cause }), { code: 'ECONNRESET' })
}

/** Appends to a partly filled message. A lone part is not copied. */
function joined(rest: Rest | undefined, part: Uint8Array): Rest {
  if (rest === undefined) return { buffer: part, usedBytes: part.byteLength }
  const isOwn = rest.buffer.byteLength === MESSAGE_BYTES
  const buffer = isOwn ? rest.buffer : Buffer.allocUnsafeSlow(MESSAGE_BYTES)
  if (!isOwn) buffer.set(rest.buffer.subarray(0, rest.usedBytes))
  buffer.set(part, rest.usedBytes)
  return { buffer, usedBytes: rest.usedBytes + part.byteLength }
}

/** Removes and returns the first frame. Undefined while it is incomplete. */
function takeFrame(head: Head, bytesMax: number): Uint8Array | undefined {
  const prefix = head.unread.bytes.subarray(0, PREFIX_BYTES_MAX)
  const last = prefix.findIndex((byte) => byte < 0x80)
  if (last < 0 && prefix.byteLength < PREFIX_BYTES_MAX) return undefined
  if (last < 0) throw new WireError('too-large', `a frame over ${bytesMax} bytes`)
  if (last > 0 && prefix[last] === 0) throw new WireError('malformed', 'a frame length that is not minimal')
  const [length] = varint.decode(prefix.subarray(0, last + 1))
  if (length > bytesMax) throw new WireError('too-large', `a frame of ${length} bytes; the limit is ${bytesMax}`)
  const end = last + 1 + length
  if (head.unread.bytes.byteLength < end) return undefined
  return head.unread.take(end).subarray(last + 1)
}
