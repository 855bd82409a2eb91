/**
 * Limits what a peer may send on the streams of libp2p's own protocols (DHT, identify, ping), in both requests and
 * responses.
 */
import type { Stream, StreamMiddleware } from '@libp2p/interface'
import { hexOf } from '../../../../protocols/hex.ts'
import { mergeTail } from '../../../base/chunks.ts'
import { decodable, PEER_ADDRESSES_MAX } from '../addresses.ts'
import { filterInput } from '../patches/message-streams.ts'
import { closedSignal } from './closed-streams.ts'
import {
  ADDRESS,
  BYTES,
  checkFields,
  fieldsOf,
  ID,
  PUBLIC_KEY,
  readVarint,
  type Shape,
  SIGNED_PEER_RECORD,
  VARINT,
  valuesOf,
  varintOf,
} from './protobuf.ts'
import type { StrangersTime } from './strangers-time.ts'

export const KAD_PROTOCOL = '/undernet/kad/1'
const IDENTIFY_PROTOCOL = '/ipfs/id/1.0.0'
const PUSH_PROTOCOL = '/ipfs/id/push/1.0.0'

/** The library accepts 4 MiB, which may hold two million peers. A typical response takes 3 KB. */
const KAD_BYTES_MAX = 128 * 1024
/** A key, and the sender's own addresses. The library keeps each request for ten seconds. */
const KAD_REQUEST_BYTES_MAX = 16 * 1024
/** Agents store no values, but other implementations may answer with a public key. */
const KAD_RECORD_BYTES_MAX = 4_096
/** A response lists about twenty. */
const CLOSER_PEERS_MAX = 64
/** A node stores up to 500 per key (peering/datastore.ts). */
const PROVIDERS_MAX = 512
/** Two messages of the 8 KiB that the library accepts, with their lengths. */
const IDENTIFY_BYTES_MAX = 17 * 1024
/** Agents announce about twenty. libp2p compares each with every other whenever it updates the peer. */
const PROTOCOLS = { countMax: 128, bytesMax: 256 }
/** Per message: twice what the most peers of a DHT response take with four addresses each. */
const FIELDS_MAX = 8_192
/** A thousand pings; agents send one per stream. The library queues input without limit while its replies go unread. */
const PING_BYTES_MAX = 32_000
/** Per stream. Agents send one; go-libp2p splits a large identify message in two. */
const MESSAGES_MAX = 2
/**
 * Enough for any length allowed here. The library never finds the end of a prefix that is padded beyond eight bytes.
 */
const PREFIX_BYTES_MAX = 3

/** Of an Ed25519 key, in hexadecimal. */
const PEER_ID = /^002408011220.{64}$/

/** https://github.com/libp2p/specs/tree/master/kad-dht#rpc-messages */
const KAD_PEER: Shape = { 1: ID, 2: ADDRESS, 3: VARINT }
const KAD_RESPONSE: Shape = {
  1: VARINT,
  2: ID,
  3: { bytesMax: KAD_RECORD_BYTES_MAX },
  8: { shape: KAD_PEER, countMax: CLOSER_PEERS_MAX },
  9: { shape: KAD_PEER, countMax: PROVIDERS_MAX },
  10: VARINT,
}
/** A peer may announce only itself as a provider, and each repetition would rewrite its entry in the peer store. */
const KAD_REQUEST: Shape = { ...KAD_RESPONSE, 8: { countMax: 0 }, 9: { shape: KAD_PEER, countMax: 1 } }
/** https://github.com/libp2p/specs/tree/master/identify */
const IDENTIFY: Shape = {
  1: PUBLIC_KEY,
  2: ADDRESS,
  3: PROTOCOLS,
  4: ADDRESS,
  5: BYTES,
  6: BYTES,
  8: SIGNED_PEER_RECORD,
}

/** The total input of a stream, and the shape of its messages by the stream's direction. */
type Limits = { bytesMax: number; inbound?: Shape; outbound?: Shape }

const LIMITS = new Map<string, Limits>([
  [KAD_PROTOCOL, { bytesMax: KAD_BYTES_MAX, inbound: KAD_REQUEST, outbound: KAD_RESPONSE }],
  [IDENTIFY_PROTOCOL, { bytesMax: IDENTIFY_BYTES_MAX, outbound: IDENTIFY }],
  [PUSH_PROTOCOL, { bytesMax: IDENTIFY_BYTES_MAX, inbound: IDENTIFY }],
  ['/ipfs/ping/1.0.0', { bytesMax: PING_BYTES_MAX }],
])

