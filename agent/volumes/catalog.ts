/**
 * The volumes of one network: a view of the `volume` records, and this node's own. A record
 * counts if its publisher has `volume:use` on this node; with `volume:hold` it can only say which of their snapshots it holds. Rules: protocols/volume/spec.md.
 */
import { isDeepStrictEqual } from 'node:util'
import { LEASE_MS_MAX } from '../../protocols/records/record.ts'
import type { News } from '../../protocols/volume/exchange.ts'
import { compareWriters, History } from '../../protocols/volume/history.ts'
import {
  bodyOf,
  type Entry,
  entryIn,
  nameOf,
  VOLUME_KIND,
  VOLUMES_PER_NODE_MAX,
  volumeKey,
  writerOf,
} from '../../protocols/volume/volume.ts'
import { AgentError } from '../error.ts'
import { peerIdOf } from '../identity/peer-id.ts'
import type { ClosedNetwork } from '../networks/closed-network.ts'
import type { Inventory } from './inventory.ts'

export type Holder = Entry & { peerId: string; mayUse: boolean }

/** One volume at one moment. */
export type Volume = Pick<Entry, 'sizeBytes' | 'copies'> & {
  key: string
  name: string
  history: History
  /** This node's included. */
  entries: readonly Holder[]
  /** The node that has it attached. */
  writer: Holder | undefined
  isRemoved: boolean
}

export class VolumeCatalog implements Disposable {
  readonly #network: ClosedNetwork
  readonly #inventory: Inventory
  readonly #stack = new DisposableStack()
  /** By the volume's key, then by peer id. */
  readonly #said = new Map<string, Map<string, { seq: number; entry: Entry }>>()
  /** The keys in `#said`, by peer id. */
  readonly #keysOf = new Map<string, Set<string>>()
  readonly #volumes = new Map<string, Volume | undefined>()
  readonly #believed = new Set<string>()
  readonly #listeners = new Set<(key: string) => void>()
  /** Own entries that are not in a record: the disk was full, or they come from the inventory. */
  readonly #unsaved = new Set<string>()

