/** The replicas that this node has in one network. Its own records say which exist, so they come back after a restart. */
import { isIn } from '../../../protocols/volume/history.ts'
import {
  type Entry,
  emptyEntry,
  nameOf,
  type Settings,
  VOLUMES_PER_NODE_MAX,
} from '../../../protocols/volume/volume.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { every } from '../../base/loop.ts'
import { Turns } from '../../base/turns.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Database } from '../../engine/state/database.ts'
import { reserveRoom } from '../../engine/state/reserve.ts'
import { expectSource, memberOf } from './askers.ts'
import type { Volume } from './catalog.ts'
import type { Inventory } from './inventory.ts'
import type { Work } from './peers.ts'
import { Replica } from './replica.ts'
import type { Store } from './store.ts'
import { imageIdOf, type StoreKind, type Stores } from './stores.ts'
import { Upkeep, type UpkeepDeps } from './upkeep.ts'

/** How often records that only cancel others are checked for being obsolete. */
const TIDY_MS = 30_000
/** Copies of one name that others can ask for. A grant is for a name, and anybody can invent ids. */
const NAMESAKES_MAX = 8

export type Kept = { replica: Replica; upkeep: Upkeep }
export type ReplicasDeps = Omit<UpkeepDeps, 'drop' | 'follow'> & { stores: Stores; inventory: Inventory; db: Database }

export class Replicas implements AsyncDisposable {
  readonly #deps: ReplicasDeps
  readonly #kept = new Map<string, Kept>()
  /** Creating and deleting, one at a time, so that the room is counted right. */
  readonly #turns = new Turns()
  readonly #stack = new DisposableStack()

  constructor(deps: ReplicasDeps) {
    const { catalog, stores } = deps
    this.#deps = deps
    this.#stack.defer(catalog.onChange((key) => this.#kept.get(key)?.upkeep.changed()))
    this.#stack.use(every(TIDY_MS, () => this.#tidy()))
    const copyBytes = () =>
      catalog.ownKeys().reduce((sum, key) => {
        const { store, writing, guest, sizeBytes = 0 } = catalog.own(key) ?? {}
        return store === 'image' && (writing === undefined || guest) ? sum + sizeBytes : sum
      }, 0)
    stores.copyBytes.add(copyBytes)
    this.#stack.defer(() => void stores.copyBytes.delete(copyBytes))
    this.#tidy()
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stack.dispose()
    await this.#turns.take(() => undefined)
    await Promise.all([...this.#kept.values()].map(({ upkeep }) => upkeep[Symbol.asyncDispose]()))
  }

  get(key: string): Kept | undefined {
    return this.#kept.get(key)
  }

  idOf(key: string): string {
    return imageIdOf(this.#deps.network.id, key)
  }

  /** The replica, as a copy if there is none yet. @throws {AgentError} `limit` */
  hold(volume: Volume, work: Work): Promise<Kept> {
    const { key, sizeBytes, writer } = volume
    const kept = this.#kept.get(key)
    if (kept !== undefined && !kept.replica.isLeaving) return Promise.resolve(kept)
    return this.#turns.take(async () => {
      const staying = this.#staying(key)
      if (staying !== undefined) return staying
      return await this.#add(
        volume,
        await this.#deps.stores.kindForCopy(this.idOf(key), sizeBytes, writer?.usedBytes ?? 0),
        work,
      )
    })
  }

