/**
 * A closed network as it runs on this node: a `Network` with a database of its own, members and a policy, and what keeps the membership alive
 * (statements and renewal). Everything runs on the network's scope, which only members can reach.
 */

import { rmSync } from 'node:fs'
import type { Multiaddr } from '@multiformats/multiaddr'
import type { Logger } from 'pino'
import type { Member, Signed } from '../../../protocols/membership/certificate.ts'
import { TOKEN_ADDRESS_BYTES_MAX } from '../../../protocols/membership/token.ts'
import { withTimeout } from '../../base/abort.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { every } from '../../base/loop.ts'
import { Members } from '../catalog/members.ts'
import { Nodes } from '../catalog/nodes.ts'
import { Presence, type PresenceOptions } from '../catalog/presence.ts'
import { Records } from '../catalog/records.ts'
import { Replicator } from '../catalog/replicator.ts'
import type { SharedRoom } from '../catalog/shared-room.ts'
import type { NodeKey } from '../credentials/keys/node-key.ts'
import { peerIdOf, publisherOf } from '../credentials/keys/peer-id.ts'
import type { Membership } from '../credentials/membership.ts'
import { allowHint } from '../credentials/missing-right.ts'
import type { NameUse } from '../credentials/names/naming.ts'
import { dialable, hostIn, isPublicHost } from '../mesh/addresses.ts'
import { HELLO_MS_MAX } from '../mesh/admission/exchange.ts'
import { Topic } from '../mesh/gossip.ts'
import type { Host } from '../mesh/host.ts'
import type { Reach } from '../mesh/nat/reach.ts'
import { NetworkGossip } from '../mesh/network-gossip.ts'
import type { NetworkScope, NetworkStreams } from '../mesh/network-streams.ts'
import { guestAddress } from '../mesh/relay/guests.ts'
import { openDatabase, removeDatabase } from '../state/database.ts'
import { RESTORED_SUFFIX } from '../state/directory.ts'
import { entryIn } from '../state/entries.ts'
import { comparedScope } from '../statements/compared-scope.ts'
import { Delegations } from '../statements/delegations.ts'
import { Renewal } from '../statements/renewal.ts'
import { Statements } from '../statements/statements.ts'
import { UsedNames } from '../statements/used-names.ts'
import { Absences } from './absences.ts'
import type { AdmissionControl } from './admission-control.ts'
import { CatchingUp } from './catching-up.ts'
import { KnownMembers } from './known-members.ts'
import { SET_CLOCK } from './lapse.ts'
import { LeftArtifacts } from './left-artifacts.ts'
import { NameContests } from './name-contests.ts'
import { Network, type NetworkHooks, type NetworkInit, type PublishRefusal } from './network.ts'

/** Time to deliver a certificate to a member that has just connected. */
const HAND_OVER_MS_MAX = 10_000
/** The only topic of the network's gossip, which is separate from that of every other network. */
const TOPIC = 'records'
/** Members to stay connected to, however many other peers there are: gossip needs a few to spread. */
const CONNECTED_MIN = 4
/** Up to this size no connection is closed as surplus (with the default `max_peers`), so losing one means that the member is gone. */
const SMALL_NETWORK_MAX = 16
/** Relays in an invitation token: each takes fifty bytes, and one may be gone by the time the token is used. */
const RELAYS_INVITED_MAX = 2

/** Open tunnels outlive an expired grant by this long at most. */
const EXPIRY_CHECK_MS = 2_000

export type ClosedNetworkDeps = {
  key: NodeKey
  host: Pick<Host, 'links' | 'mayBeCongested'>
  reach: Pick<Reach, 'addresses' | 'onAddresses'>
  streams: NetworkStreams
  admission: AdmissionControl
  presence: PresenceOptions['body']
  recordRoom: SharedRoom
  parts: readonly NetworkHooks[]
  log: Logger
}

type NamedPeer = { peerId: string; name: string }

