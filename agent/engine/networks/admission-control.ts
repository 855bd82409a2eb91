/** Admission control: this node's memberships, its issuer and invitations, the gate that checks every connection against them, and the audit log. */

import { join } from 'node:path'
import type { Admission } from '../../../protocols/hello/hello.ts'
import { hexOf } from '../../../protocols/hex.ts'
import type { LabelChanges, Labels } from '../../../protocols/membership/labels.ts'
import { networkOf } from '../../../protocols/membership/network.ts'
import type { RevocationFields } from '../../../protocols/membership/revocation-fields.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import type { Members } from '../catalog/members.ts'
import { OPEN_NETWORK_ID } from '../content/publication-key.ts'
import { Audit } from '../credentials/audit/audit.ts'
import { Invitations } from '../credentials/issuing/invitations.ts'
import { Issuer, type Roll } from '../credentials/issuing/issuing.ts'
import { type NetworkChange, Networks } from '../credentials/joined-networks.ts'
import type { NodeKey } from '../credentials/keys/node-key.ts'
import { peerIdOf, publisherOf } from '../credentials/keys/peer-id.ts'
import type { Membership } from '../credentials/membership.ts'
import type { Named, Seen } from '../credentials/names/given-names.ts'
import { Gate } from '../mesh/admission/gate.ts'
import type { Database } from '../state/database.ts'
import { KnownMembers } from './known-members.ts'

const NETWORKS_DIRECTORY = 'networks'
/** The display name of the open network. */
export const OPEN_NETWORK_NAME = 'open'

export type AdmissionControlOptions = {
  db: Database
  /** The state directory. */
  directory: string
  key: NodeKey
  /** Whether this node takes part in the open network. */
  open: boolean
  log: Log
}

export class AdmissionControl implements Disposable {
  readonly networks: Networks
  readonly issuer: Issuer
  readonly invitations: Invitations
  readonly audit: Audit
  readonly gate: Gate
  /** Whether this node takes part in the open network. */
  readonly isOpen: boolean
  /** Where each network's files are stored. */
  readonly directory: string
  /** Ids of the revocations that are already in the audit log. */
  readonly #revocations = new Set<string>()
  /** How many arrivals of each network have been looked at. */
  readonly #noted = new WeakMap<Membership['revocations'], number>()
  /** The members of each running network, by its id, for this class and for the issuer. */
  readonly #announced = new Map<string, Members>()
  readonly #rolls = new Map<string, Roll>()

