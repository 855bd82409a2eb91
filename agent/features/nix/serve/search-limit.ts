/**
 * Bounds what all lookups together spend on finding strangers' offers. Decoy records cost nothing to publish, and can make each lookup read thousands of
 * records and dial for sixteen manifests. Over budget, lookups search less widely; they neither wait nor skip strangers, since either would let decoys stop Nix.
 */
import { CpuBudget } from '../../../engine/mesh/limits/cpu-budget.ts'

/** Of the CPU time. */
const SHARE = 0.05
/** The measured cost of trying to fetch a manifest from a publisher that is gone: dials and DHT queries. */
const LOAD_CPU_MS = 5
/** While over budget: the newest records that a lookup reads, and the manifests that it starts to fetch. */
const ROWS_MAX = 64
const LOADS_MAX = 2

export class SearchLimit {
  readonly #budget = new CpuBudget(SHARE)

  /** Runs and charges a search of the index. */
  read<T>(search: (rowsMax: number | undefined) => T): T {
    return this.#budget.spend(() => search(this.#budget.waitMs > 0 ? ROWS_MAX : undefined))
  }

  /** The candidates to ask, in order. Those whose manifests are already being fetched cost nothing more. */
  take<T>(candidates: readonly T[], isLoading: (candidate: T) => boolean): T[] {
    const loadsMax = this.#budget.waitMs > 0 ? LOADS_MAX : candidates.length
    const started = candidates.filter((one) => !isLoading(one)).slice(0, loadsMax)
    this.#budget.charge(started.length * LOAD_CPU_MS)
    return candidates.filter((one) => isLoading(one) || started.includes(one))
  }
}
