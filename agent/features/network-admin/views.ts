/** Converts closed networks, members and invitations to the types of the local API (api.ts). */

import { type Delegation, excessIn, type Member } from '../../../protocols/membership/certificate.ts'
import { invitedAs, isNamedByRoot } from '../../../protocols/membership/name-origin.ts'
import { networkOf } from '../../../protocols/membership/network.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { LABELS_MAX } from '../../../protocols/membership/words.ts'
import { AgentError } from '../../base/error.ts'
import type { Invitation, Invitations } from '../../engine/credentials/issuing/invitations.ts'
import { hasLabels } from '../../engine/credentials/issuing/issued-certificates.ts'
import type { Issuer } from '../../engine/credentials/issuing/issuing.ts'
import type { Networks } from '../../engine/credentials/joined-networks.ts'
import { peerIdOf, publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../engine/credentials/membership.ts'
import type { GivenNames } from '../../engine/credentials/names/given-names.ts'
import type { Gate } from '../../engine/mesh/admission/gate.ts'
import type { Host } from '../../engine/mesh/host.ts'
import { type Known, KnownMembers } from '../../engine/networks/known-members.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { intended } from '../../tools/config/nearest.ts'
import type { ShareMode } from '../nix/schemas.ts'
import { policyChange } from './ended-policy.ts'
import { asCertified } from './kept-members.ts'
import type { Listed, Variant } from './policy-preview.ts'
import { type Returner, returnersOf, returningView } from './returning.ts'
import type { LostLabels, Preview } from './revocation/schemas.ts'
import type {
  DelegatedRights,
  InvitationView,
  MemberView,
  NetworkDetail,
  OwnMembership,
  Right,
  SignerView,
} from './schemas.ts'
import { lapseOf } from './standing.ts'
import { iso } from './times.ts'

/** Stands for the value of a label in an unknown certificate. No statement can name it. */
const ANY_VALUE = '\0'

const RIGHTS: readonly Right[] = ['issue', 'revoke', 'policy']

export type ViewsDeps = {
  networks: Pick<Networks, 'isFromBackup' | 'get' | 'first'>
  running: Pick<RunningNetworks, 'getClosed'>
  invitations: Pick<Invitations, 'list' | 'isPromisedAway'>
  host: Pick<Host, 'isConnected'>
  gate: Pick<Gate, 'memberOf' | 'membersOf'>
  issuer: Pick<Issuer, 'names' | 'naming' | 'formerLabels' | 'subjects' | 'certified' | 'lastSeen' | 'fallback'>
  /** What this node shares in a network. */
  shareOf?: (id: string) => ShareMode
}

export class MembershipViews {
  readonly #parts: ViewsDeps
  /** For `isInherited`, while a request runs and the `count` of revocations stays the same. */
  readonly #bearers = new Map<Membership, { count: number; byName: Map<string, Uint8Array[]> }>()

  constructor(deps: ViewsDeps) {
    this.#parts = deps
  }

  /** For one network id, or for all networks. */
  invitations(id: string | undefined): InvitationView[] {
    return this.#parts.invitations.list(id).map((one) => this.invitation(one))
  }

  /** Every key known to have a valid certificate, and always this node. */
  roll(membership: Membership): Known[] {
    return this.#known(membership)
      .list()
      .map((member) => this.#withRestated(membership, member))
  }

  #withRestated(membership: Membership, member: Known): Known {
    const { formerLabels } = this.#parts.issuer
    const withLabels = <T extends Member>(one: T) => ({
      ...one,
      labels: formerLabels.withRestated(membership, member.key, one),
    })
    return { ...withLabels(member), others: (member.others ?? []).map(withLabels) }
  }

  #known(membership: Membership): KnownMembers {
    return new KnownMembers(membership, this.#parts.running.getClosed(membership.id)?.members, this.#parts)
  }

  /**
   * Resolves a peer id or name to a member.
   *
   * @throws {AgentError} `not-found`; `usage` when several keys have or had the name, or when it could be either a name or a peer id
   */
  member(membership: Membership, reference: string): Known {
    const known = this.#known(membership)
    const found = known.soleBearer(reference)
    if (found !== undefined) return this.#withRestated(membership, found)
    const key = publisherOf(reference)
    if (key !== undefined && membership.revocations.isRevoked(key))
      throw new AgentError('not-found', `${reference} was revoked from ${membership.name}`, {
        next: '`agent audit` shows when and by whom.',
      })
    const former = known.formerText(reference)
    const near = intended(
      reference,
      this.roll(membership).map(({ name }) => name),
    )
    const hint = near === undefined ? '`agent member ls` lists the known members.' : `Did you mean ${near}?`
    throw new AgentError('not-found', `no member "${reference.slice(0, 80)}" of ${membership.name} is known here`, {
      next: former === '' ? hint : `That was the name of ${former}.`,
    })
  }

  /** As `member`, but a delegate cannot keep its rights by hiding: without a known certificate, it goes by its peer id. */
  delegate(membership: Membership, reference: string): Pick<Known, 'key' | 'name'> {
    const { key, name } = this.keyOf(membership, reference)
    const isHidden =
      name === null &&
      (membership.delegationsOf(key).length > 0 ||
        this.certifiedBy(membership, key).length > 0 ||
        membership.revocations.by(key).length > 0)
    return isHidden ? { key, name: reference } : this.member(membership, reference)
  }

  /** The member's name, or its peer id if another member has that name too. */
  nameOf(membership: Membership, member: Pick<Known, 'key' | 'name'>): string {
    const known = this.#known(membership)
    const name = known.nameOf(member)
    // What is reviewed here gets signed, so a name must not pass for an earlier bearer's.
    if (name !== member.name || !membership.can('policy')) return name
    return known.isInherited(member, this.#bearersIn(membership)) ? peerIdOf(member.key) : name
  }

  #bearersIn(membership: Membership): Map<string, Uint8Array[]> {
    const { count } = membership.revocations
    const known = this.#bearers.get(membership)
    if (known?.count === count) return known.byName
    const byName = new Map<string, Uint8Array[]>()
    this.#bearers.set(membership, { count, byName })
    queueMicrotask(() => this.#bearers.delete(membership))
    return byName
  }

  named(membership: Membership, member: Pick<Known, 'key' | 'name'>): { peerId: string; name: string } {
    return { peerId: peerIdOf(member.key), name: this.nameOf(membership, member) }
  }

  /** Other members whose certificate was issued by this key, or renews one that was. */
  certifiedBy(membership: Membership, issuer: Uint8Array): Known[] {
    return this.roll(membership).filter(
      (member) =>
        [member, ...(member.chain.statement.renews ?? [])].some((one) => sameBytes(one.issuer, issuer)) &&
        !sameBytes(member.key, membership.self.key) &&
        membership.revocations.faultOf(member) === undefined,
    )
  }

  /** Whether the key has a valid certificate from this node that depends on no other issuer. */
  isOwn(membership: Membership, key: Uint8Array): boolean {
    return this.#parts.issuer.fallback(membership, key) !== undefined
  }

  /**
   * Whether a delegate says that more of the name was assigned than the root key has said here, or gives another one than the root key has. Only the root key confirms a name, so such a
   * certificate is never kept, and the member returns to an earlier one.
   */
  overstatesName(membership: Membership, { key, chain }: Known): boolean {
    const { issuer } = this.#parts
    const own = issuer.fallback(membership, key)
    const { name } = chain.statement
    if (issuer.naming.originOf(membership, chain) !== invitedAs(chain.statement)) return true
    if (own === undefined || isNamedByRoot(name, chain)) return false
    if (membership.revocations.names.isFormer({ key, name })) return true
    const given = own.statement.name
    if (isNamedByRoot(given, own) && issuer.naming.current(membership, { key, name: given }) !== name) return true
    return isNamedByRoot(name, own) && ![undefined, invitedAs(chain.statement)].includes(invitedAs(own.statement))
  }

  /** A member that this node admitted never is: it returns to this node's certificate. */
  isOutWithIssuer(membership: Membership, member: Known): boolean {
    return (
      membership.revocations.faultOf(member) === 'issuer-revoked' &&
      !this.#parts.issuer.fallback(membership, member.key)
    )
  }

  /** Tests whether a member's name means it and nobody else. Each name is resolved once, among its own bearers, so testing all members is linear. */
  soleNames(membership: Membership): (member: Pick<Known, 'key' | 'name'>) => boolean {
    const known = this.#known(membership)
    const resolve = (name: string) => {
      try {
        return known.soleBearer(name)?.key
      } catch (error) {
        if (error instanceof AgentError) return undefined
        throw error
      }
    }
    const meant = new Map<string, Uint8Array | undefined>()
    return ({ key, name }) => {
      if (!meant.has(name)) meant.set(name, resolve(name))
      const bearer = meant.get(name)
      return bearer !== undefined && sameBytes(bearer, key)
    }
  }

  /** Compares the present with a draft in which `delegate` is revoked or narrowed. It does not read the request, so no option can make it wrong. */
  preview(membership: Membership, draft: Membership, delegate: Uint8Array): Preview {
    const isMeant = this.soleNames(membership)
    const returners = returnersOf(membership, draft, this.#parts.issuer)
    const gainedLabels = this.#labelsOnlyIn(membership, draft, membership)
    const undoneRemovals = this.#undoneRemovals(membership, draft, delegate, gainedLabels, returners)
    return {
      outWith: this.certifiedBy(membership, delegate)
        .filter((one) => this.isOutWithIssuer(draft, one))
        .map((one) => asCertified(membership, one))
        .map((one) => ({ peerId: peerIdOf(one.key), name: one.name, sharesName: !isMeant(one) })),
      ...returningView(returners, draft, this.#parts.issuer),
      lostLabels: this.#labelsOnlyIn(membership, membership, draft),
      gainedLabels,
      ...(undoneRemovals.length > 0 && { undoneRemovals }),
      ...policyChange(membership, draft, returners.length > 0, () => this.#membersIn(membership, draft, returners)),
    }
  }

  /** Goes by the delegate's statements instead of certificates, since a newer certificate may have replaced the one with the label. Of many, it lists all that the policy selects. */
  #undoneRemovals(
    membership: Membership,
    draft: Membership,
    delegate: Uint8Array,
    listed: LostLabels,
    returners: readonly Returner[],
  ) {
    const gained = new Map(listed.map(({ peerId, labels }) => [peerId, labels]))
    const selectors = (draft.policy?.statement.grants ?? []).flatMap(({ from, to }) => [from, to])
    const selected = new Set(selectors.flatMap((one) => /^label:([^=]+)/.exec(one)?.[1] ?? []))
    const signed = Map.groupBy(membership.revocations.by(delegate), ({ statement }) => peerIdOf(statement.key))
    // A thief can take its accomplice off the roll by revoking it.
    const back = returners.flatMap(({ key, name, peerId }) => (name === null ? [] : { key, name: peerId }))
    const all = new Map([...back, ...this.roll(membership)].map((one) => [peerIdOf(one.key), one]))
    return [...all.values()].flatMap((member) => {
      const { key } = member
      const returned = gained.get(peerIdOf(key)) ?? {}
      // One statement at a time, since an object of all their labels could take quadratic time.
      const undone = (signed.get(peerIdOf(key)) ?? []).flatMap(({ statement }) => {
        // A statement without `ends` removes every label that it omits.
        const omitted = statement.scope === 'labels' && statement.ends === undefined ? selected : []
        const changed = [...omitted, ...Object.keys({ ...statement.ends, ...statement.labels })]
        const probe = Object.fromEntries(changed.map((label) => [label, ANY_VALUE]))
        // Without the usual limit, which a thief's made-up labels would fill.
        const left = ({ revocations }: Membership) =>
          revocations.labelsNow(key, probe, Date.now(), { countMax: Number.POSITIVE_INFINITY })
        const [before, after] = [left(membership), left(draft)]
        return changed.filter((label) => after[label] === ANY_VALUE && before[label] !== ANY_VALUE)
      })
      const labels = [...new Set(undone)]
        .filter((label) => !Object.hasOwn(returned, label))
        .sort((one, other) => Number(selected.has(other)) - Number(selected.has(one)))
        .filter((label, nth) => nth < LABELS_MAX || selected.has(label))
      return labels.length === 0 ? [] : { ...this.named(membership, member), labels }
    })
  }

  /** The members of a draft, with the labels that they have there. */
  #membersIn(membership: Membership, draft: Membership, returners: readonly Returner[]): Listed[] {
    const back = new Set(returners.map(({ peerId }) => peerId))
    const staying = this.roll(membership).flatMap((member) => {
      const left = this.#labelsIn(draft, member)
      // A delegate does not know the certificates from the root key with which members return.
      if (
        left.length === 0 &&
        membership.rootKey === 'absent' &&
        draft.revocations.faultOf(member) === 'issuer-revoked'
      )
        left.push(draft.labelsOf(member))
      if (left.length === 0 || back.has(peerIdOf(member.key))) return []
      const labels = Object.fromEntries(left.toReversed().flatMap((one) => Object.entries(one)))
      return {
        ...this.named(membership, member),
        contestedName: member.name,
        invitedAs: draft.subjectOf(member).invitedAs,
        labels,
        variants: (member.others ?? [])
          .filter((one) => draft.revocations.faultOf(one) === undefined)
          .map((one) => variantOf(draft, one)),
        before: [member, ...(member.others ?? [])].map((one) => ({
          ...variantOf(membership, one),
          peerId: peerIdOf(member.key),
        })),
      }
    })
    const taken = new Set(staying.map(({ contestedName }) => contestedName))
    const returning = returners.map(({ peerId, name, labels }) => ({
      peerId,
      name: name === null || taken.has(name) ? peerId : name,
      contestedName: name ?? peerId,
      labels,
      variants: [],
      before: [],
    }))
    return [...staying, ...returning]
  }

  /** The labels of each certificate that `judge` accepts. A member whose certificate ends returns to the one from this node. */
  #labelsIn(judge: Membership, { key, chain: used, others = [] }: Known): Known['labels'][] {
    const { issuer } = this.#parts
    return [used, issuer.certified(judge, key)?.chain ?? [], others.map(({ chain }) => chain)]
      .flat()
      .filter((chain) => judge.revocations.faultOf({ key, chain }) === undefined)
      .map(({ statement }) =>
        judge.labelsOf({ key, name: statement.name, labels: issuer.formerLabels.withRestated(judge, key, statement) }),
      )
  }

  #labelsOnlyIn(membership: Membership, having: Membership, lacking: Membership): LostLabels {
    return this.roll(membership).flatMap((member) => {
      const left = this.#labelsIn(lacking, member)
      const lost = this.#labelsIn(having, member)
        .flatMap((labels) => Object.entries(labels))
        .filter(([label, value]) => left.every((labels) => labels[label] !== value))
      if (left.length === 0 || lost.length === 0) return []
      return { ...this.named(membership, member), labels: Object.fromEntries(lost) }
    })
  }

  /**
   * Resolves a member, or any peer id, to its key. `name` is null if no certificate for the key is known.
   *
   * @throws {AgentError} as `member`
   */
  keyOf(membership: Membership, reference: string): { key: Uint8Array; name: string | null } {
    const key = publisherOf(reference)
    if (key === undefined) {
      const member = this.member(membership, reference)
      if (!this.#parts.networks.isFromBackup(membership.id)) return member
      throw new AgentError('usage', `this machine was restored, so ${reference} may be another member's name by now`, {
        next: `Give the peer id instead: here, that name means ${peerIdOf(member.key)}. Or check that this machine is up to date, and run \`agent policy accept --network ${membership.name}\`.`,
      })
    }
    const name = this.#known(membership).of(key)?.name
    return { key, name: name ?? null }
  }

  detail(membership: Membership): NetworkDetail {
    const may = RIGHTS.filter((right) => membership.can(right) !== undefined)
    const running = this.#parts.running.getClosed(membership.id)
    const delegates = this.#otherDelegates(membership)
    return {
      id: membership.id,
      name: membership.name,
      kind: 'closed',
      ...(this.#parts.networks.first()?.id === membership.id && { isDefault: true }),
      nodes: running?.nodes.list().filter(({ peerId }) => running.stateOf(peerId) === 'here').length ?? 0,
      member: ownMembership(membership, this.#parts.issuer.names),
      members: running?.members.list().filter(({ peerId }) => running.stateOf(peerId) !== 'left').length ?? 0,
      share: this.#parts.shareOf?.(membership.id) ?? 'published',
      may,
      issues: may.includes('issue'),
      ...delegationOf(membership, membership.self.key),
      ...(delegates.length > 0 && { delegates }),
      rootKey: membership.rootKey,
      policyVersion: membership.policy?.statement.version ?? null,
      invitations: this.invitations(membership.id),
    }
  }

  #otherDelegates(membership: Membership): NonNullable<NetworkDetail['delegates']> {
    const keys = new Map(membership.delegations().map(({ subject }) => [peerIdOf(subject), subject]))
    keys.delete(peerIdOf(membership.self.key))
    return [...keys].flatMap(([peerId, key]) => {
      const { delegation } = delegationOf(membership, key)
      return delegation ? [{ ...delegation, peerId, name: this.signer(membership, key).name }] : []
    })
  }

  invitation({ network, name, issued, expires, ...rest }: Invitation): InvitationView {
    const membership = this.#parts.networks.get(network)
    const isSuspended = rest.state === 'open' && membership !== undefined && !mayAdmit(membership, name, rest.labels)
    return {
      ...rest,
      labels: { ...rest.labels },
      ...(isSuspended && { state: 'suspended' }),
      network: membership?.name ?? network,
      name: name ?? null,
      issued: iso(issued),
      expires: iso(expires),
    }
  }

  memberView(membership: Membership, member: Known): MemberView {
    const { key, issued, notAfter, issuer } = member
    const { renews } = member.chain.statement
    const name = this.nameOf(membership, member)
    const peerId = peerIdOf(key)
    const isOwn = sameBytes(key, membership.self.key)
    const state = this.#parts.running.getClosed(membership.id)?.stateOf(peerId) ?? 'away'
    const invited = membership.subjectOf(member).invitedAs
    const labels = membership.labelsOf(member)
    const variants = (member.others ?? [])
      .map((one) => variantOf(membership, one))
      .filter((one) => one.name !== member.name || one.invitedAs !== invited || !hasLabels(labels, one.labels))
    const fault = isOwn ? membership.fault()?.fault : membership.revocations.faultOf(member)
    return {
      peerId,
      name,
      ...(name !== member.name && { contestedName: member.name }),
      ...(member.alsoCalled !== undefined && { alsoCalled: member.alsoCalled }),
      ...(invited !== undefined && { invitedAs: invited }),
      labels: { ...labels },
      ...(variants.length > 0 && { variants }),
      own: isOwn,
      state: isStanding(fault) ? fault : state,
      connected: !isOwn && this.#parts.host.isConnected(peerId),
      issues: isOwn ? membership.can('issue') !== undefined : (member.issues ?? false),
      ...delegationOf(membership, key),
      issued: iso(issued),
      expires: iso(notAfter),
      issuer: this.signer(membership, issuer),
      ...(renews && { renews: [...new Set(renews.map((one) => peerIdOf(one.issuer)))] }),
    }
  }

  signer(membership: Membership, key: Uint8Array): SignerView {
    if (sameBytes(networkOf(key), membership.network)) return { root: true, peerId: null, name: null }
    const peerId = peerIdOf(key)
    if (membership.revocations.isRevoked(key))
      return {
        root: false,
        peerId,
        name: this.#parts.issuer.names.soleNameOf(membership.id, key) ?? null,
        revoked: true,
      }
    const member = this.#known(membership).of(key)
    return { root: false, peerId, name: member ? this.nameOf(membership, member) : null }
  }

  hasRootKey(membership: Membership, key: Uint8Array): boolean {
    return this.#known(membership).of(key)?.hasRootKey === true
  }
}

function variantOf(judge: Membership, member: Member): Variant {
  const invited = judge.subjectOf(member).invitedAs
  return {
    name: member.name,
    ...(invited !== undefined && { invitedAs: invited }),
    labels: { ...judge.labelsOf(member) },
  }
}

export function rightsView({ may, names, labels, issued, notAfter }: Delegation): DelegatedRights {
  return {
    may: RIGHTS.filter((right) => may.includes(right)),
    ...(names && { names }),
    ...(labels && { labels }),
    issued: iso(issued),
    expires: iso(notAfter),
  }
}

/** Whether this node may still issue what an invitation promises. Any one name stands for a pattern. */
function mayAdmit(membership: Membership, name: string | undefined, labels: Invitation['labels']): boolean {
  const claims = { labels, ...(name !== undefined && { name: name.replace('*', 'x') }) }
  const isAllowed = membership.ways('issue').some(({ delegation }) => !delegation || !excessIn(claims, delegation))
  return isAllowed && membership.fault() === undefined
}

/** The key's latest delegation, while it gives any right. */
function delegationOf(membership: Membership, key: Uint8Array): { delegation?: DelegatedRights } {
  const [latest] = membership.delegationsOf(key).sort((a, b) => b.issued - a.issued)
  if (latest === undefined || latest.notAfter <= Date.now() || membership.revocations.isRevoked(key)) return {}
  const delegation = rightsView(latest)
  return delegation.may.length === 0 ? {} : { delegation }
}

/** This node's own membership in a network. */
function ownMembership(membership: Membership, names: Pick<GivenNames, 'nameOf'>): OwnMembership {
  const { name, labels, issued, notAfter } = membership.self
  const lapse = lapseOf(membership, names)
  return {
    name,
    labels: { ...labels },
    issued: iso(issued),
    expires: iso(notAfter),
    state: lapse?.fault ?? 'member',
    ...(lapse && { why: lapse.why, next: lapse.next }),
  }
}

const STANDING = ['not-yet-valid', 'expired', 'revoked', 'issuer-revoked'] as const

function isStanding(fault: string | undefined): fault is (typeof STANDING)[number] {
  return STANDING.some((one) => one === fault)
}
