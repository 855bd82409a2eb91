/** Records which sources of a blob failed or lied, and builds the error for its waiters. */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../../protocols/error.ts'
import { AgentError } from '../../../base/error.ts'

/** Reasons per error message; the log has them all. */
const REASONS_MAX = 5

/** `hasGiven`: the source delivered data before failing. */
type Outcome = { reason: string; lied: boolean; hasGiven?: boolean; error?: WireError }

export class Outcomes {
  readonly #digest: Digest
  readonly #onFault: (peerId: string, reason: string) => void
  readonly #of = new Map<string, Outcome>()

  /** `onFault` is called once per liar. */
  constructor(digest: Digest, onFault: (peerId: string, reason: string) => void) {
    this.#digest = digest
    this.#onFault = onFault
  }

  note(peerId: string, outcome: Outcome): void {
    this.#of.set(peerId, outcome)
  }

  hasGiven(peerId: string): boolean {
    return this.#of.get(peerId)?.hasGiven ?? false
  }

  blame(peerId: string, reason: string): void {
    if (this.#of.get(peerId)?.lied) return
    this.#of.set(peerId, { reason, lied: true })
    this.#onFault(peerId, reason)
  }

  /** The known failures by peer, liars first. */
  reasons(): string {
    const told = [...this.#of].sort(([, a], [, b]) => Number(b.lied) - Number(a.lied)).slice(0, REASONS_MAX)
    return told.map(([peerId, { reason }]) => `${peerId}: ${reason}`).join('; ')
  }

  failure(): AgentError {
    const outcomes = [...this.#of.values()]
    if (outcomes.some(({ lied }) => lied))
      return new AgentError('corrupt', `no peer sent valid data for ${this.#digest}: ${this.reasons()}`)
    const cause = outcomes.find(({ error }) => error?.code === 'timeout')?.error
    if (outcomes.length > 0)
      return new AgentError('not-found', `no peer could provide ${this.#digest}: ${this.reasons()}`, { cause })
    return new AgentError('not-found', `no peer is known to have ${this.#digest}`)
  }
}

/** Whether a fetch failed after a source timed out. Its code is still `not-found`, on which callers turn to other sources. */
export function isTimedOut(error: unknown): boolean {
  return error instanceof AgentError && error.cause instanceof WireError && error.cause.code === 'timeout'
}

/** The error for a cancelled fetch: the signal's reason, if that is an AgentError. */
export function cancelled(signal?: AbortSignal): AgentError {
  return signal?.reason instanceof AgentError ? signal.reason : new AgentError('cancelled', 'the fetch was cancelled')
}
