/**
 * Flow control for a tunnel over QUIC, whose windows cannot be adjusted: sixteen paused readers would use up the connection's window and stall all of
 * its streams, including those that carry revocations. Here the underlying stream is always read, and the sender waits for credit instead.
 *
 * Wire format: protocols/tunnel/spec.md, "Bytes with credit".
 *
 * The native window is the same for all connections, so a larger one would also let each stranger occupy that much
 * memory.
 */
import { Duplex } from 'node:stream'
import { WireError } from '../../../protocols/error.ts'
import { CreditDecoder, encodeData, encodeGrant, FIRST_CREDIT_BYTES } from '../../../protocols/tunnel/credit.ts'
import { pushMerged, unpinned } from '../../base/chunks.ts'
import { parserBytesOf } from '../../base/parser-bytes.ts'
import { WINDOW_BYTES_MAX } from '../mesh/patches/yamux.ts'
import { resetError, type TunnelStream } from './tunnel-stream.ts'

/** Buffered in each direction before backpressure applies. */
const AHEAD_BYTES = 256 * 1024
/** The share of a window that is worth a grant. */
const GRANT_SHARE = 1 / 4
/** Granted as soon as a tunnel is read, so that a typical response needs no extra round trips. */
const START_WINDOW_BYTES = 1024 * 1024
const NOTHING = new Uint8Array(0)

type Done = (error?: Error | null) => void

export class CreditStream extends Duplex {
  /** Application bytes, excluding the framing. */
  sentBytes = 0
  receivedBytes = 0
  readonly #inner: TunnelStream
  readonly #decoder = new CreditDecoder()
  /** How far `sentBytes` and `receivedBytes` may go. */
  #sentBytesMax = FIRST_CREDIT_BYTES
  #receivedBytesMax = FIRST_CREDIT_BYTES
  #windowBytes = START_WINDOW_BYTES
  #windowShare = () => WINDOW_BYTES_MAX
  /** A write that waits for credit. */
  #unsent: { bytes: Uint8Array; done: Done } | undefined
  #hasSentEnd = false
  /** The next part waits for this one, or a peer that grants single bytes would have each queued by itself. */
  #isSendingPart = false

  /** Takes over a tunnel whose handshake is complete. */
  constructor(inner: TunnelStream) {
    super({ highWaterMark: AHEAD_BYTES })
    this.#inner = inner
    // The stream may fail before anybody uses it.
    this.on('error', () => undefined)
    inner.on('data', (chunk: Buffer) => this.#arrived(chunk))
    inner.on('error', (error) => this.destroy(error))
    inner.on('end', () => this.#isComplete || this.destroy(resetError()))
    if (inner.destroyed) this.destroy(resetError())
  }

  get activeMs(): number {
    return this.#inner.activeMs
  }

  get heldBytes(): number {
    return this.readableLength + this.writableLength + this.#inner.heldBytes + parserBytesOf(this)
  }

  /** Keeps the peer's credit within `share`, which is called once per grant. */
  shareWindow(share: () => number): void {
    this.#windowShare = share
  }

  /** Node calls this after each push, as soon as the reader has room. The window starts small and grows with what has arrived. */
  override _read(): void {
    const leftBytes = this.#receivedBytesMax - this.receivedBytes
    if (this.#decoder.isEnded || leftBytes > this.#windowBytes * (1 - GRANT_SHARE)) return
    const wanted = Math.min(this.#windowShare(), Math.max(START_WINDOW_BYTES, 2 * this.receivedBytes), WINDOW_BYTES_MAX)
    this.#windowBytes = Math.max(Math.floor(wanted), FIRST_CREDIT_BYTES)
    const grantedBytes = this.#windowBytes - leftBytes
    if (grantedBytes <= 0) return
    this.#receivedBytesMax += grantedBytes
    this.#inner.write(encodeGrant(grantedBytes))
  }

  override _write(bytes: Uint8Array, _encoding: string, done: Done): void {
    this.#unsent = { bytes, done }
    this.#send()
  }

  override _writev(chunks: { chunk: Uint8Array }[], done: Done): void {
    this._write(Buffer.concat(chunks.map(({ chunk }) => chunk)), 'buffer', done)
  }

  /** The underlying stream stays open for grants until the peer has ended, too. */
  override _final(done: Done): void {
    this.#hasSentEnd = true
    this.#inner.write(encodeData(NOTHING), done)
    if (this.#isComplete) this.#inner.end()
  }

  override _destroy(error: Error | null, done: Done): void {
    // A reset would discard the last data on its way.
    if (error !== null || !this.#isComplete) this.#inner.destroy(error ?? undefined)
    this.#unsent?.done(error ?? resetError())
    this.#unsent = undefined
    done(error)
  }

  get #isComplete(): boolean {
    return this.#hasSentEnd && this.#decoder.isEnded
  }

  #send(): void {
    if (this.#unsent === undefined || this.#isSendingPart) return
    const { bytes, done } = this.#unsent
    const part = bytes.subarray(0, this.#sentBytesMax - this.sentBytes)
    const isLast = part.byteLength === bytes.byteLength
    this.sentBytes += part.byteLength
    this.#unsent = isLast ? undefined : { bytes: bytes.subarray(part.byteLength), done }
    this.#isSendingPart = !isLast && part.byteLength > 0
    if (part.byteLength > 0) this.#inner.write(encodeData(part), isLast ? done : this.#onPartSent)
    else if (isLast) done()
  }

  readonly #onPartSent = (): void => {
    this.#isSendingPart = false
    this.#send()
  }

  #arrived(chunk: Buffer): void {
    try {
      const wasEnded = this.#decoder.isEnded
      const { data, grantedBytes } = this.#decoder.decode(chunk)
      this.receivedBytes += data.byteLength
      if (this.receivedBytes > this.#receivedBytesMax) throw new WireError('too-large', 'more data than was granted')
      this.#sentBytesMax += grantedBytes
      this.#send()
      if (data.byteLength > 0) pushMerged(this, unpinned(data))
      if (wasEnded || !this.#decoder.isEnded) return
      this.push(null)
      if (this.#isComplete) this.#inner.end()
    } catch (error) {
      this.#inner.destroy(resetError(error))
    }
  }
}
