/** The order in which statements arrived, for readers that catch up. It takes memory for each id, however many copies of a statement arrive. */
import { firstIndex } from '../first-index.ts'

export class Arrivals {
  #entries: { readonly nth: number; readonly id: string }[] = []

  /** How many have arrived, including repeats. */
  get count(): number {
    return (this.#entries.at(-1)?.nth ?? -1) + 1
  }

  /** `distinct` is the number of different ids so far. */
  add(id: string, distinct: number): void {
    this.#entries.push({ nth: this.count, id })
    if (this.#entries.length <= 2 * distinct) return
    const latest = new Map(this.#entries.map((one) => [one.id, one]))
    this.#entries = this.#entries.filter((one) => latest.get(one.id) === one)
  }

  /** The ids that arrived after the first `count`. Earlier arrivals of a repeated one may be missing. */
  since(count: number): string[] {
    return this.#entries.slice(firstIndex(this.#entries, ({ nth }) => nth >= count)).map(({ id }) => id)
  }
}
