/** Lists members, and changes their labels and names. */

import type { Chain } from '../../../../protocols/membership/certificate.ts'
import { invitedAs, isNamedByRoot } from '../../../../protocols/membership/name-origin.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { adviceIn } from '../../../base/advice.ts'
import { AgentError } from '../../../base/error.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../../engine/credentials/membership.ts'
import { labelsText } from '../../../engine/networks/admission-control.ts'
import type { Known } from '../../../engine/networks/known-members.ts'
import {
  checkExceptions,
  checkIntent,
  checkOtherCertificates,
  checkWaitingPolicies,
  renamedGrants,
} from '../renaming.ts'
import type { LabelRequest, LabelResult, MemberDetail, MemberList, RenameRequest, RenameResult } from '../schemas.ts'
import { MembershipViews } from '../views.ts'
import { checkPolicyIsCurrent, type MembershipParts, networkWith, policyOf } from './parts.ts'

/** Time to deliver a certificate to a connected member. */
const HAND_OVER_MS_MAX = 5_000

export class MemberRequests {
  readonly #parts: MembershipParts
  readonly #views: MembershipViews

  constructor(parts: MembershipParts) {
    this.#parts = parts
    this.#views = new MembershipViews(parts)
  }

  members(network?: string): MemberList {
    const membership = this.#parts.networks.meant(network)
    const views = this.#views.roll(membership).map((member) => this.#views.memberView(membership, member))
    return {
      network: membership.name,
      members: views.sort((a, b) => ((a.contestedName ?? a.name) < (b.contestedName ?? b.name) ? -1 : 1)),
    }
  }

