/** HTTP connections on members' streams, for the API and for restic. */
import type { Duplex } from 'node:stream'
import type { Stream } from '@libp2p/interface'
import { GatedSocket } from '../../base/gated-socket.ts'
import { TimeSlice } from '../../base/slices.ts'
import { CreditStream } from '../../engine/tunnels/credit-stream.ts'
import { TunnelStream } from '../../engine/tunnels/tunnel-stream.ts'

/** What the other end may send ahead on one stream. */
const WINDOW_BYTES = 1024 * 1024
/** Parsed at once: over four hundred of the shortest requests. */
const PIECE_BYTES = 8 * 1024

/** By connected member. */
const slices = new WeakMap<object, TimeSlice>()

/** The HTTP connection that a stream of the protocol carries, at either end. */
export function connectionOn(stream: Stream): CreditStream {
  const tunnel = new TunnelStream(stream)
  tunnel.begin()
  const connection = new CreditStream(tunnel)
  connection.shareWindow(() => WINDOW_BYTES)
  return connection
}

/** Hands a member's input to the HTTP parser in turns, since parsing comes before any check of its grants. All of its connections share them. */
export class PacedSocket extends GatedSocket<Duplex> {
  readonly #slice: TimeSlice
  #bodyBytes = 0

  constructor(socket: Duplex, member: object) {
    super(socket)
    this.#slice = slices.get(member) ?? new TimeSlice()
    slices.set(member, this.#slice)
  }

  /** So many more bytes belong to a body with a Content-Length. They are cheap to parse, and pacing would nearly halve an upload's speed. */
  expectBody(sizeBytes: number): void {
    // The parser may still be working on a piece.
    this.#bodyBytes = sizeBytes - PIECE_BYTES
  }

  /** Starts a request that has waited behind another. */
  later(work: () => void): void {
    this.#slice.later(work)
  }

  protected async *slices(): AsyncGenerator<Buffer, void> {
    for await (const chunk of this.socket.iterator({ destroyOnReturn: false }) as AsyncIterable<Buffer>) {
      for (let at = 0; at < chunk.byteLength;) {
        const isBody = this.#bodyBytes > 0
        // One read can wake many streams, which would all find the slice unspent.
        await (at === 0 && !isBody ? new Promise<void>((resolve) => this.#slice.later(resolve)) : this.#slice.turn())
        if (this.destroyed) return
        const piece = chunk.subarray(at, at + Math.max(PIECE_BYTES, this.#bodyBytes))
        at += piece.byteLength
        this.#bodyBytes -= piece.byteLength
        yield piece
      }
    }
  }
}
