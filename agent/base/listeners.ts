/** The listeners to one kind of event. */
export class Listeners<Values extends unknown[] = []> {
  readonly #all = new Set<(...values: Values) => void>()

  /** Returns a function that removes the listener. */
  add(listener: (...values: Values) => void): () => void {
    this.#all.add(listener)
    return () => void this.#all.delete(listener)
  }

  /** Calls the listeners in the order in which they were added. */
  emit(...values: Values): void {
    for (const listener of this.#all) listener(...values)
  }
}