type ClosedInit = Pick<NetworkInit, 'db' | 'records' | 'nodes' | 'log'> &
  Pick<ClosedNetwork, 'membership' | 'members' | 'known' | 'leftArtifacts' | 'renewal' | 'scope'> & {
    statements: Statements
  }

export class ClosedNetwork extends Network {
  readonly membership: Membership
  readonly members: Members
  /** Also those that have not announced themselves. */
  readonly known: KnownMembers
  readonly leftArtifacts: LeftArtifacts
  readonly renewal: Renewal
  /** The streams, with events for members that connect and disconnect. */
  readonly scope: NetworkScope
  readonly catchingUp: CatchingUp
  readonly absences: Absences
  readonly #statements: Statements
  readonly #deps: ClosedNetworkDeps

  private constructor(
    { membership, members, known, leftArtifacts, renewal, scope, statements, ...init }: ClosedInit,
    deps: ClosedNetworkDeps,
  ) {
    const { id, name } = membership
    super({ ...init, id, name, self: deps.key.peerId, names: members, streams: scope, providers: undefined })
    this.membership = membership
    this.members = members
    this.known = known
    this.leftArtifacts = leftArtifacts
    this.renewal = renewal
    this.scope = scope
    this.#statements = statements
    this.#deps = deps
    const isAlone = membership.rootKey !== 'absent' && members.list().every(({ peerId }) => peerId === this.self)
    this.catchingUp = new CatchingUp({
      hasSynced: () => isAlone || this.hasSynced,
      isConnected: () => this.connected().length > 0,
    })
    this.absences = new Absences(this, () => this.hasSynced)
  }

  /** Runs the network until `stack` is disposed. */
  static async start(
    membership: Membership,
    deps: ClosedNetworkDeps,
    stack: AsyncDisposableStack,
  ): Promise<ClosedNetwork> {
    const { key, streams, admission, parts } = deps
    const { gate, directory } = admission
    const { id, network } = membership
    const log = deps.log.child({ network: membership.name })
    const wasUsed = () => parts.some((part) => new Set(part.storedFor?.()).has(id))
    const db = openDatabase(databaseOf(directory, id), { wasUsed })
    stack.defer(() => db.close())
    const scope = stack.use(streams.of(network))
    stack.use(admission.issuer.removals.follow(membership, log, () => admission.networks.isFromBackup(id)))
    stack.use(admission.issuer.renames.follow(membership, log))
    const [recheck, cut] = [gate.recheck.bind(gate), (peerId: string) => cutStalled(deps, peerId)]
    const statements = stack.use(await Statements.start({ membership, scope, recheck, cut, log }))
    stack.defer(statements.onCompared((peerId) => admission.noteCompared(id, peerId)))
    const leftArtifacts = new LeftArtifacts(db)
    const records: Records = stack.use(
      new Records(db, {
        network,
        signer: key,
        admits: (record) => members.admits(record),
        onLost: leftArtifacts.keep,
        room: deps.recordRoom,
        log,
      }),
    )
    records.addIndex(leftArtifacts.apply)
    const isDecoy = (member: Member) => known.isDecoy(member)
    const presented = (peerId: string) => gate.memberOf(network, peerId)
    const members: Members = stack.use(Members.start({ records, membership, isDecoy, presented, log }))
    stack.defer(gate.onProven((peerId) => members.noteHello(peerId)))
    const known: KnownMembers = new KnownMembers(membership, members, admission)
    const contests = new NameContests(known)
    stack.use(membership.heed(contests))
    stack.defer(gate.onProven((peerId) => contests.note(presented(peerId))))
    stack.defer(
      members.onChange((peerIds) => {
        for (const peerId of peerIds) contests.note(members.get(peerId))
      }),
    )
    stack.use(Delegations.start({ membership, records, log }))
    const nodes = stack.use(new Nodes(records))
    stack.use(admission.follow(id, members, log))
    const { issuer } = admission
    if (admission.networks.isFromBackup(id)) issuer.history.disown(id)
    const usedNames = stack.use(new UsedNames({ membership, members, records, issuer, log }))
    stack.use(
      issuer.naming.reserve(id, (name, asker, isSelfChosen) => isSelfChosen && usedNames.has({ name, key: asker })),
    )
    stack.use(every(EXPIRY_CHECK_MS, () => membership.checkExpiry()))
    const renewal = await startRenewal(membership, { scope, members, statements }, deps, stack, log)
    const init = { membership, members, known, leftArtifacts, renewal, scope, statements, db, records, nodes, log }
    const closed = new ClosedNetwork(init, deps)
    await closed.run(parts, stack, async () => {
      const peers = comparedScope(scope, statements)
      const { pubsub } = stack.use(await NetworkGossip.start(key, peers))
      return await Replicator.start({ records, gossip: stack.use(Topic.join(pubsub, TOPIC, log)), peers, members, log })
    })
    closed.#announce(stack)
    stack.defer(
      scope.onPeerGone((peerId) => {
        members.noteHello(peerId)
        const node = nodes.get(peerId)
        if (node !== undefined && nodes.count <= SMALL_NETWORK_MAX) closed.absences.noteGone(node)
      }),
    )
    return closed
  }