  constructor(network: ClosedNetwork, inventory: Inventory) {
    const { records, membership, members, self } = network
    this.#network = network
    this.#inventory = inventory
    for (const record of [...records.own(VOLUME_KIND), ...records.list(VOLUME_KIND)])
      this.hear(peerIdOf(record.publisher), record.name, record)
    for (const { network: id, key, entry } of inventory.list()) {
      if (id !== network.id || this.own(key) !== undefined) continue
      this.#set(self, key, { seq: 0, entry })
      this.#unsaved.add(key)
    }
    this.#stack.defer(
      records.onChange((changes) => {
        for (const { kind, publisher, name, record } of changes) {
          if (kind !== VOLUME_KIND) continue
          const peerId = peerIdOf(publisher)
          // What this node has in memory is never older than its record, and stays true when that expires.
          if (peerId !== self || this.own(name) === undefined) this.hear(peerId, name, record)
        }
      }),
    )
    const reconsider = () => {
      for (const key of this.keys()) this.#changed(key)
    }
    this.#stack.defer(membership.onChange(reconsider))
    this.#stack.defer(members.onChange(reconsider))
    this.#stack.use(network.renew(VOLUME_KIND, LEASE_MS_MAX))
  }

  [Symbol.dispose](): void {
    this.#stack.dispose()
  }

  /** Returns a function that unsubscribes. */
  onChange(listener: (key: string) => void): () => void {
    this.#listeners.add(listener)
    return () => void this.#listeners.delete(listener)
  }

  keys(): string[] {
    return [...this.#said.keys()]
  }

  ownKeys(): string[] {
    return [...(this.#keysOf.get(this.#network.self) ?? [])]
  }

  get(key: string): Volume | undefined {
    if (this.#said.has(key) && !this.#volumes.has(key)) this.#volumes.set(key, this.#assemble(key))
    return this.#volumes.get(key)
  }

  /** @throws {AgentError} `not-found` */
  expect(key: string): Volume {
    const volume = this.get(key)
    if (volume !== undefined && !volume.isRemoved) return volume
    throw new AgentError('not-found', `there is no volume ${nameOf(key)}`, { next: '`agent volume ls` lists them.' })
  }

  own(key: string): Entry | undefined {
    return this.#said.get(key)?.get(this.#network.self)?.entry
  }

  /** Publishes this node's entry, with the writers that its snapshots need; or withdraws it. It is on disk when this returns. */
  put(key: string, wanted: Entry | undefined): void {
    const { records, self } = this.#network
    const entry = wanted && this.#withLineage(key, wanted)
    const isSame = isDeepStrictEqual(entry, this.own(key))
    if (isSame && !this.#unsaved.has(key)) return
    if (this.own(key) === undefined && this.ownKeys().length >= VOLUMES_PER_NODE_MAX)
      throw new AgentError('limit', `a machine has at most ${VOLUMES_PER_NODE_MAX} volumes and copies in a network`)
    const before = this.#said.get(key)?.get(self)
    const said = isSame ? before : entry && { seq: before?.seq ?? 0, entry }
    this.#unsaved.add(key)
    // Listeners write too, so on a full disk, telling them of each further attempt would never end.
    if (!isSame) this.#set(self, key, said)
    this.#inventory.note(this.#network.id, key, entry)
    if (said === undefined) records.remove(VOLUME_KIND, key)
    else said.seq = records.put({ kind: VOLUME_KIND, name: key, body: bodyOf(said.entry), leaseMs: LEASE_MS_MAX }).seq
    this.#unsaved.delete(key)
  }

  /** This node's entry, to send along with a request or reply. */
  news(key: string): { news?: NonNullable<News> } {
    const said = this.#said.get(key)?.get(this.#network.self)
    return said === undefined ? {} : { news: { seq: said.seq, body: bodyOf(said.entry) } }
  }

  /** Takes what a member says about itself. Without `news`, it has nothing of the volume. */
  hear(peerId: string, key: string, news: News): void {
    const known = this.#said.get(key)?.get(peerId)
    if (news !== undefined && known !== undefined && news.seq < known.seq) return
    const entry = news && volumeKey.safeParse(key).success ? entryIn(news.body) : undefined
    const isFull = (this.#keysOf.get(peerId)?.size ?? 0) >= VOLUMES_PER_NODE_MAX
    if (known === undefined && (entry === undefined || isFull)) return
    if (news !== undefined && known !== undefined && isDeepStrictEqual(entry, known.entry)) known.seq = news.seq
    else this.#set(peerId, key, news && entry && { seq: news.seq, entry })
  }

  /** Until disposed, what members with only `volume:hold` say counts even if nobody vouches for it. That lets them choose the volume's state. */
  believeHolders(key: string): Disposable {
    this.#believed.add(key)
    this.#volumes.delete(key)
    return {
      [Symbol.dispose]: () => {
        this.#believed.delete(key)
        this.#changed(key)
      },
    }
  }

  /** Whether a member may do this with the volume on this node. `use` includes `hold`. */
  allows(peerId: string, verb: 'use' | 'hold', key: string): boolean {
    const { self, members, membership } = this.#network
    if (peerId === self) return true
    const member = this.#network.memberOf(peerId) ?? members.get(peerId)
    const has = (word: string) => member !== undefined && membership.allows(member, `volume:${word} ${nameOf(key)}`)
    return has('use') || has(verb)
  }

  #withLineage(key: string, entry: Entry): Entry {
    const history = new History([entry, ...(this.get(key)?.entries ?? [])])
    const ids = [entry.writing, entry.sealed, ...entry.holds.map(({ name }) => writerOf(name))]
    return { ...entry, writers: history.lineageOf([...new Set(ids.flatMap((id) => id ?? []))]) }
  }

  #set(peerId: string, key: string, said: { seq: number; entry: Entry } | undefined): void {
    const entries = this.#said.get(key) ?? new Map<string, { seq: number; entry: Entry }>()
    const keys = this.#keysOf.get(peerId) ?? new Set<string>()
    this.#said.set(key, entries)
    this.#keysOf.set(peerId, keys)
    if (said === undefined) {
      entries.delete(peerId)
      keys.delete(key)
    } else {
      entries.set(peerId, said)
      keys.add(key)
    }
    if (entries.size === 0) this.#said.delete(key)
    if (keys.size === 0) this.#keysOf.delete(peerId)
    this.#changed(key)
  }

  #changed(key: string): void {
    this.#volumes.delete(key)
    for (const listener of this.#listeners) listener(key)
  }

  #assemble(key: string): Volume | undefined {
    const said = [...(this.#said.get(key) ?? [])].sort(([a], [b]) => (a < b ? -1 : 1))
    const users = said.flatMap(([peerId, { entry }]) =>
      this.allows(peerId, 'use', key) ? [{ ...entry, peerId, mayUse: true }] : [],
    )
    const latest = users
      .flatMap(({ writers }) => writers)
      .sort(compareWriters)
      .at(-1)
    const vouched = new History(users)
    const heads = { holds: vouched.heads(users) }
    const isBelieved = latest === undefined || this.#believed.has(key)
    const holders = said.flatMap(([peerId, { entry }]): Holder[] => {
      if (this.allows(peerId, 'use', key) || !this.allows(peerId, 'hold', key)) return []
      const holder = {
        ...entry,
        peerId,
        mayUse: false,
        writing: undefined,
        removed: undefined,
        dropped: [],
        unlabeled: [],
      }
      if (isBelieved) return [holder]
      const holds = entry.holds.flatMap(({ name, takenMs }) => (vouched.covers(heads, name) ? [{ name, takenMs }] : []))
      return [{ ...holder, writers: [], holds }]
    })
    // Where records disagree about a writer or a label, the first one counts.
    const entries = [...users, ...holders]
    const writer = latest && entries.find(({ writing, peerId }) => writing === latest.id && peerId === latest.node)
    const first = writer ?? entries[0]
    if (first === undefined) return undefined
    const { sizeBytes, copies } = first
    const isRemoved = entries.some(({ removed }) => removed)
    return { key, name: nameOf(key), sizeBytes, copies, history: new History(entries), entries, writer, isRemoved }
  }
}
