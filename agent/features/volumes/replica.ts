/**
 * What this node has of one volume: its snapshots and, if the volume is or was attached here, the tree that programs write to. Changes happen
 * one at a time. A snapshot is on disk before the record lists it, and has left the record before it is deleted.
 */
import { randomBytes } from 'node:crypto'
import type { Pull } from '../../../protocols/volume/exchange.ts'
import { COPIES_MAX } from '../../../protocols/volume/limits.ts'
import {
  type Entry,
  HOLDS_MAX,
  LABELS_MAX,
  nameOf,
  type Settings,
  type Snapshot,
  writerOf,
} from '../../../protocols/volume/volume.ts'
import { untilAborted } from '../../base/abort.ts'
import { AgentError } from '../../base/error.ts'
import { Turns } from '../../base/turns.ts'
import { showSize } from '../../tools/cli/measures.ts'
import type { Holder, Volume, VolumeCatalog } from './catalog.ts'
import type { Peers, Work } from './peers.ts'
import { worthKeeping } from './retention.ts'
import { Image, type Increment, type Store } from './store.ts'
import { pull } from './transfer.ts'

/** With less than this share of the volume free, old snapshots make room for the user's data. */
const FREE_SHARE_MIN = 0.25
/** Leaves room in the record for the snapshots that this node takes itself. */
const FETCHED_HOLDS_MAX = HOLDS_MAX - 8
/** A chain of stream files, and some to spare. */
const STEPS_MAX = 2_000
const PROGRESS_MS = 5_000
/** With less than this share free, a member that only keeps copies has this long to get past an old snapshot. One with stream files pauses for 30 s. */
const NEARLY_FULL = { freeShare: 0.1, patienceMs: 40_000 }

/** Who uses volumes on this node. */
export type Users = {
  /** For people: "the app web". */
  of(name: string): string[]
  /** Resolves once `of` can be trusted. After a crash, a container may be running that it does not list. */
  known?(): Promise<void>
  /** The volumes that any member's apps name, whether or not those are running. */
  apps?(): { volume: string; app: string }[]
  /** What `agent rm` calls the instances that name the volume. */
  refsOf?(name: string): string[]
  /** Whether this node must keep a copy even if that is surplus, as a standby does. */
  keeps?(name: string): boolean
  /** Another node has taken the volume over. */
  stop?(name: string): Promise<void>
}

export type ReplicaDeps = {
  self: string
  catalog: VolumeCatalog
  peers: Peers
  users: Pick<Users, 'of'>
  /** @throws {AgentError} `not-allowed` if the copy must not be filled from that member */
  expectSource: (peerId: string) => void
}

export class Replica {
  readonly key: string
  readonly store: Store
  /** It has asked the other holders whether it may go, so they must not rely on it. */
  isLeaving = false
  readonly #deps: ReplicaDeps
  readonly #changes = new Turns()
  readonly #fetches = new Turns()
  /** Snapshots that are being read. */
  readonly #pins = new Set<{ name: string; end?: (() => void) | undefined }>()
  /** By name: since when a snapshot has not been the latest. On the monotonic clock. */
  #oldSinceMs = new Map<string, number>()
  /** By peer id: what it was last sent. Its record may not list that yet, or it may want to resume. */
  readonly #sent = new Map<string, Increment>()
  #pulling: { peerId: string; stop: AbortController } | undefined
  #isOpen = false
  #isGone = false

  constructor(key: string, store: Store, deps: ReplicaDeps) {
    this.key = key
    this.store = store
    this.#deps = deps
  }

  get volume(): Volume {
    return this.#deps.catalog.expect(this.key)
  }

