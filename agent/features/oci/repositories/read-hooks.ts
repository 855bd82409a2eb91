/**
 * Detects when a source has actually supplied a blob for a repository; only then is it added (LocalRepositories.addBlob). Being
 * on disk and referenced by a manifest is not enough, because anyone can reference any digest.
 */
import type { BlobSource } from '../../../engine/content/content.ts'

/** Wraps a source to call `then` after its last byte, which a source releases only once the blob is verified. */
export function onLastByte(source: BlobSource, then: () => void): BlobSource {
  const { sizeBytes } = source
  // An empty read waits for nothing. An empty blob is verified before it is opened.
  const isLast = (offset: number, length: number) => offset + length === sizeBytes && (length > 0 || sizeBytes === 0)
  return {
    sizeBytes,
    async *read(offset, length, signal) {
      yield* source.read(offset, length, signal)
      if (isLast(offset, length)) then()
    },
    ...(source.readInto && {
      async readInto(buffer, offset) {
        await source.readInto?.(buffer, offset)
        if (isLast(offset, buffer.byteLength)) then()
      },
    }),
    close: async () => source.close?.(),
  }
}
