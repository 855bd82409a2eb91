/** Revokes keys and changes delegations, which both end what a delegate has signed. Each has a plan, which tries it on a draft. */

import { hexOf } from '../../../../protocols/hex.ts'
import { excessIn } from '../../../../protocols/membership/certificate.ts'
import { isPolicyVoid, namesIn } from '../../../../protocols/membership/policy.ts'
import { isSelfRevocation } from '../../../../protocols/membership/revocation.ts'
import { fitsName, sameBytes } from '../../../../protocols/membership/statement.ts'
import { EXEMPTED_MAX, ownIfLetIn } from '../../../engine/credentials/issuing/exemptions.ts'
import { claimsOf, hasLabels } from '../../../engine/credentials/issuing/issued-certificates.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../../engine/credentials/membership.ts'
import type { Known } from '../../../engine/networks/known-members.ts'
import { asCertified, chainsOf, hasMaskedName, keptMembers, keptView } from '../kept-members.ts'
import { returnersOf, returningView } from '../returning.ts'
import type {
  DelegateRequest,
  DelegationPlan,
  DelegationView,
  RevocationPlan,
  RevokeRequest,
  RevokeResult,
  WaysBack,
} from '../revocation/schemas.ts'
import { MembershipViews, rightsView } from '../views.ts'
import { checkPolicyIsCurrent, type MembershipParts, networkWith } from './parts.ts'

/** How long a revocation waits for members to acknowledge it. */
const CONFIRM_MS_MAX = 2_000
const DAY_MS = 24 * 3_600_000

export class RevocationRequests {
  readonly #parts: MembershipParts
  readonly #views: MembershipViews

  constructor(parts: MembershipParts) {
    this.#parts = parts
    this.#views = new MembershipViews(parts)
  }

  delegationPlan(reference: string, request: DelegateRequest): DelegationPlan {
    const membership = this.#parts.networks.find(reference)
    const member = this.#views.delegate(membership, request.member)
    const draft = membership.draft()
    const { beyond } = this.#delegate(draft, member, request)
    const current = membership.delegationsOf(member.key).filter(({ notAfter }) => notAfter > Date.now())
    const rights = new Set(current.flatMap((one) => rightsView(one).may))
    const issuing = request.may.includes('issue') ? current.filter(({ may }) => may.includes('issue')) : []
    const { names, labels } = issuing.toSorted((a, b) => b.issued - a.issued)[0] ?? {}
    const liftedLimits = { ...(names && !request.names && { names }), ...(labels && !request.labels && { labels }) }
    return {
      ...this.#views.named(membership, member),
      ...(Object.keys(liftedLimits).length > 0 && { liftedLimits }),
      beyond,
      lostRights: [...rights.difference(new Set(request.may))],
      ...this.#views.preview(membership, draft, member.key),
    }
  }

  delegate(reference: string, request: DelegateRequest): DelegationView {
    const { networks, audit } = this.#parts
    const membership = networks.find(reference)
    const member = this.#views.delegate(membership, request.member)
    const { peerId, name } = this.#views.named(membership, member)
    const { delegation, beyond } = this.#delegate(membership, member, request)
    audit.append({
      event: 'issuer.delegated',
      network: membership.name,
      peerId,
      name,
      why: request.may.join(', ') || 'none',
    })
    return {
      network: membership.name,
      peerId,
      name,
      ...rightsView(delegation),
      beyond,
    }
  }

