/**
 * A bounded LRU cache of NAR layouts. A layout allows any range of a NAR to be read directly from the store's files.
 *
 * Making one walks the whole path, and strangers can ask for large ones in turn so that each evicts the last. So readers share a layout for as long as one
 * of them holds it, and the open network has its own cache and a limited time for repeated walks.
 */

import { setTimeout as delay } from 'node:timers/promises'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { layoutNar, type NarLayout } from '../../../../protocols/nar/write.ts'
import { Turns } from '../../../base/turns.ts'
import { OpenAndClosed, sideOf } from '../../../engine/content/open-and-closed.ts'
import { CpuBudget } from '../../../engine/mesh/limits/cpu-budget.ts'

/**
 * At a few hundred bytes per file, this fits a large closure that several peers fetch at once. Published paths and the
 * shared store each have their own cache.
 */
const LAYOUT_BYTES_MAX = 32 * 1024 * 1024
/** Layouts of a few hundred files or more, and how many of them are remembered after their eviction. */
const LARGE = { bytesMin: 128 * 1024, max: 16_384 }
/** Of the elapsed time, for making large layouts again for the open network. */
const REPEAT_SHARE = 1 / 4

export class NarLayouts {
  readonly #recent: OpenAndClosed<BoundedMap<Digest, NarLayout>>
  /** A stranger's walk may wait, so members do not share it. */
  readonly #making = new OpenAndClosed(() => new Map<Digest, Promise<NarLayout>>())
  readonly #large = new BoundedMap<Digest, WeakRef<NarLayout>>(LARGE.max)
  readonly #repeats = new Turns()
  readonly #budget = new CpuBudget(REPEAT_SHARE)

  constructor(bytesMax = LAYOUT_BYTES_MAX) {
    this.#recent = new OpenAndClosed(() => new BoundedMap(bytesMax, ({ memoryBytes }) => memoryBytes))
  }

  /** The layout of `path`, whose NAR is expected to have this digest. `network` is the one in which a peer asked for it. */
  async of(digest: Digest, path: string, network?: string): Promise<NarLayout> {
    const layout = this.#held(digest) ?? (await this.#made(digest, path, network))
    this.#recent.of(network).set(digest, layout)
    return layout
  }

  forget(digest: Digest): void {
    for (const recent of this.#recent.both) recent.delete(digest)
    this.#large.delete(digest)
  }

  clear(): void {
    for (const recent of this.#recent.both) recent.clear()
    this.#large.clear()
  }

  #held(digest: Digest): NarLayout | undefined {
    return this.#recent.closed.get(digest) ?? this.#recent.open.get(digest) ?? this.#large.get(digest)?.deref()
  }

  #made(digest: Digest, path: string, network: string | undefined): Promise<NarLayout> {
    const making = this.#making.of(network)
    const known = making.get(digest)
    if (known) return known
    const isRepeat = sideOf(network) === 'open' && this.#large.has(digest)
    const made = isRepeat ? this.#repeats.take(() => this.#repeat(digest, path)) : this.#walk(digest, path)
    making.set(digest, made)
    return made.finally(() => making.delete(digest))
  }

  async #repeat(digest: Digest, path: string): Promise<NarLayout> {
    await delay(this.#budget.waitMs, undefined, { ref: false })
    const startedMs = performance.now()
    const layout = this.#held(digest) ?? (await this.#walk(digest, path))
    this.#budget.charge(performance.now() - startedMs)
    return layout
  }

  async #walk(digest: Digest, path: string): Promise<NarLayout> {
    const layout = await layoutNar(path, undefined, { isForeign: true })
    if (layout.memoryBytes >= LARGE.bytesMin) this.#large.set(digest, new WeakRef(layout))
    return layout
  }
}
