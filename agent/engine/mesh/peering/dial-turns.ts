/**
 * Limits dials to addresses that others named (hearsay.ts), in number and in rate, for each source and in all. One turn is one address. Next in line is
 * the source that has dialled least of late, so a flood of made-up peers delays only the peers that its own source named.
 */
import { onAbort } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import { type Holder, yielding } from '../limits/yielding.ts'

/** The burst covers a few lookups. A failed dial costs up to 10 ms of CPU, so one source then gets 4 % of a core. */
export const PER_SOURCE = { atOnce: 8, burst: 64, everyMs: 250 }
export const IN_ALL = { atOnce: 32, burst: 128, everyMs: 50 }
/** A few lookups' worth. Beyond this, the source with the most loses its oldest. */
const WAITING_MAX = 256

type Limits = typeof PER_SOURCE
/** `paidMs` is when its dials so far will have been paid for. */
type Account = { dialling: number; paidMs: number }
type Waiter = Holder & { begin(): void; refuse(error: unknown): void }

export class DialTurns {
  /** Sources that owe nothing are dropped. */
  readonly #accounts = new Map<string, Account>()
  readonly #total: Account = { dialling: 0, paidMs: 0 }
  readonly #waiting = new Set<Waiter>()
  #retry: NodeJS.Timeout | undefined

  /** Runs `dial` on the source's turn, synchronously if that is now. @throws {AgentError} `limit`; the signal's reason; whatever `dial` throws */
  async run<T>(source: string, signal: AbortSignal, dial: () => Promise<T>): Promise<T> {
    signal.throwIfAborted()
    const { promise, resolve, reject } = Promise.withResolvers<T>()
    const waiter: Waiter = {
      group: source,
      activeMs: performance.now(),
      begin: () => resolve(this.#charged(source, dial)),
      refuse: (error) => {
        if (this.#waiting.delete(waiter)) reject(error)
      },
    }
    if (this.#waiting.size >= WAITING_MAX)
      yielding(this.#waiting, source)?.refuse(new AgentError('limit', 'too many dials are waiting'))
    this.#waiting.add(waiter)
    using _listening = onAbort(signal, () => waiter.refuse(signal.reason))
    this.#beginNext()
    return await promise
  }

  async #charged<T>(source: string, dial: () => Promise<T>): Promise<T> {
    const nowMs = performance.now()
    for (const [one, { dialling, paidMs }] of this.#accounts)
      if (dialling === 0 && paidMs <= nowMs) this.#accounts.delete(one)
    const account = this.#accountOf(source)
    this.#accounts.set(source, account)
    charge(account, PER_SOURCE)
    charge(this.#total, IN_ALL)
    try {
      return await dial()
    } finally {
      account.dialling--
      this.#total.dialling--
      this.#beginNext()
    }
  }

  #beginNext(): void {
    for (let next = this.#next(); next !== undefined; next = this.#next()) {
      this.#waiting.delete(next)
      next.begin()
    }
    if (this.#waiting.size === 0 || this.#retry !== undefined) return
    this.#retry = setTimeout(() => {
      this.#retry = undefined
      this.#beginNext()
    }, IN_ALL.everyMs).unref()
  }

  #next(): Waiter | undefined {
    const nowMs = performance.now()
    if (!hasRoom(this.#total, IN_ALL, nowMs)) return undefined
    let next: { waiter: Waiter; account: Account } | undefined
    for (const waiter of this.#waiting) {
      const account = this.#accountOf(waiter.group)
      const isBefore = next === undefined || account.paidMs < next.account.paidMs
      if (isBefore && hasRoom(account, PER_SOURCE, nowMs)) next = { waiter, account }
    }
    return next?.waiter
  }

  #accountOf(source: string): Account {
    return this.#accounts.get(source) ?? { dialling: 0, paidMs: 0 }
  }
}

function hasRoom({ dialling, paidMs }: Account, { atOnce, burst, everyMs }: Limits, nowMs: number): boolean {
  return dialling < atOnce && paidMs - nowMs <= (burst - 1) * everyMs
}

function charge(account: Account, { everyMs }: Limits): void {
  account.dialling++
  account.paidMs = Math.max(account.paidMs, performance.now()) + everyMs
}
