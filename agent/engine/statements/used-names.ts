/**
 * Shares the names of former members, from construction until disposed. A former member's records are dropped, so an issuer that came later would give
 * its name to anyone who asks, along with the scripts and bookmarks that still use it. Specification: protocols/records/spec.md.
 *
 * Known gap: names that a delegate has reported stay reserved after its revocation, even invented ones. That grants
 * nothing.
 */

import { isDeepStrictEqual } from 'node:util'
import { hexOf } from '../../../protocols/hex.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { LEASE_MS_MAX } from '../../../protocols/records/record.ts'
import { USED_NAMES, USED_NAMES_MAX, type UsedNamesBody, usedNamesIn } from '../../../protocols/records/used-names.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { every } from '../../base/loop.ts'
import type { Members } from '../catalog/members.ts'
import type { Records } from '../catalog/records.ts'
import type { Issuer } from '../credentials/issuing/issuing.ts'
import type { Membership } from '../credentials/membership.ts'
import type { Named } from '../credentials/names/given-names.ts'

/** Often enough for a lease that lasts months. */
const CHECK_MS = 6 * 3_600_000
/** After a change of members, who may come and go in fleets. */
const SETTLE_MS = 250
/** A new member announces itself at once. One that has not by now is listed too, so that no other issuer gives its name away. */
const ANNOUNCED_MS_MAX = 10_000
/** How long to rest after publishing, and for each millisecond of work: a delegate can invent members without end. */
const REST = { ms: 10_000, perMs: 100 }

export type UsedNamesOptions = {
  membership: Membership
  members: Pick<Members, 'list' | 'of' | 'onChange'>
  records: Pick<Records, 'publisher' | 'now' | 'get' | 'put' | 'onChange'>
  issuer: Pick<Issuer, 'names' | 'heardNames' | 'certified'>
  log: Log
}

export class UsedNames implements Disposable {
  readonly #options: UsedNamesOptions
  readonly #stop: (() => void)[]
  readonly #updating = every(CHECK_MS, () => this.#update())
  /** From performance.now(). */
  #restUntilMs = 0
  #isAwaiting = false
  /** When each unannounced name was first issued, as far as this run has seen. A member can have its certificate dated anew at any time. */
  #issuedMs = new Map<string, number>()

  constructor(options: UsedNamesOptions) {
    const { records, members, membership, issuer } = options
    this.#options = options
    this.#stop = [
      members.onChange(() => this.#soon()),
      membership.onChange(() => this.#soon()),
      issuer.names.onChange(() => this.#soon()),
      records.onChange((changes) => {
        // At once, since the publisher may be about to give up its rights.
        for (const { kind, name, publisher } of changes)
          if (kind === USED_NAMES.kind && name === USED_NAMES.name) this.#learnFrom(publisher)
      }),
    ]
    this.#soon()
  }

  /** Whether an issuer has said that another key had the name, and this node has not seen the name pass to this key. */
  has(named: Named): boolean {
    const { membership, issuer } = this.#options
    if (issuer.names.bearersOf(membership.id, named.name).some((key) => sameBytes(key, named.key))) return false
    this.#learn()
    return issuer.heardNames.has(membership.id, named)
  }

  /** The published record remains. */
  [Symbol.dispose](): void {
    this.#updating[Symbol.dispose]()
    for (const stop of this.#stop) stop()
  }

  /** A list can arrive before its publisher's delegation. */
  #learn(): void {
    for (const { key, issues } of this.#options.members.list()) if (issues) this.#learnFrom(key)
  }

  #learnFrom(publisher: Uint8Array): void {
    const { membership, members, records, issuer } = this.#options
    if (!members.of(publisher)?.issues || sameBytes(publisher, records.publisher)) return
    const listed = usedNamesIn(records.get(publisher, USED_NAMES.kind, USED_NAMES.name)?.body)
    issuer.heardNames.note(
      membership.id,
      publisher,
      listed.map(([name, key]) => ({ name, key })),
    )
  }

  #soon(): void {
    this.#updating.wake(Math.max(SETTLE_MS, this.#restUntilMs - performance.now()))
  }

  #update(): void {
    const startMs = performance.now()
    let restMs = REST.ms
    this.#isAwaiting = false
    try {
      this.#learn()
      if (!this.#publish() && !this.#isAwaiting) restMs = Math.min(restMs, (performance.now() - startMs) * REST.perMs)
    } catch (error) {
      // Probably a full disk.
      this.#options.log.warn({ reason: reasonOf(error) }, 'used_names.update_failed')
    }
    this.#restUntilMs = performance.now() + restMs
    // A change that this update caused must not cut the rest short.
    this.#updating.cancel()
    if (this.#isAwaiting) this.#soon()
  }

  /** Returns whether there was anything to publish. */
  #publish(): boolean {
    const { membership, members, records, issuer } = this.#options
    if (membership.can('issue') === undefined) return false
    const listed = new Map<string, UsedNamesBody['names'][number]>()
    const issuedMs = new Map<string, number>()
    for (const { name, key } of [...issuer.names.ranked(membership.id), ...issuer.heardNames.list(membership.id)]) {
      if (listed.size === USED_NAMES_MAX) break
      const announced = members.of(key)
      const certified = announced === undefined ? issuer.certified(membership, key) : undefined
      const id = name + hexOf(key)
      const firstMs = certified && (this.#issuedMs.get(id) ?? certified.issued)
      if (firstMs !== undefined) issuedMs.set(id, firstMs)
      const isNew = firstMs !== undefined && Math.abs(records.now() - firstMs) < ANNOUNCED_MS_MAX
      this.#isAwaiting ||= isNew
      if (!isNew && announced?.name !== name) listed.set(id, [name, key])
    }
    this.#issuedMs = issuedMs
    const held = records.get(records.publisher, USED_NAMES.kind, USED_NAMES.name)
    const before = usedNamesIn(held?.body).map(([name, key]) => name + hexOf(key))
    const isFresh = held === undefined || held.expires > records.now() + LEASE_MS_MAX / 2
    if (isFresh && isDeepStrictEqual(before, [...listed.keys()])) return false
    const body: UsedNamesBody = { v: 1, names: [...listed.values()] }
    records.put({ ...USED_NAMES, body, leaseMs: LEASE_MS_MAX })
    return true
  }
}
