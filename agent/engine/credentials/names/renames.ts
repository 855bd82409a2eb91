/**
 * Signs the statements by which the root key takes a name from a key, and brings this node's records in line with those that were signed
 * elsewhere, or here after the backup from which this node was restored. See protocols/membership/name-changes.ts.
 */

import type { Chain } from '../../../../protocols/membership/certificate.ts'
import { invitedAs } from '../../../../protocols/membership/name-origin.ts'
import { ENDED_NAMES_MAX } from '../../../../protocols/membership/revocation-fields.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { rootFor } from '../issuing/authority.ts'
import type { IssuedCertificates } from '../issuing/issued-certificates.ts'
import type { Revoker } from '../issuing/revoker.ts'
import type { Membership, MembershipChange } from '../membership.ts'
import type { GivenNames } from './given-names.ts'
import type { HeardNames } from './heard-names.ts'

type RenamesDeps = {
  readonly names: GivenNames
  readonly heard: HeardNames
  readonly certificates: IssuedCertificates
  readonly revoker: Pick<Revoker, 'sign'>
  readonly now: () => number
}

type Change = { key: Uint8Array; names: string[]; chain?: Uint8Array }

export class Renames {
  readonly #deps: RenamesDeps

  constructor(deps: RenamesDeps) {
    this.#deps = deps
  }

  /** Tells all members that the certificate's name is the key's only one, and that the `old` ones were in use. @throws {AgentError} `not-allowed` */
  announce(membership: Membership, chain: Chain, old: readonly string[]): void {
    const { subject: key, name } = chain.statement
    const isEnding = (one: string) => one !== name && !membership.revocations.names.isFormer({ key, name: one })
    const names = [...new Set([...old, ...this.#deps.names.trustedNamesOf(membership.id, key)])].filter(isEnding)
    this.#takeFromOthers(membership, chain)
    this.#sign(membership, { key, names: names.slice(0, ENDED_NAMES_MAX), chain: chain.bytes })
  }

  /** Call before recording a new name from the root key. It needs statements only if the name or the key has a past. */
  handOn(membership: Membership, chain: Chain): void {
    const { subject: key, name } = chain.statement
    const { names } = membership.revocations
    const isAssigned = invitedAs(chain.statement) === undefined
    if (isAssigned) this.#takeFromOthers(membership, chain)
    // A node may see the successor only with a delegate's renewal, which an earlier bearer's certificate would outrank.
    if (names.isFormer({ key, name }) || (isAssigned && (names.wasEnded(name) || names.chosenWithin(key))))
      this.#sign(membership, { key, names: [], chain: chain.bytes })
  }

  /** Keeps this node's records up to date, until disposed. */
  follow(membership: Membership, log: Log): Disposable {
    let seen = -1
    const update = (what?: MembershipChange) => {
      const { count } = membership.revocations.names
      if (count === seen && what !== 'rights') return
      try {
        // What the root key's node records also depends on its own changes.
        this.#catchUp(membership, membership.rootKey === 'absent' ? Math.max(seen, 0) : 0)
        seen = count
      } catch (error) {
        // The disk is full. The statements apply regardless, and the next change tries again.
        log.warn({ reason: reasonOf(error) }, 'member_names.save_failed')
      }
    }
    update()
    return { [Symbol.dispose]: membership.onChange(update) }
  }

  /** A delegate could renew their certificates, and the name must not return to them when its next bearer goes. */
  #takeFromOthers(membership: Membership, { statement: { subject, name } }: Chain): void {
    const { names } = membership.revocations
    const renamed = names.list().flatMap(({ key, chain }) => (chain?.statement.name === name ? [key] : []))
    const kept = this.#deps.names
      .bearersOf(membership.id, name)
      .filter((key) => membership.revocations.isKeptByRoot(key))
    // A member can join at a delegate and hide from everyone else.
    const heard = this.#deps.heard.bearersOf(membership.id, name)
    const others = [...kept, ...heard, ...this.#deps.names.trustedBearersOf(membership.id, name)]
    // Even a revoked key's rename would hide the next one, if a delegate has had it dated ahead.
    for (const key of [...renamed, ...others.filter((one) => !isOutForGood(membership, one))])
      if (!sameBytes(key, subject) && !names.of(key)?.ended.has(name)) this.#sign(membership, { key, names: [name] })
  }

  /** Skips the first `count` changes. */
  #catchUp(membership: Membership, count: number): void {
    const { id, revocations, rootKey } = membership
    const { names } = this.#deps
    const changed = revocations.names.since(count)
    const rivals = changed.map(({ chain }) => chain && names.assigneeOf(id, chain.statement.name))
    for (const key of [...changed.map((one) => one.key), ...rivals.filter((one) => one !== undefined)]) {
      const name = names.assignedTo(id, key)
      if (name !== undefined && revocations.names.isFormer({ key, name })) names.unassign(id, key)
    }
    const renamed = changed
      .flatMap(({ key, chain }) => (chain ? { key, name: chain.statement.name, chain } : []))
      .filter((one) => !revocations.names.isFormer(one))
    for (const { key, chain } of renamed)
      if (rootKey !== 'absent' && membership.renamedChain(key)) this.#adopt(membership, chain)
    // Even one that has ended shows that the root key gave the name, which no delegate may then pass on.
    names.note(id, renamed)
  }

  /** Treats a rename as this node's own, unless it has since given the key another name. */
  #adopt(membership: Membership, chain: Chain): void {
    const { id, revocations } = membership
    const { names, certificates } = this.#deps
    const { subject: key, name, issued } = chain.statement
    const stored = certificates.get(id, key)
    const last = stored?.chain.statement
    if (last === undefined || last.issued < issued || revocations.names.isFormer({ key, name: last.name }))
      certificates.put(id, chain, { lifetimeMs: stored?.lifetimeMs, isOwed: false })
    else if (last.name !== name) return
    if (!invitedAs(chain.statement) && !names.isRenamedTo(id, { key, name })) names.adoptRename(id, { key, name })
  }

  #sign(membership: Membership, change: Change): void {
    const previous = membership.revocations.names.of(change.key)?.changedMs ?? 0
    const issued = Math.max(this.#deps.now(), previous + 1)
    const root = rootFor(membership, 'can rename a member')
    this.#deps.revoker.sign(membership, { scope: 'names', issued, ...change }, root)
  }
}

/** The root key can undo a delegate's revocation. */
function isOutForGood({ revocations }: Membership, key: Uint8Array): boolean {
  return revocations.asMember(key).some(({ delegation }) => delegation === undefined)
}
