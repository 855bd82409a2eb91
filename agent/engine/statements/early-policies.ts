/**
 * Remembers which members have offered a policy that is dated too far ahead of this node's clock, and reports each once that date is near enough. The
 * policy may be in force on them: if this node never asked again, it would miss a denial, or set policies that lose to one it has never shown.
 *
 * Known gap: a machine whose clock is over a day slow misses delegates' policies, denials included, until the clock is
 * set.
 */

import type { Signed } from '../../../protocols/membership/certificate.ts'
import type { Policy } from '../../../protocols/membership/policy.ts'
import { every, type Loop } from '../../base/loop.ts'

/** The clock is polled, since it may be set at any time. */
const CHECK_MS = 1_000

export class EarlyPolicies implements Disposable {
  /** The last one from each connected member. */
  readonly #offered = new Map<string, Signed>()
  readonly #isEarly: (policy: Signed) => boolean
  readonly #onDue: (peerId: string) => void
  #checking: Loop | undefined

  constructor(isEarly: (policy: Signed) => boolean, onDue: (peerId: string) => void) {
    this.#isEarly = isEarly
    this.#onDue = onDue
  }

  note(peerId: string, { statement: { id, issuer, issued }, delegation }: Policy): void {
    // Copies, so that the grants are not kept.
    const statement = { id: Uint8Array.from(id), issuer: Uint8Array.from(issuer), issued }
    this.#offered.set(peerId, { statement, delegation: delegation && { issued: delegation.issued } })
    this.#checking ??= every(CHECK_MS, () => this.#check())
  }

  forget(peerId: string): void {
    this.#offered.delete(peerId)
  }

  list(): Signed[] {
    return [...this.#offered.values()]
  }

  [Symbol.dispose](): void {
    this.#checking?.[Symbol.dispose]()
    this.#checking = undefined
  }

  #check(): void {
    for (const [peerId, policy] of this.#offered) {
      if (this.#isEarly(policy)) continue
      this.#offered.delete(peerId)
      this.#onDue(peerId)
    }
    if (this.#offered.size === 0) this[Symbol.dispose]()
  }
}
