/** Shows, sets, checks and explains the policy of a closed network. */

import { WireError } from '../../../../protocols/error.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import { type Grant, namesIn, verbFault } from '../../../../protocols/membership/policy.ts'
import { formatPolicy, parsePolicy } from '../../../../protocols/membership/policy-text.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { AgentError } from '../../../base/error.ts'
import { publisherOf } from '../../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../../engine/credentials/membership.ts'
import { droppedBy, redone } from '../../../engine/credentials/policy/lost-changes.ts'
import type { Known } from '../../../engine/networks/known-members.ts'
import type { ExplainRequest, Explanation, PolicyCheck, PolicyView, SetPolicyRequest } from '../policy/schemas.ts'
import { type ChangedRules, changedRules } from '../policy-preview.ts'
import { iso } from '../times.ts'
import { MembershipViews } from '../views.ts'
import { checkPolicyIsCurrent, type MembershipParts, networkWith, policyOf } from './parts.ts'

export class PolicyRequests {
  readonly #parts: MembershipParts
  readonly #views: MembershipViews

  constructor(parts: MembershipParts) {
    this.#parts = parts
    this.#views = new MembershipViews(parts)
  }

  /** `mayEdit`: with `delegated`, which an issuer can make take most of a second. */
  policy(network?: string, mayEdit = true): PolicyView {
    const membership = this.#parts.networks.meant(network)
    const { id, version, grants, issued, issuer } = policyOf(membership)
    const roots = rootsGrants(membership)
    const changed = this.#parts.issuer.history
      .changes(membership.id)
      .flatMap(({ before, after }) => [...before, ...after])
    const earlierNames = namesIn([...roots, ...changed])
    const previous = this.#parts.issuer.history.before(membership.id, grants)
    const lost = this.#parts.issuer.history.lost(membership.id, grants)
    const text = formatPolicy(grants, (peerId) => {
      const key = publisherOf(peerId)
      if (key !== undefined && membership.revocations.isRevoked(key))
        return `${this.#parts.issuer.names.soleNameOf(membership.id, key) ?? 'this key'} was revoked, so this rule has no effect`
      const name = this.#parts.running.getClosed(membership.id)?.members.nameOf(peerId)
      return key && name && name !== peerId && this.#views.nameOf(membership, { key, name }) === name ? name : undefined
    })
    return {
      network: membership.name,
      version,
      id: hexOf(id),
      text,
      ...(mayEdit && foreignSigner(membership) && { delegated: adoptedRules(membership, grants) }),
      ...(previous && { previous: formatPolicy(previous.grants) }),
      ...(previous?.signer && { previousIssuer: this.#views.signer(membership, previous.signer) }),
      ...(lost && { redone: formatPolicy(redone(grants, lost)) }),
      ...(earlierNames.length > 0 && { earlierNames }),
      issued: iso(issued),
      issuer: this.#views.signer(membership, issuer),
    }
  }

  setPolicy({ network, text, replaces, force, undo }: SetPolicyRequest): PolicyView {
    const { issuer } = this.#parts
    const { history } = issuer
    const membership = this.#parts.networks.meant(network)
    const { grants, mistakes } = this.checkPolicy(text)
    if (mistakes.length > 0) throw new AgentError('usage', `the policy has mistakes:\n${mistakes.join('\n')}`)
    checkPolicyIsCurrent(this.#parts, membership)
    const present = membership.policy && hexOf(membership.policy.statement.id)
    if (replaces !== undefined && replaces !== present)
      throw new AgentError('taken', `the policy of "${membership.name}" has changed in the meantime`, {
        next: 'Review it with `agent policy show`, then set yours again.',
      })
    const before = membership.policy?.statement.grants
    const dropped = force || replaces !== undefined ? [] : droppedBy(before ?? [], grants)
    if (dropped.length > 0)
      throw new AgentError('usage', `the new policy drops these rules:\n${dropped.join('\n')}`, {
        next: 'Nothing was changed. If the text is complete, repeat the request with `"force": true`.',
      })
    const signer = foreignSigner(membership)
    issuer.setPolicy(membership, grants)
    if (undo) history.pop(membership.id)
    else if (before !== undefined) history.push(membership.id, before, grants, { signer })
    return this.policy(membership.id)
  }

  /** Stops reporting the changes of this node that the present policy has undone, and takes a backup's policy as current. */
  acceptPolicy(network?: string, force = false): PolicyView | null {
    const { networks, issuer } = this.#parts
    const { history } = issuer
    const membership = networks.meant(network)
    const grants = membership.policy?.statement.grants
    if (grants === undefined && !force)
      throw new AgentError('not-found', `this machine has not received the policy of "${membership.name}" yet`, {
        next: 'It arrives when this machine connects to a member. If all members are lost, add --force.',
      })
    networks.confirmPolicy(membership.id)
    if (grants === undefined) return null
    const lost = history.lost(membership.id, grants)
    const signer = foreignSigner(membership)
    if (lost !== undefined) history.push(membership.id, redone(grants, lost), grants, { isAccepted: true, signer })
    return this.policy(membership.id)
  }

  checkPolicy(text: string): PolicyCheck {
    try {
      return { grants: parsePolicy(text), mistakes: [] }
    } catch (error) {
      if (!(error instanceof WireError)) throw error
      return { grants: [], mistakes: error.message.split('\n') }
    }
  }

  explain({ network, from, to, verb }: ExplainRequest): Explanation {
    const membership = networkWith(this.#parts, [from, to], network)
    const fault = verbFault(verb)
    if (fault !== undefined) throw new AgentError('usage', fault)
    const [one, other] = [this.#views.member(membership, from), this.#views.member(membership, to)]
    const decisions = underEachCertificate(one).flatMap((a) =>
      underEachCertificate(other).map((b) => membership.decide(a, b, verb)),
    )
    const decision = decisions.find(({ allowed }) => allowed) ?? membership.decide(one, other, verb)
    return { network: membership.name, ...decision }
  }
}

/** The delegate that set the policy in force, unless that is this node. */
function foreignSigner({ policy, self }: Membership): Uint8Array | undefined {
  return policy?.delegation && !sameBytes(policy.statement.issuer, self.key) ? policy.statement.issuer : undefined
}

/** What signing these grants would make last. A thief can also revert another delegate's changes, so each policy that could return is compared. */
function adoptedRules(membership: Membership, grants: readonly Grant[]): ChangedRules {
  const earlier = [rootsGrants(membership), ...membership.contenders().map(({ statement }) => statement.grants)]
  const changes = earlier.map((one) => changedRules(one, grants))
  return {
    added: [...new Set(changes.flatMap(({ added }) => added))],
    removed: [...new Set(changes.flatMap(({ removed }) => removed))],
  }
}

function rootsGrants(membership: Membership): readonly Grant[] {
  return membership.policies().find(({ delegation }) => delegation === undefined)?.statement.grants ?? []
}

function underEachCertificate(member: Known): Known[] {
  return [member, ...(member.others ?? [])]
}
