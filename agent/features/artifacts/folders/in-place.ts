/** Holds the blocks of folders that are served in place. They are read from their sources on demand and never stored. */

import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import type { BlobHolder, BlobSource } from '../../../engine/content/content.ts'
import { OpenAndClosed } from '../../../engine/content/open-and-closed.ts'
import type { Source } from './source.ts'

/** Enough for a disk to spin up. */
const ANSWER_MS_MAX = 15_000
/** A block is sent piece by piece. Open blocks share a cache, so slow peers cannot tie up more memory than this. The open network has its own. */
const CACHED_BYTES_MAX = 64 * 1024 * 1024

export class InPlace implements BlobHolder {
  /** The sizes of the blocks that each source serves, and the id of the network in which it does. */
  readonly served = new Map<Source, { network: string; name: string; sizes: ReadonlyMap<Digest, number> }>()
  readonly #caches = new OpenAndClosed(
    () => new BoundedMap<Digest, Uint8Array>(CACHED_BYTES_MAX, ({ byteLength }) => byteLength),
  );

  *networksOf(digest: Digest): Iterable<string> {
    for (const { network, sizes } of this.served.values()) if (sizes.has(digest)) yield network
  }

  async peek(digest: Digest): Promise<number | undefined> {
    for (const { sizes } of this.served.values()) if (sizes.has(digest)) return sizes.get(digest)
    return undefined
  }

  whatIs(digest: Digest): string | undefined {
    return this.served.values().find(({ sizes }) => sizes.has(digest))?.name
  }

  async open(digest: Digest): Promise<BlobSource | undefined> {
    const sizeBytes = (await this.#load(digest))?.byteLength
    if (sizeBytes === undefined) return undefined
    const copy = async (from: number, to: number) => {
      const bytes = await this.#load(digest)
      if (bytes === undefined) throw new AgentError('not-found', 'a file changed while it was being served')
      return new Uint8Array(bytes.subarray(from, to))
    }
    return {
      sizeBytes,
      async *read(offset, length) {
        const end = offset + length
        for (let at = offset; at < end; at += PIECE_BYTES) yield await copy(at, Math.min(end, at + PIECE_BYTES))
      },
      close: async () => {
        for (const cache of this.#caches.both) cache.delete(digest)
      },
    }
  }

  async #load(digest: Digest): Promise<Uint8Array | undefined> {
    for (const [source, { network, sizes }] of this.served) {
      if (!sizes.has(digest)) continue
      const cache = this.#caches.of(network)
      const bytes =
        cache.get(digest) ??
        (await untilAborted(source.read(digest), withTimeout(ANSWER_MS_MAX)).catch(() => undefined))
      if (bytes === undefined) continue
      cache.set(digest, bytes)
      return bytes
    }
    return undefined
  }
}
