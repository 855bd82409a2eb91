/**
 * Serves the local Nix store as blobs in the networks where it is shared. NARs are read from the store's files on
 * demand, so nothing is stored twice. Unshared paths appear absent. Files that differ from what Nix registered are
 * detected when the piece list is built, and are no longer shared.
 */

import { lstat } from 'node:fs/promises'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import type { BlobHolder, BlobSource } from '../../../engine/content/content.ts'
import { NarLayouts } from './nar-layouts.ts'
import type { StoreIndex } from './store-index.ts'
import type { StoreShares } from './store-shares.ts'

/** NARs whose whole hash need not be looked up again for each request. */
const CONFIRMED_MAX = 10_000

type Deps = {
  index: Pick<StoreIndex, 'hasNar' | 'byNar' | 'reject'>
  shares: Pick<StoreShares, 'networks'>
  log: Log
}

export class StoreSource implements BlobHolder {
  readonly #deps: Deps
  readonly #layouts = new NarLayouts()
  readonly #confirmed = new BoundedMap<Digest, true>(CONFIRMED_MAX)

  constructor(deps: Deps) {
    this.#deps = deps
  }

  networksOf(digest: Digest): Iterable<string> {
    const { index, shares } = this.#deps
    // The index compares only a prefix, and any user of nix-daemon can add paths until one matches another blob's.
    if (!index.hasNar(digest) || !(this.#confirmed.has(digest) || index.byNar(digest))) return []
    this.#confirmed.set(digest, true)
    return shares.networks()
  }

  async peek(digest: Digest): Promise<number | undefined> {
    const info = this.#shared(digest)
    return info && (await lstat(info.path).catch(() => undefined)) ? info.narSize : undefined
  }

  async open(digest: Digest, _reader?: AbortSignal, network?: string): Promise<BlobSource | undefined> {
    const { index, log } = this.#deps
    const info = this.#shared(digest)
    if (!info) return undefined
    const { path, narSize } = info
    const reject = (reason: string) => {
      this.#layouts.forget(digest)
      index.reject(digest)
      log.warn({ path, reason }, 'store.path_corrupt')
    }
    try {
      // A cached layout would not notice that the path was deleted.
      await lstat(path)
      const layout = await this.#layouts.of(digest, path, network)
      if (layout.sizeBytes === narSize) {
        return {
          sizeBytes: narSize,
          read: (offset, length, signal) => layout.read(offset, length, signal),
          reportCorrupt: () =>
            reject('its files differ from what Nix registered; run `nix-store --verify-path` for details'),
        }
      }
      reject(`its NAR has ${layout.sizeBytes} bytes, not the ${narSize} that Nix registered`)
    } catch (error) {
      // Most likely just deleted; the index will notice.
      this.#layouts.forget(digest)
      log.debug({ path, reason: reasonOf(error) }, 'store.path_missing')
    }
    return undefined
  }

  /** The store path of a shared NAR. */
  pathOf(digest: Digest): string | undefined {
    return this.#shared(digest)?.path
  }

  /** Drops the cached layouts when sharing stops. */
  clear(): void {
    this.#layouts.clear()
  }

  #shared(digest: Digest) {
    return this.#deps.shares.networks().size === 0 ? undefined : this.#deps.index.byNar(digest)
  }
}
