/** Decides when something that can be fetched again has been unused for long enough to remove it. */

/** So that a job that runs again soon finds its image and environments. */
const KEPT_MS = 3_600_000

export class Unused {
  readonly #now: () => number
  readonly #sinceMs = new Map<string, number>()

  constructor(now: () => number = () => performance.now()) {
    this.#now = now
  }

  used(name: string): void {
    this.#sinceMs.delete(name)
  }

  /** Removes those of `names` that are due, and resolves with whether others will be. */
  async sweep(names: readonly string[], needed: () => string[], remove: (name: string) => Promise<void>) {
    const unused = new Set(names).difference(new Set(needed()))
    for (const name of this.#sinceMs.keys()) if (!unused.has(name)) this.used(name)
    for (const name of unused) this.#sinceMs.set(name, this.#sinceMs.get(name) ?? this.#now())
    for (const [name, sinceMs] of this.#sinceMs) {
      if (this.#now() - sinceMs < KEPT_MS || needed().includes(name)) continue
      await remove(name)
      this.used(name)
    }
    return this.#sinceMs.size > 0
  }
}