  /** The replica, in an image. A copy in stream files is converted. Other members get no more than `volume_room`. @throws {AgentError} `failed`, `limit` */
  image(volume: Pick<Volume, 'key' | 'sizeBytes' | 'copies'>, work: Work): Promise<Kept> {
    const { catalog, stores } = this.#deps
    const { key } = volume
    const guest = this.#isForOther(work) || undefined
    return this.#turns.take(async () => {
      // Only `follow` changes the size of a copy.
      const { sizeBytes } = this.#kept.get(key)?.replica.entry ?? volume
      await stores.expectImage(this.idOf(key), sizeBytes)
      const kept = this.#staying(key)
      const isThere = kept !== undefined && catalog.own(key)?.store === 'image'
      if (guest && !isThere) await stores.kindForCopy(this.idOf(key), sizeBytes, 0)
      const image = isThere
        ? kept
        : await (kept === undefined ? this.#add(volume, 'image', work) : this.#convert(kept, work))
      image.replica.update({ guest })
      return image
    })
  }

  /** Changes the settings of a volume that is attached here. Other members get no more than `volume_room`. @throws {AgentError} `limit` */
  set(replica: Replica, wanted: Settings, work: Work): Promise<void> {
    return this.#turns.take(() => {
      const { guest, sizeBytes: was, copies: had } = replica.entry
      const { sizeBytes = was, copies = had } = wanted
      if (sizeBytes > was && this.#isForOther(work)) this.#deps.stores.expectRoom(guest ? sizeBytes - was : sizeBytes)
      return replica.configure({ sizeBytes, copies })
    })
  }

  /** Gives a copy the settings of its volume. @throws {AgentError} `limit` */
  async follow(replica: Replica): Promise<void> {
    if (replica.volume.sizeBytes <= replica.entry.sizeBytes && replica.volume.copies === replica.entry.copies) return
    await this.#turns.take(async () => {
      const { sizeBytes, copies } = replica.volume
      replica.update({ copies })
      const moreBytes = sizeBytes - replica.entry.sizeBytes
      if (moreBytes > 0 && replica.entry.store === 'image') this.#deps.stores.expectRoom(moreBytes)
      await replica.configure({ sizeBytes, copies })
    })
  }

  /** Deletes the replica. `change` goes into the record, but only if that is possible. @throws {AgentError} `taken` */
  drop(key: string, change: Partial<Entry>): Promise<void> {
    return this.#turns.take(() => this.#drop(key, change))
  }

  /** From now on, the replica is filled with this node's own grants, whoever it was made for. */
  forgetAsker(key: string): void {
    this.#deps.inventory.noteAsker(this.#deps.network.id, key, undefined)
  }

  #isForOther({ isConfined, askedBy }: Work): boolean {
    return isConfined === true || (askedBy !== undefined && askedBy !== this.#deps.network.self)
  }

  /** A replica that somebody asks for is no longer surplus. */
  #staying(key: string): Kept | undefined {
    const kept = this.#kept.get(key)
    if (kept !== undefined) kept.replica.isLeaving = false
    return kept
  }

  async #drop(key: string, change: Partial<Entry>): Promise<void> {
    const { catalog } = this.#deps
    const kept = this.#kept.get(key)
    if (kept === undefined) return
    const { replica, upkeep } = kept
    await replica.destroy(() => replica.update({ holds: [], writing: undefined, sealed: undefined, ...change }))
    upkeep.stop()
    this.#kept.delete(key)
    const own = catalog.own(key)
    const gone = { store: undefined, trouble: undefined, shortage: undefined, usedBytes: undefined }
    this.#putWithoutObsolete(key, own && { ...own, ...gone, holds: [] })
    this.forgetAsker(key)
  }

  async #add(volume: Pick<Volume, 'key' | 'sizeBytes' | 'copies'>, store: StoreKind, work: Work): Promise<Kept> {
    const { catalog, network, inventory } = this.#deps
    const { key } = volume
    const { askedBy = network.self } = work
    const asker = askedBy === network.self ? undefined : memberOf(network, askedBy)
    if (askedBy !== network.self && asker === undefined)
      throw new AgentError('not-allowed', `${askedBy}, which asked for ${nameOf(key)}, is no longer a member`)
    const namesakes = [...this.#kept.keys()].filter((one) => nameOf(one) === nameOf(key))
    if (asker !== undefined && namesakes.length >= NAMESAKES_MAX)
      throw new AgentError('limit', `it has ${NAMESAKES_MAX} volumes called ${nameOf(key)} already`, {
        next: '`agent volume ls` shows them there. Delete those that are not needed with `agent volume rm NAME.ID`.',
      })
    if (catalog.own(key) === undefined) this.#makeRoom()
    inventory.noteAsker(network.id, key, asker)
    const before = catalog.own(key)
    const replica = this.#replicaOf(key, store, volume.sizeBytes)
    try {
      // The record comes first, so that a crash leaves no image that nothing knows of.
      catalog.put(key, { ...(before ?? emptyEntry(volume)), store })
      await replica.open()
      this.#reserveRoom()
      return this.#keep(replica)
    } catch (error) {
      // If the helper broke off, the image may exist.
      if (error instanceof AgentError && error.code === 'failed') this.#keep(replica)
      else {
        catalog.put(key, before)
        this.forgetAsker(key)
      }
      throw error
    }
  }

  /** If no slot is free, forgets a deletion that only holders contradict. They could otherwise fill all slots; what they have becomes an orphan. */
  #makeRoom(): void {
    const { catalog } = this.#deps
    const keys = catalog.ownKeys()
    if (keys.length < VOLUMES_PER_NODE_MAX) return
    const isSpare = (key: string) =>
      catalog.own(key)?.removed &&
      !catalog.get(key)?.hides.users &&
      !catalog.get(key)?.entries.some(({ mayUse, store }) => mayUse && store !== undefined)
    const spare = keys.find(isSpare)
    if (spare !== undefined) catalog.put(spare, undefined)
  }

  /** Whether it is a copy of a volume that nobody has anything of, made for a key that is no longer a member. */
  #isAbandoned(key: string): boolean {
    const { catalog, inventory, network } = this.#deps
    const isEmpty = ({ writers, holds, writing, sealed }: Entry) =>
      writers.length + holds.length === 0 && (writing ?? sealed) === undefined
    if (catalog.get(key)?.hides.users || !catalog.get(key)?.entries.every(isEmpty)) return false
    const asker = inventory.askerOf(network.id, key)
    return asker !== undefined && memberOf(network, peerIdOf(asker.key)) === undefined
  }

  async #convert({ replica: old, upkeep }: Kept, { step, signal }: Work): Promise<Kept> {
    const replica = this.#replicaOf(old.key, 'image', old.entry.sizeBytes)
    step('unpacking the copy that is kept here')
    upkeep.stop()
    await old.settled()
    try {
      await old.open()
      const { history } = old.volume
      const holds = history.needed(old.entry)
      await replay(old.store, replica.store, { held: holds, history }, signal)
      old.update({ store: 'image', holds })
    } catch (error) {
      this.#keep(old)
      throw error
    }
    const kept = this.#keep(replica)
    await old.store.destroy()
    return kept
  }

  #replicaOf(key: string, kind: StoreKind, sizeBytes: number): Replica {
    const { stores, network, inventory } = this.#deps
    return new Replica(key, stores.storeOf(kind, this.idOf(key), sizeBytes), {
      ...this.#deps,
      self: network.self,
      expectSource: (peerId) => {
        const asker = inventory.askerOf(network.id, key)
        if (asker !== undefined) expectSource(this.#deps, asker, key, peerId)
      },
    })
  }

  #keep(replica: Replica): Kept {
    const { key } = replica
    const isDue = () => this.#kept.get(key) === kept && (replica.isLeaving || this.#deps.catalog.get(key)?.isRemoved)
    const drop = () => this.#turns.take(() => (isDue() ? this.#drop(key, {}) : undefined))
    const follow = () => this.follow(replica)
    const kept: Kept = { replica, upkeep: new Upkeep(replica, { ...this.#deps, drop, follow }) }
    this.#kept.set(key, kept)
    kept.upkeep.round()
    return kept
  }

  /** Also starts the replicas of own records that came back from the network, after the state was restored from a backup. */
  #tidy(): void {
    const { catalog, network } = this.#deps
    const warn = (error: unknown) => network.log.warn({ reason: reasonOf(error) }, 'volume.tidy_failed')
    const tidy = async () => {
      for (const key of this.#stack.disposed ? [] : catalog.ownKeys()) {
        const own = catalog.own(key)
        if (own?.store !== undefined && !this.#kept.has(key)) this.#keep(this.#replicaOf(key, own.store, own.sizeBytes))
        this.#putWithoutObsolete(key, own)
      }
      if (!this.#stack.disposed && this.#kept.size > 0) this.#reserveRoom()
      for (const { replica } of this.#kept.values()) await this.#dropIfAbandoned(replica).catch(warn)
    }
    this.#turns.take(tidy).catch(warn)
  }

  /** A full disk is a reason to move a volume and its app, and that takes writes to both databases. */
  #reserveRoom(): void {
    const { db, network } = this.#deps
    try {
      for (const one of [db, network.db]) reserveRoom(one)
    } catch (error) {
      network.log.warn({ reason: reasonOf(error) }, 'state.reserve_failed')
    }
  }

  /** After a restore from a backup, the asker may be unknown for a while, and the disk have more than the record says. */
  async #dropIfAbandoned(replica: Replica): Promise<void> {
    const { key } = replica
    if (this.#stack.disposed || !this.#isAbandoned(key)) return
    await replica.open()
    if ((await replica.store.open()).length === 0 && this.#isAbandoned(key)) await this.#drop(key, {})
  }

  /** What cancels something is kept for as long as a record still says that, or one that is hidden might. */
  #putWithoutObsolete(key: string, own: Entry | undefined): void {
    const { catalog, network } = this.#deps
    if (own === undefined) return
    const volume = catalog.get(key)
    const isUnsure = volume?.hides.any === true
    const others = volume?.entries.filter(({ peerId }) => peerId !== network.self) ?? []
    const holds = [own, ...others, ...(volume?.doubted ?? [])].flatMap((one) => one.holds)
    const dropped = own.dropped.filter((span) => isUnsure || holds.some(({ name }) => isIn(span, name)))
    const unlabeled = own.unlabeled.filter(
      (one) => isUnsure || holds.some(({ name, label }) => name === one && label !== undefined),
    )
    const isNeeded = own.removed
      ? isUnsure || others.some(({ store }) => store !== undefined)
      : dropped.length + unlabeled.length > 0
    catalog.put(key, own.store !== undefined || isNeeded ? { ...own, dropped, unlabeled } : undefined)
  }
}

/** Copies the snapshots from one store of this node into another. */
async function replay(
  from: Store,
  to: Store,
  wish: Pick<Parameters<Store['offer']>[0], 'held' | 'history'>,
  signal: AbortSignal,
): Promise<void> {
  const have = (await to.open()).map(({ name }) => name)
  for (const { name: want } of wish.held)
    while (!have.includes(want)) {
      const increment = from.offer({ ...wish, want, have })
      if (increment === undefined) throw new AgentError('corrupt', 'a part of the copy that is kept here is missing')
      await to.receive(increment, from.send(increment, signal), signal)
      have.push(increment.snapshot.name)
      const { parent } = increment
      if (parent === undefined || wish.held.some(({ name }) => name === parent)) continue
      have.splice(have.indexOf(parent), 1)
      await to.prune([parent], have)
    }
}
