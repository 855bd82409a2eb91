/** Limits the transfers to or from each member, so that none can occupy the root helper, however many volumes it names. */
import { untilAborted } from '../../base/abort.ts'

/** Each is a process of the root helper. */
const TRANSFERS_MAX = 4

export class MemberSlots {
  /** By peer id: a promise for each transfer, which resolves when it is over. */
  readonly #running = new Map<string, Set<Promise<void>>>()

  /** Waits for a slot, and holds it until disposed. */
  async take(peerId: string, signal: AbortSignal): Promise<Disposable> {
    const runningOf = () => this.#running.get(peerId) ?? new Set<Promise<void>>()
    while (runningOf().size >= TRANSFERS_MAX) await untilAborted(Promise.race(runningOf()), signal)
    const over = Promise.withResolvers<void>()
    const running = runningOf().add(over.promise)
    this.#running.set(peerId, running)
    return {
      [Symbol.dispose]: () => {
        running.delete(over.promise)
        if (running.size === 0) this.#running.delete(peerId)
        over.resolve()
      },
    }
  }
}
