/** Tracks connected members with which synchronisation has failed for a minute. They are logged once and shown in `agent status`. */
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'

/** Long enough for several retries. */
const APART_MS = 60_000

export class OutOfSyncMembers {
  /** By peer id: when the current run of failures began. */
  readonly #failing = new Map<string, { readonly since: number; isLogged: boolean }>()
  readonly #log: Log
  readonly #now: () => number

  constructor(log: Log, now = () => performance.now()) {
    this.#log = log
    this.#now = now
  }

  failed(peerId: string, error: unknown): void {
    const one = this.#failing.get(peerId) ?? { since: this.#now(), isLogged: false }
    this.#failing.set(peerId, one)
    if (one.isLogged || !this.#isOutOfSync(one.since)) return
    one.isLogged = true
    this.#log.warn({ peerId, reason: reasonOf(error) }, 'statements.sync_stalled')
  }

  /** Call after a successful exchange or a disconnect. */
  forget(peerId: string): void {
    this.#failing.delete(peerId)
  }

  list(): string[] {
    return [...this.#failing].flatMap(([peerId, { since }]) => (this.#isOutOfSync(since) ? [peerId] : []))
  }

  #isOutOfSync(since: number): boolean {
    return this.#now() - since >= APART_MS
  }
}