  member(reference: string, network?: string): MemberDetail {
    const membership = networkWith(this.#parts, [reference], network)
    return {
      network: membership.name,
      ...this.#views.memberView(membership, this.#views.member(membership, reference)),
    }
  }

  async label(reference: string, request: LabelRequest): Promise<LabelResult> {
    const { issuer, invitations, audit } = this.#parts
    const membership = this.#parts.networks.meant(request.network)
    const values = Object.values(request.labels)
    const isRemoval = values.length > 0 && values.every((value) => value === null)
    const { key, name } = this.#views.keyOf(membership, reference)
    const member = isRemoval && name === null ? undefined : this.#views.member(membership, peerIdOf(key))
    const stated = membership.revocations.labelsOf(key)
    const had = member && this.#views.memberView(membership, member).labels
    const absent = Object.keys(request.labels).filter(
      (label) => request.labels[label] === null && had !== undefined && !Object.hasOwn(had, label),
    )
    const chain =
      isRemoval || member === undefined
        ? issuer.removeLabels(membership, key, Object.keys(request.labels), member)
        : issuer.relabel(membership, member, request.labels)
    const isChanged = ([label, value]: [string, string]) =>
      Object.hasOwn(request.labels, label) && request.labels[label] !== value
    const open = invitations
      .stillOpenAfter(membership.id, key)
      .filter((one) => Object.entries(one.labels).some(isChanged))
    const remarks = {
      ...(open.length > 0 && { openInvitations: open.map(({ id }) => id) }),
      ...(absent.length > 0 && { absent }),
    }
    if (member === undefined || chain === undefined) {
      const view = member ? this.#views.memberView(membership, member) : null
      return { member: view, certified: false, delivered: false, ...remarks }
    }
    const labels = { ...membership.labelsOf({ ...chain.statement, key }) }
    // Labels that were sent to all members as a statement are audited when it is applied, as on every member.
    if (membership.revocations.labelsOf(key) === stated)
      audit.append({
        event: 'member.labelled',
        network: membership.name,
        peerId: peerIdOf(key),
        name: this.#views.nameOf(membership, member),
        labels: labelsText(labels),
      })
    const delivered = await this.#handOver(membership, chain)
    return {
      member: { ...this.#views.memberView(membership, member), labels },
      certified: true,
      delivered,
      ...remarks,
    }
  }

  async rename(reference: string, { network, name, confirm = false }: RenameRequest): Promise<RenameResult> {
    const { issuer, invitations, audit } = this.#parts
    const membership = this.#parts.networks.meant(network)
    const member = this.#views.member(membership, reference)
    const { key, name: old } = member
    // The member chooses which certificate it shows, and a delegate can sign its name as assigned, so the root key's latest word counts.
    const { names } = membership.revocations
    const signed = [issuer.certified(membership, key)?.chain ?? [], issuer.fallback(membership, key) ?? []]
      .flat()
      .filter(({ statement }) => !names.isFormer({ key, name: statement.name }))
    const naming = signed.find((one) => isNamedByRoot(old, one)) ?? member.chain
    const origin = names.isFormer(member) ? '*' : invitedAs(naming.statement)
    // The root key may have signed on another machine. That no longer counts if the member has since rejoined and chosen the name.
    const isByRoot = origin === undefined && issuer.names.rankOf(membership.id, member) === 2
    const bearer = { name: old, invitedAs: origin, peerId: peerIdOf(key) }
    checkIntent(membership, bearer, name, confirm)
    checkPolicyIsCurrent(this.#parts, membership)
    const before = policyOf(membership).grants
    const isShared =
      this.#parts.running.getClosed(membership.id)?.known.hasGuest(old) ||
      this.#views.roll(membership).some((one) => one.name === old && !sameBytes(one.key, key) && !names.isFormer(one))
    const isContested =
      invitations.isPromisedAway(membership.id, member) && !issuer.naming.isNamedHere(membership, member)
    const isItsOwn =
      !isShared && !isContested && !issuer.naming.isDoubtful(membership, member, member.chain) && isByRoot
    const grants = renamedGrants(before, bearer, name, isItsOwn)
    if (grants !== undefined && membership.policy?.delegation !== undefined)
      throw new AgentError(
        'usage',
        `the policy mentions ${old}, and changing it here would adopt grants that a delegate set`,
        {
          next: adviceIn(
            membership.name,
            'Adopt them first: run `agent policy show > policy.toml`, review the file, then run `agent policy set policy.toml`.',
          ),
        },
      )
    if (grants !== undefined) checkExceptions(before, grants, old)
    // A key is longer than a name, so the policy may no longer fit. The rename would spread without it.
    if (grants !== undefined) issuer.setPolicy(membership.draft(), grants)
    checkWaitingPolicies(membership, bearer, name)
    checkOtherCertificates(membership, signed, { ...bearer, isByRoot }, name)
    checkLabelsStay(membership, member, name)
    const why = confirm ? 'name confirmed' : `was ${this.#views.nameOf(membership, member)}`
    // Together, so that no tunnel is judged by the new name and the old policy.
    const chain = membership.together(() => {
      const renamed = issuer.rename(membership, member, name)
      if (grants !== undefined) {
        issuer.setPolicy(membership, grants)
        issuer.history.push(membership.id, before, grants)
      }
      return renamed
    })
    audit.append({ event: 'member.renamed', network: membership.name, peerId: peerIdOf(key), name, why })
    // The certificate must not overtake the policy.
    await this.#parts.running.getClosed(membership.id)?.unconfirmed(HAND_OVER_MS_MAX)
    const open = invitations.stillOpenAfter(membership.id, key).filter((one) => one.name === old && old !== name)
    const delivered = await this.#handOver(membership, chain)
    return {
      member: this.#views.memberView(membership, { ...member, name, chain }),
      delivered,
      oldName: old,
      policyChanged: grants !== undefined,
      ...(open.length > 0 && { openInvitations: open.map(({ id }) => id) }),
    }
  }

  /** Returns whether the certificate was delivered. An offline member receives it when it reconnects. */
  async #handOver(membership: Membership, chain: Chain): Promise<boolean> {
    if (sameBytes(chain.statement.subject, membership.self.key))
      return membership.takeChain(chain) || sameBytes(chain.bytes, membership.chain.bytes)
    const peerId = peerIdOf(chain.statement.subject)
    const running = this.#parts.running.getClosed(membership.id)
    if (running === undefined || !running.connected().includes(peerId)) return false
    try {
      await running.renewal.push(peerId, chain, AbortSignal.timeout(HAND_OVER_MS_MAX))
      return true
    } catch {
      // It may have got the certificate with the statement.
      return sameBytes(running.memberOf(peerId)?.chain.bytes ?? new Uint8Array(), chain.bytes)
    }
  }
}

/** A delegate's labels apply only to the names that it may assign. @throws {AgentError} `usage` */
function checkLabelsStay(membership: Membership, member: Known, name: string): void {
  const [before, after] = [membership.labelsOf(member), membership.labelsOf({ ...member, name })]
  const label = Object.keys({ ...before, ...after }).find((one) => before[one] !== after[one])
  if (label === undefined) return
  throw new AgentError(
    'usage',
    `a delegate has set the label ${label} of ${member.name}, and it would change with the name`,
    {
      next: `Set it here first, or remove it: \`agent member label ${peerIdOf(member.key)} --remove ${label} --network ${membership.name}\`.`,
    },
  )
}
