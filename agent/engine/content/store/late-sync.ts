/**
 * Deferred, batched fsync for blobs that can be fetched again. Syncing each one would limit a closure of small paths to
 * the disk's sync rate. Until the sync, a row records the boot id, so that blobs at risk from a power cut are dropped
 * at the next start (blob-directory.ts). Killing the process loses nothing.
 */

import { randomUUID } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { dirname } from 'node:path'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { Loop } from '../../../base/loop.ts'
import { syncPath } from '../../state/disk.ts'
import type { BlobIndex } from './blob-index.ts'

/** The usual commit interval of file system journals. */
const DELAY_MS = 5_000
/** Time allowed for a final sync, since the machine may be shutting down too. */
const LAST_MS_MAX = 5_000

/** The boot id or, where there is none, an id for this run of the agent. The service's sandbox hides the file, so its unit passes the id. */
export const BOOT = process.env.BOOT_ID ?? bootOf('/proc/sys/kernel/random/boot_id')

type Init = { index: Pick<BlobIndex, 'synced'>; pathOf: (digest: Digest) => string; log: Log; delayMs?: number }

export class LateSync implements AsyncDisposable {
  readonly #init: Init
  readonly #waiting = new Set<Digest>()
  readonly #batches = new Loop(() => this.#sync())
  /** By performance.now(). */
  #endMs = Number.POSITIVE_INFINITY

  constructor(init: Init) {
    this.#init = init
  }

  add(digest: Digest): void {
    this.#waiting.add(digest)
    this.#batches.wake(this.#init.delayMs ?? DELAY_MS)
  }

  /** Syncs until the queue is empty or time runs out. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#endMs = performance.now() + LAST_MS_MAX
    await this.#batches[Symbol.asyncDispose]()
    await this.#sync()
  }

  async #sync(): Promise<void> {
    if (this.#waiting.size === 0) return
    const { index, pathOf, log } = this.#init
    // Blobs that arrive meanwhile form the next batch.
    const batch = [...this.#waiting]
    const synced: Digest[] = []
    const directories = new Set<string>()
    try {
      for (const digest of batch) {
        if (performance.now() > this.#endMs) break
        this.#waiting.delete(digest)
        const path = pathOf(digest)
        if (!(await this.#syncFile(path))) continue
        synced.push(digest)
        // Sync the directory entries of the file and of its parent, which may be new.
        directories.add(dirname(path)).add(dirname(dirname(path)))
      }
      for (const directory of directories) await this.#syncFile(directory)
      index.synced(synced)
    } catch (error) {
      log.warn({ reason: reasonOf(error), blobs: synced.length }, 'blobs.sync_failed')
    }
  }

  /** Syncs a file or directory. @returns false on failure; the blob then stays marked and is dropped after the next boot. */
  async #syncFile(path: string): Promise<boolean> {
    try {
      await syncPath(path)
      return true
    } catch (error) {
      const isGone = (error as NodeJS.ErrnoException).code === 'ENOENT'
      if (!isGone) this.#init.log.warn({ path, reason: reasonOf(error) }, 'blobs.sync_failed')
      return false
    }
  }
}

function bootOf(path: string): string {
  try {
    return readFileSync(path, 'utf8').trim()
  } catch {
    return randomUUID()
  }
}
