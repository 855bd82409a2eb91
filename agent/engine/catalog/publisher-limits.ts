/**
 * How much each publisher may keep in the open network's store, once that has been full. There are two limits: one for
 * strangers, and one for known publishers, who together get up to half of the store. Strangers cannot lower the latter.
 */
import { ROW_COST } from './cost.ts'

/** More than one publisher's records can cost in the open network, so that only the protocol's limits apply. */
const COST_MAX = 128 * 1024 * 1024
/** The limits fall until the store is this far below its size, because choosing them takes a full scan. */
const SHRUNK = 15 / 16
/** Shrinking can nearly empty the store, if each publisher has one large record. Peers must not refill it at once. */
const SHRUNK_MS_MIN = 60 * 60_000

export type Holding = { readonly publisher: Uint8Array; readonly cost: number }

export class PublisherLimits {
  readonly #isKnown: (publisher: Uint8Array) => boolean
  #strangerMax = COST_MAX
  #knownMax = COST_MAX
  #shrunkMs = 0

  /** A known publisher is a member of one of this node's closed networks, or one whose content the user has fetched. */
  constructor(isKnown: (publisher: Uint8Array) => boolean) {
    this.#isKnown = isKnown
  }

  /** The most that the publisher's records may cost. */
  of(publisher: Uint8Array): number {
    const max = this.#isKnown(publisher) ? Math.max(this.#knownMax, this.#strangerMax) : this.#strangerMax
    return max === COST_MAX ? Number.POSITIVE_INFINITY : max
  }

  /** Lifts the limits, unless they have fallen recently. Call while the store has ample room. */
  reset(): void {
    if (performance.now() - this.#shrunkMs < SHRUNK_MS_MIN) return
    this.#strangerMax = COST_MAX
    this.#knownMax = COST_MAX
  }

  /** Makes the holdings fit in `room`. Returns the publishers that now have too much. */
  shrink(holdings: readonly Holding[], room: number): Uint8Array[] {
    this.#shrunkMs = performance.now()
    const known = holdings.filter(({ publisher }) => this.#isKnown(publisher))
    while (costWithin(known, () => this.#knownMax) > room / 2 && this.#knownMax > ROW_COST) this.#knownMax /= 2
    const isKnown = new Set(known)
    const limitOf = (one: Holding) => Math.max(isKnown.has(one) ? this.#knownMax : 0, this.#strangerMax)
    while (costWithin(holdings, limitOf) > SHRUNK * room && this.#strangerMax > ROW_COST) this.#strangerMax /= 2
    return holdings.filter((one) => one.cost > limitOf(one)).map(({ publisher }) => publisher)
  }
}

function costWithin(holdings: readonly Holding[], limitOf: (holding: Holding) => number): number {
  return holdings.reduce((sum, one) => sum + Math.min(one.cost, limitOf(one)), 0)
}
