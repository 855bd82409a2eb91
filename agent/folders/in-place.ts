/** Holds the blocks of folders that are served in place. They are read from their sources on demand and never stored. */
import type { Digest } from '../../protocols/artifact/artifact.ts'
import { PIECE_BYTES } from '../../protocols/pieces/tree.ts'
import { untilAborted, withTimeout } from '../abort.ts'
import type { BlobHolder, BlobSource } from '../content/content.ts'
import { AgentError } from '../error.ts'
import type { Source } from './source.ts'

/** Enough for a disk to spin up. */
const ANSWER_MS_MAX = 15_000
/** A block is sent piece by piece. Open blocks share one cache, so slow peers cannot tie up more memory than this. */
const CACHED_BYTES_MAX = 64 * 1024 * 1024

export class InPlace implements BlobHolder {
  /** What each source serves, and the id of the network in which it does. */
  readonly served = new Map<Source, { network: string; name: string; digests: ReadonlySet<Digest> }>()
  readonly #cached = new Map<Digest, Uint8Array>()
  #cachedBytes = 0;

  *networksOf(digest: Digest): Iterable<string> {
    for (const { network, digests } of this.served.values()) if (digests.has(digest)) yield network
  }

  whatIs(digest: Digest): string | undefined {
    return this.served.values().find(({ digests }) => digests.has(digest))?.name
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
      close: async () => this.#drop(digest),
    }
  }

  async #load(digest: Digest): Promise<Uint8Array | undefined> {
    for (const [source, { digests }] of this.served) {
      if (!digests.has(digest)) continue
      const bytes =
        this.#cached.get(digest) ??
        (await untilAborted(source.read(digest), withTimeout(ANSWER_MS_MAX)).catch(() => undefined))
      if (bytes === undefined) continue
      this.#drop(digest)
      this.#cached.set(digest, bytes)
      this.#cachedBytes += bytes.byteLength
      for (const oldest of this.#cached.keys()) if (this.#cachedBytes > CACHED_BYTES_MAX) this.#drop(oldest)
      return bytes
    }
    return undefined
  }

  #drop(digest: Digest): void {
    this.#cachedBytes -= this.#cached.get(digest)?.byteLength ?? 0
    this.#cached.delete(digest)
  }
}
