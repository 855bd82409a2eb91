/**
 * A libp2p stream over a native QUIC stream. Tunnels and transfers need three things that the package's own stream lacks: back-pressure (it keeps
 * reading and resets at 4 MiB), resets (it reports a clean end), and large reads (64 KiB instead of 4 KiB is five times as fast).
 */
import type { MultiaddrConnection } from '@libp2p/interface'
import { AbstractStream } from '@libp2p/utils'
import { countBuffer } from '../limits/buffer-totals.ts'

/** At 50 ms that is 80 MB/s for one stream. */
export const STREAM_WINDOW_BYTES = 4 * 1024 * 1024
/** For quiet streams, since each pending read holds this much native memory. */
const READ_SMALL_BYTES = 4 * 1024
/** While reads come back full. */
const READ_LARGE_BYTES = 64 * 1024
/** Read-ahead while the consumer is paused or absent. Beyond this, QUIC's flow control stops the sender. */
const HELD_BYTES_MAX = 256 * 1024

/** A native stream in QUIC's thread. */
export type NativeStream = {
  id: string
  /** Undefined at the end of the stream. */
  read(bytesMax: number): Promise<Uint8Array | undefined>
  /** Takes over the buffer. */
  write(data: Uint8Array): Promise<void>
  finishWrite(): Promise<void>
  /** Gives up both directions. */
  reset(): void
  /** Lets the thread forget the stream once the pending calls have ended. */
  release(): void
}

export type QuicStreamInit = {
  native: NativeStream
  direction: 'inbound' | 'outbound'
  log: MultiaddrConnection['log']
  /** Called when bytes have come. The next read waits for the promise, if there is one. */
  heard: (sizeBytes: number) => Promise<void> | undefined
  /** Those bytes themselves wait for this promise, if there is one. */
  beforeDelivery: () => Promise<void> | undefined
  /** Called once the native code holds no more input for the stream. After a reset, that waits for the pending read, which the peer can withhold. */
  emptied: () => void
  /** Called with the size of a write, and with its negative once the native code is done. A reset waits for that, which the peer can withhold too. */
  writing: (sizeBytes: number) => void
}

export class QuicStream extends AbstractStream {
  readonly #native: NativeStream
  readonly #heard: QuicStreamInit['heard']
  readonly #beforeDelivery: QuicStreamInit['beforeDelivery']
  readonly #writing: QuicStreamInit['writing']
  #hasRoom: (() => void) | undefined

  constructor({ native, direction, log, heard, beforeDelivery, emptied, writing }: QuicStreamInit) {
    super({ id: native.id, direction, log: log.newScope(`stream:${native.id}`) })
    this.#native = native
    this.#heard = heard
    this.#beforeDelivery = beforeDelivery
    this.#writing = writing
    const closed = () => {
      this.#hasRoom?.()
      native.release()
    }
    this.addEventListener('close', closed, { once: true })
    countBuffer(this, () => this.assumedBytes)
    void this.#read().then(emptied)
  }

  /** The native code does not tell how much it holds, so assume the worst of a stream whose reader lags. */
  get assumedBytes(): number {
    return this.readBufferLength >= HELD_BYTES_MAX / 2 ? STREAM_WINDOW_BYTES : 0
  }

  override sendData(data: Parameters<AbstractStream['sendData']>[0]): { sentBytes: number; canSendMore: boolean } {
    const { byteLength } = data
    const copy = Buffer.allocUnsafeSlow(byteLength)
    copy.set(data.subarray())
    this.#writing(byteLength)
    const written = this.#native.write(copy).finally(() => this.#writing(-byteLength))
    written.then(
      () => this.safeDispatchEvent('drain'),
      (error: Error) => this.#failed(error),
    )
    // One write at a time: the native code does not keep their order.
    return { sentBytes: byteLength, canSendMore: false }
  }

  override sendReset(): void {
    this.#native.reset()
  }

  override async sendCloseWrite(): Promise<void> {
    await this.#native.finishWrite()
  }

  override async sendCloseRead(): Promise<void> {
    // The end still has to be read, or the stream would never be over.
  }

  override sendPause(): void {
    // What is read ahead is bounded by #read.
  }

  override sendResume(): void {
    if (this.readBuffer.byteLength < HELD_BYTES_MAX) this.#hasRoom?.()
  }

  protected override dispatchReadBuffer(): void {
    super.dispatchReadBuffer()
    if (this.readBuffer.byteLength < HELD_BYTES_MAX) this.#hasRoom?.()
  }

  async #read(): Promise<void> {
    let wanted = READ_SMALL_BYTES
    try {
      for (;;) {
        if (this.readBuffer.byteLength >= HELD_BYTES_MAX) await this.#room()
        if (this.#isOver) return
        const chunk = await this.#native.read(wanted)
        if (this.#isOver) return
        if (chunk === undefined) break
        if (chunk.byteLength === wanted) wanted = READ_LARGE_BYTES
        else if (chunk.byteLength < READ_SMALL_BYTES) wanted = READ_SMALL_BYTES
        const turn = this.#heard(chunk.byteLength)
        const delivery = this.#beforeDelivery()
        if (delivery !== undefined) await delivery
        this.onData(chunk)
        if (turn !== undefined) await turn
      }
      this.onRemoteCloseWrite()
    } catch (error) {
      this.#failed(error as Error)
    }
  }

  get #isOver(): boolean {
    return this.status !== 'open' && this.status !== 'closing'
  }

  #room(): Promise<void> {
    return new Promise((resolve) => {
      this.#hasRoom = () => {
        this.#hasRoom = undefined
        resolve()
      }
    })
  }

  /** The native code distinguishes errors only by their text. */
  #failed(error: Error): void {
    if (this.#isOver) return
    if (/(reset|stopped) by peer/.test(error.message)) {
      this.#native.reset()
      this.onRemoteReset()
    } else this.abort(error)
  }
}
