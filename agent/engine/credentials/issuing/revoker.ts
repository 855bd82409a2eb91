/** Signs revocations: of a member, of labels, and of what a delegate has signed. exemptions.ts decides what remains of the last. */
import { hexOf } from '../../../../protocols/hex.ts'
import {
  type Chain,
  type Delegation,
  excessIn,
  isLetInBy,
  issueCertificate,
  judgeChain,
} from '../../../../protocols/membership/certificate.ts'
import { DELEGATE_ENDS_MAX, type LabelChanges, type Labels } from '../../../../protocols/membership/labels.ts'
import { isEnding, issueRevocation, type Revocation } from '../../../../protocols/membership/revocation.ts'
import type { RevocationFields } from '../../../../protocols/membership/revocation-fields.ts'
import { SKEW_MS_MAX, sameBytes } from '../../../../protocols/membership/statement.ts'
import { AgentError } from '../../../base/error.ts'
import type { Issuing, Membership } from '../membership.ts'
import type { GivenNames } from '../names/given-names.ts'
import { rootFor, valid } from './authority.ts'
import { remaining } from './copied-claims.ts'
import { type Ended, exemptionsFor, narrowingDate, ownIfLetIn, possibleLabels } from './exemptions.ts'
import { hasLabels } from './issued-certificates.ts'
import type { Removals } from './removals.ts'

type Revoked = Omit<RevocationFields, 'v' | 'network' | 'issued' | 'issuer'>

/** What the Issuer knows about members. */
type RevokerDeps = {
  readonly names: Pick<GivenNames, 'byKey'>
  readonly removals: Pick<Removals, 'noteOwn'>
  chainsOf(membership: Membership, key: Uint8Array): Chain[]
  fallback(membership: Membership, key: Uint8Array): Chain | undefined
  gave(membership: Membership, key: Uint8Array, what: { labels: Labels }): boolean
  now(): number
}

export class Revoker {
  readonly #deps: RevokerDeps

  constructor(deps: RevokerDeps) {
    this.#deps = deps
  }

  /** Uses the root key to void everything a key signed, except for exempted statements. */
  end(membership: Membership, ending: Revoked, ended: Omit<Ended, 'key'>): Revocation {
    const by = rootFor(membership, 'can void what a member signed')
    for (const chain of ended.certificates) this.endReplaced(membership, chain, by)
    const named = this.#deps.names.byKey(membership.id)
    const chainsOf = (key: Uint8Array) => this.#deps.chainsOf(membership, key)
    const isMember = (key: Uint8Array) => named.has(hexOf(key)) || chainsOf(key).length > 0
    const hasFallback = (key: Uint8Array) => this.#deps.fallback(membership, key) !== undefined
    const known = { isMember, chainsOf, hasFallback, now: this.#deps.now() }
    const { keeps, removals } = exemptionsFor(membership, { ...ended, key: ending.key }, known)
    // These go first, so that nothing returns in between.
    for (const one of removals) this.sign(membership, { ...one, scope: 'labels' }, by)
    const issued = ended.limits === undefined ? known.now : narrowingDate(membership, ending.key, known.now)
    return this.sign(membership, { ...ending, keeps, issued }, by)
  }

  /**
   * Other members return to the root key's certificate if a revoked delegate's lacks its labels. This node's own must stay valid, or its peers would
   * hang up in the middle of the revocation. So it signs the earlier one again.
   */
  #restoreOwn(membership: Membership, { signer }: Issuing): void {
    const { network, revocations, chain: own } = membership
    const { subject, name } = own.statement
    const now = this.#deps.now()
    const [given] = membership
      .chainsHeld()
      .filter(({ statement, delegation }) => (delegation ?? statement.renews) === undefined && statement.name === name)
      .filter((chain) => 'member' in judgeChain(chain, { network, subject, now, revocations }))
      .map(({ statement }) => statement)
      .sort((a, b) => b.issued - a.issued)
    if (given === undefined || hasLabels(own.statement.labels, remaining(membership, subject, given.labels, name)))
      return
    const issued = Math.max(now, own.statement.issued + 1)
    // The difference says who chose the name.
    const notBefore = issued + given.notBefore - given.issued
    const { labels, notAfter } = given
    if (notBefore >= Math.min(notAfter, now + SKEW_MS_MAX)) return
    membership.takeChain(issueCertificate({ network, subject, name, labels, issued, notBefore, notAfter }, signer))
  }

