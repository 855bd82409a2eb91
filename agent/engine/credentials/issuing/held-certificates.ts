/** The certificates that a member holds, as far as this node knows, and what its next one may copy from them. */
import type { Chain } from '../../../../protocols/membership/certificate.ts'
import type { Labels } from '../../../../protocols/membership/labels.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { LABELS_MAX } from '../../../../protocols/membership/words.ts'
import type { Membership } from '../membership.ts'
import type { Naming } from '../names/naming.ts'
import { copied, type Held, remaining } from './copied-claims.ts'
import type { IssuedCertificates } from './issued-certificates.ts'

type Deps = {
  readonly certificates: Pick<IssuedCertificates, 'get' | 'independent'>
  readonly naming: Pick<Naming, 'next'>
  /** The certificate that a member announces in the network with this id. */
  readonly announced: (id: string, key: Uint8Array) => Chain | undefined
  readonly now: () => number
}

export class HeldCertificates {
  readonly #deps: Deps

  constructor(deps: Deps) {
    this.#deps = deps
  }

  /** The valid certificate from this node alone that a member returns to when a delegate ends. Later ones may depend on that delegate. */
  fallback({ id, revocations }: Membership, key: Uint8Array): Chain | undefined {
    const chain = this.#deps.certificates.independent(id, key)
    return chain && revocations.faultOf({ key, chain }) === undefined ? chain : undefined
  }

  /**
   * A member's certificates that were issued here, announced or presented, newest first. Those voided with their
   * issuer are left out, so that nothing is copied from them, and a name that this node took away is replaced with the one that it gave.
   * Other former names come last, after the rename's certificate.
   */
  of(membership: Membership, key: Uint8Array, shown?: Chain): Held[] {
    const { id, revocations } = membership
    const issued = this.#deps.certificates.get(id, key)
    const isEnded = issued !== undefined && revocations.hasEnded({ key, chain: issued.chain })
    const latest = isEnded ? this.fallback(membership, key) : issued?.chain
    const owed = issued?.isOwed ? issued.chain : undefined
    const isFormer = ({ name }: { name: string }) => revocations.names.isFormer({ key, name })
    const chains = [latest, this.#deps.announced(id, key), shown].filter((one) => one !== undefined)
    const isBehind = chains.length === 0 || chains.some(({ statement }) => isFormer(statement))
    const renamed = isBehind ? membership.renamedChain(key) : undefined
    return chains
      .concat(renamed && !(latest && sameBytes(latest.bytes, renamed.bytes)) ? renamed : [])
      .filter((chain) => !revocations.hasEnded({ key, chain }))
      .map((chain) => {
        const { name, labels, issued } = chain.statement
        const next = this.#deps.naming.next(membership, { key, name }, chain)
        return { name: next, labels, issued, chain, isOwed: chain === owed }
      })
      .sort((a, b) => Number(isFormer(a)) - Number(isFormer(b)) || b.issued - a.issued)
  }

  /** The labels for a member's next certificate. The root key keeps those that it gave, since only a statement ends them. */
  labelsFor(membership: Membership, key: Uint8Array, held: readonly Held[], name = held[0]?.name): Labels {
    const labels = copied(membership, key, held, name)
    const given = membership.rootKey === 'absent' ? undefined : this.fallback(membership, key)
    if (given === undefined) return labels
    const own = remaining(membership, key, given.statement.labels, given.statement.name)
    const { delegation, statement } = held[0]?.chain ?? given
    // Another value wins only if the old one ends: see `endReplaced`.
    const mayReplace = delegation === undefined || (delegation.may.includes('revoke') && statement.renews === undefined)
    const all = Object.entries({ ...own, ...labels, ...(!mayReplace && own) })
    return Object.fromEntries(all.slice(0, LABELS_MAX))
  }

  /** The held certificates that a new one may copy from. An expired one counts only if the caller accepted it. */
  sources(membership: Membership, key: Uint8Array, shown?: Chain): Held[] {
    return this.of(membership, key, shown).filter(
      ({ chain }) => chain.statement.notAfter > this.#deps.now() || chain === shown,
    )
  }
}
