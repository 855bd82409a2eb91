/**
 * Makes @libp2p/kad-dht use the peers that peering/dht-table.ts selects, for lookups, announcements and responses. The
 * library goes by distance alone, and keeps dead peers until a bucket is full.
 *
 * Members and bootstraps come before strangers: a lookup asks them first, in a walk that waits for no stranger, and an
 * announcement is stored with them too. The walks share responses, so each peer is still asked once.
 *
 * Known gap: strangers close to a key can fill a lookup's results with false providers.
 */
import { setMaxListeners } from 'node:events'
import { Readable } from 'node:stream'
import type { PeerId } from '@libp2p/interface'
import { EventTypes, type KadDHT, type QueryEvent } from '@libp2p/kad-dht'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { privateMembers } from '../../../base/private-members.ts'
import { type DhtTable, positionOf } from '../peering/dht-table.ts'

/** Bootstraps and members get this long to answer first. */
const HEAD_START_MS_MAX = 1_000
/** Strangers can name new peers for ever. After this, an announcement goes to the peers that have answered. */
const LOOKUP_MS_MAX = 15_000
/** The library refreshes its table every 5 min, at a few KB a peer. The table also learns from every connection. */
const REFRESH_MS = 60 * 60_000
/** Half of a full bucket, so that one peer that comes and goes does not split and merge a bucket each time. */
const MERGED_PEERS_MAX = 10

type Options = { signal?: AbortSignal }
type Request = { peer: { id: PeerId } }
type Query = (request: Request) => AsyncIterable<QueryEvent>
type Walk = (from: PeerId[], query: Query, signal: AbortSignal) => Promise<void>
/** A bucket has either peers or two halves. */
export type Bucket = { prefix?: string; depth?: number; peers?: unknown[]; left?: Bucket; right?: Bucket }
type Internals = {
  routingTable: {
    kb: { root: Bucket }
    closestPeers(kadId: Uint8Array, options?: { exclude?: PeerId[] }): PeerId[]
    remove(peer: PeerId): Promise<void>
  }
  routingTableRefresh: { refreshInterval: number }
  queryManager: {
    routingTable: object
    run: (key: Uint8Array, query: Query, options?: Options) => AsyncIterable<QueryEvent>
  }
  peerRouting: { getClosestPeers(key: Uint8Array, options?: Options): AsyncIterable<QueryEvent> }
}

export function patchRouting(dht: KadDHT, table: DhtTable, self: PeerId): void {
  const internals = internalsOf(dht)
  internals.routingTableRefresh.refreshInterval = REFRESH_MS
  internals.routingTable.closestPeers = (kadId, { exclude = [] } = {}) => {
    const excluded = new Set(exclude.map(String))
    const { fair, spare } = table.closest(Buffer.from(kadId).readUInt32BE(), (peerId) => !excluded.has(peerId))
    return [...fair, ...spare]
  }
  patchLookups(internals, table)
  patchFinalPeers(internals, table, self)
}

/**
 * Removes a peer from the library's table, and merges buckets that are nearly empty. The library only ever splits them,
 * and walks them all at each change, so keys with a common prefix would make the table grow for ever.
 */
export async function removeFromTable(dht: KadDHT, peer: PeerId): Promise<void> {
  const { routingTable } = internalsOf(dht)
  // Only the removal of the peer's tag can fail, and nothing reads that tag.
  await routingTable.remove(peer).catch(() => undefined)
  merge(routingTable.kb.root)
}

function merge(bucket: Bucket): void {
  const { left, right } = bucket
  if (left === undefined || right === undefined) return
  merge(left)
  merge(right)
  if (!left.peers || !right.peers || left.peers.length + right.peers.length > MERGED_PEERS_MAX) return
  bucket.peers = [...left.peers, ...right.peers]
  delete bucket.left
  delete bucket.right
  // The root has lost these when it was split.
  bucket.prefix ??= ''
  bucket.depth ??= 0
}

