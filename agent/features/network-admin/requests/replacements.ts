/** Replaces a machine: says what its successor would get, and makes the invitation that passes it on (credentials/issuing/inheritance.ts). */
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { looksLikeId } from '../../../../protocols/membership/words.ts'
import { AgentError } from '../../../base/error.ts'
import type { Replaced } from '../../../engine/credentials/issuing/inheritance.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../../engine/credentials/membership.ts'
import { delegationOf } from '../replacement.ts'
import type { ReplacementPlan, ReplaceRequest } from '../revocation/schemas.ts'
import type { InviteResult } from '../schemas.ts'
import { MembershipViews, rightsView } from '../views.ts'
import { InvitationRequests } from './invitations.ts'
import { type MembershipParts, networkWith } from './parts.ts'

export class ReplacementRequests {
  readonly #parts: MembershipParts

  constructor(parts: MembershipParts) {
    this.#parts = parts
  }

  /** Fails if this node could not make the invitation, so that nobody is revoked in vain. */
  plan(reference: string, network: string | undefined): ReplacementPlan {
    const { issuer, invitations } = this.#parts
    const membership = networkWith(this.#parts, [reference], network)
    const { key, name } = this.#predecessor(membership, reference)
    const member = new MembershipViews(this.#parts).roll(membership).find((one) => sameBytes(one.key, key))
    const labels = { ...(member ? membership.labelsOf(member) : issuer.known(membership, key)?.labels) }
    issuer.check(membership, { subject: crypto.getRandomValues(new Uint8Array(32)), name, labels })
    const delegation = delegationOf(membership, key)
    if (delegation !== undefined && membership.rootKey === 'absent')
      throw new AgentError('not-allowed', `${name} is a delegate, and only the root key can pass that on`, {
        next: 'Run this on the machine with the root key.',
      })
    return {
      network: membership.name,
      peerId: peerIdOf(key),
      name,
      revoked: membership.revocations.isRevoked(key),
      labels,
      rules: invitations.inherited(membership, name, { peerId: peerIdOf(key) }),
      ...(delegation && { delegation: rightsView(delegation) }),
    }
  }

  replace(reference: string, { network, name, labels, delegation, expiresSeconds }: ReplaceRequest): InviteResult {
    const membership = networkWith(this.#parts, [reference], network)
    const { key } = presentOrFormer(this.#parts, membership, reference)
    if (!membership.revocations.isRevoked(key))
      throw new AgentError('usage', `${reference} is still a member`, {
        next: '`agent member replace` revokes it first.',
      })
    const replaced: Replaced = {
      peerId: peerIdOf(key),
      ...(delegation && {
        delegation: {
          may: delegation.may,
          ...(delegation.names && { names: delegation.names }),
          ...(delegation.labels && { labels: delegation.labels }),
          notAfter: Date.parse(delegation.expires),
        },
      }),
    }
    const request = { network: membership.id, name, labels, uses: 1, expiresSeconds }
    return new InvitationRequests(this.#parts).invite(request, replaced)
  }

  #predecessor(membership: Membership, reference: string): { key: Uint8Array; name: string } {
    const { key, name } = presentOrFormer(this.#parts, membership, reference)
    if (name !== null && !looksLikeId(name)) return { key, name }
    throw new AgentError('not-found', `${peerIdOf(key)} has no undisputed name to pass on`, {
      next: 'Revoke it with `agent member revoke`, and invite the new machine with `agent invite`.',
    })
  }
}

/** A member, or else the one former member that had the name. @throws {AgentError} `not-found`, `usage` */
export function presentOrFormer(
  parts: MembershipParts,
  membership: Membership,
  reference: string,
): { key: Uint8Array; name: string | null } {
  const { names } = parts.issuer
  const views = new MembershipViews(parts)
  try {
    const { key, name } = views.keyOf(membership, reference)
    return {
      key,
      name: (name && views.nameOf(membership, { key, name })) ?? names.soleNameOf(membership.id, key) ?? null,
    }
  } catch (error) {
    const [key, ...others] = names.bearersOf(membership.id, reference)
    if (!(error instanceof AgentError) || error.code !== 'not-found' || key === undefined || others.length > 0)
      throw error
    return { key, name: reference }
  }
}
