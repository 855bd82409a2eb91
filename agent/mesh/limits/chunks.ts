/**
 * Keeps the cost of buffered data proportional to its length, however a peer splits it. Buffer limits count only bytes, but each chunk also costs an
 * object, slows every operation on its list, and keeps alive the whole message that it is a view of.
 */
import type { Readable } from 'node:stream'
import { LengthPrefixedDecoder } from '@libp2p/utils'

/** Neighbouring chunks below this size are merged. */
const SMALL_BYTES = 4 * 1024
/** Lists this short are left alone, so data that is only passing through is not copied. */
const LOOSE_CHUNKS_MAX = 8

/** A Uint8ArrayList (2.x, 3.x). `bufs` is private. */
export type ChunkList = { bufs: Uint8Array[]; appendAll(this: ChunkList, data: unknown[]): void }

const patched = new WeakSet<ChunkList>()

/** Covers the buffers of all streams and connections, and the decoders of Noise, gossip, identify and the DHT. */
export function mergeInLibp2p(): void {
  mergeInListsLike((new LengthPrefixedDecoder() as unknown as { buffer: ChunkList }).buffer)
}

/** Makes every list of this class merge small chunks. It patches the prototype, because libp2p hides many of its lists in closures. */
export function mergeInListsLike(list: ChunkList): void {
  const prototype = Object.getPrototypeOf(list) as ChunkList
  if (patched.has(prototype)) return
  patched.add(prototype)
  const appendAll = Reflect.get(prototype, 'appendAll')
  prototype.appendAll = function (data) {
    const before = this.bufs.length
    appendAll.call(this, data)
    if (this.bufs.length <= LOOSE_CHUNKS_MAX) return
    for (const chunk of this.bufs.splice(before)) {
      this.bufs.push(chunk)
      mergeTail(this.bufs)
    }
  }
}

/** Call this after each push. A chunk waits until its successor is half as long, so each byte is copied only a few times. */
export function mergeTail(chunks: unknown[]): void {
  while (chunks.length > LOOSE_CHUNKS_MAX) {
    const [previous, last] = [chunks.at(-2), chunks.at(-1)]
    // A Readable's queue also holds nulls, and strings once it has an encoding.
    if (!(previous instanceof Uint8Array && last instanceof Uint8Array)) return
    if (previous.byteLength > 2 * last.byteLength) return
    if (Math.max(previous.byteLength, last.byteLength) >= SMALL_BYTES) return
    // A pooled buffer would keep its whole pool alive.
    const merged = Buffer.allocUnsafeSlow(previous.byteLength + last.byteLength)
    merged.set(previous)
    merged.set(last, previous.byteLength)
    chunks.splice(-2, 2, merged)
  }
}

/** Like `readable.push`, for chunks whose size a peer chooses. */
export function pushMerged(readable: Readable, chunk: Uint8Array): boolean {
  const hasRoom = readable.push(chunk)
  mergeTail((readable as Readable & { readableBuffer: unknown[] }).readableBuffer)
  return hasRoom
}

/** The chunk itself, or a copy if it uses less than half of the memory that it keeps alive. */
export function unpinned(chunk: Uint8Array): Uint8Array {
  return 2 * chunk.byteLength < chunk.buffer.byteLength ? new Uint8Array(chunk) : chunk
}
