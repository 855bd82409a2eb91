/**
 * Limits dials to addresses that other peers named, in number and in rate. A stranger can name any number of silent
 * addresses, or those of a victim. Dials start in the order in which they were asked for.
 */

import { setTimeout as delay } from 'node:timers/promises'
import { AgentError } from '../../../base/error.ts'
import { Slots } from '../../../base/slots.ts'
import { TokenBucket } from '../../../base/token-bucket.ts'

/** The burst covers a few lookups. A failed dial costs up to 10 ms of CPU. */
export const DIALS = { atOnce: 32, burst: 128, everyMs: 50, waitingMax: 256 }

export class DialLimit {
  readonly #slots = new Slots(DIALS.atOnce)
  readonly #rate = new TokenBucket(DIALS)

  /** Runs `dial` when the limits allow it. @throws {AgentError} `limit`; the signal's reason; whatever `dial` throws */
  async run<T>(signal: AbortSignal, dial: () => Promise<T>): Promise<T> {
    if (this.#slots.demand >= DIALS.atOnce + DIALS.waitingMax)
      throw new AgentError('limit', 'too many dials are waiting')
    using stack = new DisposableStack()
    stack.defer(await this.#slots.take(signal))
    this.#rate.take(1)
    const waitMs = this.#rate.waitMs()
    // Without the signal, so that cancelled dials cannot run up a debt.
    if (waitMs > 0) await delay(waitMs, undefined, { ref: false })
    signal.throwIfAborted()
    return await dial()
  }
}