function patchLookups({ routingTable, queryManager }: Internals, table: DhtTable): void {
  const { run } = queryManager
  queryManager.run = (key, query, options = {}) => {
    const walk: Walk = async (from, shared, signal) => {
      // The library's walk starts from what its routing table returns.
      const start: unknown = Object.create(routingTable, { closestPeers: { value: () => [...from] } })
      const walker: unknown = Object.create(queryManager, { routingTable: { value: start } })
      for await (const _ of run.call(walker, key, shared, { ...options, signal })) {
        // The lookup has reported the event already.
      }
    }
    return lookUp(table, positionOf(key), query, walk, options.signal ?? new AbortController().signal)
  }
}

/** An announcement is stored by the final peers of its lookup. */
function patchFinalPeers({ peerRouting }: Internals, table: DhtTable, self: PeerId): void {
  const closestPeers = peerRouting.getClosestPeers.bind(peerRouting)
  peerRouting.getClosestPeers = async function* (key, options) {
    const answered = new Set<string>()
    for await (const event of closestPeers(key, options)) {
      if (event.name === 'PEER_RESPONSE') answered.add(event.from.toString())
      if (event.name !== 'FINAL_PEER') yield event
    }
    const position = positionOf(key)
    const { fair, spare } = table.closest(position, (peerId) => answered.has(peerId))
    const path = { index: 0, queued: 0, running: 0, total: 0 }
    for (const id of new Set([...table.trusted(position), ...fair, ...spare])) {
      if (answered.has(id.toString()))
        yield { name: 'FINAL_PEER', type: EventTypes.FINAL_PEER, from: self, peer: { id, multiaddrs: [] }, path }
    }
  }
}

async function* lookUp(
  table: DhtTable,
  position: number,
  query: Query,
  walk: Walk,
  outer: AbortSignal,
): AsyncGenerator<QueryEvent> {
  const over = new AbortController()
  const signal = withTimeout(LOOKUP_MS_MAX, AbortSignal.any([outer, over.signal]))
  setMaxListeners(0, signal)
  const events = new Readable({ objectMode: true, read() {} })
  const trusted = table.trusted(position)
  const awaited = new Set(trusted.map(String))
  const headStart = Promise.withResolvers<void>()
  const asked = new Map<string, Promise<QueryEvent[]>>()

  const ask = async (request: Request) => {
    const { id } = request.peer
    const outcome = await Array.fromAsync(query(request))
    if (signal.aborted) return []
    if (outcome.some(({ name }) => name === 'PEER_RESPONSE')) table.admit(id)
    else table.failed(id)
    for (const event of outcome) events.push(event)
    if (awaited.delete(id.toString()) && awaited.size === 0) headStart.resolve()
    return outcome
  }
  const shared: Query = async function* (request) {
    yield* await asked.getOrInsertComputed(request.peer.id.toString(), () => ask(request))
  }
  const walkStrangers = async () => {
    if (trusted.length > 0)
      await untilAborted(headStart.promise, withTimeout(HEAD_START_MS_MAX, signal)).catch(() => undefined)
    const { fair, spare } = table.closest(position)
    await Promise.all([walk(fair, shared, signal), walk(spare, shared, signal)])
  }

  // A walk fails only if it is aborted, or the DHT has stopped.
  void Promise.allSettled([walk(trusted, shared, signal), walkStrangers()]).then(() => {
    over.abort()
    events.push(null)
  })
  try {
    yield* events
    outer.throwIfAborted()
  } finally {
    over.abort()
  }
}

function internalsOf(dht: KadDHT): Internals {
  return privateMembers<Internals>('@libp2p/kad-dht', dht, {
    routingTable: { kb: { root: 'object' }, closestPeers: 'function', remove: 'function' },
    routingTableRefresh: { refreshInterval: 'number' },
    queryManager: { routingTable: 'object', run: 'function' },
    peerRouting: { getClosestPeers: 'function' },
  })
}
