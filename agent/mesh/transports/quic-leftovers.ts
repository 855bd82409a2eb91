/**
 * Counts the connections of strangers that the native code may still hold. Each takes 220 KB, and stays after its end for three probe timeouts (RFC 9000,
 * 10.2), even if its handshake failed. The peer chooses how long those are, and the native code does not tell when it lets go.
 */

/** Three times the longest acknowledgement delay (16 s) plus three round trips, each as long as a handshake and a hello may take. */
export const LEFTOVER_MS = 120_000

export class Leftovers {
  /** Oldest first. */
  readonly #batches: { count: number }[] = []
  readonly #onChange: (count: number) => void
  #count = 0

  constructor(onChange: (count: number) => void = () => undefined) {
    this.#onChange = onChange
  }

  get count(): number {
    return this.#count
  }

  add(count: number): void {
    const batch = { count: 0 }
    this.#batches.push(batch)
    this.#change(batch, count)
    setTimeout(() => {
      this.#batches.shift()
      this.#change(batch, -batch.count)
    }, LEFTOVER_MS).unref()
  }

  /** For a peer that has turned out to be a member. */
  takeBack(): void {
    const batch = this.#batches.findLast(({ count }) => count > 0)
    if (batch !== undefined) this.#change(batch, -1)
  }

  #change(batch: { count: number }, by: number): void {
    batch.count += by
    this.#count += by
    this.#onChange(this.#count)
  }
}
