/** Pushed NARs awaiting their narinfo: temporarily pinned blobs, keyed by network and file name. Unclaimed ones expire. */

import { createHash, randomUUID } from 'node:crypto'
import { type Digest, PATHS_MAX } from '../../../../protocols/artifact/artifact.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import { COMPRESSIONS, type Compression, compressionOfFile, decompressed } from '../../../base/compression.ts'
import { AgentError } from '../../../base/error.ts'
import { Loop } from '../../../base/loop.ts'
import { type BlobStore, TEMPORARY_PIN } from '../../../engine/content/content.ts'
import { decodeNix32 } from '../formats/nix32.ts'

/** Since 2.35, Nix sends all NARs of a copy before the first narinfo. This allows for several of the largest closures. */
const UPLOADS_MAX = 5 * PATHS_MAX
/** Uploads are abandoned once nobody has pushed for this long. */
const IDLE_MS_MAX = 30 * 60_000
/** How long to wait for a narinfo in a cache that is never idle. */
const UPLOAD_MS_MAX = 12 * 60 * 60_000
const SWEEP_MS = 60_000
const GZIP_MAGIC = Buffer.from([0x1f, 0x8b])

export type Upload = { digest: Digest; sizeBytes: number; pin: string; sinceMs: number }
export type UploadBlobs = Pick<BlobStore, 'write' | 'pin' | 'sizeOf'> & {
  setPins(reason: string, digests: readonly Digest[]): void
}

export class PendingNars implements Disposable {
  readonly #blobs: UploadBlobs
  /** The oldest first. */
  readonly #all = new Map<string, Upload>()
  readonly #sweeping = new Loop(() => this.#sweep())
  #activeMs = 0

  constructor(blobs: UploadBlobs) {
    this.#blobs = blobs
  }

  get(network: string, file: string): Upload | undefined {
    return this.#all.get(`${network} ${file}`)
  }

  /**
   * Stores a NAR file named like `<file hash>.nar.xz`.
   * @throws {AgentError} `usage` for an unknown name or compression method, `corrupt` on a hash mismatch, `limit`
   */
  async take(network: string, file: string, chunks: AsyncIterable<Uint8Array>, signal: AbortSignal): Promise<void> {
    const { compression, fileHash } = parseNarFileName(file)
    const pin = newPin()
    const hash = createHash('sha256')
    try {
      const { first, all } = await peeked(hashed(chunks, hash))
      // Nix has no suffix for gzip.
      const actual = compression === 'none' && first.subarray(0, 2).equals(GZIP_MAGIC) ? 'gzip' : compression
      const bytes = decompressed(all, actual, signal)
      const { digest, sizeBytes } = await this.#blobs.write(undefined, bytes, signal, { pin })
      if (hash.digest('hex') !== fileHash)
        throw new AgentError('corrupt', `${file} does not match the hash in its name`)
      this.#replace(`${network} ${file}`, { digest, sizeBytes, pin, sinceMs: performance.now() })
    } catch (error) {
      this.#release(pin)
      throw error
    }
  }

  /** The NAR that a narinfo refers to. @throws {AgentError} `usage` if it is missing */
  claim(network: string, file: string, narHash: Digest): Upload {
    this.#activeMs = performance.now()
    const upload = this.get(network, file)
    if (upload) return upload
    // Clients skip the upload if a HEAD request finds the NAR, and paths with equal contents share one upload.
    parseNarFileName(file)
    const sizeBytes = this.#blobs.sizeOf(narHash)
    if (sizeBytes === undefined)
      throw new AgentError('usage', `the NAR ${file} was not sent before its narinfo`, { next: 'Push it again.' })
    const kept = { digest: narHash, sizeBytes, pin: newPin(), sinceMs: performance.now() }
    this.#blobs.pin(narHash, kept.pin)
    this.#replace(`${network} ${file}`, kept)
    return kept
  }

  /** Releases the temporary pin once the NAR has been accepted or rejected. */
  done(network: string, file: string): void {
    const upload = this.get(network, file)
    if (upload === undefined) return
    this.#all.delete(`${network} ${file}`)
    this.#release(upload.pin)
  }

  [Symbol.dispose](): void {
    this.#sweeping[Symbol.dispose]()
    for (const { pin } of this.#all.values()) this.#release(pin)
    this.#all.clear()
  }

  #replace(key: string, upload: Upload): void {
    this.#activeMs = performance.now()
    const before = this.#all.get(key)
    this.#all.delete(key)
    this.#all.set(key, upload)
    if (before) this.#release(before.pin)
    this.#sweep()
  }

  /** Releases expired and surplus uploads, and reschedules itself while any remain. */
  #sweep(): void {
    const isIdle = performance.now() - this.#activeMs > IDLE_MS_MAX
    for (const [oldest, { pin, sinceMs }] of this.#all) {
      if (!isIdle && this.#all.size <= UPLOADS_MAX && performance.now() - sinceMs < UPLOAD_MS_MAX) break
      this.#all.delete(oldest)
      this.#release(pin)
    }
    if (this.#all.size > 0) this.#sweeping.wake(SWEEP_MS)
  }

  /** Deletes the blob unless something else pins it. */
  #release(pin: string): void {
    this.#blobs.setPins(pin, [])
  }
}

function newPin(): string {
  return `${TEMPORARY_PIN}push/${randomUUID()}`
}

/** @throws {AgentError} `usage` */
function parseNarFileName(file: string): { compression: Compression; fileHash: Digest } {
  const known = compressionOfFile(file)
  const hash = known && decodeNix32(known.stem, 32)
  if (hash) return { compression: known.compression, fileHash: hexOf(hash) }
  throw new AgentError('usage', `${file.slice(0, 100)} is not a supported NAR file name`, {
    next: `Supported compression methods are ${COMPRESSIONS}: add ?compression=zstd to the URL of the cache.`,
  })
}

async function* hashed(chunks: AsyncIterable<Uint8Array>, hash: ReturnType<typeof createHash>) {
  for await (const chunk of chunks) {
    hash.update(chunk)
    yield chunk
  }
}

/** Peeks at the first chunk without consuming it. */
async function peeked(chunks: AsyncGenerator<Uint8Array>): Promise<{ first: Buffer; all: AsyncGenerator<Uint8Array> }> {
  const next = await chunks.next()
  const first = next.done ? Buffer.alloc(0) : Buffer.from(next.value)
  async function* all() {
    yield first
    yield* chunks
  }
  return { first, all: all() }
}
