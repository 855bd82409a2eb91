/** Converts closed networks, members and invitations to the types of the local API (api.ts). */
import { hexOf } from '../../protocols/hex.ts'
import type { Member } from '../../protocols/membership/certificate.ts'
import { networkOf } from '../../protocols/membership/network.ts'
import { sameBytes } from '../../protocols/membership/statement.ts'
import { looksLikeId } from '../../protocols/membership/words.ts'
import { intended } from '../config/nearest.ts'
import { AgentError } from '../error.ts'
import type { GivenNames } from '../identity/given-names.ts'
import type { Invitation, Invitations } from '../identity/invitations.ts'
import type { Issuer } from '../identity/issuing.ts'
import type { Membership } from '../identity/membership.ts'
import type { Networks } from '../identity/networks.ts'
import { peerIdOf, publisherOf } from '../identity/peer-id.ts'
import type { Gate } from '../mesh/admission/gate.ts'
import type { Host } from '../mesh/host.ts'
import type { RunningNetworks } from '../networks/networks.ts'
import type { ShareMode } from '../nix/api.ts'
import type { InvitationView, MemberView, NetworkDetail, OwnMembership, Right, SignerView } from './api.ts'
import { lapseOf } from './standing.ts'
import { iso } from './times.ts'

/** Peer ids listed in the error about an ambiguous name. */
const NAMED_MAX = 5
const RIGHTS: readonly Right[] = ['issue', 'revoke', 'policy']

/** `issues` is what the member announces; it is not set for this node itself. */
export type Known = Member & { readonly issues?: boolean }

export type ViewsDeps = {
  networks: Pick<Networks, 'get'>
  running: Pick<RunningNetworks, 'getClosed'>
  invitations: Pick<Invitations, 'list'>
  host: Pick<Host, 'isConnected'>
  gate: Pick<Gate, 'memberOf' | 'membersOf'>
  issuer: Pick<Issuer, 'names' | 'formerNames' | 'subjects' | 'certified'>
  /** What this node shares in a network. */
  shareOf?: (id: string) => ShareMode
}

export class MembershipViews {
  readonly #parts: ViewsDeps

  constructor(deps: ViewsDeps) {
    this.#parts = deps
  }

  /** For one network id, or for all networks. */
  invitations(id: string | undefined): InvitationView[] {
    return this.#parts.invitations.list(id).map((one) => this.invitation(one))
  }

  /**
   * Every key known to have a valid certificate, and always this node. A member can withhold its record, so connections and the
   * certificates issued here count too.
   */
  roll(membership: Membership): Known[] {
    const { running, gate, issuer } = this.#parts
    const announced = running.getClosed(membership.id)?.members.list() ?? []
    const connected = gate.membersOf(membership.network).map(({ member }) => member)
    const keys = [...announced, ...connected, membership.self].map(({ key }) => key).concat(issuer.subjects(membership))
    return [...new Map(keys.map((key) => [hexOf(key), key])).values()].flatMap(
      (key) => this.#known(membership, key) ?? [],
    )
  }

