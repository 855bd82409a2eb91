/** Semaphores with a first-come, first-served queue. A caller that must bound the queue checks `demand` first. */
import { onAbort } from './abort.ts'

export class Slots {
  readonly #count: number
  #held = 0
  readonly #waiting = new Set<() => void>()

  constructor(count: number) {
    this.#count = count
  }

  /** The number of callers that hold a slot or wait for one. */
  get demand(): number {
    return this.#held + this.#waiting.size
  }

  /** Resolves with an idempotent release function. */
  async take(signal: AbortSignal): Promise<() => void> {
    signal.throwIfAborted()
    if (this.#held < this.#count) this.#held++
    else await this.#handover(signal)
    const held = new DisposableStack()
    held.defer(() => this.#release())
    if (signal.aborted) held.dispose()
    signal.throwIfAborted()
    return () => held.dispose()
  }

  async #handover(signal: AbortSignal): Promise<void> {
    const { promise, resolve, reject } = Promise.withResolvers<void>()
    this.#waiting.add(resolve)
    using _listening = onAbort(signal, () => this.#waiting.delete(resolve) && reject(signal.reason))
    await promise
  }

  /** Hands the slot straight to the longest waiter, so that no newcomer can take it first. */
  #release(): void {
    const [next] = this.#waiting
    if (next === undefined) this.#held--
    else {
      this.#waiting.delete(next)
      next()
    }
  }
}

/** A limit for each peer or user, and optionally one for all together. */
export class SlotsByPeer {
  readonly #each: number
  readonly #all: Slots
  readonly #of = new Map<string, Slots>()

  constructor(each: number, all = Number.POSITIVE_INFINITY) {
    this.#each = each
    this.#all = new Slots(all)
  }

  demand(peerId: string): number {
    return this.#of.get(peerId)?.demand ?? 0
  }

  /** Resolves with an idempotent release function. */
  async take(peerId: string, signal: AbortSignal): Promise<() => void> {
    const own = this.#of.getOrInsertComputed(peerId, () => new Slots(this.#each))
    using taken = new DisposableStack()
    taken.defer(() => {
      if (this.demand(peerId) === 0) this.#of.delete(peerId)
    })
    taken.defer(await own.take(signal))
    taken.defer(await this.#all.take(signal))
    const held = taken.move()
    return () => held.dispose()
  }
}
