/** Applies chunks.ts to the lists in which libp2p buffers data. */
import { LengthPrefixedDecoder } from '@libp2p/utils'
import { LOOSE_CHUNKS_MAX, mergeTail } from '../../../base/chunks.ts'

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
