/**
 * The networks that run on this node, in one list. It is empty until open(), so features can hold it from the start. A closed network starts
 * when it is created or joined, and is stopped and forgotten when it is left. One that cannot run (its database is corrupt) is reported, and
 * does not keep the others from running.
 */

import { readdirSync } from 'node:fs'
import { arch, availableParallelism, platform, totalmem } from 'node:os'
import { setTimeout as delay } from 'node:timers/promises'
import { fromHex } from '../../../protocols/hex.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { VERSION } from '../../base/version.ts'
import type { PresenceOptions } from '../catalog/presence.ts'
import { SharedRoom } from '../catalog/shared-room.ts'
import { OPEN_NETWORK_ID } from '../content/publication-key.ts'
import type { Networks } from '../credentials/joined-networks.ts'
import { peerIdOf } from '../credentials/keys/peer-id.ts'
import type { Membership } from '../credentials/membership.ts'
import type { Host } from '../mesh/host.ts'
import type { Database } from '../state/database.ts'
import { dropCopies, dropHistory } from '../state/database.ts'
import { OPEN_NETWORK_NAME } from './admission-control.ts'
import { waitWhile } from './catching-up.ts'
import type { ClosedNetworkDeps } from './closed-network.ts'
import { ClosedNetwork, removeNetwork } from './closed-network.ts'
import { lapseOf } from './lapse.ts'
import { Network } from './network.ts'

const DATABASE = /^([0-9a-f]{64})\.db$/
/** Time for the connected members to receive this node's withdrawals before it leaves. */
const FAREWELL_MS = 500

export type NetworksOptions = Omit<ClosedNetworkDeps, 'presence' | 'recordRoom'> & {
  db: Database
  host: Host
  /** This node's name. */
  name: string
  /** Whether the owner configured that name. The default is the host name, which strangers are not told. */
  isNamePublic: boolean
}

/** What to type to mean something in the network with this name. */
export type Spelled = (network: string) => string

export class RunningNetworks {
  readonly #options: NetworksOptions
  readonly #memberships: Networks
  readonly #running = new Map<string, { network: Network; stack: AsyncDisposableStack }>()
  readonly #recordRoom = new SharedRoom()
  /** Why a network does not run, by its id. */
  readonly #failed = new Map<string, string>()
  /** Starts and stops run one at a time. */
  #work: Promise<void> = Promise.resolve()

  constructor(options: NetworksOptions) {
    this.#options = options
    this.#memberships = options.admission.networks
  }

