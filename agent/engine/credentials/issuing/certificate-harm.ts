/**
 * Which of a delegate's certificates may replace this node's valid one, whether it comes as a renewal or for a token. See protocols/membership/spec.md, "Renewal".
 *
 * Known gap: a replacement may expire sooner, and makes the member depend on that delegate.
 */
import type { Chain } from '../../../../protocols/membership/certificate.ts'
import { invitedAs } from '../../../../protocols/membership/name-origin.ts'
import { addsIssuer, isCutShort, POSTDATED_MS_MAX } from '../../../../protocols/membership/renewal.ts'
import type { Revocations } from '../../../../protocols/membership/revocation.ts'
import { hasLabels } from './issued-certificates.ts'

/** The part of Membership used here. */
export type CertifiedNode = {
  /** This node's certificate. */
  readonly chain: Chain
  readonly revocations: Pick<Revocations, 'labelsNow'>
  readonly rootKey: 'here' | 'exported' | 'absent'
  chainsHeld(): Chain[]
}

/** A refusal code if a delegate's certificate takes something from this node. Any delegate can sign one for any key. */
export function harmOf(
  chain: Chain,
  membership: CertifiedNode,
  now: number,
  { isLastResort = false } = {},
): string | undefined {
  if (chain.delegation === undefined) return undefined
  const own = membership.chain
  // Older issuers do not say who chose a name.
  const isDemoted = ![undefined, invitedAs(own.statement)].includes(invitedAs(chain.statement))
  if (chain.statement.name !== own.statement.name || isDemoted) return 'renamed'
  if (isCutShort(chain, own, now)) return 'shortened'
  if (!isLastResort && chain.statement.notBefore > now + POSTDATED_MS_MAX) return 'postdated'
  // It could list any key there, whose revocation would one day shut the root key out.
  if (membership.rootKey !== 'absent' && chain.statement.renews !== undefined) return 'dependent'
  if (!isLastResort && addsIssuer(chain, membership.chainsHeld(), now)) return 'dependent'
  // Such a delegate may remove labels, and its statement can arrive after the certificate.
  if (chain.delegation.may.includes('revoke')) return undefined
  const labelsAt = ({ statement: { subject, labels, name } }: Chain, at: number) =>
    membership.revocations.labelsNow(subject, labels, at, { name })
  // A label that another delegate's statement gives too would otherwise end with that delegation.
  const times = [now, Number.POSITIVE_INFINITY]
  return times.every((at) => hasLabels(labelsAt(chain, at), labelsAt(own, at))) ? undefined : 'labels-dropped'
}
