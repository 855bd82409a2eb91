/**
 * Remembers which keys the grants for a name must skip (`KnownMembers.claimsTo`), since finding out reads all members and every request asks.
 * A key that is new under a name is judged at once, and the others by the next `refresh`. Only names that a policy has spelled out are stored.
 */
import { hexOf } from '../../../protocols/hex.ts'
import type { Judged } from '../credentials/membership.ts'
import type { KnownMembers } from './known-members.ts'

export class NameContests {
  readonly #known: Pick<KnownMembers, 'claimsTo' | 'nameOf'>
  /** Whether a claim is contested, by name and then by key in hexadecimal. */
  readonly #claims = new Map<string, Map<string, boolean>>()
  /** Names to judge again. Contested ones stay, since a rival can expire without notice. */
  readonly #due = new Set<string>()
  /** Whether a member claims the name of a VPN guest, which has no certificate and yields to any claim. */
  readonly #isClaimed = new Map<string, boolean>()
  #hasChanged = false

  constructor(known: Pick<KnownMembers, 'claimsTo' | 'nameOf'>) {
    this.#known = known
  }

  has({ key, name, isGuest }: Omit<Judged, 'labels'>): boolean {
    if (isGuest) return this.#isClaimed.get(name) ?? this.#watch(name)
    const hex = hexOf(key)
    const known = this.#claims.get(name)?.get(hex)
    if (known !== undefined) return known
    // A request can outlast the certificate that it came with. A claim that is no longer made cannot be checked, so it does not count.
    const claims = this.#judge(name)
    const isContested = claims.get(hex) ?? true
    claims.set(hex, isContested)
    if (isContested) this.#due.add(name)
    return isContested
  }

  nameOf(member: Omit<Judged, 'labels'>): string {
    return member.isGuest ? member.name : this.#known.nameOf(member)
  }

  /** Call when a member announces or presents a certificate, or an invitation for the name is made or cancelled. */
  note(member: Pick<Judged, 'name'> | undefined): void {
    if (member !== undefined && this.#claims.has(member.name)) this.#due.add(member.name)
  }

  /** Returns whether an earlier answer has changed since the last call. */
  refresh(): boolean {
    for (const name of this.#due) this.#judge(name)
    const hasChanged = this.#hasChanged
    this.#hasChanged = false
    return hasChanged
  }

  #watch(name: string): boolean {
    const isClaimed = this.#judge(name).size > 0
    this.#isClaimed.set(name, isClaimed)
    this.#due.add(name)
    return isClaimed
  }

  #judge(name: string): Map<string, boolean> {
    const claims = new Map(this.#known.claimsTo(name).map(({ key, isContested }) => [hexOf(key), isContested]))
    for (const [hex, was] of this.#claims.get(name) ?? []) this.#hasChanged ||= was !== (claims.get(hex) ?? true)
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
