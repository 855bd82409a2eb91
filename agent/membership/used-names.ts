/**
 * Shares the names of former members among issuers, from construction until disposed. A former member's records are dropped, so a delegate that came later
 * would give its name to anyone who asks, along with the scripts and bookmarks that still use it. Specification: protocols/records/spec.md.
 */

import { isDeepStrictEqual } from 'node:util'
import { hexOf } from '../../protocols/hex.ts'
import { sameBytes } from '../../protocols/membership/statement.ts'
import { LEASE_MS_MAX } from '../../protocols/records/record.ts'
import { USED_NAMES, USED_NAMES_MAX, type UsedNamesBody, usedNamesIn } from '../../protocols/records/used-names.ts'
import type { Members } from '../catalog/members.ts'
import type { Records } from '../catalog/records.ts'
import { reasonOf } from '../error.ts'
import type { GivenNames } from '../identity/given-names.ts'
import type { Membership } from '../identity/membership.ts'
import type { Log } from '../log.ts'

/** Often enough for a lease that lasts months. */
const CHECK_MS = 6 * 3_600_000
/** After a change of members, so that a fleet that comes and goes causes few records. */
const SETTLE_MS = 10_000

export type UsedNamesOptions = {
  membership: Pick<Membership, 'id' | 'can' | 'delegations' | 'onChange'>
  members: Pick<Members, 'list' | 'of' | 'onChange'>
  records: Pick<Records, 'publisher' | 'now' | 'get' | 'put'>
  names: Pick<GivenNames, 'ranked'>
  log: Log
}

export class UsedNames implements Disposable {
  readonly #options: UsedNamesOptions
  readonly #stop: (() => void)[]
  readonly #timer = setInterval(() => this.#publish(), CHECK_MS).unref()
  #due: NodeJS.Timeout | undefined

  constructor(options: UsedNamesOptions) {
    this.#options = options
    this.#stop = [
      options.members.onChange(() => this.#publishIn(SETTLE_MS)),
      options.membership.onChange((what) => {
        if (what !== 'rights') return
        // A new delegate can admit a machine at once.
        clearTimeout(this.#due)
        this.#due = undefined
        this.#publishIn(0)
      }),
    ]
    this.#publish()
  }

  /** Whether an issuer says that another key had the name. */
  has(name: string, key: Uint8Array): boolean {
    const lists = (issuer: Uint8Array) =>
      usedNamesIn(this.#recordOf(issuer)?.body).some(([used, by]) => used === name && !sameBytes(by, key))
    return this.#options.members.list().some((one) => one.issues && lists(one.key))
  }

  /** The published record remains. */
  [Symbol.dispose](): void {
    clearInterval(this.#timer)
    clearTimeout(this.#due)
    for (const stop of this.#stop) stop()
  }

  #recordOf(publisher: Uint8Array) {
    return this.#options.records.get(publisher, USED_NAMES.kind, USED_NAMES.name)
  }

  #publishIn(ms: number): void {
    this.#due ??= setTimeout(() => {
      this.#due = undefined
      this.#publish()
    }, ms).unref()
  }

  #publish(): void {
    const { membership, members, records, names, log } = this.#options
    if (membership.can('issue') === undefined || membership.delegations().length === 0) return
    try {
      const former = names.ranked(membership.id).filter(({ key, name }) => members.of(key)?.name !== name)
      const listed = former.take(USED_NAMES_MAX).toArray()
      const body: UsedNamesBody = { v: 1, names: listed.map(({ name, key }) => [name, key]) }
      const held = this.#recordOf(records.publisher)
      const textOf = (all: UsedNamesBody['names']) => all.map(([name, key]) => name + hexOf(key))
      const isSame = isDeepStrictEqual(textOf(usedNamesIn(held?.body)), textOf(body.names))
      if (isSame && (held === undefined || held.expires > records.now() + LEASE_MS_MAX / 2)) return
      records.put({ ...USED_NAMES, body, leaseMs: LEASE_MS_MAX })
    } catch (error) {
      log.warn({ reason: reasonOf(error) }, 'used_names.publish_failed')
    }
  }
}
