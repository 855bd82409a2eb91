/** Creates and withdraws invitations, and joins with one. */

import { setTimeout as delay } from 'node:timers/promises'
import { multiaddr } from '@multiformats/multiaddr'
import { encodePass } from '../../../../protocols/membership/pass.ts'
import { encodeToken } from '../../../../protocols/membership/token.ts'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Replaced } from '../../../engine/credentials/issuing/inheritance.ts'
import { publisherOf } from '../../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../../engine/credentials/membership.ts'
import { toMemberName, withoutSuffix } from '../../../engine/credentials/names/member-names.ts'
import { isLoopback, parseAddress, peerIdIn } from '../../../engine/mesh/addresses.ts'
import { labelsText } from '../../../engine/networks/admission-control.ts'
import { count } from '../../../tools/cli/measures.ts'
import { type Predecessor, replacementNotice } from '../replacement.ts'
import type { InvitationView, InviteRequest, InviteResult, JoinRequest, JoinResult, MemberDetail } from '../schemas.ts'
import { MembershipViews } from '../views.ts'
import type { MembershipParts } from './parts.ts'

/** How long a join waits for other members to appear, so that its result can list them. */
const MET_MS_MAX = 2_000
/** For dialling an invited machine and hearing from it as a member, and between two looks. */
const DIAL_MS_MAX = 30_000
const DIAL_POLL_MS = 100
/** A token cannot hold more addresses than this beside its commitment. */
const TOKEN_ADDRESSES_MAX = 7

export class InvitationRequests {
  readonly #parts: MembershipParts
  readonly #views: MembershipViews

  constructor(parts: MembershipParts) {
    this.#parts = parts
    this.#views = new MembershipViews(parts)
  }

