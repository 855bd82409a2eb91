/**
 * Makes Uint8ArrayList, in which libp2p buffers all data, merge small chunks. A list keeps an object for every chunk,
 * so a peer that sends single bytes would use a hundred times the memory that the limits count.
 *
 * This patches the prototype for the whole process, because libp2p hides many of its lists in closures.
 */
import { LengthPrefixedDecoder } from '@libp2p/utils'
import { LOOSE_CHUNKS_MAX, mergeTail } from '../../../base/chunks.ts'
import { privateMembers } from '../../../base/private-members.ts'

/** A Uint8ArrayList (2.x, 3.x). `bufs` is private. */
export type ChunkList = { bufs: Uint8Array[]; appendAll(data: unknown[]): void }

const patched = new WeakSet<ChunkList>()

export function checkChunkList(sample: object): void {
  privateMembers<ChunkList>('uint8arraylist', sample, { bufs: 'object', appendAll: 'function' })
}

/** Covers the buffers of all streams and connections, and the decoders of Noise, gossip, identify and the DHT. */
export function mergeInLibp2p(): void {
  const decoder = new LengthPrefixedDecoder()
  const { buffer } = privateMembers<{ buffer: ChunkList }>('@libp2p/utils', decoder, { buffer: 'object' })
  checkChunkList(buffer)
  mergeInListsLike(buffer)
}

/** Makes every list of this list's class merge small chunks. */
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
