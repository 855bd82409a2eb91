/**
 * Carries datagrams through a tunnel, one per frame. Datagrams that cannot be sent in time are silently dropped. Wire format:
 * protocols/tunnel/spec.md.
 */

import type { Socket } from 'node:dgram'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { varint } from 'multiformats'
import { encodeFrame } from '../../../protocols/frame.ts'
import { DATAGRAM_BYTES_MAX } from '../../../protocols/tunnel/tunnel.ts'
import { countParserBytes } from '../../base/parser-bytes.ts'
import { UnreadBytes } from '../../base/unread-bytes.ts'
import type { TunnelStream } from './tunnel-stream.ts'

/** The send queue in each direction: about 40 ms on a fast link. Dropping a datagram is better than delaying it further. */
const QUEUE_BYTES_MAX = 512 * 1024
/** What a queued datagram takes besides its bytes. */
export const OVERHEAD_BYTES = 256
/** A varint of a length up to 65,507. */
const PREFIX_BYTES_MAX = 3
/** An empty datagram costs its sender one byte, and us a system call. After this many, a flow queues behind all others. */
const DATAGRAMS_PER_TURN = 128

/** Paused flows resume one per event loop turn, however many there are. */
let lastInQueue: Promise<unknown> = Promise.resolve()

export class Datagrams {
  readonly #stream: TunnelStream
  #listener: ((bytes: Uint8Array) => void) | undefined
  readonly #unread = new UnreadBytes()
  #count = 0
  #overheadBytes = 0

  /** Takes over the stream after its response frame. */
  constructor(stream: TunnelStream) {
    this.#stream = stream
    countParserBytes(stream, () => this.#unread.allocatedBytes + this.#overheadBytes)
    stream.on('data', (chunk: Uint8Array) => this.#arrived(chunk))
    // Datagram flows have no half-close.
    stream.once('end', () => stream.destroy())
  }

  send(bytes: Uint8Array): void {
    const { writableLength, writable } = this.#stream
    const isFull = writableLength > 0 && writableLength + this.#overheadBytes > QUEUE_BYTES_MAX
    if (isFull || bytes.byteLength > DATAGRAM_BYTES_MAX || !writable) return
    this.#overheadBytes += OVERHEAD_BYTES
    this.#stream.write(encodeFrame(bytes), this.#onSent)
  }

  readonly #onSent = (): void => {
    this.#overheadBytes -= OVERHEAD_BYTES
  }

  onDatagram(listener: (bytes: Uint8Array) => void): void {
    this.#listener = listener
  }

  onClose(listener: () => void): void {
    this.#stream.once('close', listener)
    if (this.#stream.closed) listener()
  }

  close(): void {
    if (!this.#stream.destroyed) this.#stream.end(() => this.#stream.destroy())
  }

  #arrived(chunk: Uint8Array): void {
    this.#unread.append(chunk)
    try {
      do {
        const frame = this.#take()
        if (frame === undefined) return
        this.#listener?.(frame)
      } while (++this.#count % DATAGRAMS_PER_TURN !== 0)
      this.#stream.pause()
      if (this.#unread.bytes.byteLength > 0) this.#stream.unshift(this.#unread.take())
      lastInQueue = lastInQueue.then(() => nextTurn()).then(() => this.#stream.resume())
    } catch (error) {
      this.#stream.destroy(error as Error)
    }
  }

  /** The next complete datagram. @throws {RangeError} for an invalid frame */
  #take(): Uint8Array | undefined {
    const last = this.#unread.bytes.subarray(0, PREFIX_BYTES_MAX).findIndex((byte) => byte < 0x80)
    if (last < 0) {
      if (this.#unread.bytes.byteLength < PREFIX_BYTES_MAX) return undefined
      throw new RangeError('a datagram of more than 65,507 bytes')
    }
    const [length] = varint.decode(this.#unread.bytes.subarray(0, last + 1))
    if (length > DATAGRAM_BYTES_MAX) throw new RangeError(`a datagram of ${length} bytes`)
    const end = last + 1 + length
    if (this.#unread.bytes.byteLength < end) return undefined
    return this.#unread.take(end).subarray(last + 1)
  }
}

/** Relays between a connected UDP socket and a tunnel until either closes. */
export function joinDatagrams(
  socket: Socket,
  tunnel: Pick<Datagrams, 'send' | 'onDatagram' | 'onClose' | 'close'>,
): void {
  socket.on('message', (bytes) => tunnel.send(bytes))
  // Sending to a closed port raises an error. Treat it as one more lost datagram.
  socket.on('error', () => undefined)
  tunnel.onDatagram((bytes) => socket.send(bytes, () => undefined))
  socket.once('close', () => tunnel.close())
  tunnel.onClose(() => {
    try {
      socket.close()
    } catch {
      // Closed already, which is what closed the tunnel.
    }
  })
}
