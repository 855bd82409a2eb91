/**
 * Bounds what inbound QUIC connections cost. The native code completes a handshake before admission sees it, and keeps about 200 KB for each connection
 * until the garbage collector frees its handle. V8 does not know that size, so it would wait until they had taken gigabytes.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { type Heap, processHeap } from '../../memory.ts'

/** The same rate as for TCP (admission/newcomers.ts). */
const HANDSHAKES_PER_SECOND = 64
/** Connections between collections: about 50 MB. */
const UNCOLLECTED_MAX = 256
/** Input that closed connections may keep between collections. */
export const ABANDONED_BYTES_MAX = 128 * 1024 * 1024

export type NativeServer = { inboundConnection(): Promise<unknown> }

export class QuicIntake {
  readonly #turn: () => Promise<void>
  readonly #heap: Pick<Heap, 'collect'>
  #accepted = 0
  #abandonedBytes = 0
  /** When the handshakes so far will have been paid for. */
  #paidMs = 0

  /** `turn` resolves when the next connection may be set up, and charges for that. */
  constructor(turn: () => Promise<void>, heap: Pick<Heap, 'collect'> = processHeap()) {
    this.#turn = turn
    this.#heap = heap
  }

  /** Delays the next accept after each connection. Accepts that are already waiting serve a burst, one connection per turn. */
  limit(server: NativeServer): void {
    const accept = server.inboundConnection.bind(server)
    server.inboundConnection = async () => {
      const waitMs = this.#paidMs - performance.now()
      if (waitMs > 0) await delay(waitMs, undefined, { ref: false })
      const connection = await accept()
      this.#paidMs = Math.max(this.#paidMs, performance.now()) + 1_000 / HANDSHAKES_PER_SECOND
      await this.#turn()
      if (++this.#accepted % UNCOLLECTED_MAX === 0) this.#heap.collect()
      return connection
    }
  }

  /** Counts input that a closed connection keeps, in streams that were never taken. */
  abandon(sizeBytes: number): void {
    this.#abandonedBytes += sizeBytes
    if (this.#abandonedBytes < ABANDONED_BYTES_MAX) return
    this.#abandonedBytes = 0
    this.#heap.collect()
  }
}
