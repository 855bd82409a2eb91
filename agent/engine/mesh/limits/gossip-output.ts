/**
 * Keeps gossip flowing to each connected peer. By default gossipsub resets a stream whose queue overflows, and never opens another on the same connection.
 *
 * Here a peer that falls behind misses messages instead, and catches up by replication. A stream that is lost anyway is reopened with back-off.
 */
import type { GossipSub } from '@libp2p/gossipsub'
import type { Connection, PeerId, Stream } from '@libp2p/interface'

/** Waiting to be sent to one peer; above this the stream is reset. */
export const QUEUED_BYTES_MAX = 8 * 1024 * 1024
/** Messages are dropped above this, which leaves room for subscriptions and control messages. */
const QUEUED_MESSAGE_BYTES_MAX = 6 * 1024 * 1024
/** A message's author, signature, topic and framing. */
const ENVELOPE_BYTES = 256
const ID_BYTES = 34
/** One id with its framing. */
const IDONTWANT_BYTES = 120
/** The first attempt is made at the next heartbeat. The wait then doubles, until a stream has lasted for the longest wait. */
const REOPEN_MS_MIN = 1_000
const REOPEN_MS_MAX = 60_000
/** The library also tries whenever the peer opens a stream. A connection gets this many such attempts at once, and then one per period. */
const PROMPTED = { burst: 4, periodMs: 10_000 }

/** Public in the class, though not in its interface (17.x). */
type Internals = {
  peers: Map<string, PeerId>
  streamsOutbound: Map<string, { rawStream: Stream }>
  /** False if nothing was sent. */
  sendRpc(peerId: string, rpc: Rpc): boolean
  /** Does nothing if there is a stream already. Never rejects. */
  createOutboundStream(peer: PeerId, connection: Connection): Promise<void>
  /** Advertises message ids with the next RPC. */
  pushGossip(peerId: string, ihave: { messageIDs: Uint8Array[] }): void
  /** Tells the topic's mesh that a large message has arrived. It bypasses `sendRpc`. */
  sendIDontWants(messageId: Uint8Array, topic: string, fromPeerId: string): void
  mesh: Map<string, Set<string>>
  removePeer(peer: PeerId): void
}
type Rpc = { messages: { data?: Uint8Array }[]; control?: unknown }

/** The data of the messages that this node wrote itself. */
export const ownMessages = new WeakSet<Uint8Array>()

/** Drops the messages that do not fit in a peer's queue, or in one RPC: a peer can ask for thousands at once. */
export function dropOverflow(pubsub: GossipSub, rpcBytesMax: number): void {
  const { streamsOutbound } = pubsub as unknown as Internals
  select(pubsub, (messages, peerId) => {
    const queuedBytes = streamsOutbound.get(peerId)?.rawStream.writeBufferLength ?? 0
    let roomBytes = Math.min(QUEUED_MESSAGE_BYTES_MAX - queuedBytes, rpcBytesMax / 2)
    return messages.filter(({ data }) => {
      roomBytes -= (data?.byteLength ?? 0) + ENVELOPE_BYTES
      return roomBytes >= 0
    })
  })
}

/** Drops the messages of other nodes, and the lists of ids, that `mayRelay` refuses. */
export function limitRelayed(pubsub: GossipSub, mayRelay: (bytes: number) => boolean): void {
  const insides = pubsub as unknown as Internals
  const advertise = insides.pushGossip.bind(pubsub)
  insides.pushGossip = (peerId, ihave) => {
    if (mayRelay(ihave.messageIDs.length * ID_BYTES + ENVELOPE_BYTES)) advertise(peerId, ihave)
  }
  const decline = insides.sendIDontWants.bind(pubsub)
  insides.sendIDontWants = (messageId, topic, fromPeerId) => {
    if (mayRelay((insides.mesh.get(topic)?.size ?? 0) * IDONTWANT_BYTES)) decline(messageId, topic, fromPeerId)
  }
  select(pubsub, (messages) =>
    messages.filter(({ data }) => data && (ownMessages.has(data) || mayRelay(data.byteLength + ENVELOPE_BYTES))),
  )
}

function select(pubsub: GossipSub, choose: (messages: Rpc['messages'], peerId: string) => Rpc['messages']): void {
  const insides = pubsub as unknown as Internals
  const send = insides.sendRpc.bind(pubsub)
  insides.sendRpc = (peerId, rpc) => {
    const messages = choose(rpc.messages, peerId)
    if (messages.length === rpc.messages.length) return send(peerId, rpc)
    return (messages.length > 0 || rpc.control !== undefined) && send(peerId, { ...rpc, messages })
  }
}

/** Reopens lost streams, and forgets peers that have no connection left. To be called once, before gossipsub starts. */
export function keepStreams(pubsub: GossipSub, connectionsOf: (peer: PeerId) => Connection[]): void {
  const insides = pubsub as unknown as Internals
  const create = insides.createOutboundStream.bind(pubsub)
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
      if (insides.streamsOutbound.get(peerId)?.rawStream.status !== 'open') insides.streamsOutbound.delete(peerId)
    }
    opening.delete(peerId)
  }
  const paidMs = new WeakMap<Connection, number>()
  insides.createOutboundStream = async (peer, connection) => {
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
      if (!insides.peers.has(peerId) || now > dueMs + REOPEN_MS_MAX) backoffs.delete(peerId)
    for (const [peerId, peer] of insides.peers) {
      if (insides.streamsOutbound.has(peerId) || opening.has(peerId)) continue
      const connection = connectionsOf(peer).find(({ status }) => status === 'open')
      const last = backoffs.get(peerId)
      if (connection === undefined) insides.removePeer(peer)
      else if (last === undefined || now >= last.dueMs) {
        const waitMs = last === undefined ? REOPEN_MS_MIN : Math.min(REOPEN_MS_MAX, 2 * last.waitMs)
        backoffs.set(peerId, { waitMs, dueMs: now + waitMs })
        void open(peer, connection)
      }
    }
  })
}