  get entry(): Entry {
    const entry = this.#deps.catalog.own(this.key)
    if (entry !== undefined && !this.#isGone) return entry
    throw new AgentError('not-found', `this machine no longer has a copy of ${nameOf(this.key)}`)
  }

  get isWriter(): boolean {
    return this.#deps.catalog.get(this.key)?.writer?.peerId === this.#deps.self
  }

  /** It has stopped writing for a move, and knows of no writer after it. */
  get isReleased(): boolean {
    const { sealed } = this.entry
    return sealed !== undefined && sealed === this.volume.history.latestWriter()?.id
  }

  update(change: Partial<Entry>): void {
    this.#deps.catalog.put(this.key, { ...this.entry, ...change })
  }

  /** Brings the record in line with the disk, the first time and after `doubt`. */
  open(): Promise<void> {
    return this.#isOpen ? Promise.resolve() : this.#change(() => undefined)
  }

  /** Something failed, so the disk may not have what the record says. */
  doubt(): void {
    this.#isOpen = false
  }

  /** Like `open`, for a member that is about to rely on the record. */
  verify(): Promise<void> {
    this.doubt()
    return this.open()
  }

  /** Keeps a snapshot until disposed. With `end`, a volume that is nearly full can ask for that. */
  pin(name: string, end?: () => void): Disposable {
    const pin = { name, end }
    this.#pins.add(pin)
    return { [Symbol.dispose]: () => void this.#pins.delete(pin) }
  }

  /** Resolves with the snapshot of all that was written before the call. Without a label, that is the last one if nothing has changed. */
  snapshot(label?: string): Promise<Snapshot> {
    return this.#change(() => {
      this.#expectWriter()
      if (label !== undefined) this.#expectNewLabel(label)
      return this.#snapshot(label)
    })
  }

  /** @throws {AgentError} `taken` if the tree has files that no snapshot has */
  async expectCopyable(): Promise<void> {
    if (!(await this.#image.state()).hasSubvolumes) return
    throw new AgentError('taken', `${nameOf(this.key)} contains a btrfs subvolume, whose files are not copied`, {
      next: 'Replace it with an ordinary directory. In the volume, `find . -mindepth 1 -inum 256` shows it.',
    })
  }

  /** The disk grows before the record says so. If a crash comes between them, `prune` gives the room back. */
  configure({ sizeBytes, copies }: Required<Settings>): Promise<void> {
    return this.#change(async () => {
      if (sizeBytes > this.entry.sizeBytes && this.store instanceof Image) await this.store.enlarge(sizeBytes)
      this.update({ sizeBytes: Math.max(sizeBytes, this.entry.sizeBytes), copies })
    })
  }

