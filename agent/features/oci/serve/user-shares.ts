/** Shares of the CPU time for work on manifests and signatures: one for each user without rights, and one for what others get from strangers. */
import { setTimeout as delay } from 'node:timers/promises'
import { setLatest } from '../../../../protocols/latest.ts'
import { untilAborted } from '../../../base/abort.ts'
import { SlotsByPeer } from '../../../base/slots.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import { CpuBudget } from '../../../engine/mesh/limits/cpu-budget.ts'
import type { RepositoryName } from '../repositories/repositories.ts'

const SHARE = 0.2
const BUDGETS_MAX = 256
/** An estimate for finding and reading the bytes, which is asynchronous. */
const LOAD_MS = 0.5

export class UserShares {
  /** By account. Users with rights share one. */
  readonly #budgets = new Map<number | undefined, CpuBudget>()
  readonly #turns = new SlotsByPeer(1, Number.POSITIVE_INFINITY)

  /**
   * Runs work within the caller's share. It must `charge` for what follows its first `await`. Work that waits has not loaded its bytes yet, so `load` must not
   * wait for a peer.
   */
  async run<T>(
    name: RepositoryName,
    signal: AbortSignal,
    load: () => Uint8Array | Promise<Uint8Array>,
    work: (bytes: Uint8Array, charge: (ms: number) => void) => T | Promise<T>,
  ): Promise<T> {
    if (name.space !== OPEN_NETWORK_ID && !name.isForAnyone) return await work(await load(), () => undefined)
    using turn = new DisposableStack()
    turn.defer(await this.#turns.take(String(name.account), signal))
    const budget = this.#budgets.get(name.account) ?? new CpuBudget(SHARE)
    setLatest(this.#budgets, name.account, budget, BUDGETS_MAX)
    while (budget.waitMs > 0) await untilAborted(delay(budget.waitMs, undefined, { ref: false }), signal)
    budget.charge(LOAD_MS)
    const bytes = await load()
    return await budget.spend(() => work(bytes, (ms) => budget.charge(ms)))
  }
}