export type KadPeer = { id: Uint8Array; multiaddrs: Uint8Array[] }

/**
 * The peers in a DHT response that has passed its guard, with their addresses still encoded. Omits those that cannot be
 * agents, and the addresses that would never be read: each takes 100 bytes of the heap while the response waits for its
 * turns.
 */
export function peersIn(response: Uint8Array): { closer: KadPeer[]; providers: KadPeer[] } {
  const peersAt = (number: number) =>
    valuesOf(response, number).flatMap((peer) => {
      const id = valuesOf(peer, 1).at(-1)
      return id !== undefined && PEER_ID.test(hexOf(id))
        ? { id, multiaddrs: valuesOf(peer, 2).slice(0, PEER_ADDRESSES_MAX) }
        : []
    })
  return { closer: peersAt(8), providers: peersAt(9) }
}

/**
 * An identify message, with its length, cut down to what the agent uses: the library decodes and keeps the rest without
 * a check. An observed address that is valid only as bytes would make it throw from then on. The signed record repeats
 * the addresses, and the connection already proves who sent those.
 */
function usedPartOf(identify: Uint8Array): Uint8Array {
  const kept = [1, 5, 6].flatMap((number) => fieldsOf(valuesOf(identify, number), number))
  const protocols = fieldsOf(distinctNames(valuesOf(identify, 3)), 3)
  const message = Buffer.concat([...kept, ...protocols, ...fieldsOf(decodable(valuesOf(identify, 2)), 2)])
  return Buffer.concat([varintOf(message.byteLength), message])
}

/** The library runs a protocol's handlers each time it is listed. Only in ASCII does a name have just one spelling. */
function distinctNames(protocols: readonly Uint8Array[]): Uint8Array[] {
  const ascii = protocols.filter((name) => name.every((byte) => byte < 0x80))
  return [...new Map(ascii.map((name) => [hexOf(name), name])).values()]
}

export type Strangers = Pick<StrangersTime, 'turn'>

/** The middleware that enforces a protocol's limits, in a new list each time. */
export function inputGuards(protocol: string, strangers: Strangers): StreamMiddleware[] {
  const limits = LIMITS.get(protocol)
  if (limits === undefined) return []
  const guard: StreamMiddleware = (stream, connection, next) => next(guarded(stream, limits), connection)
  const startInTurn: StreamMiddleware = async (stream, connection, next) => {
    if (stream.direction === 'inbound') await strangers.turn(connection, 0, closedSignal(stream))
    next(stream, connection)
  }
  // The DHT takes a turn for each request instead, and a ping costs no more than reading it.
  return protocol === IDENTIFY_PROTOCOL || protocol === PUSH_PROTOCOL ? [guard, startInTurn] : [guard]
}

function guarded(stream: Stream, limits: Limits): Stream {
  const shape = limits[stream.direction]
  const check = shape && messageChecker(shape)
  const bytesMax = shape === KAD_REQUEST ? KAD_REQUEST_BYTES_MAX : limits.bytesMax
  let leftBytes = bytesMax
  filterInput(stream, (data) => {
    leftBytes -= data.byteLength
    if (leftBytes < 0) throw new RangeError(`more than ${bytesMax} bytes`)
    const messages = check?.(data.subarray()) ?? []
    return shape === IDENTIFY ? Buffer.concat(messages.map(usedPartOf)) : data
  })
  return stream
}

/** Reassembles length-prefixed messages, and returns those that a chunk completes. Throws if one is invalid. */
function messageChecker(shape: Shape): (chunk: Uint8Array) => Uint8Array[] {
  let chunks: Uint8Array[] = []
  let missingBytes = 0
  let messages = 0
  return (chunk) => {
    const complete: Uint8Array[] = []
    chunks.push(chunk)
    mergeTail(chunks)
    missingBytes -= chunk.byteLength
    while (missingBytes <= 0) {
      const pending = Buffer.concat(chunks)
      const length = readVarint(pending, 0, PREFIX_BYTES_MAX)
      if (length === undefined) break
      const end = length.end + length.value
      missingBytes = end - pending.byteLength
      if (missingBytes > 0) break
      if (++messages > MESSAGES_MAX) throw new RangeError('too many messages on one stream')
      const message = pending.subarray(length.end, end)
      checkFields(message, shape, FIELDS_MAX)
      complete.push(message)
      chunks = [pending.subarray(end)]
    }
    return complete
  }
}
