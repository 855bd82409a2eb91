/** A value that lives outside the components, and redraws those that use it. */
import { useLayoutEffect, useState } from 'preact/hooks'

export class Store<Value> {
  #value: Value
  readonly #listeners = new Set<() => void>()

  constructor(value: Value) {
    this.#value = value
  }

  get value(): Value {
    return this.#value
  }

  /** Whether any component uses it. */
  get isUsed(): boolean {
    return this.#listeners.size > 0
  }

  set(value: Value): void {
    this.#value = value
    for (const listener of this.#listeners) listener()
  }

  /** Returns a function that unsubscribes. */
  listen(listener: () => void): () => void {
    this.#listeners.add(listener)
    return () => void this.#listeners.delete(listener)
  }
}

export function useStore<Value>(store: Store<Value>): Value {
  const [, redraw] = useState({})
  useLayoutEffect(() => store.listen(() => redraw({})), [store])
  return store.value
}
