/**
 * The volumes of one network: a view of the `volume` records, and this node's own. A record
 * counts if its publisher has `volume:use` on this node; with `volume:hold` only what a writer has signed counts. Rules: protocols/volume/spec.md.
 *
 * Known gap: a node without a record of a volume cannot tell its writer, so a member with `volume:use` there can pose
 * as a later one.
 */

import { isDeepStrictEqual } from 'node:util'
import type { StatementSigner } from '../../../protocols/membership/statement.ts'
import { LEASE_MS_MAX } from '../../../protocols/records/record.ts'
import { safeParseAs } from '../../../protocols/schema.ts'
import type { News } from '../../../protocols/volume/exchange.ts'
import { compareWriters, History } from '../../../protocols/volume/history.ts'
import { type Claim, type Claims, Evidence, isProven, proofOf, type Signers } from '../../../protocols/volume/proof.ts'
import {
  bodyOf,
  type Entry,
  entryIn,
  nameOf,
  type Snapshot,
  VOLUME_KIND,
  VOLUMES_PER_NODE_MAX,
  volumeKey,
  writerOf,
} from '../../../protocols/volume/volume.ts'
import { AgentError } from '../../base/error.ts'
import { Listeners } from '../../base/listeners.ts'
import { followRecords } from '../../engine/catalog/record-view.ts'
import { peerIdOf, publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { isDiskFull } from '../../engine/state/disk.ts'
import type { Inventory } from './inventory.ts'

/**
 * Records that are read for one volume: this many of users, and as many of those that only hold. An honest volume has a
 * writer, eight copies and a few former ones. A record that is left out is like one that has not arrived yet.
 */
export const ENTRIES_MAX = 32

export type Holder = Entry & { peerId: string; mayUse: boolean }

/** One volume at one moment. */
export type Volume = Pick<Entry, 'sizeBytes' | 'copies'> & {
  key: string
  name: string
  history: History
  /** This node's included. At most ENTRIES_MAX of users, and as many of others. */
  entries: readonly Holder[]
  /** Whether records were left out of `entries`. Then they cannot show that nobody has something. */
  hides: { users: boolean; any: boolean }
  /** The node that has it attached. */
  writer: Holder | undefined
  /** What a copy must contain before failover may use it: see progress.ts. */
  required: string | undefined
  isRemoved: boolean
  /** Only members without `volume:use` tell of it, so they may have invented it. Its name alone never means it. */
  isOrphan: boolean
  /**
   * The holders again, with only their doubted snapshots: those of a writer that is no longer a user, unless a user lists them. They may be the last
   * work of a lost machine or that of its thief, so only a person may choose one.
   */
  doubted: readonly Holder[]
  /** What counts of a snapshot that a member without `volume:use` names. Doubted ones count if `goal` contains them. */
  vouch: (snapshot: Snapshot, goal?: string) => Snapshot | undefined
}

export class VolumeCatalog implements Disposable {
  readonly #network: ClosedNetwork
  readonly #inventory: Inventory
  readonly #signer: StatementSigner
  readonly #stack = new DisposableStack()
  /** By the volume's key, then by peer id. */
  readonly #said = new Map<string, Map<string, { seq: number; entry: Entry }>>()
  /** The keys in `#said`, by peer id. */
  readonly #keysOf = new Map<string, Set<string>>()
  readonly #volumes = new Map<string, Volume | undefined>()
  readonly #adopted = new Set<string>()
  /** So that a signature is checked once for each record, and not at each change of the volume. */
  readonly #checked = new WeakMap<Claim, { node: string; isSigned: boolean }>()
  readonly #listeners = new Listeners<[key: string]>()
  /** Own entries that are not in a record: the disk was full, or they come from the inventory. */
  readonly #unsaved = new Set<string>()

  constructor(network: ClosedNetwork, inventory: Inventory, signer: StatementSigner) {
    const { records, membership, members, scope, self } = network
    this.#network = network
    this.#inventory = inventory
    this.#signer = signer
    for (const record of records.own(VOLUME_KIND)) this.hear(self, record.name, record)
    this.#stack.defer(
      followRecords(records, { kind: VOLUME_KIND }, ({ publisher, name, record }) => {
        const peerId = peerIdOf(publisher)
        // What this node has in memory is never older than its record, and stays true when that expires.
        if (peerId !== self || this.own(name) === undefined) this.hear(peerId, name, record)
      }),
    )
    for (const { network: id, key, entry } of inventory.list()) {
      if (id !== network.id || this.own(key) !== undefined) continue
      this.#set(self, key, { seq: 0, entry })
      this.#unsaved.add(key)
    }
    const reconsider = () => {
      for (const key of this.keys()) this.#changed(key)
    }
    this.#stack.defer(membership.onChange(reconsider))
    this.#stack.defer(members.onChange(reconsider))
    // A member that withholds its member record counts only while it is connected.
    const reconsiderOf = (peerId: string) => {
      if (members.get(peerId) === undefined) for (const key of this.#keysOf.get(peerId) ?? []) this.#changed(key)
    }
    this.#stack.defer(scope.onPeer(reconsiderOf))
    this.#stack.defer(scope.onPeerGone(reconsiderOf))
    this.#stack.use(network.renew(VOLUME_KIND, LEASE_MS_MAX))
  }

  [Symbol.dispose](): void {
    this.#stack.dispose()
  }

  /** Returns a function that unsubscribes. */
  onChange(listener: (key: string) => void): () => void {
    return this.#listeners.add(listener)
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

  /** What each node says that it has, by peer id, whether or not that counts here. */
  told(key: string): [string, Entry][] {
    return [...(this.#said.get(key) ?? [])].map(([peerId, { entry }]) => [peerId, entry])
  }

  /** Whether this node's entry is newer than its record. Members then hear of it only through `news`. */
  isUnsaved(key: string): boolean {
    return this.#unsaved.has(key)
  }

  /**
   * Publishes this node's entry, with the writers and proofs that its snapshots need; or withdraws it. It is on disk when this returns. The exception
   * is a change of automatic snapshots on a full disk: copies must go on, and the next start finds those snapshots in the image.
   */
  put(key: string, wanted: Entry | undefined): void {
    const { records, self } = this.#network
    const entry = wanted && this.#withProofs(key, this.#withLineage(key, wanted))
    const isSame = isDeepStrictEqual(entry, this.own(key))
    if (isSame && !this.#unsaved.has(key)) return
    if (this.own(key) === undefined && this.ownKeys().length >= VOLUMES_PER_NODE_MAX)
      throw new AgentError('limit', `a machine has at most ${VOLUMES_PER_NODE_MAX} volumes and copies in a network`)
    const before = this.#said.get(key)?.get(self)
    const said = isSame ? before : entry && { seq: before?.seq ?? 0, entry }
    this.#unsaved.add(key)
    // Listeners write too, so on a full disk, telling them of each further attempt would never end.
    if (!isSame) this.#set(self, key, said)
    const mustLast = this.#inventory.note(this.#network.id, key, entry) || entry?.store === undefined
    try {
      if (said === undefined) records.remove(VOLUME_KIND, key)
      else said.seq = records.put({ kind: VOLUME_KIND, name: key, body: bodyOf(said.entry), leaseMs: LEASE_MS_MAX }).seq
      this.#unsaved.delete(key)
    } catch (error) {
      if (mustLast || !isDiskFull(error)) throw error
    }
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
    const entry = news && safeParseAs(volumeKey, key).success ? entryIn(news.body) : undefined
    const isFull = (this.#keysOf.get(peerId)?.size ?? 0) >= VOLUMES_PER_NODE_MAX
    if (known === undefined && (entry === undefined || isFull)) return
    if (news !== undefined && known !== undefined && isDeepStrictEqual(entry, known.entry)) known.seq = news.seq
    else this.#set(peerId, key, news && entry && { seq: news.seq, entry })
  }

  /** An orphan stays one until disposed, although this node's own record lists the first snapshot that arrives. */
  adopt(key: string): Disposable {
    this.#adopted.add(key)
    return {
      [Symbol.dispose]: () => {
        this.#adopted.delete(key)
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

  /** Signs what this node has made. A snapshot that was found on the disk gets its time and proof from another record. */
  #withProofs(key: string, entry: Entry): Entry {
    const { id: network, self } = this.#network
    const signed = <T extends Claim>(claim: T): T => ({
      ...claim,
      proof: proofOf({ network, key }, claim, this.#signer),
    })
    const withProof = (one: Snapshot): Snapshot => {
      if (entry.writers.some(({ id, node }) => id === writerOf(one.name) && node === self)) return signed(one)
      const others = this.get(key)?.entries.flatMap(({ holds }) => holds)
      const same = others?.find(({ name, proof }) => name === one.name && proof !== undefined)
      return same?.proof === undefined ? one : { ...one, takenMs: same.takenMs, proof: same.proof }
    }
    return {
      ...entry,
      writers: entry.writers.map((one) => (one.proof === undefined && one.node === self ? signed(one) : one)),
      holds: entry.holds.map((one) => (one.proof === undefined ? withProof(one) : one)),
    }
  }

  #signersOf(key: string): Signers {
    const { id: network } = this.#network
    return {
      isUser: (node) => this.allows(node, 'use', key),
      hasSigned: (node, claim) => {
        const checked = this.#checked.get(claim)
        if (checked?.node === node) return checked.isSigned
        const publicKey = publisherOf(node)
        const isSigned = publicKey !== undefined && isProven({ network, key }, claim, publicKey)
        this.#checked.set(claim, { node, isSigned })
        return isSigned
      },
    }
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
    this.#listeners.emit(key)
  }

  /** This node comes first, then the writers that it knows, the latest first. The rest keep their order of arrival. */
  #capped<One extends { peerId: string }>(key: string, all: readonly One[]): readonly One[] {
    if (all.length <= ENTRIES_MAX) return all
    const writers = this.own(key)?.writers.toSorted(compareWriters) ?? []
    const known = [...writers.map(({ node }) => node), this.#network.self]
    return all.toSorted((a, b) => known.lastIndexOf(b.peerId) - known.lastIndexOf(a.peerId)).slice(0, ENTRIES_MAX)
  }

  #assemble(key: string): Volume | undefined {
    const { use = [], hold = [] } = Object.groupBy(
      this.told(key).map(([peerId, entry]) => ({ peerId, entry })),
      ({ peerId }) => (this.allows(peerId, 'use', key) ? 'use' : this.allows(peerId, 'hold', key) ? 'hold' : 'none'),
    )
    const chosenOf = (all: typeof use) =>
      this.#capped(key, all)
        .map(({ peerId, entry }) => ({ ...entry, peerId }))
        .sort((a, b) => (a.peerId < b.peerId ? -1 : 1))
    const users = chosenOf(use).map((one) => ({ ...one, mayUse: true }))
    const unproven = chosenOf(hold)
    // Also a user that is left out keeps the holders from being believed without proofs.
    const isOrphan = hold.length > 0 && (this.#adopted.has(key) || use.every(({ entry }) => entry.writers.length === 0))
    const evidence = isOrphan ? ON_TRUST : new Evidence(users, unproven, this.#signersOf(key))
    const ignored = { mayUse: false, writing: undefined, removed: undefined, dropped: [], unlabeled: [] }
    // Where records disagree about a writer or a label, the first one counts.
    const entries = [...users, ...unproven.map((one): Holder => ({ ...one, ...ignored, ...evidence.claims(one) }))]
    const history = new History(entries)
    const latest = history.latestWriter()
    const writer = latest && entries.find(({ writing, peerId }) => writing === latest.id && peerId === latest.node)
    const last = writer ?? users.find(({ sealed, peerId }) => sealed === latest?.id && peerId === latest?.node)
    const first = last ?? users.toSorted((a, b) => b.sizeBytes - a.sizeBytes)[0] ?? entries[0]
    if (first === undefined) return undefined
    const { sizeBytes, copies } = first
    const isRemoved = entries.some(({ removed }) => removed)
    const doubted = unproven.map((one): Holder => {
      const holds = one.holds.flatMap((claim) => (evidence.snapshot(claim) ? [] : (evidence.signed(claim) ?? [])))
      return { ...one, ...ignored, writers: [], holds }
    })
    const vouch = (claim: Snapshot, goal?: string) =>
      goal !== undefined && history.contains(goal, claim.name) ? evidence.signed(claim) : evidence.snapshot(claim)
    const hides = { users: users.length < use.length, any: entries.length < use.length + hold.length }
    return {
      key,
      name: nameOf(key),
      sizeBytes,
      copies,
      history,
      entries,
      hides,
      writer,
      required: last?.required,
      isRemoved,
      isOrphan,
      doubted,
      vouch,
    }
  }
}

/** Nobody is left to vouch for an orphan. Whoever attaches it by its id takes its holders' word. */
const ON_TRUST: Pick<Evidence, 'claims' | 'snapshot' | 'signed'> = {
  claims: ({ writers, holds }: Claims) => ({ writers, holds }),
  snapshot: (one) => one,
  signed: (one) => one,
}
