/** Limits the CPU time and memory for parsing strangers' manifests and signatures. */
import { setTimeout as delay } from 'node:timers/promises'
import { untilAborted } from '../../../base/abort.ts'
import { Slots } from '../../../base/slots.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import { CpuBudget } from '../../../engine/mesh/limits/cpu-budget.ts'
import type { RepositoryName } from './repositories.ts'

/** Of the CPU time. */
const SHARE = 0.2
/** An estimate for finding and reading the bytes, which is asynchronous. */
const LOAD_MS = 0.5

export class StrangerBudget {
  readonly #budget = new CpuBudget(SHARE)
  readonly #slot = new Slots(1)

  /**
   * Loads a document and runs `work` on it. Documents of the open network are loaded one at a time, so `load` must not
   * wait for a peer. `work` must `charge` for what follows its first `await`.
   */
  async run<T>(
    name: RepositoryName,
    signal: AbortSignal,
    load: () => Uint8Array | Promise<Uint8Array>,
    work: (bytes: Uint8Array, charge: (ms: number) => void) => T | Promise<T>,
  ): Promise<T> {
    if (name.space !== OPEN_NETWORK_ID) return await work(await load(), () => undefined)
    using slot = new DisposableStack()
    slot.defer(await this.#slot.take(signal))
    const budget = this.#budget
    while (budget.waitMs > 0) await untilAborted(delay(budget.waitMs, undefined, { ref: false }), signal)
    budget.charge(LOAD_MS)
    const bytes = await load()
    return await budget.spend(() => work(bytes, (ms) => budget.charge(ms)))
  }
}