  constructor({ db, directory, key, open, log }: AdmissionControlOptions) {
    this.isOpen = open
    this.directory = join(directory, NETWORKS_DIRECTORY)
    this.audit = new Audit({ directory, log })
    this.networks = new Networks({ db, directory: this.directory, key, log })
    this.issuer = new Issuer({ db, roll: (id) => this.#rolls.get(id) })
    this.invitations = new Invitations({
      db,
      networks: this.networks,
      issuer: this.issuer,
      isRunning: (id) => this.#rolls.has(id),
      onRedeemed: ({ membership, invitation, key: member, name }) =>
        this.audit.append({
          event: 'member.joined',
          network: membership.name,
          peerId: peerIdOf(member),
          name,
          invitation,
        }),
      // The gate reports nothing if the peer may stay as a stranger.
      onRefused: ({ membership, invitation, key: joiner }, fault) =>
        this.audit.append({
          event: 'peer.refused',
          network: membership.name,
          peerId: peerIdOf(joiner),
          invitation,
          why: `it cannot join with its token (${fault})`,
        }),
    })
    this.gate = new Gate({
      party: this.networks.party(() => open),
      desk: this.invitations,
      isHeldBack: (network, peerId) => this.networks.isHeldBack(network, peerId),
      joined: (joined, inviter) => {
        const membership = this.networks.join(joined, inviter)
        this.gate.reconsider()
        this.audit.append({ event: 'network.joined', network: membership.name, name: membership.self.name })
      },
      onAdmitted: (peerId, admission) => {
        // A member can withhold its record.
        for (const member of admission.members) this.#noteNames(hexOf(member.network), [member], log)
        this.#auditAdmitted(peerId, admission)
      },
      onRefused: ({ peerId, address, wasIn, member, hasLost, why }) => {
        const membership = member && this.networks.get(hexOf(member.network))
        const name = member && membership && this.nameOf(membership, member)
        const network = hasLost ? membership?.name : undefined
        this.audit.append({ event: wasIn ? 'peer.cut' : 'peer.refused', network, peerId, name, address, why })
      },
      log,
    })
    for (const { revocations } of this.networks.list()) this.#noteNew(revocations)
    this.networks.onChange(({ id, what }) => {
      const membership = this.networks.get(id)
      if (membership === undefined) return
      this.#auditChange(membership, what)
      const inviter = publisherOf(this.networks.awaited(id) ?? '')
      // It can send nothing now, so the wait would never end.
      if (inviter && membership.revocations.isRevoked(inviter)) this.noteCompared(id, peerIdOf(inviter))
    })
  }

  /** Keeps the issuer informed of a network's members and their names, until disposed. */
  follow(id: string, members: Members, log: Log): Disposable {
    const noteNames = (peerIds: readonly string[]) =>
      this.#noteNames(
        id,
        peerIds.flatMap((peerId) => members.get(peerId) ?? []),
        log,
      )
    noteNames(members.list().map(({ peerId }) => peerId))
    this.#rolls.set(id, {
      holdersOf: (name) => members.byName(name).map(({ key }) => key),
      memberOf: (key) => members.get(peerIdOf(key)),
    })
    this.#announced.set(id, members)
    const stack = new DisposableStack()
    stack.defer(members.onChange(noteNames))
    stack.defer(() => this.#announced.delete(id))
    stack.defer(() => this.#rolls.delete(id))
    return stack
  }

  /** Call when a member has sent its statements. Once the inviter has, the other members count too, unless they are revoked. */
  noteCompared(id: string, peerId: string): void {
    if (this.networks.awaited(id) !== peerId) return
    this.gate.recheck()
    this.networks.stopAwaiting(id)
    this.gate.reconsider()
  }

  /** As `KnownMembers.nameOf`, also in a network that does not run. */
  nameOf(membership: Membership, member: Named): string {
    return new KnownMembers(membership, this.#announced.get(membership.id), this).nameOf(member)
  }

  /** What to call a connected member; undefined for any other peer. */
  connectedAs(membership: Membership, peerId: string): string | undefined {
    const member = this.gate.memberOf(membership.network, peerId)
    return member && this.nameOf(membership, member)
  }

  /** Whether a peer may fetch this node's content in a network, which takes any one of the verbs. Checked on every request. */
  mayFetch(peerId: string, id: string, verbs: readonly string[] = ['content:fetch']): boolean {
    // Content of the open network is public.
    if (id === OPEN_NETWORK_ID) return this.isOpen
    const membership = this.networks.get(id)
    const member = membership && this.gate.memberOf(membership.network, peerId)
    if (membership === undefined || member === undefined) return false
    let why = ''
    for (const verb of verbs) {
      // Private images are a further right, or denying `image:pull` would leave just those open.
      const needed = verb.startsWith('image:private ') ? [verb, verb.replace('private', 'pull')] : [verb]
      const refusal = needed.map((one) => membership.decide(member, membership.self, one)).find((one) => !one.allowed)
      if (refusal === undefined) return true
      why ||= refusal.missing
    }
    const name = this.nameOf(membership, member)
    this.audit.append({ event: 'access.refused', network: membership.name, peerId, name, why })
    return false
  }

  /** Whether a member would get this node's files if it asked. Nothing is audited, since it has not. */
  couldFetch(peerId: string, id: string): boolean {
    const membership = this.networks.get(id)
    const member = membership && this.gate.memberOf(membership.network, peerId)
    return member !== undefined && membership?.decide(member, membership.self, 'content:fetch').allowed === true
  }

  /** Whether a network's content may be requested from a peer. Non-members must not learn of the network, and another spelling of a peer id would get its owner blamed. */
  mayAsk(peerId: string, id: string): boolean {
    if (id === OPEN_NETWORK_ID) return this.isOpen && publisherOf(peerId) !== undefined
    const membership = this.networks.get(id)
    return membership !== undefined && this.gate.memberOf(membership.network, peerId) !== undefined
  }

  /** Whether one of this node's networks has revoked a peer, and it is not connected as a member of another. */
  isRevoked(peerId: string): boolean {
    const key = publisherOf(peerId)
    if (key === undefined || this.gate.isMember(peerId)) return false
    return this.networks.list().some(({ revocations }) => revocations.isRevoked(key))
  }

  /** Records that a peer signed a false piece list. `network` is an id. */
  noteLie({ peerId, network, digest }: { peerId: string; network: string; digest: string }): void {
    const membership = this.networks.get(network)
    const name = membership && (this.connectedAs(membership, peerId) ?? peerId)
    const where = membership?.name ?? OPEN_NETWORK_NAME
    this.audit.append({ event: 'peer.lied', network: where, peerId, name, why: `a false piece list of ${digest}` })
  }

  /** Names of the networks shared with a connected peer. */
  sharedWith(peerId: string): string[] {
    const { open = false, members = [] } = this.gate.admitted(peerId) ?? {}
    const closed = members.flatMap(({ network }) => this.networks.get(hexOf(network))?.name ?? [])
    return open ? [OPEN_NETWORK_NAME, ...closed] : closed
  }

  [Symbol.dispose](): void {
    this.gate[Symbol.dispose]()
    this.audit[Symbol.dispose]()
  }

  #noteNames(id: string, members: readonly Seen[], log: Log): void {
    if (this.networks.get(id) === undefined) return
    try {
      this.issuer.names.note(id, members)
      this.issuer.formerLabels.note(id, members)
    } catch (error) {
      // The disk is full: they are saved when they are next seen.
      log.warn({ reason: reasonOf(error) }, 'member_names.save_failed')
    }
  }

  /** Audits a change, whether it was made here or on another node. */
  #auditChange(membership: Membership, what: NetworkChange['what']): void {
    const network = membership.name
    const signedBy = (key: Uint8Array) => {
      const signer = peerIdOf(key)
      const isRoot = sameBytes(networkOf(key), membership.network)
      return { by: isRoot ? 'root key' : (this.#memberName(membership, key) ?? signer), signer }
    }
    if (what === 'certificate') this.audit.append({ event: 'certificate.renewed', network, name: membership.self.name })
    if (what === 'policy' && membership.policy !== undefined) {
      const { version, issuer } = membership.policy.statement
      this.audit.append({ event: 'policy.changed', network, version, ...signedBy(issuer) })
    }
    if (what !== 'revocations') return
    for (const { key, scope, reason, issuer, labels, ends } of this.#noteNew(membership.revocations)) {
      const peerId = peerIdOf(key)
      const name = this.#memberName(membership, key)
      const signed = signedBy(issuer)
      if (labels !== undefined)
        this.audit.append({
          event: 'member.labelled',
          network,
          peerId,
          name,
          ...signed,
          labels: labelsText(labels, ends),
        })
      else if (scope === 'member' || scope === 'issuer') {
        const event = scope === 'issuer' ? 'issuer.revoked' : 'member.revoked'
        this.audit.append({ event, network, peerId, name, ...signed, why: reason })
      }
    }
  }

  /** Remembers and returns the revocations that count for the first time. A void one may come again under a newer delegation. */
  #noteNew(revocations: Membership['revocations']): RevocationFields[] {
    const arrived = revocations.since(this.#noted.get(revocations) ?? 0)
    this.#noted.set(revocations, revocations.count)
    const fresh = arrived.filter((one) => !this.#revocations.has(hexOf(one.statement.id)) && !revocations.isVoid(one))
    for (const { statement } of fresh) this.#revocations.add(hexOf(statement.id))
    return fresh.map(({ statement }) => statement)
  }

  #memberName(membership: Membership, key: Uint8Array): string | undefined {
    const own = membership.chain.statement
    if (sameBytes(key, own.subject)) return own.name
    const name = this.issuer.nameOf(membership, key)
    return name && this.nameOf(membership, { key, name })
  }

  /** Writes one audit entry for each network that admits the peer, under its name there. */
  #auditAdmitted(peerId: string, { open, members }: Admission): void {
    for (const member of members) {
      const membership = this.networks.get(hexOf(member.network))
      const name = membership && this.nameOf(membership, member)
      this.audit.append({ event: 'peer.admitted', peerId, name, network: membership?.name, rule: 'member' })
    }
    if (open) this.audit.append({ event: 'peer.admitted', peerId, network: OPEN_NETWORK_NAME, rule: 'open network' })
  }
}

/** For the audit log. */
export function labelsText(labels: Labels, ends: LabelChanges = {}): string {
  return Object.entries(ends)
    .map(([key, spared]) => (spared === null ? `no ${key}` : `no ${key} but ${spared}`))
    .concat(Object.entries(labels).map(([key, value]) => `${key}=${value}`))
    .join(', ')
}
