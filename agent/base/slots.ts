/** Semaphores with a first-come, first-served queue. */
import { onAbort } from './abort.ts'

export class Slots {
  #free: number
  readonly #waiting = new Set<() => void>()

  constructor(count: number) {
    this.#free = count
  }

  /** Resolves with an idempotent release function. */
  async take(signal: AbortSignal): Promise<() => void> {
    while (this.#free === 0) await this.#turn(signal)
    if (signal.aborted) {
      this.#wakeNext()
      throw signal.reason as Error
    }
    this.#free--
    let held = true
    return () => {
      if (!held) return
      held = false
      this.#free++
      this.#wakeNext()
    }
  }

  #wakeNext(): void {
    const [next] = this.#waiting
    next?.()
  }

  #turn(signal: AbortSignal): Promise<void> {
    if (signal.aborted) return Promise.reject(signal.reason as Error)
    return new Promise((resolve, reject) => {
      const settle = (act: () => void) => {
        this.#waiting.delete(onTurn)
        listening[Symbol.dispose]()
        act()
      }
      const onTurn = () => settle(resolve)
      const listening = onAbort(signal, () => settle(() => reject(signal.reason as Error)))
      this.#waiting.add(onTurn)
    })
  }
}

/** A limit per peer or user combined with a global one. */
export class SlotsByPeer {
  readonly #each: number
  readonly #all: Slots
  readonly #of = new Map<string, { slots: Slots; users: number }>()

  constructor(each: number, all: number) {
    this.#each = each
    this.#all = new Slots(all)
  }

  async take(peerId: string, signal: AbortSignal): Promise<() => void> {
    const entry = this.#of.get(peerId) ?? { slots: new Slots(this.#each), users: 0 }
    this.#of.set(peerId, entry)
    entry.users++
    const leave = () => {
      if (--entry.users === 0) this.#of.delete(peerId)
    }
    let freeOne: (() => void) | undefined
    try {
      freeOne = await entry.slots.take(signal)
      const freeAll = await this.#all.take(signal)
      return () => {
        if (freeOne === undefined) return
        freeAll()
        freeOne()
        freeOne = undefined
        leave()
      }
    } catch (error) {
      freeOne?.()
      leave()
      throw error
    }
  }
}