  /** A member by the newest certificate it has used, with the labels of all its known certificates, since it may present any of them. */
  #known(membership: Membership, key: Uint8Array): Known | undefined {
    const { running, gate, issuer } = this.#parts
    const announced = running.getClosed(membership.id)?.members.of(key)
    if (sameBytes(key, membership.self.key)) return announced ?? membership.self
    const used = [announced, gate.memberOf(membership.network, peerIdOf(key))].filter((one) => one !== undefined)
    const certified = issuer.certified(membership, key)
    const all = used.sort((a, b) => b.issued - a.issued).concat(certified ?? [])
    const labels = Object.fromEntries(all.toReversed().flatMap((one) => Object.entries(one.labels)))
    const [newest] = all
    if (newest === undefined) return undefined
    // A member that was renamed here goes by its new name even before it uses the certificate.
    const isRenamed =
      certified !== undefined &&
      certified.name !== newest.name &&
      issuer.formerNames.list(membership.id).some((one) => one.name === newest.name && sameBytes(one.key, key))
    return { ...newest, name: isRenamed ? certified.name : newest.name, labels, issues: announced?.issues ?? false }
  }

  /**
   * Resolves a peer id or name to a member.
   *
   * @throws {AgentError} `not-found`; `usage` when several members have the name, or when it could be either a name or a peer id
   */
  member(membership: Membership, reference: string): Known {
    const meant = publisherOf(reference)
    if (meant === undefined && looksLikeId(reference))
      throw new AgentError('usage', `"${reference.slice(0, 80)}" could be a name or part of a peer id`, {
        next: 'Give the whole peer id, which begins with 12D3KooW: `agent member ls --json` shows them.',
      })
    const found = this.roll(membership).filter(({ key, name }) =>
      meant === undefined ? name === reference : sameBytes(key, meant),
    )
    if (meant === undefined) this.#checkNotRenamed(membership, reference)
    const [only, ...others] = found
    if (only === undefined) {
      const near = intended(
        reference,
        this.roll(membership).map(({ name }) => name),
      )
      throw new AgentError('not-found', `no member "${reference.slice(0, 80)}" of ${membership.name} is known here`, {
        next: near === undefined ? '`agent member ls` lists the known members.' : `Did you mean ${near}?`,
      })
    }
    if (others.length === 0) return only
    const ids = found.slice(0, NAMED_MAX).map(({ key }) => peerIdOf(key))
    throw new AgentError('usage', `${found.length} members are called ${reference}`, {
      next: `Give the peer id: ${ids.join(' or ')}.`,
    })
  }

  /** A delegate can rename itself and pass its name to another key, which a command must not then act on in its place. */
  #checkNotRenamed(membership: Membership, name: string): void {
    const holders = this.#parts.issuer.subjects(membership, name).flatMap((key) => this.#known(membership, key) ?? [])
    const renamed = holders.find((one) => one.name !== name)
    if (renamed === undefined) return
    throw new AgentError('usage', `the member that this node certified as ${name} is now called ${renamed.name}`, {
      next: `Give the peer id: ${peerIdOf(renamed.key)} for that member, or another from \`agent member ls\`.`,
    })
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

  /**
   * Resolves a member, or any peer id, to its key. `name` is null if no certificate for the key is known.
   *
   * @throws {AgentError} as `member`
   */
  keyOf(membership: Membership, reference: string): { key: Uint8Array; name: string | null } {
    const key = publisherOf(reference)
    if (key === undefined) return this.member(membership, reference)
    const name = this.#known(membership, key)?.name
    return { key, name: name ?? null }
  }

  detail(membership: Membership): NetworkDetail {
    const may = RIGHTS.filter((right) => membership.can(right) !== undefined)
    const running = this.#parts.running.getClosed(membership.id)
    return {
      id: membership.id,
      name: membership.name,
      kind: 'closed',
      nodes: running?.nodes.list().filter(({ peerId }) => running.stateOf(peerId) === 'here').length ?? 0,
      member: ownMembership(membership, this.#parts.issuer.names),
      members: running?.members.list().filter(({ peerId }) => running.stateOf(peerId) !== 'left').length ?? 0,
      share: this.#parts.shareOf?.(membership.id) ?? 'published',
      may,
      issues: may.includes('issue'),
      rootKey: membership.rootKey,
      policyVersion: membership.policy?.statement.version ?? null,
      invitations: this.invitations(membership.id),
    }
  }

  invitation({ network, name, issued, expires, ...rest }: Invitation): InvitationView {
    const known = this.#parts.networks.get(network)?.name ?? network
    return {
      ...rest,
      labels: { ...rest.labels },
      network: known,
      name: name ?? null,
      issued: iso(issued),
      expires: iso(expires),
    }
  }

  memberView(membership: Membership, member: Known): MemberView {
    const { key, name, issued, notAfter, issuer } = member
    const peerId = peerIdOf(key)
    const isOwn = sameBytes(key, membership.self.key)
    const state = this.#parts.running.getClosed(membership.id)?.stateOf(peerId) ?? 'away'
    const fault = isOwn ? membership.fault()?.fault : membership.revocations.faultOf(member)
    return {
      peerId,
      name,
      labels: { ...membership.labelsOf(member) },
      own: isOwn,
      state: isStanding(fault) ? fault : state,
      connected: !isOwn && this.#parts.host.isConnected(peerId),
      issues: isOwn ? membership.can('issue') !== undefined : (member.issues ?? false),
      issued: iso(issued),
      expires: iso(notAfter),
      issuer: this.signer(membership, issuer),
    }
  }

  signer(membership: Membership, key: Uint8Array): SignerView {
    if (sameBytes(networkOf(key), membership.network)) return { root: true, peerId: null, name: null }
    const name = this.#known(membership, key)?.name
    return { root: false, peerId: peerIdOf(key), name: name ?? null }
  }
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