  /** Whether the policy lets the publisher of a record use this verb on this node. */
  allows(publisher: Uint8Array, verb: string): boolean {
    const member = this.members.of(publisher)
    return member !== undefined && this.membership.allows(member, verb)
  }

  /** Why this node may not use the verb on that member, going by the local policy. For callers that choose a member themselves. */
  missingAt(peerId: string, verb: string): string | undefined {
    if (peerId === this.self) return undefined
    const member = this.members.get(peerId)
    if (member === undefined) return `${peerId} is not a member`
    const decision = this.membership.decide(this.membership.self, member, verb)
    return decision.allowed ? undefined : decision.missing
  }

  /** Until disposed, a machine that joins through this node or is renamed here cannot take a name for which `isInUse` holds. */
  reserveNames(isInUse: NameUse): Disposable {
    return this.#deps.admission.issuer.naming.reserve(this.id, isInUse)
  }

  /** Whether a member is online, without waiting for its lease to run out. One that is still connected cannot claim to have left. */
  stateOf(peerId: string): 'here' | 'away' | 'left' {
    const isConnected = this.memberOf(peerId) !== undefined
    if (!isConnected && this.members.get(peerId)?.hasLeft) return 'left'
    const node = this.nodes.get(peerId)
    return node !== undefined && (isConnected || !this.absences.isOutdated(node)) ? 'here' : 'away'
  }

  /** The member behind a connected peer, by the certificate that it presented. */
  memberOf(peerId: string): Member | undefined {
    const member = this.#deps.admission.gate.memberOf(this.membership.network, peerId)
    // Listeners hear of a revocation before the gate cuts the connection, and may cache what they see.
    return member && this.membership.revocations.faultOf(member) === undefined ? member : undefined
  }

  /** Undefined when this node itself, or any known member, would accept the verb from this node. */
  override refusal(verb: string): PublishRefusal | undefined {
    const { membership, members } = this
    const fault = membership.fault()
    if (fault !== undefined)
      return {
        why: fault.why,
        next: fault.fault === 'not-yet-valid' ? SET_CLOCK : '`agent status` explains how to rejoin.',
      }
    const decide = (member: Member) => membership.decide(membership.self, member, verb)
    const own = decide(membership.self)
    if (own.allowed || members.list().some((member) => decide(member).allowed)) return undefined
    return { why: own.missing, next: allowHint(membership.self.name, verb, this.name) }
  }

  /** What to call a peer, even one that withholds its record. */
  nameOf(peerId: string): string {
    const member = this.members.get(peerId) ?? this.memberOf(peerId)
    return member === undefined ? peerId : this.known.nameOf(member)
  }

