/**
 * Keeps gossip flowing to each connected peer. Unpatched, @libp2p/gossipsub resets a stream whose queue overflows, and
 * never opens another on the same connection. It also has no limit on what it passes on for other nodes.
 *
 * Here a peer that falls behind misses messages instead, and catches up by replication. A stream that is lost anyway is
 * reopened with back-off.
 */
import type { GossipSub } from '@libp2p/gossipsub'
import type { Connection, PeerId, Stream } from '@libp2p/interface'
import { privateMembers } from '../../../base/private-members.ts'

/** Waiting to be sent to one peer; above this the stream is reset. */
export const QUEUED_BYTES_MAX = 8 * 1024 * 1024
/** Messages are dropped above this, which leaves room for subscriptions and control messages. */
const QUEUED_MESSAGE_BYTES_MAX = 6 * 1024 * 1024
/** A message's author, signature, topic and framing. */
const ENVELOPE_BYTES = 256
const ID_BYTES = 34
/** One id with its framing. */
const IDONTWANT_BYTES = 120
/** The first attempt is at the next heartbeat. The wait then doubles, until a stream has lasted the longest wait. */
const REOPEN_MS_MIN = 1_000
const REOPEN_MS_MAX = 60_000
/** The library also tries whenever the peer opens a stream. A connection gets a burst of those, then one a period. */
const PROMPTED = { burst: 4, periodMs: 10_000 }

type Internals = {
  peers: Map<string, PeerId>
  mesh: Map<string, Set<string>>
  streamsOutbound: Map<string, { rawStream: Stream }>
  /** False if nothing was sent. */
  sendRpc(peerId: string, rpc: Rpc): boolean
  /** Does nothing if there is a stream already. Never rejects. */
  createOutboundStream(peer: PeerId, connection: Connection): Promise<void>
  /** Advertises message ids with the next RPC. */
  pushGossip(peerId: string, ihave: { messageIDs: Uint8Array[] }): void
  /** Tells the topic's mesh that a large message has arrived. It bypasses `sendRpc`. */
  sendIDontWants(messageId: Uint8Array, topic: string, fromPeerId: string): void
  removePeer(peer: PeerId): void
}
type Rpc = { messages: { data?: Uint8Array }[]; control?: unknown }

export type OutputOptions = {
  rpcBytesMax: number
  connectionsOf: (peer: PeerId) => Connection[]
  /** Whether this much of other nodes' messages, or of lists of ids, may be sent now. */
  mayRelay: (bytes: number) => boolean
}

/** The data of the messages that this node wrote itself. */
export const ownMessages = new WeakSet<Uint8Array>()

/** Call it once, before gossipsub starts. */
export function patchOutput(pubsub: GossipSub, options: OutputOptions): void {
  const internals = privateMembers<Internals>('@libp2p/gossipsub', pubsub, {
    peers: 'object',
    mesh: 'object',
    streamsOutbound: 'object',
    sendRpc: 'function',
    createOutboundStream: 'function',
    pushGossip: 'function',
    sendIDontWants: 'function',
    removePeer: 'function',
  })
  limitMessages(internals, options)
  limitIds(internals, options)
  keepStreams(pubsub, internals, options)
}

/** Drops the messages that may not be relayed, or that fit neither the peer's queue nor one RPC. */
function limitMessages(internals: Internals, { rpcBytesMax, mayRelay }: OutputOptions): void {
  const send = internals.sendRpc.bind(internals)
  internals.sendRpc = (peerId, rpc) => {
    const queuedBytes = internals.streamsOutbound.get(peerId)?.rawStream.writeBufferLength ?? 0
    // A peer can ask for thousands of messages at once.
    let roomBytes = Math.min(QUEUED_MESSAGE_BYTES_MAX - queuedBytes, rpcBytesMax / 2)
    const messages = rpc.messages.filter(({ data }) => {
      const bytes = (data?.byteLength ?? 0) + ENVELOPE_BYTES
      const isOwn = data !== undefined && ownMessages.has(data)
      if (!isOwn && !mayRelay(bytes)) return false
      roomBytes -= bytes
      return roomBytes >= 0
    })
    if (messages.length === rpc.messages.length) return send(peerId, rpc)
    return (messages.length > 0 || rpc.control !== undefined) && send(peerId, { ...rpc, messages })
  }
}

function limitIds(internals: Internals, { mayRelay }: OutputOptions): void {
  const advertise = internals.pushGossip.bind(internals)
  internals.pushGossip = (peerId, ihave) => {
    if (mayRelay(ihave.messageIDs.length * ID_BYTES + ENVELOPE_BYTES)) advertise(peerId, ihave)
  }
  const decline = internals.sendIDontWants.bind(internals)
  internals.sendIDontWants = (messageId, topic, fromPeerId) => {
    if (mayRelay((internals.mesh.get(topic)?.size ?? 0) * IDONTWANT_BYTES)) decline(messageId, topic, fromPeerId)
  }
}

/** Reopens lost streams, and forgets peers that have no connection left. */
function keepStreams(pubsub: GossipSub, internals: Internals, { connectionsOf }: OutputOptions): void {
  const { peers, streamsOutbound } = internals
  const create = internals.createOutboundStream.bind(internals)
  /** Peers whose stream is being opened, each with the connection to try next if one was reported meanwhile. */
  const opening = new Map<string, Connection | undefined>()
  const backoffs = new Map<string, { waitMs: number; dueMs: number }>()
  const open = async (peer: PeerId, connection: Connection) => {
    const peerId = peer.toString()
    if (opening.has(peerId)) return void opening.set(peerId, connection)
    for (let next: Connection | undefined = connection; next !== undefined; next = opening.get(peerId)) {
      opening.set(peerId, undefined)
      await create(peer, next)
      // The library misses a reset that arrives while the stream opens.
      if (streamsOutbound.get(peerId)?.rawStream.status !== 'open') streamsOutbound.delete(peerId)
    }
    opening.delete(peerId)
  }
  const paidMs = new WeakMap<Connection, number>()
  internals.createOutboundStream = async (peer, connection) => {
    const now = performance.now()
    const untilMs = Math.max(paidMs.get(connection) ?? 0, now) + PROMPTED.periodMs
    if (untilMs > now + PROMPTED.burst * PROMPTED.periodMs) return
    paidMs.set(connection, untilMs)
    // The library opens one stream at a time, so a peer that stalls would hold up all others.
    void open(peer, connection)
  }
  pubsub.addEventListener('gossipsub:heartbeat', () => {
    const now = performance.now()
    for (const [peerId, { dueMs }] of backoffs)
      if (!peers.has(peerId) || now > dueMs + REOPEN_MS_MAX) backoffs.delete(peerId)
    for (const [peerId, peer] of peers) {
      if (streamsOutbound.has(peerId) || opening.has(peerId)) continue
      const connection = connectionsOf(peer).find(({ status }) => status === 'open')
      const last = backoffs.get(peerId)
      if (connection === undefined) internals.removePeer(peer)
      else if (last === undefined || now >= last.dueMs) {
        const waitMs = last === undefined ? REOPEN_MS_MIN : Math.min(REOPEN_MS_MAX, 2 * last.waitMs)
        backoffs.set(peerId, { waitMs, dueMs: now + waitMs })
        void open(peer, connection)
      }
    }
  })
}
