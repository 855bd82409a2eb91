/** The volumes of one closed network: what this node's user, its apps and other members can do with them. Methods throw AgentErrors. */
import { randomBytes } from 'node:crypto'
import type { How, Outcome, Pull, VolumeRequest } from '../../../protocols/volume/exchange.ts'
import {
  DROPPED_MAX,
  type Entry,
  emptyEntry,
  LABELS_MAX,
  nameOf,
  type Settings,
} from '../../../protocols/volume/volume.ts'
import { untilAborted, withTimeout } from '../../base/abort.ts'
import { adviceIn } from '../../base/advice.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { Turns } from '../../base/turns.ts'
import { readInTurns } from '../../engine/catalog/paced-work.ts'
import type { NodeKey } from '../../engine/credentials/keys/node-key.ts'
import { allowHint } from '../../engine/credentials/missing-right.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { Warning } from '../../tools/api/schemas.ts'
import { count, showSize } from '../../tools/cli/measures.ts'
import { attach, attachedElsewhere } from './attaching.ts'
import { type Volume, VolumeCatalog } from './catalog.ts'
import { holdersOf } from './copies.ts'
import { Peers, type Work } from './peers.ts'
import type { Users } from './replica.ts'
import { type Kept, Replicas, type ReplicasDeps } from './replicas.ts'
import type { VolumeView } from './schemas.ts'
import type { Stores } from './stores.ts'
import { chosenForStatus, viewOf, warningsAbout } from './views.ts'

/** How long a copy that was made ahead of a move waits for it. */
const COPY_STAYS_MS = 10 * 60_000
const PLACING_MS_MAX = 10_000
/** A slow snapshot must not make this node seem lost. */
const VERIFY_MS_MAX = 3_000

export type Attached = {
  /** When the snapshot that the node goes on from was taken. */
  takenMs: number
  /** The name of the previous writer. */
  from?: string | undefined
  /** False if that may have written more. */
  isComplete: boolean
}
/** What the networks of a node have in common. */
type Shared = Pick<ReplicasDeps, 'stores' | 'inventory' | 'db' | 'graceMs' | 'facesInternet'> & { key: NodeKey }
type Creation = { name: string; sizeBytes: number; copies?: number | undefined; id?: string }
type Request = Exclude<VolumeRequest, Pull>

export class Volumes implements AsyncDisposable {
  readonly network: ClosedNetwork
  readonly catalog: VolumeCatalog
  readonly peers: Peers
  readonly replicas: Replicas
  readonly #stores: Stores
  readonly #users = new Set<Users>()
  readonly #creating = new Turns()
  /** By key: the attachment that is under way. */
  readonly #attaching = new Map<string, Promise<unknown>>()
  /** By key: resolves once the other nodes have been asked whether they took the volume over while this agent was down. */
  readonly #checked = new Map<string, Promise<unknown>>()
  readonly #stopping = new AbortController()

