/**
 * Decides what remains of a delegate's statements when the root key voids them. Two rules hold: whatever the delegate took away stays away, and
 * the root signs nothing that the delegate gave, since that would outlive the delegate.
 *
 * A revocation can exempt only a limited number of statements, while a delegate can revoke any number of invented keys. Real members therefore
 * come first, and the root signs replacements for those that do not fit.
 */

import { hexOf } from '../../protocols/hex.ts'
import { type Chain, type Delegation, excessIn } from '../../protocols/membership/certificate.ts'
import { KEPT_MAX, type Revocation, type RevocationFields } from '../../protocols/membership/revocation.ts'
import { sameBytes } from '../../protocols/membership/statement.ts'
import { hasLabels } from './issued-certificates.ts'
import type { Membership } from './membership.ts'

type Labels = Readonly<Record<string, string>>

export type Ended = {
  /** The delegate. */
  readonly key: Uint8Array
  /** Its narrower delegation, unless it is being revoked. */
  readonly limits?: Delegation
  /** The certificates that are to stay valid. */
  readonly certificates: readonly Chain[]
  /** Whether its revocations and label removals are to be undone. */
  readonly isUndone?: boolean
}

/** What the local issuer knows about a key. */
type Known = {
  isMember(key: Uint8Array): boolean
  chainsOf(key: Uint8Array): Chain[]
}

type Exemptions = {
  /** The revocation's `keeps` field. Omitted when empty, because early versions do not support it. */
  readonly keeps: Uint8Array | undefined
  /** For the root to sign, in place of statements that are not exempted. */
  readonly replacements: readonly Omit<RevocationFields, 'v' | 'network' | 'issuer'>[]
}

export function exemptionsFor(membership: Membership, ended: Ended, known: Known): Exemptions {
  const { chain, revocations } = membership
  // This node stays a member even if that key admitted it.
  const isLetIn = [chain.statement, ...(chain.statement.renews ?? [])].some(({ issuer }) =>
    sameBytes(issuer, ended.key),
  )
  const certificates = isLetIn ? [chain, ...ended.certificates] : ended.certificates
  const signed = ended.isUndone ? [] : revocations.by(ended.key).sort((a, b) => b.statement.issued - a.statement.issued)
  const subjects = Map.groupBy(signed, ({ statement }) => `${statement.scope} ${hexOf(statement.key)}`)
  const groups = [...subjects.values()].map((all) => {
    const [{ statement: newest }] = all as [Revocation]
    return { all, newest, isMember: known.isMember(newest.key) }
  })
  const kept: (Chain | Revocation)[] = certificates.slice(0, KEPT_MAX)
  const replacements: Exemptions['replacements'][number][] = []
  for (const { all, newest, isMember } of groups.sort((a, b) => Number(b.isMember) - Number(a.isMember))) {
    const { key, scope, labels, reason, issued } = newest
    const chains = [chain, ...known.chainsOf(key)]
    const lasting = labels && lastingLabels(membership, { ...ended, certificates }, { key, labels }, chains)
    const isAllowed =
      labels === undefined || hasLabels(lasting ?? {}, labels) || (ended.limits && !excessIn({ labels }, ended.limits))
    if (isAllowed && kept.length + all.length <= KEPT_MAX) kept.push(...all)
    // A member can hide from this node, so unknown keys get their share. The same date keeps later changes in force.
    else if (isMember || kept.length + replacements.length < KEPT_MAX)
      replacements.push({ key, scope, reason, issued, ...(lasting ? { labels: lasting } : { issuedAfter: issued }) })
  }
  return {
    keeps: kept.length === 0 ? undefined : Buffer.concat(kept.map(({ statement }) => statement.id)),
    replacements,
  }
}

/** Those of a statement's labels that depend on no delegate, and that no delegate has removed. */
function lastingLabels(
  { revocations }: Membership,
  { key: delegate, limits, certificates }: Ended,
  { key, labels }: { key: Uint8Array; labels: Labels },
  chains: readonly Chain[],
): Labels {
  // Keeping a certificate of a revoked delegate adopts it. Narrowing adopts nothing.
  const isAdopted = (one: Chain) => limits === undefined && certificates.includes(one)
  const vouched = [...chains, ...certificates]
    .filter((one) => sameBytes(one.statement.subject, key))
    .filter((one) => revocations.renewedBy(one).every(({ issuer }) => isAdopted(one) && sameBytes(issuer, delegate)))
  const certified = Object.entries(labels).filter(([label, value]) =>
    vouched.some(({ statement }) => statement.labels[label] === value),
  )
  return revocations.labelsNow(key, Object.fromEntries(certified), Number.POSITIVE_INFINITY)
}

/** Members exempted by an earlier revocation of this key. Revoking it again does not remove them. */
export function keptBefore<T extends { readonly chain: Chain }>(
  { revocations }: Membership,
  key: Uint8Array,
  letIn: readonly T[],
): T[] {
  const before = revocations
    .list()
    .filter(({ statement }) => statement.scope === 'member' && sameBytes(statement.key, key))
    .map(({ statement }) => Buffer.from(statement.keeps ?? []))
  return letIn.filter(({ chain }) => before.some((keeps) => keeps.includes(Buffer.from(chain.statement.id))))
}
