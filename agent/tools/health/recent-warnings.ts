/** Warnings about events, as opposed to states: the last few, each shown for an hour or until its cause is gone. */

import { shortMessage } from '../../../protocols/error.ts'
import type { Warning } from '../api/schemas.ts'

/** An older event no longer says how the node is doing. */
const SHOWN_MS = 60 * 60_000
/** A lying peer can cause any number of events. */
const SHOWN_MAX = 5

export class RecentWarnings {
  readonly #recent = new Map<string, { warning: Warning; atMs: number; isResolved: () => boolean }>()
  readonly #now: () => number

  constructor(now: () => number = Date.now) {
    this.#now = now
  }

  /** Replaces the warning about a subject; undefined clears it. */
  set(subject: string, warning: Warning | undefined, isResolved = () => false): void {
    this.#recent.delete(subject)
    if (warning !== undefined)
      this.#recent.set(subject, {
        warning: { ...warning, message: shortMessage(warning.message) },
        atMs: this.#now(),
        isResolved,
      })
    for (const oldest of [...this.#recent.keys()].slice(0, -SHOWN_MAX)) this.#recent.delete(oldest)
  }

  list(): Warning[] {
    return [...this.#recent.values()].flatMap(({ warning, atMs, isResolved }) =>
      this.#now() - atMs < SHOWN_MS && !isResolved() ? [warning] : [],
    )
  }
}
