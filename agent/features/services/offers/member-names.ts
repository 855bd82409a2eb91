/** Members and services share the names below `NETWORK.internal`. A member's name is its own, so no other member may offer a service under it. */
import type { Member } from '../../../../protocols/membership/certificate.ts'
import { grantsFor, rulesOf, spellsOut } from '../../../../protocols/membership/policy.ts'
import { SEARCHED_HOSTS } from '../../../base/reserved-names.ts'
import type { Membership } from '../../../engine/credentials/membership.ts'
import type { KnownMembers } from '../../../engine/networks/known-members.ts'

type Network = {
  known: Pick<KnownMembers, 'isTaken' | 'isRetired'>
  membership: Pick<Membership, 'policy' | 'subjectOf'>
}

/**
 * Whether the service is named after another member or a renamed one, or a host that programs trust. A grant that spells out the name makes an
 * exception, if it applies towards `to`, or without that towards anyone; `service:offer *` does not.
 */
export function takesName({ known, membership }: Network, offering: Member, service: string, to?: Member): boolean {
  if (!SEARCHED_HOSTS.has(service) && !known.isTaken(service, offering.key) && !known.isRetired(service, offering.key))
    return false
  const grants = membership.policy?.statement.grants ?? []
  return !spellsOut(grants, membership.subjectOf(offering), to && membership.subjectOf(to), `service:offer ${service}`)
}

/** Whether the member may offer the service to anyone at all, which need not be this node. */
export function mayOfferSomewhere(network: Network, member: Member, service: string): boolean {
  return hasOfferGrant(network, member, service) && !takesName(network, member, service)
}

/** The same by the policy alone, which is much faster. */
export function hasOfferGrant({ membership }: Network, member: Member, service: string): boolean {
  const grants = membership.policy?.statement.grants ?? []
  return grantsFor(grants, membership.subjectOf(member), undefined, `service:offer ${service}`).length > 0
}

/** The other side of the exception in `takesName`: the name then means the service, and a member that may not offer it must not get its clients. */
export function isServiceName(membership: Pick<Membership, 'policy' | 'decide' | 'self'>, bearer: Member): boolean {
  const { name } = bearer
  return isSpelledOut(membership, name) && !membership.decide(bearer, membership.self, `service:offer ${name}`).allowed
}

/**
 * Whether a delegate has given the member the name of a service that a grant lets this node use, but not there. Offers do not count: any member
 * could make one, and a delegate can end them.
 */
export function hidesService(
  {
    known,
    membership,
  }: {
    known: Pick<KnownMembers, 'hasTrustedName'>
    membership: Pick<Membership, 'policy' | 'subjectOf' | 'decide' | 'self'>
  },
  bearer: Member,
): boolean {
  const { policy, self } = membership
  const verb = `service:connect ${bearer.name}`
  if (!spellsOut(policy?.statement.grants ?? [], membership.subjectOf(self), undefined, verb)) return false
  const mayServe =
    membership.decide(self, bearer, verb).allowed &&
    membership.decide(bearer, self, `service:offer ${bearer.name}`).allowed
  return !mayServe && !known.hasTrustedName(bearer)
}

export function isSpelledOut({ policy }: Pick<Membership, 'policy'>, service: string): boolean {
  return rulesOf(policy?.statement.grants ?? []).some(({ allow }) => allow.includes(`service:offer ${service}`))
}

export function takenNameRefusal(network: string, service: string): { why: string; next: string } {
  const reason = SEARCHED_HOSTS.get(service)
  return {
    why: reason
      ? `${service} is reserved, because ${reason}`
      : `${service} is or was the name of a member of ${network}`,
    next: `Choose another name for the service, or grant this machine "service:offer ${service}" with \`agent policy set\`.`,
  }
}
