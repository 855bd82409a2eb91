/**
 * Shares one limit among the stores of a node's closed networks, since their decoded records share one heap. A store may use what the others leave,
 * and always an equal part. One that is then over its limit gives way at its next sweep.
 */
type Store = { cost: () => number }

export type RoomShare = Disposable & { maxOf(total: number): number }

export class SharedRoom {
  readonly #stores = new Set<Store>()

  /** Counts a store until the result is disposed. */
  join(cost: () => number): RoomShare {
    const store = { cost }
    this.#stores.add(store)
    return {
      maxOf: (total) => {
        const others = this.#stores.values().reduce((sum, one) => sum + (one === store ? 0 : one.cost()), 0)
        return Math.max(total / Math.max(1, this.#stores.size), total - others)
      },
      [Symbol.dispose]: () => void this.#stores.delete(store),
    }
  }
}
