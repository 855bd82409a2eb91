/**
 * Makes kad-dht's lookups, announcements and responses use the peers that dht-table.ts selects.
 *
 * The library's walk asks the closest peers first, so strangers that say nothing, or name more of their kind, keep it from ever asking anyone else. A
 * lookup is therefore three walks that do not wait for each other's peers: from bootstraps and members, from the peers within their sites' shares, and
 * from the rest. They share responses, so each peer is still asked once.
 *
 * Known gap: four sites can surround a key. A lookup then finds only what a connected bootstrap or member knows itself.
 */
import { setMaxListeners } from 'node:events'
import { Readable } from 'node:stream'
import type { PeerId } from '@libp2p/interface'
import { EventTypes, type QueryEvent } from '@libp2p/kad-dht'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { inTurns } from '../limits/yielding.ts'
import { type DhtTable, positionOf } from './dht-table.ts'

/** Bootstraps and members get this long to answer first. */
const HEAD_START_MS_MAX = 1_000
/**
 * The library ends a lookup at twenty providers, real or not, and ten can come from this node's store (stack.ts). Strangers can fill any peer's
 * response, so only a few providers pass until all bootstraps and members have answered or failed.
 */
const EARLY = { eachMax: 2, allMax: 9 }
/** One of them may be asleep, and a fetch waits only five seconds for providers. */
const HOLD_MS_MAX = 3_500
/** Of the providers that had to wait: two full responses. */
const LATE_MAX = 80
/** Strangers can name new peers for ever. After this, an announcement goes to those that have answered, well within its own limit (providers.ts). */
const LOOKUP_MS_MAX = 15_000

type Options = { signal?: AbortSignal }
type Request = { peer: { id: PeerId } }
type Response = Extract<QueryEvent, { name: 'PEER_RESPONSE' }>
type Query = (request: Request) => AsyncIterable<QueryEvent>
type Walk = (from: PeerId[], query: Query, signal: AbortSignal) => Promise<void>

/** kad-dht's parts, which its interface does not show (16.x). */
export type LookupParts = {
  routingTable: { closestPeers(kadId: Uint8Array, options?: { exclude?: PeerId[] }): PeerId[] }
  queryManager: { run: (key: Uint8Array, query: Query, options?: Options) => AsyncIterable<QueryEvent> }
  peerRouting: { getClosestPeers(key: Uint8Array, options?: Options): AsyncIterable<QueryEvent> }
}

export function steerLookups(parts: LookupParts, table: DhtTable, self: PeerId): void {
  const { routingTable, queryManager, peerRouting } = parts
  routingTable.closestPeers = (kadId, { exclude = [] } = {}) => {
    const excluded = new Set(exclude.map(String))
    const { fair, spare } = table.closest(Buffer.from(kadId).readUInt32BE(), (peerId) => !excluded.has(peerId))
    return [...fair, ...spare]
  }

  const { run } = queryManager
  queryManager.run = (key, query, options = {}) => {
    const walk: Walk = async (from, shared, signal) => {
      // The library's walk starts from what its routing table returns.
      const start: unknown = Object.create(routingTable, { closestPeers: { value: () => [...from] } })
      const walker: unknown = Object.create(queryManager, { routingTable: { value: start } })
      for await (const _ of run.call(walker, key, shared, { ...options, signal })) {
        // The lookup has reported it already.
      }
    }
    return lookUp(table, positionOf(key), query, walk, options.signal ?? new AbortController().signal)
  }

  // An announcement is stored by the final peers.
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
  const held = new HeldProviders()
  const release = () => {
    awaited.clear()
    for (const event of held.release()) events.push(event)
    headStart.resolve()
  }
  const late = setTimeout(release, HOLD_MS_MAX)

  const ask = async (request: Request) => {
    const { id } = request.peer
    const outcome = await Array.fromAsync(query(request))
    if (signal.aborted) return []
    if (outcome.some(({ name }) => name === 'PEER_RESPONSE')) table.admit(id)
    else table.failed(id)
    for (const event of outcome)
      events.push(
        event.name === 'PEER_RESPONSE' && awaited.size > 0 ? held.limit(event, awaited.has(id.toString())) : event,
      )
    if (awaited.delete(id.toString()) && awaited.size === 0) release()
    return outcome
  }
  const shared: Query = async function* (request) {
    const peerId = request.peer.id.toString()
    const outcome = asked.get(peerId) ?? ask(request)
    asked.set(peerId, outcome)
    yield* await outcome
  }
  const walkOthers = async () => {
    if (trusted.length > 0)
      await untilAborted(headStart.promise, withTimeout(HEAD_START_MS_MAX, signal)).catch(() => undefined)
    const { fair, spare } = table.closest(position)
    await Promise.all([walk(fair, shared, signal), walk(spare, shared, signal)])
  }

  // A walk fails only if it is aborted, or the DHT has stopped.
  void Promise.allSettled([walk(trusted, shared, signal), walkOthers()]).then(() => {
    over.abort()
    release()
    events.push(null)
  })
  try {
    yield* events
    outer.throwIfAborted()
  } finally {
    clearTimeout(late)
    over.abort()
  }
}

class HeldProviders {
  readonly #waiting: { response: Response; provider: Response['providers'][number]; group: string }[] = []
  #earlyLeft = EARLY.allMax

  /** The response with only the providers that may pass now. */
  limit(response: Response, isTrusted: boolean): Response {
    const providers = response.providers.slice(0, Math.min(EARLY.eachMax, this.#earlyLeft))
    this.#earlyLeft -= providers.length
    const group = isTrusted ? response.from.toString() : 'strangers'
    if (isTrusted || this.#waiting.length < LATE_MAX)
      for (const provider of response.providers.slice(providers.length))
        this.#waiting.push({ response, provider, group })
    return { ...response, providers }
  }

  /** The rest as one response, which the library takes whole. Each bootstrap and member has a turn, and all strangers share one. */
  release(): Response[] {
    const ranked = inTurns(this.#waiting.splice(0), ({ group }) => group)
    const distinct = new Map(ranked.map(({ one: { provider } }) => [provider.id.toString(), provider]))
    const providers = [...distinct.values()].slice(0, LATE_MAX)
    return ranked[0] ? [{ ...ranked[0].one.response, closer: [], providers }] : []
  }
}
