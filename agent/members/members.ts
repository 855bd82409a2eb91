/** Handles the local API's requests about closed networks: invitations, members, policies and the audit log. */

import { multiaddr } from '@multiformats/multiaddr'
import { WireError } from '../../protocols/error.ts'
import { hexOf } from '../../protocols/hex.ts'
import { type Chain, excessIn } from '../../protocols/membership/certificate.ts'
import { invitedAs } from '../../protocols/membership/name-origin.ts'
import { DEFAULT_GRANTS, type Grant, isPolicyVoid, namesIn, verbFault } from '../../protocols/membership/policy.ts'
import { formatPolicy, parsePolicy } from '../../protocols/membership/policy-text.ts'
import { sameBytes } from '../../protocols/membership/statement.ts'
import { encodeToken } from '../../protocols/membership/token.ts'
import { adviceIn } from '../advice.ts'
import { OPEN_NETWORK_ID } from '../content/publication-key.ts'
import { AgentError } from '../error.ts'
import type { Audit } from '../identity/audit.ts'
import { EXEMPTED_MAX, KEPT_BY_DELEGATE_MAX, ownIfLetIn } from '../identity/exemptions.ts'
import type { Invitations } from '../identity/invitations.ts'
import { claimsOf, hasLabels } from '../identity/issued-certificates.ts'
import type { Issuer } from '../identity/issuing.ts'
import { redone } from '../identity/lost-changes.ts'
import { toMemberName, withoutSuffix } from '../identity/member-names.ts'
import type { Membership } from '../identity/membership.ts'
import type { Networks } from '../identity/networks.ts'
import { peerIdOf, publisherOf } from '../identity/peer-id.ts'
import { isLoopback } from '../mesh/addresses.ts'
import type { Gate } from '../mesh/admission/gate.ts'
import type { Host } from '../mesh/host.ts'
import type { Reach } from '../mesh/nat/reach.ts'
import { labelsText } from '../networks/admission-control.ts'
import type { ClosedNetwork } from '../networks/closed-network.ts'
import type { Known } from '../networks/known-members.ts'
import type { RunningNetworks } from '../networks/networks.ts'
import type { ShareMode } from '../nix/api.ts'
import type {
  CreateNetworkRequest,
  DelegateRequest,
  DelegationPlan,
  DelegationView,
  ImportRootRequest,
  InvitationView,
  InviteRequest,
  InviteResult,
  JoinRequest,
  JoinResult,
  LabelRequest,
  LabelResult,
  MemberDetail,
  MemberList,
  NetworkDetail,
  NetworkList,
  RenameRequest,
  RenameResult,
  RestoreRequest,
  RevocationPlan,
  RevokeRequest,
  RevokeResult,
  WaysBack,
} from './api.ts'
import type { AuditEntry, AuditRequest } from './audit/api.ts'
import type { Joining } from './joining.ts'
import { asCertified, keptMembers, keptView } from './kept-members.ts'
import type { ExplainRequest, Explanation, PolicyCheck, PolicyView, SetPolicyRequest } from './policy/api.ts'
import { changedRules } from './policy-preview.ts'
import { checkExceptions, checkFormerNames, checkWaitingPolicies, renamedGrants } from './renaming.ts'
import { type Predecessor, replacementNotice } from './replacement.ts'
import { returnersOf, returningView } from './returning.ts'
import { iso } from './times.ts'
import { MembershipViews, rightsView } from './views.ts'

/** Time to deliver a certificate to a connected member. */
const HAND_OVER_MS_MAX = 5_000
/** How long a join waits for other members to appear, so that its result can list them. */
const MET_MS_MAX = 2_000
/** How long a revocation waits for members to acknowledge it. */
const CONFIRM_MS_MAX = 2_000
const DAY_MS = 24 * 3_600_000
/** A token cannot hold more addresses than this. */
const TOKEN_ADDRESSES_MAX = 8

export type MembershipParts = {
  /** This node's name, and its default name in a network. */
  name: string
  networks: Networks
  running: RunningNetworks
  issuer: Issuer
  invitations: Invitations
  joining: Joining
  audit: Audit
  gate: Gate
  host: Pick<Host, 'peerId' | 'isConnected'>
  reach: Pick<Reach, 'addresses'>
  /** What this node shares in a network. */
  shareOf: (id: string) => ShareMode
}

