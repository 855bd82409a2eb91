/**
 * Keeps the cost of buffered data proportional to its length, however a peer splits it. Buffer limits count only bytes, but each chunk also costs an
 * object, slows every operation on its list, and keeps alive the whole message that it is a view of.
 */
import type { Readable, Writable } from 'node:stream'

/** Neighbouring chunks below this size are merged. */
const SMALL_BYTES = 4 * 1024
/** Lists this short are left alone, so data that is only passing through is not copied. */
export const LOOSE_CHUNKS_MAX = 8
/** An entry in a write queue takes about 200 bytes. */
const QUEUED_WRITES_MAX = 64
const NOTHING = new Uint8Array(0)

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

/** Makes a stream that Node fills merge the small chunks that wait in it. */
export function mergeIn(readable: Readable): void {
  const push = readable.push.bind(readable)
  readable.push = (chunk: Uint8Array | null) => {
    const hasRoom = push(chunk)
    mergeTail((readable as Readable & { readableBuffer: unknown[] }).readableBuffer)
    return hasRoom
  }
}

/** Makes `write` also ask for a pause when many small chunks are queued. Their source must merge what then waits there. */
export function limitWrites<Sink extends Writable>(writable: Sink): Sink {
  const write = writable.write.bind(writable) as (...args: unknown[]) => boolean
  let queued = 0
  writable.on('drain', () => {
    queued = 0
  })
  writable.write = (...args: unknown[]) => {
    if (writable.writableLength === 0 && queued < QUEUED_WRITES_MAX) queued = 0
    const hasRoom = write(...args)
    // Node emits `drain` only if the bytes were too many.
    if (++queued === QUEUED_WRITES_MAX && hasRoom)
      write(NOTHING, () => writable.writableNeedDrain || writable.emit('drain'))
    return hasRoom && queued < QUEUED_WRITES_MAX
  }
  return writable
}

/** The chunk itself, or a copy if it uses less than half of the memory that it keeps alive. */
export function unpinned(chunk: Uint8Array): Uint8Array {
  return 2 * chunk.byteLength < chunk.buffer.byteLength ? new Uint8Array(chunk) : chunk
}