  /**
   * Call when the root key copies or keeps a certificate. Ends the values from this node that it replaces, since its holder may have withheld the
   * delegate's statement. Does nothing unless that delegate alone is behind the certificate and could have made such a statement.
   */
  endReplaced(membership: Membership, { statement, delegation }: Chain, root: Issuing): void {
    if (!delegation?.may.includes('revoke') || statement.renews !== undefined) return
    const { subject: key, issued } = statement
    // Not what it has only copied, or a delegate could have it sign any number of statements.
    const given = this.#deps.fallback(membership, key)?.statement
    if (given === undefined || given.issued > issued) return
    const old = remaining(membership, key, given.labels, given.name)
    const replaced = Object.entries(remaining(membership, key, statement.labels, statement.name)).filter(
      ([label, value]) => Object.hasOwn(old, label) && old[label] !== value,
    )
    if (replaced.length === 0) return
    // Dated like the certificate, so that later changes stay in force.
    const ends = Object.fromEntries(replaced)
    this.sign(membership, { key, scope: 'labels', labels: {}, ends, issued: Math.min(issued, this.#deps.now()) }, root)
  }

  /** Keeping a certificate adopts only the labels that the user could see, or that this node assigned. A delegate may have hidden others. */
  endHidden(membership: Membership, kept: readonly Chain[], shown?: ReadonlyMap<string, Labels>): void {
    const by = membership.labeller({})
    if (by === undefined) return
    for (const { statement } of kept) {
      const { subject: key, issued } = statement
      const seen = shown?.get(hexOf(statement.id)) ?? membership.labelsOf({ ...statement, key })
      const hidden = Object.entries(possibleLabels(membership, statement)).filter(
        ([label, value]) => seen[label] !== value && !this.#deps.gave(membership, key, { labels: { [label]: value } }),
      )
      const spared = new Map(Object.entries(seen))
      const ends = Object.fromEntries(hidden.map(([label]) => [label, spared.get(label) ?? null]))
      // Dated like the certificate, so that later changes stay in force.
      const dated = Math.min(Math.max(issued, by.delegation?.notBefore ?? 0), this.#deps.now())
      this.#endLabels(membership, { key, ends, issued: dated }, by)
    }
  }

  /**
   * As `endHidden`, before a delegate is narrowed. The labels in its own certificate end too if it could no longer assign them, since this node
   * cannot tell which it gave itself. Those that a statement gives are left to that statement.
   */
  endUnassignable(membership: Membership, narrower: Delegation, kept: readonly Chain[]): void {
    const { subject: key, may } = narrower
    const shown = new Map<string, Labels>()
    const copied: string[] = []
    for (const { statement } of kept.filter((one) => sameBytes(one.statement.subject, key))) {
      const { id, name, labels } = statement
      const stated = membership.labelsOf({ key, name, labels: {} })
      const isAssignable = (one: Labels) =>
        may.includes('issue') && excessIn({ name, labels: one }, narrower) === undefined
      const left = Object.entries(membership.labelsOf({ key, name, labels })).filter(
        ([label, value]) => stated[label] === value || isAssignable({ [label]: value }),
      )
      shown.set(hexOf(id), Object.fromEntries(left))
      for (const [label, value] of left)
        if (!isAssignable({ [label]: value }) && !this.#deps.gave(membership, key, { labels: { [label]: value } }))
          copied.push(label)
    }
    this.endHidden(membership, [...kept, ...ownIfLetIn(membership, key)], shown)
    this.#endCopies(membership, key, copied, rootFor(membership, 'can delegate'))
  }

  /**
   * Call after revoking a delegate behind this node's certificate. That stays valid, but its labels end, hidden or not, unless they come from
   * the root key or from delegates that it still depends on. A copy of another delegate's label would outlast that delegate.
   */
  endOwnLabels(membership: Membership, delegate: Uint8Array): void {
    const by = membership.labeller({})
    if (by === undefined) return
    const { revocations, chain: own } = membership
    const { subject: key, name, labels: claimed } = own.statement
    const delegatesOf = (chain: Chain) => new Set(revocations.renewedBy(chain).map(({ issuer }) => hexOf(issuer)))
    const lasting = membership
      .chainsHeld()
      .filter((chain) => !isLetInBy(chain, delegate) && revocations.faultOf({ key, chain }) === undefined)
      .filter((chain) => delegatesOf(chain).isSubsetOf(delegatesOf(own)))
      .map(({ statement }) => possibleLabels(membership, statement))
      .concat(revocations.labelsNow(key, {}, Number.POSITIVE_INFINITY))
    const stated = new Map(Object.entries(membership.labelsOf({ key, name, labels: {} })))
    const { copied = [], ended = [] } = Object.groupBy(
      Object.keys(claimed).filter((label) => lasting.every((labels) => labels[label] !== claimed[label])),
      (label) => (stated.get(label) === claimed[label] ? 'copied' : 'ended'),
    )
    this.#endCopies(membership, key, copied, by)
    const ends = Object.fromEntries(ended.map((label) => [label, stated.get(label) ?? null]))
    this.#endLabels(membership, { key, ends, issued: this.#deps.now() }, by)
    if (by.delegation === undefined && !membership.isDraft) this.#restoreOwn(membership, by)
  }

  /** Ends these labels in the key's certificates. It is dated as early as possible, so that statements can still give them. */
  #endCopies(membership: Membership, key: Uint8Array, labels: readonly string[], by: Issuing): void {
    const ends = Object.fromEntries(labels.map((label) => [label, null]))
    this.#endLabels(membership, { key, ends, issued: by.delegation?.notBefore ?? 0 }, by)
  }

  /** Signs as many statements as it takes, since another issuer chose the labels. */
  #endLabels(
    membership: Membership,
    ending: { key: Uint8Array; ends: LabelChanges; issued: number },
    by: Issuing,
  ): void {
    const left = Object.entries(ending.ends)
    while (left.length > 0) {
      const ends = Object.fromEntries(left.splice(0, by.delegation ? DELEGATE_ENDS_MAX : left.length))
      this.sign(membership, { ...ending, scope: 'labels', labels: {}, ends }, by)
    }
  }

  sign(
    membership: Membership,
    { issued = this.#deps.now(), ...revoked }: Revoked & { issued?: number },
    { signer, delegation }: Issuing,
  ): Revocation {
    const earliest = membership.revocations.narrowedAt(signer.publicKey)
    if (delegation !== undefined && earliest >= delegation.notAfter)
      throw new AgentError('not-allowed', 'this node has signed a change that is dated after its delegation ends', {
        next: "Check this machine's clock. Make the change on a node that has the root key, or extend the delegation from there: `agent network delegate`.",
      })
    const fields = { network: membership.network, issued: Math.max(issued, earliest), ...revoked }
    const revocation = valid('revocation', () => issueRevocation(fields, signer, delegation))
    if ((delegation !== undefined || isEnding(revocation)) && !membership.isDraft)
      this.#deps.removals.noteOwn(membership, revocation)
    membership.takeRevocation(revocation.bytes, { isOwn: true })
    return revocation
  }
}