  /** The path of the tree, for this user's containers. */
  expose(uid: number): Promise<string> {
    return this.#change(() => {
      this.#expectWriter()
      return this.#image.disks.expose(this.#image.id, uid)
    })
  }

  /** Becomes the writer that follows `from`. Without that, it starts from an empty tree. */
  attach(from: string | undefined): Promise<void> {
    return this.#change(() => this.#attach(from, from))
  }

  /** Stops writing. Resolves with the last snapshot. */
  release(): Promise<Snapshot> {
    return this.#change(async () => {
      this.#expectWriter()
      await this.expectCopyable()
      await this.#close()
      // First, because a tree that is sealed cannot be made writable again without a snapshot.
      await this.#snapshot()
      return await this.#seal()
    })
  }

  /** Undoes `release`. It stays the same writer, so a node that has attached the volume out of its sight remains the later one. */
  takeBack(): Promise<void> {
    return this.#change(async () => {
      if (!this.isReleased) return
      await this.expectCopyable()
      const { name } = await this.#snapshot()
      await this.#image.disks.checkOut(this.#image.id, name)
      this.update({ writing: this.entry.sealed, sealed: undefined })
    })
  }

  /** Goes on from an earlier state, which must be here. Resolves with the labelled snapshot of the state that it replaces. */
  restore(content: string): Promise<Snapshot> {
    return this.#change(async () => {
      this.#expectWriter()
      const label = this.#freeLabel('before-restore')
      this.#expectNewLabel(label)
      await this.expectCopyable()
      await this.#close()
      const replaced = await this.#snapshot(label)
      await this.#attach(replaced.name, content)
      return replaced
    })
  }

  /** Rule 4: a later writer exists. */
  stepDown(): Promise<void> {
    return this.#change(async () => {
      if (this.entry.writing !== undefined && !this.isWriter) await this.#seal()
    })
  }

  /** Saves what still reached a sealed tree through open files, and deletes the tree once nobody uses it. */
  retire(): Promise<void> {
    return this.#change(async () => {
      if (this.entry.sealed === undefined) return
      const { disks, id } = this.#image
      await disks.seal(id)
      const isUnused = await this.#close().then(
        () => true,
        () => false,
      )
      await this.#snapshot()
      if (!isUnused) return
      await this.expectCopyable()
      await disks.discard(id)
      this.update({ sealed: undefined })
    })
  }

  /** Deletes the snapshots that are no longer worth their space. */
  prune(): Promise<void> {
    return this.#change(() => this.#prune({ isCramped: false }))
  }

  /** Deletes everything, after `commit` has taken it out of the record. @throws {AgentError} `taken` while the tree is in use */
  destroy(commit: () => void): Promise<void> {
    return this.#changes.take(async () => {
      if (this.#isGone) return
      const { writing, sealed } = this.entry
      if ((writing ?? sealed) !== undefined) await this.#close()
      commit()
      this.#pulling?.stop.abort(new AgentError('not-found', `the copy of ${nameOf(this.key)} was deleted`))
      await this.store.destroy()
      this.#isGone = true
    })
  }

  /** What to send in reply to a `pull`. @throws {AgentError} `not-found` */
  offer(peerId: string, { want, have }: Pull): Increment {
    const { history, name } = this.volume
    const increment = this.store.offer({ want, have, held: history.held([this.entry]), history })
    if (increment === undefined) throw new AgentError('not-found', `it does not have that state of ${name}`)
    this.#sent.delete(peerId)
    this.#sent.set(peerId, increment)
    for (const oldest of this.#sent.keys()) if (this.#sent.size > COPIES_MAX) this.#sent.delete(oldest)
    return increment
  }

  /** Fetches a snapshot from whoever has it: the writer first, then its other users. Unless `isExact`, a later state of it will do. Resolves with what is here. */
  fetch(want: string, isExact: boolean, work: Work): Promise<string> {
    const { peers, self } = this.#deps
    const found = (entry: Pick<Entry, 'holds'>) => {
      const { history } = this.volume
      const hasWanted = history.containing(want)
      return history.held([entry]).find(({ name }) => (isExact ? name === want : hasWanted(name)))?.name
    }
    // A transfer from a machine that has died would keep this one waiting.
    if (this.#pulling && !peers.isOnline(this.#pulling.peerId)) this.#pulling.stop.abort(new Error('it is offline'))
    const fetchFromAny = async () => {
      await this.open()
      const { entries, doubted, writer, name } = this.volume
      const rank = (one: (typeof entries)[number]) =>
        Number(one === writer) * 4 + Number(one.mayUse) * 2 + Number(one.store === 'image')
      const all = work.chosen === want ? [...entries, ...doubted] : entries
      const sources = all.filter((one) => one.peerId !== self && peers.isOnline(one.peerId) && found(one))
      let failure: unknown
      for (const { peerId } of sources.sort((a, b) => rank(b) - rank(a))) {
        work.signal.throwIfAborted()
        await this.#fetchFrom(peerId, want, () => found(this.entry) !== undefined, work).catch((error: unknown) => {
          failure ??= error
        })
      }
      const here = found(this.entry)
      if (here !== undefined) return here
      throw failure ?? new AgentError('not-found', `no machine that is online has that state of ${name}`)
    }
    const here = this.#isOpen ? found(this.entry) : undefined
    return here === undefined ? untilAborted(this.#fetches.take(fetchFromAny), work.signal) : Promise.resolve(here)
  }

  /** Resolves when no change is under way. */
  async settled(): Promise<void> {
    await this.#fetches.take(() => undefined)
    await this.#changes.take(() => undefined)
  }

  /** A source with stream files sends one link of its chain at a time. */
  async #fetchFrom(peerId: string, want: string, isDone: () => boolean, work: Work): Promise<void> {
    const pin = { name: '' }
    const tried = new Set<string>()
    this.#pins.add(pin)
    try {
      // The same files can take more space here, and finding that out would cost the whole transfer.
      if (this.#isTight(this.volume.writer)) await this.#makeRoom()
      for (let step = 0; !isDone(); step++) {
        if (step === STEPS_MAX) throw new AgentError('limit', `${this.#deps.peers.nameOf(peerId)} sent too many parts`)
        const held = this.volume.history.held([this.entry]).map(({ name }) => name)
        const parents = tried.has('corrupt') ? [] : this.store.parents(held)
        const have = held.includes(pin.name) && !parents.includes(pin.name) ? [pin.name] : parents
        try {
          const name = await this.#receive(peerId, { op: 'pull', want, have }, work)
          if (name === pin.name) throw new AgentError('not-found', 'that snapshot has been deleted meanwhile')
          pin.name = name
          await this.prune()
        } catch (error) {
          const code = error instanceof AgentError ? error.code : ''
          if (tried.has(code) || !(code === 'corrupt' || (code === 'limit' && (await this.#makeRoom())))) throw error
          tried.add(code)
        }
      }
    } finally {
      this.#pins.delete(pin)
    }
  }

  async #makeRoom(): Promise<boolean> {
    if (!(this.store instanceof Image) || this.isWriter) return false
    await this.#change(async () => {
      await this.#prune({ isCramped: true })
      // The snapshots that were just deleted may be enough.
      await this.#image.grow().catch(() => undefined)
    })
    return true
  }

  /** Resolves with the name of the snapshot that came. */
  async #receive(peerId: string, request: Pull, work: Work): Promise<string> {
    const { peers, catalog } = this.#deps
    const node = peers.nameOf(peerId)
    this.#deps.expectSource(peerId)
    if (this.entry.holds.length >= FETCHED_HOLDS_MAX)
      throw new AgentError('limit', `${this.volume.name} has too many branches and labels`)
    using pins = new DisposableStack()
    for (const name of request.have) pins.use(this.pin(name))
    const stop = new AbortController()
    const signal = AbortSignal.any([work.signal, stop.signal])
    this.#pulling = { peerId, stop }
    pins.defer(() => {
      this.#pulling = undefined
    })
    let name = ''
    await pull({ peers, peerId, key: this.key, signal }, request, async ({ snapshot: named, parent }, stream) => {
      const { history } = this.volume
      const vouched = () =>
        catalog.allows(peerId, 'use', this.key)
          ? named
          : catalog.get(this.key)?.vouch(named, work.chosen ?? this.#goalAt(peerId, request.want))
      const snapshot = vouched()
      if (snapshot === undefined)
        throw new AgentError('failed', `${node} sent a snapshot that no writer with volume:use has signed`)
      const isRelated = history.contains(snapshot.name, request.want) || history.contains(request.want, snapshot.name)
      const isKnown = history.writer(writerOf(snapshot.name)) !== undefined
      if (!isKnown || !isRelated || (parent !== undefined && !request.have.includes(parent)))
        throw new AgentError('failed', `${node} sent a snapshot that was not asked for`)
      const check = () =>
        (vouched() !== undefined && this.#mayDeliver(peerId, snapshot, work)) ||
        stop.abort(new AgentError('not-allowed', `${node} is not trusted with that snapshot`))
      check()
      signal.throwIfAborted()
      pins.defer(catalog.onChange((key) => key === this.key && check()))
      name = snapshot.name
      if (this.entry.holds.some((one) => one.name === name)) return
      pins.use(this.pin(name))
      await this.store.receive({ snapshot, parent }, withProgress(stream, `from ${node}`, work), signal)
      this.update({ holds: [snapshot, ...this.entry.holds] })
    })
    return name
  }

  /**
   * `want`, while the member has it, or a later state, in a snapshot that counts. Its stream files may begin with links that no user lists any more.
   * Taking those trusts it with no more than the files of `want` do.
   */
  #goalAt(peerId: string, want: string): string | undefined {
    const volume = this.#deps.catalog.get(this.key)
    return volume?.entries.some((one) => one.peerId === peerId && volume.history.covers(one, want)) ? want : undefined
  }

  /** No signature covers a snapshot's files, so a member with only `volume:hold` is the last resort. */
  #mayDeliver(peerId: string, { name, label }: Snapshot, { answered }: Work): boolean {
    const { catalog, peers, self } = this.#deps
    if (catalog.allows(peerId, 'use', this.key)) return true
    const volume = catalog.get(this.key)
    if (volume === undefined || !catalog.allows(peerId, 'hold', this.key)) return false
    const hasIt = (user: Holder) =>
      user.writing === writerOf(name) ||
      (label === undefined ? volume.history.covers(user, name) : user.holds.some((one) => one.name === name))
    const answers = (other: string) => other !== self && (answered?.includes(other) ?? peers.isOnline(other))
    return !volume.entries.some((one) => one.mayUse && answers(one.peerId) && hasIt(one))
  }

  #change<T>(change: () => Promise<T> | T): Promise<T> {
    return this.#changes.take(async () => {
      if (!this.#isOpen) await this.#open()
      return await change()
    })
  }

  async #open(): Promise<void> {
    const listed = this.entry.holds
    const others = this.volume.entries.filter(({ peerId }) => peerId !== this.#deps.self)
    const isOnlyCopy =
      (listed.length > 0 || this.entry.writing !== undefined) && others.every((one) => one.holds.length === 0)
    // Its disk may just not be mounted. An empty image would make the record forget what is on it.
    if (isOnlyCopy && this.store instanceof Image) await this.store.state()
    const found = await this.store.open()
    const hasTree = this.store instanceof Image && (await this.store.state()).hasLive
    const { history } = this.volume
    const kept = this.entry.holds.filter((one) => !listed.includes(one) || found.some(({ name }) => name === one.name))
    // A crash came between the disk and the record. Snapshots of unknown writers are left alone.
    const unlisted = history
      .held([{ holds: found.filter((one) => !kept.some(({ name }) => name === one.name)) }])
      .filter(({ name }) => this.store instanceof Image || !history.covers({ holds: kept }, name))
    const holds = [...kept, ...unlisted].slice(0, HOLDS_MAX)
    this.update({ holds, ...(!hasTree && { writing: undefined, sealed: undefined }) })
    this.#isOpen = true
  }

  get #image(): Image {
    if (this.store instanceof Image) return this.store
    throw new AgentError('failed', `this machine keeps ${nameOf(this.key)} in a form that it cannot attach`)
  }

  async #attach(from: string | undefined, content: string | undefined): Promise<void> {
    const { disks, id } = this.#image
    const { writing, sealed } = this.entry
    const { required: before } = this.volume
    if ((writing ?? sealed) !== undefined) {
      await this.#close()
      await this.#snapshot()
      // The new tree must never pass for the old writer's.
      this.update({ writing: undefined, sealed: undefined })
    }
    await disks.checkOut(id, content)
    const { history } = this.volume
    const required = before && from && (history.contains(from, before) ? before : from)
    const next = history.nextWriter(randomBytes(8).toString('hex'), this.#deps.self, from)
    // A new volume has no earlier writer, whatever a holder claims.
    const writer = from === undefined ? { ...next, epoch: 1 } : next
    this.update({ writing: writer.id, writers: [...this.entry.writers, writer], required, trouble: undefined })
    await this.#snapshot()
    this.#expectWriter()
  }

  async #seal(): Promise<Snapshot> {
    // The tree is sealed even if the record cannot be written.
    const sealing = Promise.try(() =>
      this.update({ writing: undefined, sealed: this.entry.writing, shortage: undefined }),
    )
    await Promise.all([sealing, this.#image.disks.seal(this.#image.id)])
    return await this.#snapshot()
  }

  async #close(): Promise<void> {
    const name = nameOf(this.key)
    const users = this.#deps.users.of(name)
    if (users.length > 0)
      throw new AgentError('taken', `the volume ${name} is in use by ${users.join(' and ')}`, {
        next: 'Stop it first, with `agent stop APP` or `podman stop`. To move an app with its volumes, run `agent move APP NODE`.',
      })
    await this.#image.disks.hide(this.#image.id).catch((cause: unknown) => {
      if (!(cause instanceof AgentError && cause.code === 'taken')) throw cause
      throw new AgentError('taken', `the volume ${name} is in use by a process`, { cause, next: cause.next ?? '' })
    })
  }

  async #snapshot(label?: string): Promise<Snapshot> {
    const { disks, id } = this.#image
    const last = this.#lastOfTree()
    const name = this.volume.history.nextSnapshot(this.entry.writing ?? this.entry.sealed ?? '')
    // Before the call, so that a snapshot is never older than it seems.
    const snapshot = { name, takenMs: Date.now(), ...(label !== undefined && { label }) }
    const isTaken = await disks.snapshot(id, name, label === undefined ? last?.name : undefined)
    if (!isTaken && last !== undefined) return last
    this.update({ holds: [snapshot, ...this.entry.holds].slice(0, HOLDS_MAX) })
    return snapshot
  }

  #lastOfTree(): Snapshot | undefined {
    const { writing, sealed, holds } = this.entry
    const { history } = this.volume
    const own = holds.filter(({ name }) => writerOf(name) === (writing ?? sealed))
    return own.find((one) => own.every(({ name }) => history.contains(one.name, name)))
  }

  async #prune({ isCramped }: { isCramped: boolean }): Promise<void> {
    const state = this.store instanceof Image ? await this.store.state() : undefined
    const { history, entries, writer } = this.volume
    const { sizeBytes } = this.entry
    const { peers, self } = this.#deps
    const isTight = this.#isTight(state)
    const held = history.held([this.entry])
    const others = entries.filter(
      ({ peerId, trouble }) => peerId !== self && (!isTight || (peers.isOnline(peerId) && trouble === undefined)),
    )
    const overdue = this.#overdue(held, state !== undefined && state.freeBytes < sizeBytes * NEARLY_FULL.freeShare)
    for (const { name, end } of this.#pins) if (overdue.has(name)) end?.()
    // The latest snapshot in common with each other node makes its next increment small.
    const bases = others.slice(0, 2 * COPIES_MAX).flatMap(({ peerId, holds, mayUse }) => {
      const base = held.find((one) => holds.some(({ name }) => name === one.name))?.name
      const sent = this.#sent.get(peerId)?.snapshot.name
      const both = sent === undefined || (base !== undefined && history.contains(base, sent)) ? [base] : [base, sent]
      return both.filter((name = '') => mayUse || !overdue.has(name))
    })
    const old = isCramped || state === undefined ? [] : worthKeeping(held)
    const kept = new Set([
      ...[...history.needed(this.entry), ...this.#pins, this.#lastOfTree()].map((one) => one?.name),
      ...(state === undefined ? [] : bases),
      ...old.slice(0, isTight ? Math.floor(old.length / 2) : undefined).map(({ name }) => name),
    ])
    const all = this.entry.holds.map((one) => held.find(({ name }) => name === one.name) ?? one)
    const holds = all.filter(({ name }) => kept.has(name))
    const surplus = all.flatMap(({ name }) => (kept.has(name) ? [] : [name]))
    // On a full disk, deleting comes first. If the record is stale after a crash, `open` corrects it.
    const updating = Promise.try(() => this.update({ holds, usedBytes: state && roughly(state.usedBytes) }))
    const names = [...kept].flatMap((name) => name ?? [])
    await Promise.all([updating, surplus.length > 0 && this.store.prune(surplus, names)])
    const needsRoom = isCramped || this.#pulling !== undefined || (!this.isWriter && this.#isTight(writer))
    if (state !== undefined && state.sizeBytes > sizeBytes && !needsRoom)
      await this.#image.shrink().catch(() => undefined)
  }

  /** The snapshots that are no longer kept for members without `volume:use`, which could otherwise fill the volume by never catching up. */
  #overdue(held: readonly Snapshot[], isNearlyFull: boolean): Set<string> {
    const nowMs = performance.now()
    this.#oldSinceMs = new Map(held.slice(1).map(({ name }) => [name, this.#oldSinceMs.get(name) ?? nowMs]))
    const late = [...this.#oldSinceMs].filter(([, sinceMs]) => isNearlyFull && nowMs - sinceMs > NEARLY_FULL.patienceMs)
    return new Set(late.map(([name]) => name))
  }

  #isTight(usage: Pick<Entry, 'usedBytes'> | undefined): boolean {
    return (usage?.usedBytes ?? 0) > this.entry.sizeBytes * (1 - FREE_SHARE_MIN)
  }

  #expectWriter(): void {
    if (!this.isWriter) throw new AgentError('taken', `${nameOf(this.key)} is no longer attached on this machine`)
  }

  #labels(): string[] {
    const { history, entries } = this.volume
    return history.held(entries).flatMap(({ label }) => label ?? [])
  }

  #freeLabel(prefix: string): string {
    const labels = this.#labels()
    for (let count = 1; ; count++) {
      const label = count === 1 ? prefix : `${prefix}-${count}`
      if (!labels.includes(label)) return label
    }
  }

  #expectNewLabel(label: string): void {
    const [name, labels] = [nameOf(this.key), this.#labels()]
    if (labels.includes(label))
      throw new AgentError('taken', `${name} already has a snapshot called ${label}`, {
        next: `Choose another name, or delete it with \`agent volume rm ${name}@${label}\`.`,
      })
    if (labels.length >= LABELS_MAX)
      throw new AgentError('limit', `a volume has at most ${LABELS_MAX} named snapshots`, {
        next: `Delete one, such as with \`agent volume rm ${name}@${labels.at(-1)}\`.`,
      })
  }
}

/** To two digits, so that the record is not published again for every block. */
function roughly(bytes: number): number {
  return Number(bytes.toPrecision(2))
}

async function* withProgress(stream: AsyncIterable<Uint8Array>, from: string, { step }: Work) {
  let [bytes, toldMs] = [0, performance.now()]
  for await (const piece of stream) {
    bytes += piece.byteLength
    if (performance.now() - toldMs > PROGRESS_MS) {
      toldMs = performance.now()
      step(`copied ${showSize(bytes)} ${from}`)
    }
    yield piece
  }
}
