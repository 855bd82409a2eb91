/**
 * Distributes delegations, from start() until disposed. They travel as network records, so that they arrive even if both nodes are never online
 * together. Every member stores them all, and publishes those that nobody else does: the root key can move to any machine, and can narrow only
 * the delegations that it knows.
 *
 * Records are only the transport: the root's signature makes a delegation valid. Specification: protocols/records/spec.md.
 */

import { hexOf } from '../../../protocols/hex.ts'
import type { Delegation } from '../../../protocols/membership/certificate.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { DELEGATION_KIND, type DelegationBody, delegationIn } from '../../../protocols/records/delegation.ts'
import { LEASE_MS_MAX, type SignedRecord } from '../../../protocols/records/record.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { every } from '../../base/loop.ts'
import { followRecords } from '../catalog/record-view.ts'
import type { Records } from '../catalog/records.ts'
import { peerIdOf } from '../credentials/keys/peer-id.ts'
import type { Membership } from '../credentials/membership.ts'

/** Often enough for leases that last months. */
const CHECK_MS = 6 * 3_600_000

export type DelegationsOptions = {
  membership: Pick<Membership, 'network' | 'revocations' | 'delegations' | 'takeDelegation' | 'onChange'>
  records: Pick<Records, 'now' | 'list' | 'guard' | 'put' | 'onChange'>
  log: Log
}

export class Delegations implements Disposable {
  readonly #options: DelegationsOptions
  readonly #stop: (() => void)[]
  readonly #checking = every(CHECK_MS, () => this.#publish())
  #due: NodeJS.Immediate | undefined
  #isTaking = false

  private constructor(options: DelegationsOptions) {
    const { records, membership } = options
    this.#options = options
    const onCommit = () => {
      this.#due ??= setImmediate(() => this.#publish())
    }
    const delegations = { kind: DELEGATION_KIND, isGradual: true, onCommit }
    this.#stop = [
      membership.onChange((what) => {
        if (what === 'rights' && !this.#isTaking) this.#publish()
      }),
      followRecords(records, delegations, ({ record }) => record && this.#take(record)),
    ]
  }

  static start(options: DelegationsOptions): Delegations {
    const delegations = new Delegations(options)
    delegations.#publish()
    return delegations
  }

  /** Published records remain. */
  [Symbol.dispose](): void {
    this.#checking[Symbol.dispose]()
    clearImmediate(this.#due)
    for (const stop of this.#stop) stop()
  }

  #take(record: SignedRecord): void {
    const { membership, log } = this.#options
    if (record.deleted) return
    const delegation = delegationIn(record.body, membership.network)
    if (delegation === undefined) return
    this.#isTaking = true
    try {
      if (membership.takeDelegation(delegation.bytes))
        log.info({ peerId: peerIdOf(delegation.subject), may: delegation.may }, 'delegation.accepted')
    } catch (error) {
      // Probably a full disk. Retried at the next start.
      log.warn({ reason: reasonOf(error) }, 'delegation.store_failed')
    }
    this.#isTaking = false
  }

  #publish(): void {
    const { membership, records, log } = this.#options
    clearImmediate(this.#due)
    this.#due = undefined
    try {
      const now = records.now()
      const all = membership.delegations()
      // An expired delegate can backdate revocations, so the root key must be able to narrow it anywhere.
      const revokers = all.filter(({ may }) => may.includes('revoke')).sort((a, b) => a.notAfter - b.notAfter)
      const lasting = new Set(new Map(revokers.map((one) => [hexOf(one.subject), one])).values())
      for (const delegation of all) {
        const name = hexOf(delegation.id)
        const untilMs =
          delegation.notAfter <= now && lasting.has(delegation) ? Number.POSITIVE_INFINITY : delegation.notAfter
        if (!this.#isWanted(delegation, untilMs, records.list(DELEGATION_KIND, name), now)) continue
        const body: DelegationBody = { v: 1, delegation: delegation.bytes }
        records.put({ kind: DELEGATION_KIND, name, body, leaseMs: Math.min(untilMs - now, LEASE_MS_MAX) })
      }
    } catch (error) {
      log.warn({ reason: reasonOf(error) }, 'delegation.publish_failed')
    }
  }

  /** Whether it still matters, and all records of it are missing or expiring. */
  #isWanted(delegation: Delegation, untilMs: number, published: IteratorObject<SignedRecord>, now: number): boolean {
    const { revocations } = this.#options.membership
    const { bytes } = delegation
    // One that only another delegate has revoked still counts for revocations.
    if (untilMs <= now || revocations.endsDelegation(delegation, now)) return false
    const dueMs = Math.min(untilMs, now + LEASE_MS_MAX / 2)
    return !published.some(({ expires, body }) => {
      const held = (body as Partial<DelegationBody> | null | undefined)?.delegation
      return expires >= dueMs && held instanceof Uint8Array && sameBytes(held, bytes)
    })
  }
}
