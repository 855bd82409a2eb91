/** A labelled counter with bounded cardinality: series beyond the limit are counted together. */

import type { Sample } from '../../base/metric.ts'

/** Label values come from the code, but a bug here or in a library must not create unlimited series. */
const SERIES_MAX = 256
const OTHER = 'other'

export class Counts {
  readonly #name: string
  readonly #labels: readonly string[]
  readonly #values = new Map<string, { labels: Record<string, string>; value: number }>()

  constructor(name: string, labels: readonly string[]) {
    this.#name = name
    this.#labels = labels
  }

  /** `words` are the label values, in order. */
  add(words: readonly string[], by = 1): void {
    this.at(words).value += by
  }

  /** The series' counter, for hot paths. From now on it is exported, even when 0. */
  at(words: readonly string[]): { value: number } {
    const key = words.join('\0')
    const known = this.#values.get(key)
    if (known !== undefined) return known
    if (this.#values.size >= SERIES_MAX && words.some((word) => word !== OTHER)) return this.at(words.map(() => OTHER))
    const labels = Object.fromEntries(this.#labels.map((label, at) => [label, words[at] ?? OTHER]))
    const made = { labels, value: 0 }
    this.#values.set(key, made)
    return made
  }

  samples(): Sample[] {
    return [...this.#values.values()].map(({ labels, value }) => ({ name: this.#name, labels, value }))
  }
}
