/** Chooses the members whose certificates from a delegate stay valid when it is revoked. A delegate can invent thousands, so the work is linear. */

import { hexOf } from '../../../protocols/hex.ts'
import type { Chain } from '../../../protocols/membership/certificate.ts'
import { fitsAssigned, namesIn } from '../../../protocols/membership/policy.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { looksLikeId } from '../../../protocols/membership/words.ts'
import { AgentError } from '../../base/error.ts'
import { statedByRoot } from '../../engine/credentials/issuing/copied-claims.ts'
import { keptBefore, possibleLabels } from '../../engine/credentials/issuing/exemptions.ts'
import { hasLabels } from '../../engine/credentials/issuing/issued-certificates.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../engine/credentials/membership.ts'
import type { Known } from '../../engine/networks/known-members.ts'
import type { RevocationPlan, RevokeRequest } from './revocation/schemas.ts'

type Views = {
  member(membership: Membership, reference: string): Known
  soleNames(membership: Membership): (member: Known) => boolean
  isOwn(membership: Membership, key: Uint8Array): boolean
  overstatesName(membership: Membership, member: Known): boolean
}
/** The revoked key, what to call it, and the members that it certified. */
type Revoked = { key: Uint8Array; called: string; certified: readonly Known[] }

/** Those of `certified` that the request asks to keep, and that may be kept. @throws {AgentError} `not-found`, `usage` */
export function keptMembers(views: Views, membership: Membership, revoked: Revoked, request: RevokeRequest): Known[] {
  return askedFor(views, membership, revoked, request).filter(
    (one) => !views.overstatesName(membership, one) && !hasMaskedName(membership, one),
  )
}

/** Whether its name is void only while another member has it by a rename. The name would return later, with grants that no preview has shown. */
export function hasMaskedName({ revocations: { names } }: Membership, { key, chain }: Known): boolean {
  const { name } = chain.statement
  return names.isFormer({ key, name }) && !names.isTakenFrom({ key, name })
}

/** What the kept certificates still bring in `after`, which has the revocation, under any policy that can come into force. */
export function keptView(after: Membership, kept: readonly Known[]): RevocationPlan['kept'] {
  const patterns = [...new Set(namesIn(after.contenders().flatMap(({ statement }) => statement.grants)))]
  return kept.map(({ key, chain }) => {
    const { statement } = chain
    const bearer = after.subjectOf({ ...statement, key, chain })
    const { name } = bearer
    // Even those that do not count under a new name, since that can end.
    const effective = after.labelsOf({ key, name, labels: statement.labels })
    const grantedNames = patterns.filter((pattern) => fitsAssigned(pattern, bearer))
    // A node that can end hidden labels has done so.
    const possible = after.labeller({}) ? {} : possibleLabels(after, statement)
    const hidden = Object.entries(possible).filter(([label, value]) => effective[label] !== value)
    return {
      peerId: peerIdOf(key),
      name: looksLikeId(name) || after.revocations.names.isFormer({ key, name }) ? peerIdOf(key) : name,
      labels: { ...effective },
      ...(hidden.length > 0 && { hiddenLabels: Object.fromEntries(hidden) }),
      ...(grantedNames.length > 0 && { grantedNames }),
      certificate: hexOf(statement.id),
    }
  })
}

function askedFor(views: Views, membership: Membership, revoked: Revoked, request: RevokeRequest): Known[] {
  const { key, certified } = revoked
  const { keep, keepAsShown, issuedAfter } = request
  if (keepAsShown !== undefined) {
    const shown = new Set(keepAsShown.map(({ certificate }) => certificate))
    return certified.filter(({ chain }) => shown.has(hexOf(chain.statement.id)))
  }
  if (keep === undefined && issuedAfter === undefined) return keptBefore(membership, key, certified)
  const listed = listedIn(views, membership, revoked, keep ?? [])
  if (issuedAfter === undefined) return listed
  const isMeant = views.soleNames(membership)
  const isEarly = ({ chain: { statement } }: Known) =>
    [statement, ...(statement.renews ?? [])].every(
      ({ issuer, issued }) => !sameBytes(issuer, key) || issued <= Date.parse(issuedAfter),
    )
  // The delegate chose the date, so that alone must not confirm a disputed name.
  return [...new Set([...listed, ...certified.filter((one) => isEarly(one) && isMeant(asCertified(membership, one)))])]
}

/** A member under the name that its certificate stands for. It is displayed under another while this node owes it that. */
export function asCertified(membership: Membership, member: Known): Known {
  const { name } = member.chain.statement
  return { ...member, name: membership.nameNow({ key: member.key, name }) ?? name }
}

/** The certificates to keep for these members. One that has yet to hear of its rename needs the new one too, unless that would bring labels which were not shown. */
export function chainsOf(membership: Membership, members: readonly Known[]): Chain[] {
  const renamed = members.flatMap(({ key, chain: { statement } }) => {
    const chain = membership.renamedChain(key)
    return chain?.statement.renews &&
      chain.statement.name !== statement.name &&
      hasLabels({ ...statement.labels, ...statedByRoot(membership, key) }, chain.statement.labels)
      ? chain
      : []
  })
  return [...members.map(({ chain }) => chain), ...renamed]
}

function listedIn(
  views: Views,
  membership: Membership,
  { key, called: issuer, certified }: Revoked,
  references: readonly string[],
): Known[] {
  const byKey = new Map(certified.map((one) => [hexOf(one.key), one]))
  const select = (reference: string) => {
    const member = byKey.get(hexOf(views.member(membership, reference).key))
    if (member !== undefined && hasMaskedName(membership, member))
      throw new AgentError(
        'usage',
        `${issuer} gave ${peerIdOf(member.key)} the name ${member.chain.statement.name}, which belongs to another machine`,
        {
          next: `To keep it, first rename it on the machine with the root key: \`agent member rename ${peerIdOf(member.key)} NAME --network ${membership.name}\`.`,
        },
      )
    if (member !== undefined) return member
    throw new AgentError('not-found', `${issuer} did not admit anyone called "${reference.slice(0, 80)}"`)
  }
  const all = references.includes('*')
    ? certified.filter((one) => !sameBytes(one.key, key) && !views.isOwn(membership, one.key))
    : []
  const kept = [...new Set([...references.filter((one) => one !== '*').map(select), ...all])]
  const isMeant = views.soleNames(membership)
  const implied = kept.filter((one) => !references.includes(peerIdOf(one.key)))
  const renamed = implied.find((one) => one.name !== asCertified(membership, one).name)
  if (renamed === undefined) {
    // Its next certificate would no longer show that the name came from a delegate.
    const namesake = implied.find((one) => !isMeant(one))
    if (namesake === undefined) return kept
    throw new AgentError(
      'usage',
      `${issuer} gave the name ${namesake.name} to ${peerIdOf(namesake.key)}, but it has also meant another machine`,
      {
        next: `Keeping that member would confirm its name. List the members to keep instead of *, and add its peer id only if \`agent status\` on your ${namesake.name} shows it.`,
      },
    )
  }
  throw new AgentError(
    'usage',
    `${renamed.name} uses a certificate from ${issuer} with the name ${asCertified(membership, renamed).name}, which would stay valid`,
    { next: `Leave it out of --keep, or keep that certificate by adding the peer id: ${peerIdOf(renamed.key)}.` },
  )
}