  invite({ network, name, labels, uses, expiresSeconds }: InviteRequest, replaced?: Replaced): InviteResult {
    const { invitations, audit, host, reach } = this.#parts
    const membership = this.#parts.networks.meant(network)
    const relays = this.#parts.running.getClosed(membership.id)?.guestAddresses() ?? []
    const own = reach.addresses().slice(0, TOKEN_ADDRESSES_MAX - relays.length)
    const old = name === undefined ? undefined : this.#predecessor(membership, name)
    const made = invitations.create({
      membership,
      addresses: own.map((address) => multiaddr(address).decapsulate(`/p2p/${host.peerId}`)),
      relays,
      name,
      incumbent: old?.standing === 'incumbent' ? old.key : undefined,
      replaced,
      labels,
      uses,
      expires: Date.now() + expiresSeconds * 1_000,
    })
    this.#parts.running.getClosed(membership.id)?.recheckName(name)
    const invitation = this.#views.invitation(made.invitation)
    audit.append({
      event: 'invitation.made',
      network: membership.name,
      invitation: invitation.id,
      why: `for ${count(uses, 'machine')}${name === undefined ? '' : ` named ${name}`}`,
      labels: labelsText(labels ?? {}),
    })
    const isLocal = [...own, ...relays].every((address) => isLoopback(multiaddr(address)))
    const { text, carryOver = [] } = old && !replaced ? replacementNotice(membership, old, labels) : {}
    const warning = [
      text,
      name !== undefined && this.#obstacle(membership, name),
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

  /** For a machine that has the token and waits (joining.ts). It presents the token as soon as it is dialled. */
  async dial(id: string, text: string, signal: AbortSignal): Promise<MemberDetail> {
    const { invitations, networks, running, guests } = this.#parts
    const address = parseAddress(text)
    const peerId = peerIdIn(address) ?? ''
    const key = publisherOf(peerId)
    if (key === undefined)
      throw new AgentError('usage', `${text} does not end with a peer id`, {
        next: 'Copy the whole command that `agent join` printed on the other machine.',
      })
    const invitation = invitations.get(id)
    if (invitation.state !== 'open' && !invitations.hasUsed(invitation.id, key))
      throw new AgentError('not-allowed', `invitation ${invitation.id} is ${invitation.state.replace('-', ' ')}`, {
        next: 'Make a new token with `agent invite`, and give it to `agent join` on the other machine.',
      })
    const membership = networks.find(invitation.network)
    const pass = encodePass({ network: membership.network, expires: invitation.expires }, networks.key)
    const limited = withTimeout(DIAL_MS_MAX, signal)
    // The other machine's own hello may collide with this one, so only the outcome counts.
    const failure = await guests.visit(peerId, address, pass, limited).catch(reasonOf)
    const hasJoined = () => {
      const network = running.getClosed(membership.id)
      return network?.memberOf(peerId) !== undefined && network.members.get(peerId) !== undefined
    }
    while (!hasJoined() && !limited.aborted && this.#parts.host.isConnected(peerId)) await delay(DIAL_POLL_MS)
    signal.throwIfAborted()
    if (hasJoined())
      return { network: membership.name, ...this.#views.memberView(membership, this.#views.member(membership, peerId)) }
    throw new AgentError(
      'failed',
      failure ? `cannot connect to ${text}: ${failure}` : 'the other machine has not joined',
      {
        next: 'Check that its firewall lets in that port. Then run `agent join` there again, and this command here.',
      },
    )
  }

  async join({ token, name, networkName, wait }: JoinRequest, signal: AbortSignal): Promise<JoinResult> {
    const { joining, running, networks } = this.#parts
    const membership = await (wait
      ? joining.joined(token, signal)
      : joining.join(token, name ?? this.#parts.name, signal, networkName))
    await running.settled()
    await this.#parts.running.getClosed(membership.id)?.met(MET_MS_MAX)
    const reservedName = membership.name.replace(/-\d+$/, '')
    const detail = { ...this.#views.detail(membership), ...(networks.isReserved(reservedName) && { reservedName }) }
    const isTaken = (wanted: string) => this.#views.roll(membership).some((one) => one.name === wanted)
    // A token does not contain the name that it was made for, but a suffix shows it.
    const base = name === undefined ? withoutSuffix(detail.member.name, membership.self.key) : undefined
    const asked = base !== undefined && isTaken(base) ? base : toMemberName(name ?? this.#parts.name)
    if (asked === undefined || asked === detail.member.name) return detail
    return { ...detail, asked: { name: asked, isTaken: isTaken(asked) } }
  }

  /** Why only the machine that had the name could use the token. */
  #obstacle(membership: Membership, name: string): string | undefined {
    try {
      this.#parts.invitations.inherited(membership, name)
      return undefined
    } catch (error) {
      if (!(error instanceof AgentError)) throw error
      return `A new machine cannot use this token yet: ${error.message}. ${error.next}`
    }
  }

  /** The key that has the name, or else the first that had it. */
  #predecessor(membership: Membership, name: string): Predecessor | undefined {
    const { issuer, invitations } = this.#parts
    const isAlias = (key: Uint8Array) =>
      issuer.names.rankOf(membership.id, { key, name }) === 0 &&
      (issuer.names.assignedTo(membership.id, key) ?? issuer.names.firstNameOf(membership.id, key) ?? name) !== name
    const { names } = membership.revocations
    const bearers = this.#views.roll(membership).filter((one) => one.name === name && !names.isFormer(one))
    const member = bearers.find((one) => issuer.naming.isNamedHere(membership, one)) ?? bearers[0]
    if (member !== undefined) {
      // A delegate can take the name as soon as it sees the revocation, before the replacement is invited.
      const isContested =
        issuer.naming.isDoubtful(membership, member, member.chain) &&
        (invitations.isPromisedAway(membership.id, member) ||
          issuer.names.isShared(membership.id, { key: member.key, name }))
      return {
        ...member,
        labels: membership.labelsOf(member),
        standing: isContested ? 'contested' : 'incumbent',
        isAlias: isAlias(member.key),
      }
    }
    const [key, ...others] = issuer.names.bearersOf(membership.id, name)
    const standing = others.length === 0 ? 'gone' : 'unclear'
    return key && { key, name, labels: issuer.known(membership, key)?.labels, standing, isAlias: isAlias(key) }
  }
}
