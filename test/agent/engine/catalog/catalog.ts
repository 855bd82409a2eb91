/**
 * What the catalog's tests share: stores in memory with a clock that the test sets, records of publishers that are not nodes, and a
 * network of nodes in memory that gossips and opens streams.
 */

import type { Stream } from '@libp2p/interface'
import type { Log } from '../../../../agent/base/log.ts'
import { Records, type RecordsOptions } from '../../../../agent/engine/catalog/records.ts'
import {
  type Gossip,
  type Peers,
  Replicator,
  type ReplicatorOptions,
} from '../../../../agent/engine/catalog/replicator.ts'
import { ephemeralNodeKey, type NodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { peerIdOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import { type Database, openDatabase } from '../../../../agent/engine/state/database.ts'
import { encodeRecord, OPEN_NETWORK, type SignedRecord } from '../../../../protocols/records/record.ts'
import { randomFrom } from '../../../support/random.ts'
import { streamPair } from '../../../support/stream-pair.ts'
import { stopwatch } from '../../../support/waiting.ts'

export const START_MS = Date.parse('2026-01-01T00:00:00Z')
export const MINUTE_MS = 60_000
export const DAY_MS = 24 * 60 * MINUTE_MS

export type Entry = { fields: unknown; event: string }

/** Keeps what was logged. */
export function keptLog(): Log & { entries: Entry[] } {
  const entries: Entry[] = []
  const keep = (fields: unknown, event?: string) => void entries.push({ fields, event: event ?? String(fields) })
  return { entries, debug: () => {}, info: keep, warn: keep, error: keep } as unknown as Log & { entries: Entry[] }
}

export type Clock = { now: () => number; at: number }

export function clockAt(at = START_MS): Clock {
  const clock = { at, now: () => clock.at }
  return clock
}

export type Store = { records: Records; db: Database; key: NodeKey; clock: Clock; log: ReturnType<typeof keptLog> }

export function makeStore(
  options: { clock?: Clock; key?: NodeKey; path?: string; network?: Uint8Array } & Pick<
    RecordsOptions,
    'groupOf' | 'isMember'
  > = {},
): Store & Disposable {
  const { clock = clockAt(), key = ephemeralNodeKey(), path = ':memory:', network = OPEN_NETWORK, ...rest } = options
  const log = keptLog()
  const db = openDatabase(path)
  const records = new Records(db, { network, signer: key, now: clock.now, log, ...rest })
  const dispose = () => {
    records[Symbol.dispose]()
    db.close()
  }
  return { records, db, key, clock, log, [Symbol.dispose]: dispose }
}

export type Said = {
  kind?: string
  name?: string
  seq?: number
  issued?: number
  leaseMs?: number
  network?: Uint8Array
} & ({ body?: unknown } | { deleted: true })

/** A record of any publisher. */
export function recordBy(key: NodeKey, said: Said = {}): SignedRecord {
  const { kind = 'note', name = 'a', issued = START_MS, leaseMs = DAY_MS, network = OPEN_NETWORK, ...rest } = said
  const { seq = issued, ...what } = rest
  const content = 'deleted' in what ? { deleted: true as const } : { body: what.body ?? null }
  return encodeRecord({ network, kind, name, seq, issued, expires: issued + leaseMs, ...content }, key)
}

/** What two stores must have in common to agree. */
export function stateOf({ records }: Pick<Store, 'records'>): string {
  Array.from(records.recount())
  return Buffer.from(records.bucketDigests()).toString('hex')
}

export type FakeNode = Store & AsyncDisposable & { peerId: string; replicator: Replicator }

/** Nodes whose links, gossip and streams the test decides over. */
export class FakeMesh {
  readonly nodes: FakeNode[] = []
  /** Address ranges, by peer id. */
  readonly ranges = new Map<string, string>()
  readonly #links = new Map<string, Set<string>>()
  readonly #dialled = new Set<string>()
  readonly #handlers = new Map<string, (stream: Stream, peerId: string) => Promise<void> | void>()
  readonly #validators = new Map<string, Parameters<Gossip['subscribe']>[0]>()
  readonly #listeners = new Map<string, Parameters<Peers['onPeer']>[0]>()
  /** Whether gossip gets through. */
  isGossiping = true
  backlogBytes = 0
  /** Peers that every node takes for members of a closed network. */
  readonly members = new Set<string>()
  /** Bytes sent over streams. */
  streamedBytes = 0
  readonly opened: { from: string; to: string }[] = []
  /** Peers that a stream was asked for while they were not connected. */
  readonly redialled: string[] = []

  async node(
    options: { clock?: Clock; intervalMs?: number; store?: Store & Disposable } & Pick<
      ReplicatorOptions,
      'members'
    > = {},
  ): Promise<FakeNode> {
    const { store = makeStore(options), members } = options
    const peerId = peerIdOf(store.key.publicKey)
    this.#links.set(peerId, new Set())
    const { intervalMs = 3_600_000 } = options
    const replicator = await Replicator.start({
      records: store.records,
      gossip: this.#gossipOf(peerId),
      peers: { ...this.#peersOf(peerId), wasOfUse: (other) => store.records.wasOfUse(other) },
      log: store.log,
      random: () => 0.5,
      intervalMs,
      ...(members && { members }),
    })
    const dispose = async () => {
      await replicator[Symbol.asyncDispose]()
      store[Symbol.dispose]()
    }
    const node = { ...store, peerId, replicator, [Symbol.asyncDispose]: dispose }
    this.nodes.push(node)
    return node
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.nodes.map((node) => node[Symbol.asyncDispose]()))
  }

  /** The first dials the second. */
  connect(from: { peerId: string }, to: { peerId: string }): void {
    this.#dialled.add(from.peerId + to.peerId)
    this.#links.get(from.peerId)?.add(to.peerId)
    this.#links.get(to.peerId)?.add(from.peerId)
    this.#listeners.get(from.peerId)?.(to.peerId, 'outbound')
    this.#listeners.get(to.peerId)?.(from.peerId, 'inbound')
  }

  disconnect(a: { peerId: string }, b: { peerId: string }): void {
    this.#links.get(a.peerId)?.delete(b.peerId)
    this.#links.get(b.peerId)?.delete(a.peerId)
  }

  /** The node accepts streams, but never answers. */
  mute({ peerId }: FakeNode): void {
    this.#handlers.set(peerId, () => undefined)
  }

  /** As if `from` had gossiped it. */
  tell(from: string, to: { peerId: string }, bytes: Uint8Array): string | undefined {
    return this.#validators.get(to.peerId)?.(bytes, from)
  }

  #flood(from: string, bytes: Uint8Array, seen: Set<string>): number {
    seen.add(from)
    let reached = 0
    for (const to of this.#links.get(from) ?? []) {
      if (seen.has(to)) continue
      seen.add(to)
      reached++
      if (this.#validators.get(to)?.(Uint8Array.from(bytes), from) === 'accept') this.#flood(to, bytes, seen)
    }
    return reached
  }

  #gossipOf(peerId: string): Gossip {
    return {
      publish: async (bytes) => (this.isGossiping ? this.#flood(peerId, bytes, new Set()) : 0),
      subscribe: (validate, maySend) =>
        void this.#validators.set(peerId, (bytes, from) =>
          maySend(from, bytes, this.backlogBytes) ? validate(bytes, from) : 'ignore',
        ),
    }
  }

  #peersOf(peerId: string): Peers {
    return {
      onPeer: (listener) => {
        this.#listeners.set(peerId, listener)
        return () => void this.#listeners.delete(peerId)
      },
      isMember: (other) => this.members.has(other),
      groupOf: (other) => this.ranges.get(other),
      dialledRange: (other) => (this.#dialled.has(peerId + other) ? other : undefined),
      connected: () => [...(this.#links.get(peerId) ?? [])],
      openStream: async (to) => {
        const handler = this.#handlers.get(to)
        if (!this.#links.get(peerId)?.has(to)) this.redialled.push(to)
        if (!this.#links.get(peerId)?.has(to) || !handler) throw new Error('not connected')
        this.opened.push({ from: peerId, to })
        const [ours, theirs] = streamPair()
        void handler(theirs, peerId)
        for (const end of [ours, theirs]) {
          const send = end.send.bind(end)
          end.send = (bytes) => {
            this.streamedBytes += bytes.byteLength
            return send(bytes)
          }
        }
        return ours
      },
      handle: async (_protocol, handler) => void this.#handlers.set(peerId, handler),
      unhandle: async () => void this.#handlers.delete(peerId),
    }
  }
}

/** Waits until it holds; by default not as long as the replicator's periodic sync, which would hide a fault. */
export async function until(holds: () => boolean, waitMs = 25_000): Promise<void> {
  const elapsedMs = stopwatch()
  while (!holds()) {
    if (elapsedMs() > waitMs) throw new Error(`still not so after ${waitMs} ms`)
    await new Promise((resolve) => setTimeout(resolve, 5))
  }
}

export function shuffled<T>(list: readonly T[]): T[] {
  const random = randomFrom(7)
  return list
    .map((one) => ({ one, at: random() }))
    .sort((a, b) => a.at - b.at)
    .map(({ one }) => one)
}
