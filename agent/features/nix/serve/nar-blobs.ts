/**
 * Reads NARs, and only NARs, from the blob store, which also holds private files and images. Any local user can request
 * any hash from the binary cache, and anyone can publish a store path that claims that hash for its NAR.
 */

import { createHash } from 'node:crypto'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { NAR_MAGIC } from '../../../../protocols/nar/read.ts'
import { AgentError } from '../../../base/error.ts'
import type { BlobHolder, BlobSource } from '../../../engine/content/content.ts'

/** How every NAR begins: the length of the magic, and the magic. */
const NAR_START = Buffer.concat([Buffer.from([NAR_MAGIC.length, 0, 0, 0, 0, 0, 0, 0]), Buffer.from(NAR_MAGIC)])

/** Undefined if the blob is missing or is not a NAR. The caller closes it. */
export async function openNarBlob(
  blobs: Pick<BlobHolder, 'open'>,
  digest: Digest,
  signal: AbortSignal,
): Promise<BlobSource | undefined> {
  const source = await blobs.open(digest, signal)
  if (source === undefined) return undefined
  let isNar = false
  try {
    const length = Math.min(NAR_START.byteLength, source.sizeBytes)
    isNar = NAR_START.equals(Buffer.concat(await Array.fromAsync(source.read(0, length, signal))))
  } finally {
    if (!isNar) await source.close?.()
  }
  return isNar ? source : undefined
}

/** For a blob that is still arriving, and may allow only one read. Every read starts at the beginning, to see that it is a NAR. */
export function onlyNar(source: BlobSource): BlobSource {
  const { sizeBytes } = source
  return {
    sizeBytes,
    async *read(offset, length, signal) {
      const end = offset + length
      let at = 0
      for await (const chunk of narChunks(
        source.read(0, Math.min(sizeBytes, Math.max(end, NAR_START.byteLength)), signal),
      )) {
        const wanted = chunk.subarray(Math.max(0, offset - at), Math.max(0, end - at))
        at += chunk.byteLength
        if (wanted.byteLength > 0) yield wanted
      }
    },
    close: async () => source.close?.(),
  }
}

/** @throws {AgentError} `corrupt`, in place of the first chunk that differs from the start of a NAR */
export async function* narChunks(chunks: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array> {
  let expected = NAR_START
  for await (const chunk of chunks) {
    const count = Math.min(expected.byteLength, chunk.byteLength)
    if (expected.compare(chunk, 0, count, 0, count) !== 0) throw new AgentError('corrupt', 'it is not a NAR')
    expected = expected.subarray(count)
    yield chunk
  }
}

/**
 * Verifies a blob whenever it is read in full. The last chunk is withheld until the hash matches, so a blob that was
 * corrupted on disk is never delivered completely.
 */
export function checkedSource(digest: Digest, source: BlobSource): BlobSource {
  return {
    sizeBytes: source.sizeBytes,
    read: (offset, length, signal) => {
      const isWhole = offset === 0 && length === source.sizeBytes
      return isWhole ? readChecked(digest, source, signal) : source.read(offset, length, signal)
    },
    close: async () => source.close?.(),
    reportCorrupt: () => source.reportCorrupt?.(),
  }
}

async function* readChecked(digest: Digest, source: BlobSource, signal: AbortSignal): AsyncGenerator<Uint8Array> {
  const hash = createHash('sha256')
  let held: Uint8Array | undefined
  for await (const chunk of source.read(0, source.sizeBytes, signal)) {
    if (held) yield held
    hash.update(chunk)
    held = chunk
  }
  if (hash.digest('hex') !== digest) {
    source.reportCorrupt?.()
    throw new AgentError('corrupt', `the blob ${digest} does not match its digest`)
  }
  if (held) yield held
}