  revocationPlan(reference: string, request: RevokeRequest): RevocationPlan {
    const membership = networkWith(this.#parts, [reference], request.network)
    const { key, name } = this.#keyOf(membership, reference)
    const draft = membership.draft()
    const staying = this.#revoke(draft, key, request, name ?? peerIdOf(key))
    const preview = this.#views.preview(membership, draft, key)
    return {
      network: membership.name,
      peerId: peerIdOf(key),
      name: name ?? this.#parts.issuer.names.soleNameOf(membership.id, key) ?? null,
      hasRootKey: membership.rootKey === 'absent' && this.#views.hasRootKey(membership, key),
      sharesRootKey: membership.rootKey !== 'absent' && this.#views.hasRootKey(membership, key),
      ...(membership.revocations.by(key).some(isSelfRevocation) && { revokedItself: true }),
      kept: keptView(draft, staying),
      stillOut: this.#revokedBy(draft, key),
      ...preview,
      ...this.#waysBack(draft, key, preview.outWith),
    }
  }

  async revoke(reference: string, request: RevokeRequest): Promise<RevokeResult> {
    const { issuer, gate } = this.#parts
    const membership = this.#parts.networks.meant(request.network)
    // A key can be revoked even if no valid certificate for it is known here.
    const { key, name: known } = this.#keyOf(membership, reference)
    const name = known ?? issuer.known(membership, key)?.name ?? null
    const peerId = peerIdOf(key)
    const { policy, revocations } = membership
    const certified = this.#views.certifiedBy(membership, key)
    const before = certified.map((member) => ({
      member,
      named: this.#views.named(membership, member),
      labels: { ...membership.labelsOf(member) },
    }))
    const issues =
      certified.length > 0 || this.#views.roll(membership).some((one) => one.issues && sameBytes(one.key, key))
    const earlier = membership.draft()
    const kept = this.#revoke(membership, key, request, name ?? peerId)
    const cut = gate.recheck()
    const alsoOut = before.filter(({ member }) => this.#views.isOutWithIssuer(membership, member))
    const returning = returningView(returnersOf(earlier, membership, issuer), membership, issuer)
    const running = this.#parts.running.getClosed(membership.id)
    const unconfirmed = (await running?.unconfirmed(CONFIRM_MS_MAX)) ?? []
    const isMeant = this.#views.soleNames(membership)
    return {
      network: membership.name,
      peerId,
      name,
      scopes: membership.rootKey === 'absent' ? ['member'] : ['issuer', 'member'],
      issues,
      kept: [...kept, ...(ownIfLetIn(membership, key).length > 0 ? [membership.self] : [])].map((one) =>
        isMeant(one) ? one.name : peerIdOf(one.key),
      ),
      alsoOut: alsoOut.map(({ member, named, labels }) => {
        const invited = issuer.naming.originOf(membership, member.chain)
        return { ...named, labels, ...(invited !== undefined && { invitedAs: invited }) }
      }),
      stillOut: this.#revokedBy(membership, key),
      ...returning,
      ...this.#waysBack(
        membership,
        key,
        alsoOut.map(({ named }) => named),
      ),
      policyEnded: policy !== undefined && isPolicyVoid(policy, revocations),
      announcedTo: running?.connected().filter((one) => !unconfirmed.some((other) => other.peerId === one)).length ?? 0,
      unconfirmed,
      cut,
    }
  }

  /** A member that presents another's name is shown by its peer id. */
  #keyOf(membership: Membership, reference: string): { key: Uint8Array; name: string | null } {
    const { key, name } = this.#views.keyOf(membership, reference)
    return { key, name: name && this.#views.nameOf(membership, { key, name }) }
  }

  /** Signs a delegation. `beyond` are the members that keep a certificate which the delegate could no longer issue. */
  #delegate(membership: Membership, member: Pick<Known, 'key'>, request: DelegateRequest) {
    const { issuer } = this.#parts
    const { may, names, labels, days, endsPolicy = false } = request
    const letIn = this.#views.certifiedBy(membership, member.key)
    // A forgotten narrowing may have ended their certificates, which this one would keep.
    if (may.length > 0 || letIn.length > 0) checkPolicyIsCurrent(this.#parts, membership)
    // What it has signed may show delegations that this node never received, and that the new one must replace too.
    const signed = [...letIn.map(({ chain }) => chain), ...membership.revocations.by(member.key), membership.policy]
    const shown = new Map(signed.flatMap((one) => one?.delegation ?? []).map(({ id, bytes }) => [hexOf(id), bytes]))
    for (const bytes of shown.values()) membership.takeDelegation(bytes)
    const limits = { ...(names && { names }), ...(labels && { labels }) }
    // What it gave itself beyond the new limits ends, if it has a certificate from this node to return to. A name of its own choice ends anyway.
    const isUndone = ({ key, chain }: Known) =>
      sameBytes(key, member.key) &&
      (issuer.fallback(membership, key) !== undefined || issuer.naming.isSelfGiven(membership, chain)) &&
      !issuer.gave(membership, key, claimsOf(chain)) &&
      (!may.includes('issue') || excessIn(chain.statement, limits) !== undefined)
    const stay = letIn.filter(
      (one) => !isUndone(one) && !this.#views.overstatesName(membership, one) && !hasMaskedName(membership, one),
    )
    const delegation = issuer.delegate(membership, member.key, {
      may,
      ...limits,
      notAfter: Date.now() + days * DAY_MS,
      keeps: chainsOf(membership, stay),
      endsPolicy,
    })
    const assignable = may.includes('issue') ? delegation : { labels: {} }
    const selected = may.includes('issue')
      ? []
      : namesIn(membership.contenders().flatMap(({ statement }) => statement.grants))
    const beyond = [
      ...stay
        .filter((one) => membership.revocations.faultOf(one) === undefined)
        .map((one) => ({ ...asCertified(membership, one), labels: one.chain.statement.labels })),
      ...(ownIfLetIn(membership, member.key).length > 0 ? [membership.self] : []),
    ]
      .filter(
        (one) =>
          excessIn({ name: one.name, labels: membership.labelsOf(one) }, assignable) ||
          selected.some((pattern) => fitsName(pattern, one.name)),
      )
      .map((one) => ({ ...this.#views.named(membership, one), labels: membership.labelsOf(one) }))
    return { delegation, beyond }
  }

  /** Signs a revocation, and returns the members that were asked to stay and do: it has room for only so many. */
  #revoke(membership: Membership, key: Uint8Array, request: RevokeRequest, called: string): Known[] {
    const { issuer } = this.#parts
    const certified = this.#views.certifiedBy(membership, key)
    const { keepAsShown } = request
    const shown = keepAsShown && new Map(keepAsShown.map(({ certificate, labels }) => [certificate, labels]))
    const kept = keptMembers(this.#views, membership, { key, called, certified }, request)
    // The certificate is what gets exempted, so its claims count, not those that are displayed.
    // One that lacks a label ends, so that its member returns to this node's certificate.
    const given = certified.filter(
      ({ key: subject, chain }) =>
        issuer.gave(membership, subject, claimsOf(chain)) &&
        hasLabels(chain.statement.labels, issuer.fallback(membership, subject)?.statement.labels ?? {}),
    )
    // The key can replace any number of this node's certificates. Those get only the room that the user's choice leaves, beside this node's own.
    // A delegate keeps none unasked: the revoked key wrote them, and could make them outlast it.
    const room = membership.can('revoke')?.delegation === undefined ? EXEMPTED_MAX : 0
    const chosen = new Set(kept)
    const unasked = given.filter((one) => !chosen.has(one)).slice(0, Math.max(0, room - 1 - chosen.size))
    const staying = new Set([...given.filter((one) => chosen.has(one)), ...kept, ...unasked])
    const issuedAfter = request.issuedAfter === undefined ? undefined : Date.parse(request.issuedAfter)
    issuer.revoke(membership, {
      key,
      scope: 'member',
      endsSigned: request.issuer === true,
      issuedAfter,
      keeps: chainsOf(membership, [...staying]),
      shown,
      reason: request.reason,
    })
    return kept.filter((one) => membership.revocations.faultOf(one) === undefined)
  }

  /** `after` has the revocation of the key. */
  #waysBack(after: Membership, key: Uint8Array, outWith: readonly { peerId: string; name: string }[]): WaysBack {
    const holders = after.delegations().map(({ subject }) => subject)
    const delegates = new Set(
      holders.filter((one) => after.delegationsOf(one).some((its) => rightsView(its).may.length > 0)).map(peerIdOf),
    )
    return {
      canRevoke: after.delegationsOf(key).some(({ may }) => may.includes('revoke')),
      delegates: outWith.filter(({ peerId }) => delegates.has(peerId)).map(({ peerId, name }) => ({ peerId, name })),
      openInvitations: this.#parts.invitations.stillOpenAfter(after.id, key).map(({ id }) => id),
    }
  }

  /** The known members that this key's revocations keep out. */
  #revokedBy(membership: Membership, key: Uint8Array): RevokeResult['stillOut'] {
    const { issuer } = this.#parts
    const named = issuer.names.byKey(membership.id)
    const revoked = membership.revocations.by(key).filter(({ statement }) => statement.scope === 'member')
    const onePerKey = new Map(revoked.map(({ statement }) => [hexOf(statement.key), statement]))
    return [...onePerKey.values()].flatMap((statement) => {
      const called = issuer.known(membership, statement.key)?.name ?? named.get(hexOf(statement.key))
      return called === undefined ? [] : [this.#views.named(membership, { key: statement.key, name: called })]
    })
  }
}