  /** Starts the networks that this node is in, each with all parts, and follows joins and leaves until `stack` is disposed. */
  async open(stack: AsyncDisposableStack): Promise<void> {
    const { admission, parts } = this.#options
    stack.defer(() => this.#close())
    const isMember = (key: Uint8Array) => this.closed().some(({ members }) => members.isMember(key))
    if (admission.isOpen)
      await this.#add((own) => Network.startOpen(this.#options, publicPresence(this.#options), isMember, own))
    stack.defer(
      this.#memberships.onChange(({ id, what }) => {
        if (what === 'joined') this.#enqueue(() => this.#run(id))
        if (what === 'left') this.#enqueue(() => this.#forget(id))
      }),
    )
    // A kill in the middle of leaving a network leaves some of it behind.
    const databases = readdirSync(admission.directory).flatMap((name) => DATABASE.exec(name)?.[1] ?? [])
    for (const id of new Set([...databases, ...parts.flatMap((part) => [...(part.storedFor?.() ?? [])])])) {
      if (id === OPEN_NETWORK_ID || this.#memberships.mayBeLost(id)) continue
      if (this.#memberships.get(id) === undefined) this.#enqueue(() => this.#forget(id))
    }
    for (const { id } of this.#memberships.list()) this.#enqueue(() => this.#run(id))
    await this.settled()
  }

  /** Resolves when every network joined so far has started, and every network left so far has stopped. */
  settled(): Promise<void> {
    return this.#work
  }

  /** The open network comes last: members come before strangers. */
  list(): Network[] {
    const all = [...this.#running.values()].map(({ network }) => network)
    return all.sort((a, b) => Number(a.id === OPEN_NETWORK_ID) - Number(b.id === OPEN_NETWORK_ID))
  }

  closed(): ClosedNetwork[] {
    return this.list().filter((network) => network instanceof ClosedNetwork)
  }

  /** Resolves when no closed network is catching up after a start or a join. */
  caughtUp(signal: AbortSignal): Promise<void> {
    return waitWhile(() => this.closed().some(({ catchingUp }) => catchingUp.isUnderWay), signal)
  }

  get(id: string): Network | undefined {
    return this.#running.get(id)?.network
  }

  getClosed(id: string): ClosedNetwork | undefined {
    const network = this.get(id)
    return network instanceof ClosedNetwork ? network : undefined
  }

  /** Every network that this node is in, running or not. Defaults go by this, so that a failed network never redirects anything. */
  joined(): { id: string; name: string }[] {
    const open = this.#options.admission.isOpen ? [{ id: OPEN_NETWORK_ID, name: OPEN_NETWORK_NAME }] : []
    return [...this.#memberships.list(), ...open]
  }

  /** Where a name without a network is looked up, and nowhere else: the closed network that this node has been in longest, running or not. */
  byDefault(): { id: string; name: string } | undefined {
    return this.#memberships.first()
  }

  /** See `Networks.wasFirst`. */
  wasFirst(id: string): boolean {
    return this.#memberships.wasFirst(id)
  }

  /** See `Networks.isJoining`. */
  isJoining(): boolean {
    return this.#memberships.isJoining
  }

  /** See `Networks.isAlone`. */
  isAlone(): boolean {
    return this.#memberships.isAlone
  }

  /**
   * The error for a name without a network that the default network lacks: which others have it, or else why the default one is out of reach.
   * Undefined if there is nothing of the kind to say. `what` is like `service web`.
   */
  missingByDefault(what: string, has: (network: ClosedNetwork) => boolean, spelled?: Spelled): AgentError | undefined {
    const meant = this.byDefault()
    if (meant === undefined) return undefined
    const absence = this.absenceFrom(meant)
    const elsewhere = this.closed().flatMap((one) => (one.id !== meant.id && has(one) ? one.name : []))
    if (elsewhere.length === 0) return absence
    const others = `${elsewhere.join(' and ')} ${elsewhere.length === 1 ? 'has' : 'have'}`
    const message = absence
      ? `${absence.message}; ${others} another ${what}`
      : `${meant.name} has no ${what}, but ${others} one`
    return notHere(message, elsewhere, spelled)
  }

  /**
   * Call when a name without a network has matched something of this node's own, in the network with this id. `what` is like `offers web`.
   *
   * @throws {AgentError} `not-found` if that is a closed network other than the default one
   */
  expectDefault(id: string, what: string): void {
    const meant = this.byDefault()
    if (meant === undefined || id === meant.id || id === OPEN_NETWORK_ID) return
    const name = this.localName(id)
    throw notHere(`this machine ${what} in ${name}, not in ${meant.name}`, [name])
  }

  /** Why nothing can be found in a network, if the cause is on this machine: it does not run, or this node is no longer a member. */
  absenceFrom({ id, name }: { id: string; name: string }): AgentError | undefined {
    if (this.get(id) === undefined)
      return new AgentError('not-found', `the network "${name}" is not running`, { next: '`agent status` shows why.' })
    return lapseOf({ name, membership: this.#memberships.get(id) })
  }

  /** The closed network that something is put into when none is named: undefined unless this node is in exactly one. */
  onlyClosed(): { id: string; name: string } | undefined {
    const [only, ...others] = this.#memberships.list()
    return others.length === 0 ? only : undefined
  }

  /** Where upstream content is shared if the settings name no network. Members then choose what it is, so a network cannot inherit that. */
  forUpstreams(): { id: string; name: string } | undefined {
    const only = this.onlyClosed()
    return only && this.wasFirst(only.id) ? only : undefined
  }

  /**
   * Call before creating, changing or deleting something in a network that was not named. In several networks, a forgotten flag would hit the
   * wrong one. `among` limits which count, by id; `spelled` says how to name one, if not with --network.
   *
   * @throws {AgentError} `usage` if this node is in several closed networks, running or not
   */
  expectOneClosed({ among, spelled }: { among?: (id: string) => boolean; spelled?: Spelled | undefined } = {}): void {
    const names = this.#memberships.list().flatMap(({ id, name }) => (among?.(id) === false ? [] : [name]))
    if (names.length <= 1) return
    throw new AgentError('usage', `this machine is in ${names.length} networks`, { next: choiceOf(names, spelled) })
  }

  /**
   * The peer id of the machine that a name without a network means. A name's last bearer counts even if it has gone or its network does not
   * run, so that a member of another network cannot stand in for it. That one may be revoked or an impostor: use it only to rule others out.
   * An open invitation for the name makes it ambiguous too.
   *
   * @throws {AgentError} `usage` if it could mean more than one
   */
  machineCalled(name: string, spelled?: Spelled): string | undefined {
    const bearers = this.#memberships.list().flatMap(({ id, name: network }) => {
      const known = this.getClosed(id)?.known
      const current = known?.meantBy(name)?.key
      const key = current ?? this.#lastBearer(id, name)
      return key === undefined
        ? []
        : [{ network, peerId: peerIdOf(key), isOut: known !== undefined && current === undefined }]
    })
    const peerId = bearers[0]?.peerId
    const networks = bearers.map(({ network }) => network)
    const promising =
      peerId && this.#memberships.list().find((one) => !networks.includes(one.name) && this.#isPromised(one.id, name))
    if (promising)
      throw new AgentError('usage', `${name} is also the name of a machine that was invited to ${promising.name}`, {
        next: choiceOf(networks, spelled),
      })
    if (bearers.every((one) => one.peerId === peerId)) {
      // A revoked machine must not get its name back by joining another network.
      const [out, remaining] = [
        bearers.find(({ isOut }) => isOut),
        bearers.flatMap((one) => (one.isOut ? [] : one.network)),
      ]
      if (out === undefined || remaining.length === 0) return peerId
      throw new AgentError('usage', `${out.network} no longer has a member called ${name}`, {
        next: choiceOf(remaining, spelled),
      })
    }
    throw new AgentError('usage', `several machines are called ${name}`, { next: choiceOf(networks, spelled) })
  }

  /**
   * The peer id of the member that a name typed for the open network means, in any case and with any domain. Undefined if no member has had the name.
   *
   * @throws {AgentError} `usage` if it could mean more than one; `not-found` if no member has it now, or none of the network in its domain
   */
  memberCalled(name: string): string | undefined {
    const bare = bareName(name)
    const peerId = this.machineCalled(bare, (network) => `the peer id of ${bare} in ${network}`)
    const named = this.#memberships.list().find((one) => one.name === name.toLowerCase().split('.')[1])
    if (named !== undefined && this.getClosed(named.id)?.known.meantBy(bare) === undefined)
      throw new AgentError('not-found', `no member of ${named.name} is called ${bare}`, {
        next: `\`agent member ls --network ${named.name}\` lists the members. For any other machine, give its peer id.`,
      })
    if (peerId === undefined && this.#memberships.list().some(({ id }) => this.#isPromised(id, bare)))
      throw new AgentError('not-found', `${bare} was invited, but has not joined yet`, {
        next: 'For any other machine, give its peer id.',
      })
    if (peerId === undefined || this.closed().some(({ known }) => known.meantBy(bare) !== undefined)) return peerId
    throw new AgentError('not-found', `no member is called ${bare} now, but one was`, {
      next: '`agent member ls` lists the members. For any other machine, give its peer id.',
    })
  }

  /** Networks that this node is in and that do not run, and why. */
  failed(): { membership: Membership; reason: string }[] {
    return [...this.#failed].flatMap(([id, reason]) => {
      const membership = this.#memberships.get(id)
      return membership === undefined ? [] : [{ membership, reason }]
    })
  }

  /** The id of the network with this local name or id prefix. @throws {AgentError} `not-found` */
  idOf(reference: string): string
  idOf(reference: string | undefined): string | undefined
  idOf(reference: string | undefined): string | undefined {
    if (reference === undefined) return undefined
    const isOpen = reference === OPEN_NETWORK_NAME || reference === OPEN_NETWORK_ID
    return isOpen && this.#options.admission.isOpen ? OPEN_NETWORK_ID : this.#memberships.find(reference).id
  }

  /** The network with this local name or id prefix. @throws {AgentError} `not-found`; `failed` when it does not run */
  find(reference: string): Network {
    const network = this.get(this.idOf(reference))
    if (network !== undefined) return network
    throw new AgentError('failed', `the network "${reference}" is not running`, { next: '`agent status` shows why.' })
  }

  /** A network's local name, or its id if it has none. */
  localName(id: string): string {
    return id === OPEN_NETWORK_ID ? OPEN_NETWORK_NAME : (this.#memberships.get(id)?.name ?? id)
  }

  /** A peer's name. In a closed network only its name there counts; elsewhere a certified name wins over a self-chosen one, which must not be a member's. */
  nameOf(peerId: string, id = OPEN_NETWORK_ID): string | null {
    if (id !== OPEN_NETWORK_ID) return this.getClosed(id)?.names.nameOf(peerId) ?? null
    const certified = this.#certifiedName(peerId)
    if (certified !== undefined) return certified
    const chosen = this.get(OPEN_NETWORK_ID)?.names.nameOf(peerId) ?? null
    // Other characters can look like a member's name.
    if (chosen === null || !/^[^\W_][\w.-]*$/.test(chosen) || bareName(chosen) === 'open') return null
    const isTaken = (one: { id: string; name: string }) =>
      chosen.toLowerCase().split('.').includes(one.name) ||
      this.#lastBearer(one.id, bareName(chosen)) !== undefined ||
      this.#isPromised(one.id, bareName(chosen))
    return this.#memberships.list().some(isTaken) ? null : chosen
  }

  /** Replaces the peer ids of members in a message by their names. Strangers keep their ids, since they can claim any name. With `id`, only that network's names are told. */
  withNames(message: string, id = OPEN_NETWORK_ID): string {
    const nameOf = (peerId: string) => (id === OPEN_NETWORK_ID ? this.#certifiedName(peerId) : this.nameOf(peerId, id))
    return message.replace(/(?<!\/)\b12D3KooW\w{44}\b/g, (peerId) => nameOf(peerId) ?? peerId)
  }

  /** The peers' clocks minus ours; undefined until one is known. */
  clockOffsetMs(): number | undefined {
    return this.list().flatMap((network) => network.clockOffsetMs() ?? [])[0]
  }

  /** A member's name outside its network: `nas`, or `nas.club` if another machine has that name in another network. */
  #certifiedName(peerId: string): string | undefined {
    for (const { id, name: network, names } of this.closed()) {
      const name = names.nameOf(peerId) ?? undefined
      if (name === undefined) continue
      const isOthers = (other: { id: string }) => {
        const key = other.id === id ? undefined : this.#lastBearer(other.id, name)
        return key !== undefined && peerIdOf(key) !== peerId
      }
      return this.#memberships.list().some(isOthers) ? `${name}.${network}` : name
    }
    return undefined
  }

  #isPromised(id: string, name: string): boolean {
    return this.#options.admission.invitations.isPromised(id, name)
  }

  #lastBearer(id: string, name: string): Uint8Array | undefined {
    const key = this.#options.admission.issuer.names.holderOf(id, name)
    // This node may have joined after a rename.
    return key === undefined ? this.#memberships.get(id)?.revocations.names.formerBearerOf(name) : fromHex(key)
  }

  #enqueue(work: () => Promise<void>): void {
    this.#work = this.#work.then(work)
  }

  async #add(start: (stack: AsyncDisposableStack) => Promise<Network>): Promise<void> {
    await using stack = new AsyncDisposableStack()
    const network = await start(stack)
    this.#running.set(network.id, { network, stack: stack.move() })
  }

  /** Never rejects. */
  async #run(id: string): Promise<void> {
    const membership = this.#memberships.get(id)
    if (membership === undefined || this.#running.has(id)) return
    const deps = { ...this.#options, presence: memberPresence(this.#options.name), recordRoom: this.#recordRoom }
    try {
      await this.#add((stack) => ClosedNetwork.start(membership, deps, stack))
      this.#failed.delete(id)
    } catch (error) {
      this.#failed.set(id, reasonOf(error))
      deps.log.error({ network: membership.name, reason: reasonOf(error) }, 'network.start_failed')
    }
  }

  /** Never rejects: whatever is left over is deleted at the next start. */
  async #forget(id: string): Promise<void> {
    const { db, admission, parts, log } = this.#options
    const running = this.#running.get(id)
    this.#running.delete(id)
    this.#failed.delete(id)
    try {
      if (running !== undefined) {
        await using _stopping = running.stack
        const withdrawn = parts.reduce((sum, part) => sum + (part.withdraw?.(running.network) ?? 0), 0)
        if (withdrawn > 0 && running.network.connected().length > 0) await delay(FAREWELL_MS)
      }
      for (const part of parts) await part.forget?.(id)
      dropHistory(db)
      dropCopies(db)
      removeNetwork(admission.directory, id)
    } catch (error) {
      log.error({ network: id, reason: reasonOf(error) }, 'network.forget_failed')
    }
    admission.gate.recheck()
  }

  async #close(): Promise<void> {
    await this.#work
    for (const [id, { stack }] of [...this.#running].reverse()) {
      await stack.disposeAsync()
      this.#running.delete(id)
    }
  }
}

function notHere(message: string, elsewhere: string[], spelled: Spelled = (one) => `--network ${one}`): AgentError {
  const next = `If you mean that one, use ${elsewhere.map(spelled).join(' or ')}.`
  return new AgentError('not-found', message, { next, elsewhere })
}

export function choiceOf(networks: readonly string[], spelled: Spelled | undefined): string {
  return spelled === undefined
    ? `Choose one with --network: ${networks.join(' or ')}.`
    : `Choose one: ${networks.map(spelled).join(' or ')}.`
}

/** What strangers learn about this node: nothing about its hardware. */
export function publicPresence({
  name,
  isNamePublic,
}: Pick<NetworksOptions, 'name' | 'isNamePublic'>): PresenceOptions['body'] {
  return { version: VERSION, ...(isNamePublic && { name }) }
}

function memberPresence(name: string): PresenceOptions['body'] {
  const system = `${arch() === 'x64' ? 'x86_64' : arch() === 'arm64' ? 'aarch64' : arch()}-${platform()}`
  return { name, version: VERSION, capabilities: { system, cpus: availableParallelism(), memoryBytes: totalmem() } }
}

/** `NAS.home` reads like the member `nas`. */
function bareName(name: string): string {
  return name.toLowerCase().replace(/\..*/s, '')
}
