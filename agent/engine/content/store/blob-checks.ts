/**
 * Finds stored blobs that have changed on the disk, before a local reader gets them, so that they are fetched again instead. Peers need no such
 * check: they verify each piece, and report a bad one.
 */

import { createHash } from 'node:crypto'
import { statSync } from 'node:fs'
import { setTimeout as delay } from 'node:timers/promises'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { untilAborted } from '../../../base/abort.ts'
import { BlobFile } from './blob-file.ts'

/** A failing disk changes no timestamp, so a verdict lasts only this long. That spares repeated reads, and the one that follows a download. */
const TRUSTED = { msMax: 10 * 60_000, blobsMax: 4_096 }
/** A client gives up on a server that is silent for long. The check of a huge blob then goes on beside the read, for the client's next attempt. */
const REQUEST_WAIT_MS_MAX = 5_000

type Init = { pathOf: (digest: Digest) => string; onLost: (digest: Digest, reason: string) => void; now: () => number }

export class BlobChecks implements Disposable {
  readonly #init: Init
  readonly #trusted = new BoundedMap<Digest, { stamp: string | undefined; atMs: number }>(TRUSTED.blobsMax)
  readonly #running = new Map<Digest, Promise<void>>()
  readonly #stopping = new AbortController()

  constructor(init: Init) {
    this.#init = init
  }

  [Symbol.dispose](): void {
    this.#stopping.abort()
  }

  /** Call when the file has just been verified. */
  trust(digest: Digest): void {
    this.#trusted.set(digest, { stamp: this.#stampOf(digest), atMs: this.#init.now() })
  }

  /** Reports a bad blob as lost. With the signal of a `request`, the wait is limited. */
  async check(digest: Digest, request?: AbortSignal): Promise<void> {
    const known = this.#trusted.get(digest)
    if (known && Math.abs(this.#init.now() - known.atMs) < TRUSTED.msMax && known.stamp === this.#stampOf(digest))
      return
    const checking = this.#running.getOrInsertComputed(digest, () =>
      this.#hash(digest).finally(() => this.#running.delete(digest)),
    )
    if (request === undefined) return await checking
    await untilAborted(Promise.race([checking, delay(REQUEST_WAIT_MS_MAX, undefined, { ref: false })]), request)
  }

  /** Opens a blob's file, or reports it as lost. @throws what the file system does, unless the file is missing */
  async open(digest: Digest, sizeBytes: number, onClose: () => void): Promise<BlobFile | undefined> {
    const { pathOf, onLost } = this.#init
    const onCorrupt = () => onLost(digest, 'its content does not match its digest')
    let file: BlobFile
    try {
      file = await BlobFile.open(pathOf(digest), { onClose, onCorrupt })
    } catch (cause) {
      if ((cause as NodeJS.ErrnoException).code !== 'ENOENT') throw cause
      onLost(digest, 'its file is gone')
      return undefined
    }
    if (file.sizeBytes === sizeBytes) return file
    await file.close()
    onLost(digest, `its file has ${file.sizeBytes} bytes instead of ${sizeBytes}`)
    return undefined
  }

  async #hash(digest: Digest): Promise<void> {
    const { signal } = this.#stopping
    const stamp = this.#stampOf(digest)
    const hash = createHash('sha256')
    let file: BlobFile | undefined
    try {
      file = await BlobFile.open(this.#init.pathOf(digest), { onClose() {}, onCorrupt() {} })
      for await (const chunk of file.read(0, file.sizeBytes, signal)) hash.update(chunk)
    } catch (error) {
      // Any other error says nothing about the content, and the reader will meet it too.
      if ((error as NodeJS.ErrnoException).code !== 'EIO') return
    } finally {
      await file?.close()
    }
    // A new copy may have taken its place.
    if (signal.aborted || stamp !== this.#stampOf(digest)) return
    if (hash.digest('hex') === digest) this.trust(digest)
    else this.#init.onLost(digest, 'its content does not match its digest')
  }

  #stampOf(digest: Digest): string | undefined {
    const stats = statSync(this.#init.pathOf(digest), { bigint: true, throwIfNoEntry: false })
    return stats && `${stats.ino} ${stats.ctimeNs}`
  }
}
