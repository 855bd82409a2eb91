/**
 * Remembers which keys the grants for a name must skip (`KnownMembers.claimsTo`), since finding out reads all members and every request asks.
 * A key that is new under a name is judged at once, and the others by the next `refresh`. Only names that a policy has spelled out are stored.
 */
import { hexOf } from '../../protocols/hex.ts'
import type { Named } from '../identity/given-names.ts'
import type { KnownMembers } from './known-members.ts'

export class NameContests {
  readonly #known: Pick<KnownMembers, 'claimsTo'>
  /** Whether a claim is contested, by name and then by key in hexadecimal. */
  readonly #claims = new Map<string, Map<string, boolean>>()
  /** Names to judge again. Contested ones stay, since a rival can expire without notice. */
  readonly #due = new Set<string>()
  /** Whether a name has a claim, if a key without one has asked for it. Such keys are not kept, so this shows when their answer changes. */
  readonly #isClaimed = new Map<string, boolean>()
  #hasChanged = false

  constructor(known: Pick<KnownMembers, 'claimsTo'>) {
    this.#known = known
  }

  has({ key, name }: Named): boolean {
    const hex = hexOf(key)
    const known = this.#claims.get(name)?.get(hex)
    if (known !== undefined) return known
    // A VPN guest has no certificate, and a member may have stopped using its own. Either yields to any claim.
    const claims = this.#judge(name)
    if (!claims.has(hex)) {
      this.#isClaimed.set(name, claims.size > 0)
      claims.set(hex, claims.size > 0)
    }
    if (claims.get(hex) === true) this.#due.add(name)
    return claims.get(hex) === true
  }

  /** Call when a member announces or presents a certificate, or an invitation for the name is made or cancelled. */
  note(member: Pick<Named, 'name'> | undefined): void {
    if (member !== undefined && this.#claims.has(member.name)) this.#due.add(member.name)
    // A key that was let through while nobody claimed the name may be the one that claims it now.
    if (member !== undefined && this.#isClaimed.get(member.name) === false) this.#judge(member.name)
  }

  /** Returns whether an earlier answer has changed since the last call. */
  refresh(): boolean {
    for (const name of this.#due) this.#judge(name)
    const hasChanged = this.#hasChanged
    this.#hasChanged = false
    return hasChanged
  }

  #judge(name: string): Map<string, boolean> {
    const claims = new Map(this.#known.claimsTo(name).map(({ key, isContested }) => [hexOf(key), isContested]))
    for (const [hex, was] of this.#claims.get(name) ?? [])
      this.#hasChanged ||= was !== (claims.get(hex) ?? claims.size > 0)
    this.#claims.set(name, claims)
    if (this.#isClaimed.has(name)) {
      this.#hasChanged ||= this.#isClaimed.get(name) !== claims.size > 0
      this.#isClaimed.set(name, claims.size > 0)
    }
    if (this.#isClaimed.get(name) || claims.values().some((isContested) => isContested)) this.#due.add(name)
    else this.#due.delete(name)
    return claims
  }
}