export class MemberRequests {
  readonly #parts: MembershipParts
  readonly #views: MembershipViews

  constructor(parts: MembershipParts) {
    this.#parts = parts
    this.#views = new MembershipViews(parts)
  }

  networks(): NetworkList {
    const { networks, running, shareOf } = this.#parts
    const closed = networks.list().map((one) => this.#views.detail(one))
    const open = running.get(OPEN_NETWORK_ID)
    if (open === undefined) return { networks: closed, open: null }
    const { id, name, nodes } = open
    return { networks: closed, open: { id, name, kind: 'open', nodes: nodes.list().length, share: shareOf(id) } }
  }

  async createNetwork({ name, as, strict }: CreateNetworkRequest): Promise<NetworkDetail> {
    const { networks, running, audit } = this.#parts
    const membership = networks.create(name, { memberName: as ?? this.#parts.name }, strict ? [] : DEFAULT_GRANTS)
    await running.settled()
    audit.append({ event: 'network.created', network: membership.name, name: membership.self.name })
    return this.#views.detail(membership)
  }

  network(reference: string): NetworkDetail {
    return this.#views.detail(this.#parts.networks.find(reference))
  }

  async leaveNetwork(reference: string, force: boolean): Promise<NetworkDetail> {
    const { networks, running, audit } = this.#parts
    const membership = networks.find(reference)
    const before = this.#views.detail(membership)
    networks.leave(membership.id, { force })
    await running.settled()
    this.#parts.joining.present()
    audit.append({ event: 'network.left', network: before.name, name: before.member.name })
    return before
  }

  exportRoot(reference: string): { root: string } {
    const { networks, audit } = this.#parts
    const { id, name } = networks.find(reference)
    const root = networks.exportRoot(id)
    audit.append({ event: 'root.exported', network: name })
    return { root }
  }

  importRoot(reference: string, { root }: ImportRootRequest): NetworkDetail {
    const { networks, audit } = this.#parts
    const { id, name } = networks.find(reference)
    networks.importRoot(id, root)
    audit.append({ event: 'root.imported', network: name })
    return this.network(id)
  }

  async restoreNetwork({ root, as }: RestoreRequest): Promise<NetworkDetail> {
    const { networks, running, audit } = this.#parts
    const membership = networks.restore(root, { memberName: as ?? this.#parts.name })
    await running.settled()
    this.#parts.joining.present()
    const { name, self } = membership
    audit.append({ event: 'network.joined', network: name, name: self.name, why: 'restored from its root key' })
    return this.#views.detail(membership)
  }

  removeRoot(reference: string): NetworkDetail {
    const { networks, audit } = this.#parts
    const { id, name } = networks.find(reference)
    networks.removeRoot(id)
    audit.append({ event: 'root.removed', network: name })
    return this.network(id)
  }

  delegationPlan(reference: string, request: DelegateRequest): DelegationPlan {
    const membership = this.#parts.networks.find(reference)
    const member = this.#views.delegate(membership, request.member)
    const draft = membership.draft()
    this.#delegate(draft, member, request)
    const current = membership.delegationsOf(member.key).filter(({ notAfter }) => notAfter > Date.now())
    const rights = new Set(current.flatMap((one) => rightsView(one).may))
    const issuing = request.may.includes('issue') ? current.filter(({ may }) => may.includes('issue')) : []
    const { names, labels } = issuing.toSorted((a, b) => b.issued - a.issued)[0] ?? {}
    const liftedLimits = { ...(names && !request.names && { names }), ...(labels && !request.labels && { labels }) }
    return {
      ...this.#views.named(membership, member),
      ...(Object.keys(liftedLimits).length > 0 && { liftedLimits }),
      lostRights: [...rights.difference(new Set(request.may))],
      ...this.#views.preview(membership, draft, member.key),
    }
  }

  delegate(reference: string, request: DelegateRequest): DelegationView {
    const { networks, audit } = this.#parts
    const membership = networks.find(reference)
    const member = this.#views.delegate(membership, request.member)
    const { delegation, stay } = this.#delegate(membership, member, request)
    const limits = request.may.includes('issue') ? delegation : { labels: {} }
    const beyond = [
      ...stay.map(asCertified),
      ...(ownIfLetIn(membership, member.key).length > 0 ? [membership.self] : []),
    ].filter((one) => excessIn({ name: one.name, labels: membership.labelsOf(one) }, limits))
    const peerId = peerIdOf(member.key)
    audit.append({
      event: 'issuer.delegated',
      network: membership.name,
      peerId,
      name: member.name,
      why: request.may.join(', ') || 'none',
    })
    return {
      network: membership.name,
      peerId,
      name: member.name,
      ...rightsView(delegation),
      beyond: beyond.map((one) => this.#views.named(membership, one)),
    }
  }

  invite({ network, name, labels, uses, expiresSeconds }: InviteRequest): InviteResult {
    const { invitations, audit, host, reach } = this.#parts
    const membership = this.#parts.networks.meant(network)
    const relays = this.#closed(membership)?.guestAddresses() ?? []
    const own = reach.addresses().slice(0, TOKEN_ADDRESSES_MAX - relays.length)
    const old = name === undefined ? undefined : this.#predecessor(membership, name)
    const made = invitations.create({
      membership,
      addresses: own.map((address) => multiaddr(address).decapsulate(`/p2p/${host.peerId}`)),
      relays,
      name,
      incumbent: old?.standing === 'incumbent' ? old.key : undefined,
      labels,
      uses,
      expires: Date.now() + expiresSeconds * 1_000,
    })
    this.#closed(membership)?.recheckName(name)
    const invitation = this.#views.invitation(made.invitation)
    audit.append({ event: 'invitation.made', network: membership.name, invitation: invitation.id })
    const isLocal = [...own, ...relays].every((address) => isLoopback(multiaddr(address)))
    const { text, carryOver = [] } = old ? replacementNotice(membership, old, labels) : {}
    const warning = [
      text,
      isLocal &&
        'The token contains only loopback addresses. To invite another machine, connect this one to a network (or check `listen`) and create a new token.',
    ]
      .filter(Boolean)
      .join(' ')
    return {
      token: encodeToken(made.token),
      invitation,
      ...(warning !== '' && { warning }),
      ...(carryOver.length > 0 && { carryOver }),
    }
  }

  invitations(network?: string): InvitationView[] {
    return this.#views.invitations(network === undefined ? undefined : this.#parts.networks.find(network).id)
  }

  withdrawInvitation(id: string): InvitationView {
    const { invitations, audit, running } = this.#parts
    const withdrawn = invitations.withdraw(id)
    running.getClosed(withdrawn.network)?.recheckName(withdrawn.name)
    const view = this.#views.invitation(withdrawn)
    audit.append({ event: 'invitation.withdrawn', network: view.network, invitation: view.id })
    return view
  }

  async join({ token, name }: JoinRequest, signal: AbortSignal): Promise<JoinResult> {
    const { joining, running } = this.#parts
    const membership = await joining.join(token, name ?? this.#parts.name, signal)
    await running.settled()
    await this.#closed(membership)?.met(MET_MS_MAX)
    const detail = this.#views.detail(membership)
    const isTaken = (wanted: string) => this.#views.roll(membership).some((one) => one.name === wanted)
    // A token does not contain the name that it was made for, but a suffix shows it.
    const base = name === undefined ? withoutSuffix(detail.member.name, membership.self.key) : undefined
    const asked = base !== undefined && isTaken(base) ? base : toMemberName(name ?? this.#parts.name)
    if (asked === undefined || asked === detail.member.name) return detail
    return { ...detail, asked: { name: asked, isTaken: isTaken(asked) } }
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
    const membership = this.#networkOf([reference], network)
    return {
      network: membership.name,
      ...this.#views.memberView(membership, this.#views.member(membership, reference)),
    }
  }

  revocationPlan(reference: string, request: RevokeRequest): RevocationPlan {
    const membership = this.#networkOf([reference], request.network)
    const { key, name } = this.#views.keyOf(membership, reference)
    const draft = membership.draft()
    const staying = this.#revoke(draft, key, request, name ?? peerIdOf(key))
    const preview = this.#views.preview(membership, draft, key)
    return {
      network: membership.name,
      peerId: peerIdOf(key),
      name: name ?? this.#parts.issuer.names.nameOf(membership.id, key) ?? null,
      hasRootKey: membership.rootKey === 'absent' && this.#views.hasRootKey(membership, key),
      sharesRootKey: membership.rootKey !== 'absent' && this.#views.hasRootKey(membership, key),
      kept: keptView(draft, staying),
      stillOut: this.#revokedBy(draft, key),
      ...preview,
      ...this.#waysBack(draft, key, preview.outWith),
    }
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

  async revoke(reference: string, request: RevokeRequest): Promise<RevokeResult> {
    const { issuer, gate } = this.#parts
    const membership = this.#parts.networks.meant(request.network)
    // A key can be revoked even if no valid certificate for it is known here.
    const { key, name: known } = this.#views.keyOf(membership, reference)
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
    const returning = returningView(returnersOf(earlier, membership, issuer))
    const running = this.#closed(membership)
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
      alsoOut: alsoOut.map(({ named, labels }) => ({ ...named, labels })),
      stillOut: this.#revokedBy(membership, key),
      ...returning,
      ...this.#waysBack(
        membership,
        key,
        alsoOut.map(({ named }) => named),
      ),
      policyEnded: policy !== undefined && isPolicyVoid(policy, revocations),
      announcedTo: Math.max(0, (running?.connected().length ?? 0) - unconfirmed.length),
      unconfirmed,
      cut,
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
    const chain =
      isRemoval || member === undefined
        ? issuer.removeLabels(membership, key, Object.keys(request.labels), member)
        : issuer.relabel(membership, member, request.labels)
    const isChanged = ([label, value]: [string, string]) =>
      Object.hasOwn(request.labels, label) && request.labels[label] !== value
    const open = invitations
      .stillOpenAfter(membership.id, key)
      .filter((one) => Object.entries(one.labels).some(isChanged))
    const returning = open.length > 0 && { openInvitations: open.map(({ id }) => id) }
    if (member === undefined || chain === undefined) {
      const view = member ? this.#views.memberView(membership, member) : null
      return { member: view, certified: false, delivered: false, ...returning }
    }
    const labels = { ...membership.labelsOf({ key, labels: chain.statement.labels }) }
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
      ...returning,
    }
  }

  async rename(reference: string, { network, name }: RenameRequest): Promise<RenameResult> {
    const { issuer, audit } = this.#parts
    const membership = this.#parts.networks.meant(network)
    const member = this.#views.member(membership, reference)
    const { key, name: old } = member
    // A delegate can sign the name again as assigned, so the root key's word counts.
    const own = issuer.fallback(membership, key)
    const naming = own && this.#views.overstatesName(membership, member) ? own : member.chain
    const bearer = { name: old, invitedAs: invitedAs(naming.statement), peerId: peerIdOf(key) }
    const before = this.#policyOf(membership).grants
    const isShared = this.#views.roll(membership).some((one) => one.name === old && !sameBytes(one.key, key))
    const isItsOwn =
      !isShared &&
      !issuer.naming.isDoubtful(membership, member, member.chain) &&
      issuer.names.rankOf(membership.id, member) === 2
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
    checkWaitingPolicies(membership, bearer, name)
    const chain = issuer.rename(membership, member, name)
    if (grants !== undefined) {
      issuer.setPolicy(membership, grants)
      issuer.history.push(membership.id, before, grants)
    }
    audit.append({ event: 'member.renamed', network: membership.name, peerId: peerIdOf(key), name, why: `was ${old}` })
    const delivered = await this.#handOver(membership, chain)
    return {
      member: this.#views.memberView(membership, { ...member, name, chain }),
      delivered,
      policyChanged: grants !== undefined,
    }
  }

  policy(network?: string): PolicyView {
    const membership = this.#parts.networks.meant(network)
    const { id, version, grants, issued, issuer } = this.#policyOf(membership)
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
        return `${this.#parts.issuer.names.nameOf(membership.id, key) ?? 'this key'} was revoked, so this rule has no effect`
      const name = this.#closed(membership)?.members.nameOf(peerId)
      return name === peerId ? undefined : name
    })
    return {
      network: membership.name,
      version,
      id: hexOf(id),
      text,
      ...(foreignSigner(membership) && { delegated: changedRules(roots, grants) }),
      ...(previous && { previous: formatPolicy(previous.grants) }),
      ...(previous?.signer && { previousIssuer: this.#views.signer(membership, previous.signer) }),
      ...(lost && { redone: formatPolicy(redone(grants, lost)) }),
      ...(earlierNames.length > 0 && { earlierNames }),
      issued: iso(issued),
      issuer: this.#views.signer(membership, issuer),
    }
  }

  setPolicy({ network, text, replaces, undo }: SetPolicyRequest): PolicyView {
    const { issuer } = this.#parts
    const { history } = issuer
    const membership = this.#parts.networks.meant(network)
    const { grants, mistakes } = this.checkPolicy(text)
    if (mistakes.length > 0) throw new AgentError('usage', `the policy has mistakes:\n${mistakes.join('\n')}`)
    const present = membership.policy && hexOf(membership.policy.statement.id)
    if (replaces !== undefined && replaces !== present)
      throw new AgentError('taken', `the policy of "${membership.name}" has changed in the meantime`, {
        next: 'Review it with `agent policy show`, then set yours again.',
      })
    const before = membership.policy?.statement.grants
    const signer = foreignSigner(membership)
    // Another delegate could mention a name just to make it seem accepted.
    checkFormerNames(signer ? rootsGrants(membership) : (before ?? []), grants, this.#formerNames(membership))
    issuer.setPolicy(membership, grants)
    if (undo) history.pop(membership.id)
    else if (before !== undefined) history.push(membership.id, before, grants, { signer })
    return this.policy(membership.id)
  }

  /** Stops reporting the changes of this node that the present policy has undone. */
  acceptPolicy(network?: string): PolicyView {
    const { networks, issuer } = this.#parts
    const { history } = issuer
    const membership = networks.meant(network)
    const { grants } = this.#policyOf(membership)
    const lost = history.lost(membership.id, grants)
    if (lost !== undefined) history.push(membership.id, redone(grants, lost), grants, { isAccepted: true })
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
    const membership = this.#networkOf([from, to], network)
    const fault = verbFault(verb)
    if (fault !== undefined) throw new AgentError('usage', fault)
    const [one, other] = [this.#views.member(membership, from), this.#views.member(membership, to)]
    const decisions = underEachCertificate(one).flatMap((a) =>
      underEachCertificate(other).map((b) => membership.decide(a, b, verb)),
    )
    const decision = decisions.find(({ allowed }) => allowed) ?? membership.decide(one, other, verb)
    return { network: membership.name, ...decision }
  }

  audit({ follow, limit }: AuditRequest, signal: AbortSignal): AsyncIterable<AuditEntry> {
    return this.#parts.audit.read({ follow, last: limit, signal })
  }

  /** Signs a delegation. `stay` are the members whose certificates from the delegate remain valid. */
  #delegate(membership: Membership, member: Pick<Known, 'key'>, request: DelegateRequest) {
    const { issuer } = this.#parts
    const { may, names, labels, days, endsPolicy = false } = request
    const letIn = this.#views.certifiedBy(membership, member.key)
    // What it has signed may show delegations that this node never received, and that the new one must replace too.
    const signed = [...letIn.map(({ chain }) => chain), ...membership.revocations.by(member.key), membership.policy]
    const shown = new Map(signed.flatMap((one) => one?.delegation ?? []).map(({ id, bytes }) => [hexOf(id), bytes]))
    for (const bytes of shown.values()) membership.takeDelegation(bytes)
    const limits = { ...(names && { names }), ...(labels && { labels }) }
    // What it gave itself beyond the new limits ends, if it has a certificate from this node to return to.
    const isUndone = ({ key, chain }: Known) =>
      sameBytes(key, member.key) &&
      issuer.fallback(membership, key) !== undefined &&
      !issuer.gave(membership, key, claimsOf(chain)) &&
      (!may.includes('issue') || excessIn(chain.statement, limits) !== undefined)
    const stay = letIn.filter((one) => !isUndone(one) && !this.#views.overstatesName(membership, one))
    const delegation = issuer.delegate(membership, member.key, {
      may,
      ...limits,
      notAfter: Date.now() + days * DAY_MS,
      keeps: stay.map(({ chain }) => chain),
      endsPolicy,
    })
    return { delegation, stay: stay.filter((one) => membership.revocations.faultOf(one) === undefined) }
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
    const room = membership.can('revoke')?.delegation === undefined ? EXEMPTED_MAX : KEPT_BY_DELEGATE_MAX
    const chosen = new Set(kept)
    const unasked = given.filter((one) => !chosen.has(one)).slice(0, Math.max(0, room - 1 - chosen.size))
    const staying = new Set([...given.filter((one) => chosen.has(one)), ...kept, ...unasked])
    const issuedAfter = request.issuedAfter === undefined ? undefined : Date.parse(request.issuedAfter)
    issuer.revoke(membership, {
      key,
      scope: 'member',
      endsSigned: request.issuer === true,
      issuedAfter,
      keeps: [...staying].map(({ chain }) => chain),
      shown,
      reason: request.reason,
    })
    return kept.filter((one) => membership.revocations.faultOf(one) === undefined)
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

  /**
   * The named network, or else the only one that has or had these members.
   *
   * @throws {AgentError} `usage` if a name could mean more than one machine, or a machine is in more than one network
   */
  #networkOf(references: readonly string[], network: string | undefined): Membership {
    const { networks, running, issuer } = this.#parts
    if (network !== undefined || networks.list().length <= 1) return networks.meant(network)
    for (const reference of references) running.machineCalled(reference)
    const hasSeen = (id: string, reference: string) => {
      const key = publisherOf(reference)
      return (key ? issuer.names.nameOf(id, key) : issuer.names.holderOf(id, reference)) !== undefined
    }
    const [only, ...others] = networks.list().filter(({ id }) => references.every((one) => hasSeen(id, one)))
    return networks.meant(others.length === 0 ? only?.id : undefined)
  }

  /** @throws {AgentError} `not-found` */
  #policyOf({ name, policy }: Membership) {
    if (policy !== undefined) return policy.statement
    throw new AgentError('not-found', `this machine has not received the policy of "${name}" yet`, {
      next: 'It arrives as soon as this machine connects to a member: see `agent status`.',
    })
  }

  #formerNames(membership: Membership) {
    const { issuer } = this.#parts
    return issuer.formerNames
      .list(membership.id)
      .filter(({ key }) => !membership.revocations.isRevoked(key))
      .map((one) => ({ ...one, current: issuer.names.assignedTo(membership.id, one.key) ?? peerIdOf(one.key) }))
  }

  /** The key that has the name, or else the first that had it. */
  #predecessor(membership: Membership, name: string): Predecessor | undefined {
    const { issuer, invitations } = this.#parts
    const member = this.#views.roll(membership).find((one) => one.name === name)
    if (member !== undefined) {
      // A delegate can take the name as soon as it sees the revocation, before the replacement is invited.
      const isContested =
        issuer.naming.isDoubtful(membership, member, member.chain) &&
        (invitations.isPromisedAway(membership.id, member) ||
          issuer.names.bearersOf(membership.id, name).some((one) => !sameBytes(one, member.key)))
      return { ...member, labels: membership.labelsOf(member), standing: isContested ? 'contested' : 'incumbent' }
    }
    const [key, ...others] = issuer.names.bearersOf(membership.id, name)
    const standing = others.length === 0 ? 'gone' : 'unclear'
    return key && { key, name, labels: issuer.known(membership, key)?.labels, standing }
  }

  /** Returns whether the certificate was delivered. An offline member receives it when it reconnects. */
  async #handOver(membership: Membership, chain: Chain): Promise<boolean> {
    if (sameBytes(chain.statement.subject, membership.self.key)) return membership.takeChain(chain)
    const peerId = peerIdOf(chain.statement.subject)
    const running = this.#closed(membership)
    if (running === undefined || !running.connected().includes(peerId)) return false
    try {
      await running.renewal.push(peerId, chain, AbortSignal.timeout(HAND_OVER_MS_MAX))
      return true
    } catch {
      return false
    }
  }

  #closed({ id }: Membership): ClosedNetwork | undefined {
    return this.#parts.running.getClosed(id)
  }
}

/** The delegate that set the policy in force, unless that is this node. */
function foreignSigner({ policy, self }: Membership): Uint8Array | undefined {
  return policy?.delegation && !sameBytes(policy.statement.issuer, self.key) ? policy.statement.issuer : undefined
}

function rootsGrants(membership: Membership): readonly Grant[] {
  return membership.policies().find(({ delegation }) => delegation === undefined)?.statement.grants ?? []
}

function underEachCertificate(member: Known): Known[] {
  return [member, ...(member.others ?? [])]
}