  constructor(network: ClosedNetwork, { key, ...shared }: Shared) {
    const catalog = new VolumeCatalog(network, shared.inventory, key)
    const peers = new Peers(network, catalog)
    const users = {
      of: (name: string) => [...this.#users].flatMap((one) => one.of(name)),
      keeps: (name: string) => [...this.#users].some((one) => one.keeps?.(name)),
      stop: async (name: string) => void (await Promise.all([...this.#users].map(async (one) => one.stop?.(name)))),
    }
    this.network = network
    this.catalog = catalog
    this.peers = peers
    this.#stores = shared.stores
    this.replicas = new Replicas({ ...shared, network, catalog, peers, users })
  }

  /** Call once the agent listens. */
  open(): void {
    for (const key of this.catalog.ownKeys()) void this.#check(key)
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    await this.replicas[Symbol.asyncDispose]()
    this.catalog[Symbol.dispose]()
  }

  /** Users block a move, a restore and a removal, until disposed. */
  addUsers(users: Users): Disposable {
    this.#users.add(users)
    return { [Symbol.dispose]: () => void this.#users.delete(users) }
  }

  /** Those that this node has a grant for, sorted. Other members decide how long that takes. */
  async listAll(signal: AbortSignal): Promise<VolumeView[]> {
    const all = this.#visible()
    return (await readInTurns(all, this.#viewer(all), signal)).sort((a, b) => a.ref.localeCompare(b.ref))
  }

  /** As `listAll`, for a few. */
  list(isWanted: (volume: Volume) => boolean): VolumeView[] {
    const all = this.#visible()
    return all
      .filter(isWanted)
      .map(this.#viewer(all))
      .sort((a, b) => a.ref.localeCompare(b.ref))
  }

  warnings(): Warning[] {
    const { network } = this
    const { chosen, unread } = chosenForStatus(this.#visible(), this.peers, network.self)
    const wanted = new Set(chosen)
    const warnings = this.list((one) => wanted.has(one)).flatMap((view) => warningsAbout(view, network))
    if (unread === 0) return warnings
    const message = `members have published too much about volumes, so ${count(unread, 'volume')} went unchecked`
    const next = adviceIn(network.name, '`agent volume ls` shows them all. Revoke a member that invents volumes.')
    return [{ code: 'volume.unchecked', message, next }, ...warnings]
  }

  names(): string[] {
    return [...new Set(this.#visible().flatMap(({ name, isOrphan }) => (isOrphan ? [] : [name])))]
  }

  /** `ref` is a name, or `NAME.ID` with a prefix of the id. An orphan needs its whole id. */
  find(ref: string): VolumeView | undefined {
    const volume = this.#find(ref)
    return volume && this.#viewer(this.#visible())(volume)
  }

  view(ref: string): VolumeView {
    return this.#viewer(this.#visible())(this.volumeOf(ref))
  }

  volumeOf(ref: string): Volume {
    const volume = this.#find(ref)
    if (volume !== undefined) return volume
    throw new AgentError('not-found', `there is no volume ${ref}`, {
      next: '`agent volume ls` lists the volumes. For a plain one, first run `agent volume set NAME --copies 1`.',
    })
  }

  /** This node's replica. */
  keptOf(key: string): Kept {
    const kept = this.replicas.get(key)
    if (kept === undefined) throw new AgentError('not-found', `it has no copy of ${nameOf(key)}`)
    return kept
  }

  /** Throws unless this node can attach volumes. */
  expectDisks(): Promise<void> {
    return this.#stores.expectImage('', 0)
  }

  /** By default a volume gets one copy, unless the policy rules that out. Throws if it rules out the wanted ones. */
  copiesFor(name: string, wanted = Number(this.#hasGrant(name))): number {
    if (wanted > 0) this.#expectGrant(name)
    return wanted
  }

  /** The new volume is attached here. */
  create(
    { name, sizeBytes, id = newVolumeId(), ...wanted }: Creation,
    asked: Pick<Work, 'isConfined' | 'askedBy'> = {},
  ): Promise<VolumeView> {
    return this.#creating.take(async () => {
      const all = this.catalog.keys().flatMap((one) => (nameOf(one) === name ? (this.catalog.get(one) ?? []) : []))
      if (all.some(({ isRemoved, isOrphan }) => !isRemoved && !isOrphan))
        throw new AgentError('taken', `the volume ${name} exists already`, {
          next: `\`agent volume show ${name}\` shows it.`,
        })
      const copies = this.copiesFor(name, wanted.copies)
      const key = `${name}.${id}`
      try {
        const { replica } = await this.replicas.image({ key, sizeBytes, copies }, { ...this.#quietly(), ...asked })
        await replica.attach(undefined)
      } catch (error) {
        // If this fails too, it is tried again later.
        await this.replicas.drop(key, { removed: true }).catch(() => undefined)
        throw error
      }
      this.#checked.set(key, Promise.resolve())
      await this.#place(key)
      return this.view(key)
    })
  }

  /** Has the writer change the settings. Resolves with false, and asks nobody, if none differs. */
  async set(ref: string, wanted: Settings, work: Work): Promise<boolean> {
    const volume = this.volumeOf(ref)
    const { sizeBytes = volume.sizeBytes, copies = volume.copies } = wanted
    if (sizeBytes === volume.sizeBytes && copies === volume.copies) return false
    expectNoShrinking(volume, wanted)
    await this.askWriter(ref, { op: 'set', ...wanted }, work)
    return true
  }

  /** Deletes the volume and all its copies; those of members that are offline when they return. */
  async remove(ref: string, { anyway }: { anyway: boolean }, signal: AbortSignal): Promise<void> {
    const volume = this.volumeOf(ref)
    const { key, name, writer } = volume
    const apps = this.#apps().get(name) ?? []
    const refs = [...this.#users].flatMap((one) => one.refsOf?.(name) ?? [])
    if (apps.length > 0 && !anyway)
      throw new AgentError('taken', `the volume ${name} is used by ${apps.join(', ')}`, {
        next: `Run \`agent rm ${refs.join(' ')}\` first${this.view(key).ref === name ? '' : `, or add --anyway if that uses the other volume called ${name}`}.`,
      })
    if (writer !== undefined && (!anyway || this.peers.isOnline(writer.peerId))) {
      if (!this.peers.isOnline(writer.peerId))
        throw new AgentError('failed', `${name} is attached on ${this.peers.nameOf(writer.peerId)}, which is offline`, {
          next: `To delete it there too when that machine returns, run \`agent volume rm ${name} --anyway\`.`,
        })
      await this.ask(writer.peerId, key, { op: 'remove' }, { ...this.#quietly(), signal })
    } else if (this.replicas.get(key) === undefined) this.#say(volume, { removed: true })
    else await this.replicas.drop(key, { removed: true })
  }

  /** Deletes a branch, or takes the label off a snapshot, so that it is thinned out like any other. */
  removeSnapshot(ref: string, snapshot: string): void {
    const volume = this.volumeOf(ref)
    const { branches, snapshots } = this.view(ref)
    const { dropped, unlabeled } = this.catalog.own(volume.key) ?? emptyEntry(volume)
    const isBranch = branches.some((one) => one.snapshot === snapshot)
    if (!isBranch && !snapshots.some(({ name, label }) => name === snapshot && label !== undefined))
      throw new AgentError('usage', 'only branches and named snapshots can be deleted', {
        next: 'The other snapshots are deleted as they get old.',
      })
    // A record that was left out may continue this branch.
    if (isBranch && volume.hides.any)
      throw new AgentError(
        'limit',
        `too many members have written about ${volume.name} to tell what is in that branch`,
        {
          next: 'Revoke those that you do not know, or their issuer: `agent member ls` lists them.',
        },
      )
    const next = isBranch
      ? { dropped: [...dropped, ...volume.history.branchOf(snapshot)], unlabeled }
      : { dropped, unlabeled: [...unlabeled, snapshot] }
    if (next.dropped.length > DROPPED_MAX || next.unlabeled.length > LABELS_MAX)
      throw new AgentError('limit', `too many deletions in ${volume.name} are waiting for members that are offline`, {
        next: 'Bring them online, or run this on another member.',
      })
    this.#say(volume, next)
  }

  /** Resolves with the path of the volume for this user's containers. Call it before each start. */
  async mount(ref: string, uid: number, signal: AbortSignal): Promise<string> {
    const { key } = this.volumeOf(ref)
    await this.#check(key)
    await this.replicas.get(key)?.replica.open()
    signal.throwIfAborted()
    const volume = this.catalog.expect(key)
    if (volume.writer?.peerId !== this.network.self) throw attachedElsewhere(this, volume)
    return await this.keptOf(key).replica.expose(uid)
  }

  /** Sends the latest state of each volume that is attached here to its copies. Resolves with the volumes, and why any is not saved. */
  flush(work: Work): Promise<{ name: string; failure: string | undefined }[]> {
    const attached = this.catalog
      .ownKeys()
      .flatMap((key) => this.catalog.get(key) ?? [])
      .filter(({ writer, copies, isRemoved }) => writer?.peerId === this.network.self && copies > 0 && !isRemoved)
    return Promise.all(
      attached.map(async ({ key, name }) => ({
        name,
        failure: await this.flushTo(key, work).then(() => undefined, reasonOf),
      })),
    )
  }

  /** As `flush`, for one volume, and optionally to one member. */
  async flushTo(ref: string, work: Work, peerId?: string): Promise<void> {
    const { copies } = this.keptOf(this.volumeOf(ref).key).upkeep
    await untilAborted(copies.flush(work, peerId === undefined ? undefined : [peerId]), work.signal)
  }

  /** Brings the newest snapshot here, ahead of a move. */
  async copy(ref: string, work: Work): Promise<void> {
    await this.perform(this.volumeOf(ref).key, { op: 'copy' }, work)
  }

  /** Attaches the volume on a member, by default this node. */
  async attach(ref: string, how: How, work: Work, peerId = this.network.self): Promise<Attached> {
    const { key, writer } = this.volumeOf(ref)
    const { snapshot, isComplete = false } = await this.ask(peerId, key, { op: 'attach', how }, work)
    const from = writer && writer.peerId !== peerId ? this.peers.nameOf(writer.peerId) : undefined
    return { takenMs: snapshot?.takenMs ?? 0, from, isComplete }
  }

  /** Sends a request to a member, which may be this node. */
  ask(peerId: string, ref: string, request: Request, work: Work): Promise<Outcome> {
    const { key } = this.volumeOf(ref)
    return peerId === this.network.self ? this.perform(key, request, work) : this.peers.ask(peerId, key, request, work)
  }

  async askWriter(ref: string, request: Request, work: Work): Promise<Outcome> {
    const volume = this.volumeOf(ref)
    if (volume.writer === undefined || !this.peers.isOnline(volume.writer.peerId)) throw attachedElsewhere(this, volume)
    return await this.ask(volume.writer.peerId, volume.key, request, work)
  }

  /** Does on this node what a member, or this node itself, has asked for. */
  async perform(key: string, request: Request, asked: Work): Promise<Outcome> {
    const work = { ...asked, signal: AbortSignal.any([asked.signal, this.#stopping.signal]) }
    if (request.op === 'state') return await this.#state(key)
    const volume = this.catalog.expect(key)
    const isOwnWish = (work.askedBy ?? this.network.self) === this.network.self
    if (isOwnWish && ['copy', 'attach', 'restore'].includes(request.op)) this.replicas.forgetAsker(key)
    switch (request.op) {
      case 'hold':
        await this.replicas.follow((await this.replicas.hold(volume, work)).replica)
        return {}
      case 'set':
        return await this.#set(volume, request, work)
      case 'copy':
        return await this.#copy(volume, request.snapshot, work)
      case 'attach':
        return await this.#attach(key, request.how, work)
      case 'snapshot':
        return { snapshot: await this.keptOf(key).replica.snapshot(request.label) }
      case 'save':
        return await this.#save(volume, request.copies, work)
      case 'restore': {
        const { replica } = this.keptOf(key)
        using _pin = replica.pin(request.snapshot)
        const content = await replica.fetch(request.snapshot, true, { ...work, chosen: request.snapshot })
        return { snapshot: await replica.restore(content) }
      }
      case 'release':
        await untilAborted(Promise.all([...this.#users].map(async (one) => one.known?.())), work.signal)
        return { snapshot: await this.keptOf(key).replica.release() }
      case 'remove':
        if (volume.writer?.peerId !== this.network.self) throw attachedElsewhere(this, volume)
        await this.replicas.drop(key, { removed: true })
        return {}
    }
  }

  /** The asker may rely on the record that goes with the reply, so it is compared with the disk first. */
  async #state(key: string): Promise<Outcome> {
    const replica = this.replicas.get(key)?.replica
    const { writer, isRemoved } = this.catalog.get(key) ?? {}
    const verifying =
      isRemoved || replica === undefined ? undefined : untilAborted(replica.verify(), withTimeout(VERIFY_MS_MAX))
    const isSound = await verifying?.then(
      () => true,
      () => false,
    )
    return {
      isLeaving: !isSound || replica?.isLeaving === true,
      seesWriter: writer !== undefined && this.peers.isConnected(writer.peerId),
      isAttaching: this.#attaching.has(key),
    }
  }

  async #copy(volume: Volume, snapshot: string | undefined, work: Work): Promise<Outcome> {
    const { history, entries, writer } = volume
    if (volume.isOrphan) throw new AgentError('not-allowed', `no member with volume:use vouches for ${volume.name}`)
    const { replica, upkeep } = await this.replicas.hold(volume, work)
    using _staying = upkeep.stay(snapshot === undefined ? COPY_STAYS_MS : 0)
    const online = entries.filter(({ peerId }) => this.peers.isOnline(peerId))
    const want = snapshot ?? history.heads(writer && online.includes(writer) ? [writer] : online)[0]?.name
    if (want === undefined) throw new AgentError('not-found', `no machine that is online has a copy of ${volume.name}`)
    await replica.verify()
    await replica.fetch(want, false, work)
    return {}
  }

  async #attach(key: string, how: How, work: Work): Promise<Outcome> {
    // A refusal by the writer must not pass for its silence.
    this.#expectGrant(nameOf(key), this.catalog.expect(key).writer?.peerId)
    while (this.#attaching.has(key)) await this.#attaching.get(key)
    const isNew = this.replicas.get(key) === undefined
    const attaching = attach(this, key, how, work)
      .catch(async (error: unknown) => {
        const own = this.catalog.own(key)
        if (isNew && own?.holds.length === 0 && own.writing === undefined) await this.replicas.drop(key, {})
        throw error
      })
      .finally(() => this.#attaching.delete(key))
    this.#attaching.set(
      key,
      attaching.catch(() => undefined),
    )
    const outcome = await attaching
    this.#checked.set(key, Promise.resolve())
    return outcome
  }

  async #set(volume: Volume, wanted: Settings, work: Work): Promise<Outcome> {
    const { key, name, writer } = volume
    if (writer?.peerId !== this.network.self) throw attachedElsewhere(this, volume)
    expectNoShrinking(volume, wanted)
    this.copiesFor(name, wanted.copies ?? 0)
    await this.replicas.set(this.keptOf(key).replica, wanted, work)
    const limited = { step: work.step, signal: withTimeout(PLACING_MS_MAX, work.signal) }
    const tell = (peerId: string) =>
      this.peers.ask(peerId, key, { op: 'hold' }, limited).catch((error: unknown) => {
        if (!limited.signal.aborted) work.step(`Warning: a copy has not grown yet: ${reasonOf(error)}`)
      })
    if ((wanted.sizeBytes ?? 0) > volume.sizeBytes)
      await Promise.all(holdersOf(volume).flatMap(({ peerId }) => (this.peers.isOnline(peerId) ? [tell(peerId)] : [])))
    await this.#place(key)
    return {}
  }

  /** So that a reply can tell of missing copies. A slow member is not worth waiting for. */
  async #place(key: string): Promise<void> {
    const placing = this.keptOf(key).upkeep.copies.keep(this.#stopping.signal)
    await untilAborted(placing, withTimeout(PLACING_MS_MAX)).catch(() => undefined)
  }

  async #save({ key, name, copies: copiesMax }: Volume, copies: number, work: Work): Promise<Outcome> {
    if (copiesMax === 0)
      throw new AgentError('usage', `nothing was saved: ${name} has no copies, so it is lost with its machine`, {
        next: `\`agent volume snapshot ${name}\` keeps its state on that machine. \`agent volume set ${name} --copies 1\` gives it a copy.`,
      })
    if (copies === 0) throw new AgentError('usage', 'nothing was saved: --copies must be at least 1')
    if (copies > copiesMax)
      throw new AgentError(
        'usage',
        `${name} has ${count(copiesMax, 'copy', 'copies')}, so it cannot be saved on ${copies}`,
      )
    const { replica, upkeep } = this.keptOf(key)
    const snapshot = await replica.snapshot()
    await upkeep.copies.spread(snapshot.name, copies, work)
    await replica.expectCopyable()
    // The holders' replies would have told of a takeover.
    if (!replica.isWriter) throw attachedElsewhere(this, replica.volume)
    return { snapshot }
  }

  #check(key: string): Promise<unknown> {
    const volume = this.catalog.get(key)
    if (volume?.writer?.peerId === this.network.self && !this.#checked.has(key)) {
      const peerIds = volume.entries.map(({ peerId }) => peerId)
      this.#checked.set(
        key,
        this.peers.refresh(volume, peerIds, this.#stopping.signal).catch(() => undefined),
      )
    }
    return this.#checked.get(key) ?? Promise.resolve()
  }

  /** Adds to this node's record, whether or not it has a copy. */
  #say(volume: Volume, change: Partial<Entry>): void {
    this.#expectGrant(volume.name)
    this.catalog.put(volume.key, { ...(this.catalog.own(volume.key) ?? emptyEntry(volume)), ...change })
  }

  /** Throws if the member `at`, or without it every other member, would ignore what this node says about the volume. */
  #expectGrant(name: string, at?: string): void {
    if (this.#hasGrant(name, at)) return
    throw new AgentError('not-allowed', `this machine lacks the grant volume:use ${name}`, {
      next: allowHint(this.network.membership.self.name, `'volume:use ${name}'`, this.network.name),
    })
  }

  #hasGrant(name: string, at?: string): boolean {
    const { membership, members, self } = this.network
    const others = members.list().filter(({ peerId }) => peerId !== self && (at ?? peerId) === peerId)
    const verb = `volume:use ${name}`
    return others.length === 0 || others.some((member) => membership.decide(membership.self, member, verb).allowed)
  }

  #visible(): Volume[] {
    const { membership, members, self } = this.network
    const mayAsk = (peerId: string, name: string) => {
      const member = members.get(peerId)
      const has = (verb: string) =>
        member && membership.decide(membership.self, member, `volume:${verb} ${name}`).allowed
      return peerId === self || has('use') || has('hold')
    }
    return this.catalog
      .keys()
      .flatMap((key) => this.catalog.get(key) ?? [])
      .filter(
        ({ isRemoved, entries, name }) => !isRemoved && entries.some((one) => one.store && mayAsk(one.peerId, name)),
      )
  }

  /** Of two volumes with one name, the name means the one that is attached here. */
  #find(ref: string): Volume | undefined {
    const prefix = ref.includes('.') ? ref : `${ref}.`
    const all = this.#visible().filter(({ key, isOrphan }) => (isOrphan ? key === ref : key.startsWith(prefix)))
    const here = all.filter(({ writer }) => writer?.peerId === this.network.self)
    const [volume, ...others] = here.length === 1 && prefix !== ref ? here : all
    if (others.length === 0) return volume
    throw new AgentError('usage', `${all.length} volumes are called ${ref}`, {
      next: `Choose one: ${all.map(({ key }) => key).join(' or ')}.`,
    })
  }

  /** Looks through the other volumes and the apps only once, for any number of views. */
  #viewer(all: readonly Volume[]): (volume: Volume) => VolumeView {
    const byName = Map.groupBy(all, ({ name }) => name)
    let apps: Map<string, string[]> | undefined
    return (volume) => {
      apps ??= this.#apps()
      const hasNamesake = byName.get(volume.name)?.some((one) => one.key !== volume.key && !one.isOrphan) === true
      return viewOf(volume, {
        peers: this.peers,
        network: this.network.name,
        hasNamesake,
        apps: apps.get(volume.name) ?? [],
      })
    }
  }

  /** By the volume's name. */
  #apps(): Map<string, string[]> {
    const uses = Map.groupBy(
      [...this.#users].flatMap((one) => one.apps?.() ?? []),
      ({ volume }) => volume,
    )
    return new Map(uses.entries().map(([volume, all]) => [volume, [...new Set(all.map(({ app }) => app))]]))
  }

  #quietly(): Work {
    return { step: () => undefined, signal: this.#stopping.signal }
  }
}

export function newVolumeId(): string {
  return randomBytes(8).toString('hex')
}

function expectNoShrinking({ name, sizeBytes }: Volume, wanted: Settings): void {
  if (wanted.sizeBytes === undefined || wanted.sizeBytes >= sizeBytes) return
  const [has, asked] = [sizeBytes, wanted.sizeBytes].map(showSize)
  throw new AgentError('usage', `a volume cannot shrink: ${name} has ${has}, and you asked for ${asked}`, {
    next: `To get the room back, create a smaller one, and run \`agent run --image IMAGE -v ${name}:/from -v NEW:/to -- cp -a /from/. /to/\`.`,
  })
}
