/** A socket to put below TLS or an HTTP parser, so that a subclass decides when its input is processed. Output passes unchanged. */

import type { Socket } from 'node:net'
import { Duplex } from 'node:stream'
import { setTimeout as sleep } from 'node:timers/promises'
import type { TLSSocket } from 'node:tls'
import { streamBelow } from './node-internals.ts'

/** Below this size, the system call costs more than the bytes. */
const SHORT_READ_BYTES = 1_024
/** A handshake and a request take about five. */
const SHORT_READS_FREE = 8
const REST_MS = { first: 16, max: 250 }

export abstract class GatedSocket<Below extends Duplex = Socket> extends Duplex {
  readonly socket: Below
  readonly #slices: AsyncIterator<Buffer, void>

  /** The socket of this class below a TLS socket, if there is one. */
  static below<One>(this: new (socket: Socket, ...more: never[]) => One, tls: TLSSocket): One | undefined {
    const stream = streamBelow(tls)
    // biome-ignore lint/complexity/noThisInStatic: the subclass is meant
    return stream instanceof this ? stream : undefined
  }

  constructor(socket: Below) {
    super({ allowHalfOpen: false, readableHighWaterMark: 1 })
    this.socket = socket
    this.#slices = this.slices()
    socket.once('close', () => this.destroy())
  }

  /** The socket's input, as it may be processed. Throwing closes the connection. */
  protected abstract slices(): AsyncGenerator<Buffer, void>

  /**
   * The socket's input. Until `isCharged`, nobody pays for a read, so a peer that drips its bytes is read ever more rarely, and the kernel gathers
   * them. The socket must not read ahead.
   */
  protected async *chunks(isCharged: () => boolean): AsyncGenerator<Buffer, void> {
    let excess = -SHORT_READS_FREE
    for await (const chunk of this.socket as AsyncIterable<Buffer>) {
      yield chunk
      if (isCharged() || chunk.byteLength >= SHORT_READ_BYTES || ++excess <= 0) continue
      await sleep(Math.min(REST_MS.first * excess ** 2, REST_MS.max), undefined, { ref: false })
    }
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
}