  /** Policies that connected members have, and that are dated too far ahead of this node's clock. */
  earlyPolicies(): Signed[] {
    return this.#statements.earlyPolicies.list()
  }

  /** Connected members with which statements cannot be exchanged. */
  outOfSync(): NamedPeer[] {
    return this.#statements.outOfSync
      .list()
      .flatMap((peerId) => (this.memberOf(peerId) ? { peerId, name: this.nameOf(peerId) } : []))
  }

  /** Call when an invitation is made or cancelled. Listings and grants both remember whether its name is contested. */
  recheckName(name: string | undefined): void {
    if (name === undefined) return
    this.members.sweep()
    this.membership.recheckName(name)
  }

  /** Sends new revocations to the connected members. Resolves to those that have not acknowledged them within the time. */
  async unconfirmed(msMax: number): Promise<NamedPeer[]> {
    const silent = await this.#statements.unconfirmed(msMax)
    const admitted = this.#deps.admission.gate.membersOf(this.membership.network).map(({ peerId }) => peerId)
    const unidentified = new Set(admitted).difference(new Set(this.scope.connected()))
    // Also those that have disconnected meanwhile, which the revoked key may have brought about.
    return [...unidentified.union(new Set(silent))]
      .filter((peerId) => this.memberOf(peerId) ?? this.members.get(peerId))
      .map((peerId) => ({ peerId, name: this.nameOf(peerId) }))
  }

