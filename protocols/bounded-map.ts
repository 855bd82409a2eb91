/** A cache: a map that forgets its oldest entries when it is full. Setting a key makes it the newest; reading does not. */
export class BoundedMap<Key, Value> extends Map<Key, Value> {
  readonly #totalMax: number
  readonly #sizeOf: (value: Value) => number
  #total = 0

  /** `totalMax` limits the sum of `sizeOf`, which must always say the same of a value. By default, it counts entries. */
  constructor(totalMax: number, sizeOf: (value: Value) => number = () => 1) {
    super()
    this.#totalMax = totalMax
    this.#sizeOf = sizeOf
  }

  /** Keeps the value, whatever its size. */
  override set(key: Key, value: Value): this {
    this.delete(key)
    this.#total += this.#sizeOf(value)
    if (this.#total > this.#totalMax)
      for (const oldest of this.keys()) {
        this.delete(oldest)
        if (this.#total <= this.#totalMax) break
      }
    return super.set(key, value)
  }

  override delete(key: Key): boolean {
    if (this.has(key)) this.#total -= this.#sizeOf(this.get(key) as Value)
    return super.delete(key)
  }

  override clear(): void {
    super.clear()
    this.#total = 0
  }
}
