/** A cache that is bounded by the size of its values, for those whose size others choose. */

export class Recent<Key, Value> {
  /** In LRU order. */
  readonly #values = new Map<Key, Value>()
  readonly #bytesMax: number
  readonly #bytesOf: (value: Value) => number
  #bytes = 0

  /** `bytesOf` must always say the same of a value. */
  constructor(bytesMax: number, bytesOf: (value: Value) => number) {
    this.#bytesMax = bytesMax
    this.#bytesOf = bytesOf
  }

  /** Does not count as a use. */
  get(key: Key): Value | undefined {
    return this.#values.get(key)
  }

  /** Keeps the value, whatever its size, and evicts the least recently used ones. */
  use(key: Key, value: Value, onEvicted?: (key: Key) => void): void {
    this.forget(key)
    this.#bytes += this.#bytesOf(value)
    for (const oldest of this.#values.keys()) {
      if (this.#bytes <= this.#bytesMax) break
      this.forget(oldest)
      onEvicted?.(oldest)
    }
    this.#values.set(key, value)
  }

  forget(key: Key): void {
    const value = this.#values.get(key)
    if (value !== undefined) this.#bytes -= this.#bytesOf(value)
    this.#values.delete(key)
  }

  clear(): void {
    this.#values.clear()
    this.#bytes = 0
  }
}
