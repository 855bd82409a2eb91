/**
 * A stranger's TCP socket, as TLS sees it: input is handed on in small slices, each in a turn of the strangers' time. This has to happen below TLS, where
 * tiny records and key updates cost far more than their size suggests and may never yield any data.
 */

import type { Socket } from 'node:net'
import { Duplex } from 'node:stream'
import type { TLSSocket } from 'node:tls'
import { WireError } from '../../../protocols/error.ts'

/** Decrypted in one turn: under two hundred records. */
const SLICE_BYTES = 4 * 1024
/** Accepted before the peer is known, on the handshake's fee. A ClientHello takes a tenth of it. */
const HELLO_BYTES_MAX = 4 * 1024
/** Charged for each read from the socket, however small. */
const READ_MS = 0.05

export class MeteredSocket extends Duplex {
  readonly socket: Socket
  /** Waits for the peer's turn. Set once the handshake has named the peer. */
  turn: ((costMs: number) => Promise<void> | undefined) | undefined
  readonly #slices: AsyncIterator<Buffer, void>

  /** The metered socket below a TLS socket, if there is one. */
  static below(tls: TLSSocket): MeteredSocket | undefined {
    const stream = (tls as unknown as Wrapping)._handle?._parentWrap?.stream
    return stream instanceof MeteredSocket ? stream : undefined
  }

  /** `socket` must not read ahead, since that would not be charged. */
  constructor(socket: Socket) {
    super({ allowHalfOpen: false, readableHighWaterMark: 1 })
    this.socket = socket
    this.#slices = this.#slice()
    socket.once('close', () => this.destroy())
  }

  override _read(): void {
    this.#slices.next().then(
      ({ value }) => this.push(value ?? null),
      () => this.destroy(),
    )
  }

  override _write(chunk: Buffer, _encoding: string, done: (error?: Error | null) => void): void {
    this.socket.write(chunk, done)
  }

  override _writev(chunks: { chunk: Buffer }[], done: (error?: Error | null) => void): void {
    this.socket.cork()
    for (const [at, { chunk }] of chunks.entries())
      this.socket.write(chunk, at === chunks.length - 1 ? done : undefined)
    this.socket.uncork()
  }

  override _final(done: () => void): void {
    this.socket.end(done)
  }

  override _destroy(error: Error | null, done: (error: Error | null) => void): void {
    this.socket.destroy()
    done(error)
  }

  async *#slice(): AsyncGenerator<Buffer, void> {
    let helloBytes = 0
    for await (const chunk of this.socket as AsyncIterable<Buffer>) {
      for (let at = 0; at < chunk.byteLength; at += SLICE_BYTES) {
        const slice = chunk.subarray(at, at + SLICE_BYTES)
        if (this.turn === undefined) helloBytes += slice.byteLength
        else await this.turn(READ_MS)
        if (helloBytes > HELLO_BYTES_MAX) throw new WireError('too-large', 'a TLS handshake that is too long')
        yield slice
      }
    }
  }
}

/** Private in Node, but present since 10. */
type Wrapping = { _handle?: { _parentWrap?: { stream?: unknown } } | null }
