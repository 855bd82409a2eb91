/**
 * Finds the frame boundaries of a zstd stream (RFC 8878, 3.1). Node's decoder drops whatever follows the end of a frame within one write
 * (nodejs/node#64748), and attic and pzstd produce many frames per file.
 */

const FRAME_MAGIC = 0xfd2fb528
/** The lowest four bits may have any value. */
const SKIPPABLE_MAGIC = 0x184d2a50
const RLE_BLOCK = 1
/** Longer fields are only skipped. */
const NUMBER_BYTES_MAX = 4

/** The same bytes, cut so that no chunk spans two frames. @throws {Error} if they are not a sequence of whole frames */
export async function* cutAtZstdFrames(
  chunks: AsyncIterable<Uint8Array>,
  onFrame: () => void,
): AsyncGenerator<Uint8Array> {
  let frame: ReturnType<typeof fieldsOfFrame> | undefined
  let [fieldBytes, readBytes, value] = [0, 0, 0]
  for await (const chunk of chunks) {
    let [start, at] = [0, 0]
    while (at < chunk.byteLength) {
      frame ??= fieldsOfFrame()
      const end = Math.min(chunk.byteLength, at + fieldBytes - readBytes)
      while (at < end && readBytes < NUMBER_BYTES_MAX) value += (chunk[at++] ?? 0) * 256 ** readBytes++
      readBytes += end - at
      at = end
      while (frame !== undefined && readBytes === fieldBytes) {
        const next = frame.next(value)
        fieldBytes = next.value ?? 0
        readBytes = 0
        value = 0
        if (!next.done) continue
        frame = undefined
        onFrame()
        yield chunk.subarray(start, at)
        start = at
      }
    }
    if (start < at) yield chunk.subarray(start)
  }
  if (frame !== undefined) throw new Error('the last frame is incomplete')
}

/** Yields the length of each field in turn, and receives its little-endian value. */
function* fieldsOfFrame(): Generator<number, undefined, number> {
  const magic = yield 4
  if (magic >>> 4 === SKIPPABLE_MAGIC >>> 4) {
    const skippedBytes = yield 4
    yield skippedBytes
    return
  }
  if (magic !== FRAME_MAGIC) throw new Error('unknown frame type')
  const descriptor = yield 1
  const isSingleSegment = (descriptor & 0x20) !== 0
  const hasChecksum = (descriptor & 0x04) !== 0
  const windowBytes = isSingleSegment ? 0 : 1
  const dictionaryBytes = [0, 1, 2, 4][descriptor & 3] ?? 0
  const contentSizeBytes = [isSingleSegment ? 1 : 0, 2, 4, 8][descriptor >> 6] ?? 0
  yield windowBytes + dictionaryBytes + contentSizeBytes
  for (let isLast = false; !isLast;) {
    const block = yield 3
    isLast = (block & 1) === 1
    yield ((block >> 1) & 3) === RLE_BLOCK ? 1 : block >> 3
  }
  if (hasChecksum) yield 4
}