  /** Checks that a connected peer could deliver a revocation. One that does not count as a member gets a new hello. Never rejects. */
  async probe(peerId: string): Promise<void> {
    if (this.memberOf(peerId) !== undefined) return this.#statements.probe(peerId)
    const { gate } = this.#deps.admission
    await gate.refresh(peerId, withTimeout(HELLO_MS_MAX)).catch(() => cutStalled(this.#deps, peerId))
  }

  /** Resolves when a member other than this node is known, or on timeout. */
  async met(msMax: number): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>()
    const look = () => this.members.list().length > 1 && resolve()
    const unlisten = this.members.onChange(look)
    const timer = setTimeout(resolve, msMax)
    look()
    await promise
    clearTimeout(timer)
    unlisten()
  }

  /** Addresses of some of this node's announced relays, which let a guest with its pass connect to it. */
  guestAddresses(): Multiaddr[] {
    const named = relaysOf(this.#deps.host, this.scope).map(peerIdOf).slice(0, RELAYS_INVITED_MAX)
    return named.flatMap((peerId) => {
      const said = this.nodes.get(peerId)?.addresses ?? []
      const here = this.#deps.host.links().find((link) => link.peerId === peerId && link.direction === 'outbound')
      return dialable([...said, ...(here ? [here.address] : [])], peerId)
        .map((address) => guestAddress(address, peerId))
        .filter(({ bytes }) => bytes.byteLength <= TOKEN_ADDRESS_BYTES_MAX)
        .sort((a, b) => Number(isPublicHost(hostIn(b) ?? '')) - Number(isPublicHost(hostIn(a) ?? '')))
        .slice(0, 1)
    })
  }

  /** Whether a peer is a member whose connection this node wants, since it has few of them. */
  wants(peerId: string): boolean {
    if (this.members.get(peerId) === undefined) return false
    const connected = this.connected()
    return connected.length < CONNECTED_MIN || (connected.length === CONNECTED_MIN && connected.includes(peerId))
  }

  /** Publishes this node's presence, and again whenever its addresses or relays change. */
  #announce(stack: AsyncDisposableStack): void {
    const { records, nodes, scope, log } = this
    const { host, reach, presence: body } = this.#deps
    const relays = () => relaysOf(host, scope)
    const addresses = () => reach.addresses()
    const presence = stack.use(Presence.start({ records, body, addresses, relays, nodeCount: () => nodes.count, log }))
    stack.defer(reach.onAddresses(() => presence.addressesChanged()))
    stack.defer(scope.onPeer(() => presence.relaysChanged()))
    stack.defer(scope.onPeerGone(() => presence.relaysChanged()))
  }
}

/** The option that makes an index hide publishers without `content:publish`. The open network has no policy, so it hides nobody. */
export function publishersOf(network: Network): { mayPublish?: (publisher: Uint8Array) => boolean } {
  return network instanceof ClosedNetwork
    ? { mayPublish: (publisher) => network.allows(publisher, 'content:publish') }
    : {}
}

/** Deletes the files of a network that is not running. */
export function removeNetwork(directory: string, id: string): void {
  const path = databaseOf(directory, id)
  rmSync(`${path}${RESTORED_SUFFIX}`, { force: true })
  removeDatabase(path)
}

/** Returns false, and cuts nothing, while the connection may only be slow and busy. */
function cutStalled({ host, admission }: ClosedNetworkDeps, peerId: string): boolean {
  if (host.mayBeCongested(peerId)) return false
  admission.gate.cut(peerId, 'the connection has stalled: revocations cannot be exchanged')
  return true
}

/** Starts certificate renewal, which also delivers the certificates that were issued while a member was offline. */
async function startRenewal(
  membership: Membership,
  { scope, members, statements }: Pick<ClosedInit, 'scope' | 'members' | 'statements'>,
  { admission: { gate, issuer } }: ClosedNetworkDeps,
  stack: AsyncDisposableStack,
  log: Log,
): Promise<Renewal> {
  const { network } = membership
  const renew = (subject: Uint8Array) => {
    const chain = issuer.renew(membership, subject, gate.memberOf(network, peerIdOf(subject))?.chain)
    return 'fault' in chain ? chain.fault : chain
  }
  const issuers = () => members.list().flatMap(({ peerId, issues }) => (issues ? [peerId] : []))
  const refresh = (peerId: string, signal: AbortSignal) => gate.refresh(peerId, signal)
  const renewal = stack.use(await Renewal.start({ membership, scope, renew, issuers, refresh, log }))
  const handOwed = async (peerId: string, member: Member | undefined) => {
    try {
      const chain = member && issuer.owed(membership, member.chain)
      if (chain === undefined) return
      // A new name must not overtake the policy that moves the old one's grants.
      if (chain.statement.name !== member?.chain.statement.name) await statements.unconfirmed(HAND_OVER_MS_MAX)
      await renewal.push(peerId, chain, AbortSignal.timeout(HAND_OVER_MS_MAX))
    } catch (error) {
      // An undelivered certificate stays pending.
      log.debug({ peerId, reason: reasonOf(error) }, 'certificate.delivery_failed')
    }
  }
  stack.defer(scope.onPeer((peerId) => void handOwed(peerId, gate.memberOf(network, peerId))))
  // When a delegate ends, a member can return to its old name without connecting anew.
  stack.defer(
    members.onChange((peerIds) => {
      for (const peerId of peerIds) {
        const used = [gate.memberOf(network, peerId), members.get(peerId)]
        const member = used.find((one) => one && membership.revocations.faultOf(one) === undefined)
        if (member && issuer.naming.isReverted(membership, member.chain)) void handOwed(peerId, member)
      }
    }),
  )
  return renewal
}

/** Members that can relay to this node. Those that it dialled come first, since others can dial them too. */
function relaysOf(host: Pick<Host, 'links'>, scope: Pick<NetworkScope, 'connected'>): Uint8Array[] {
  const members = new Set(scope.connected())
  const direct = host.links().filter(({ peerId, path }) => path === 'direct' && members.has(peerId))
  const sorted = direct.toSorted((a, b) => a.direction.localeCompare(b.direction) * -1 || a.connectedMs - b.connectedMs)
  return sorted.flatMap(({ peerId }) => publisherOf(peerId) ?? [])
}

function databaseOf(directory: string, id: string): string {
  return entryIn(directory, `${id}.db`)
}
