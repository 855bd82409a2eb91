/**
 * Checks the protobuf fields of a gossipsub RPC before the library decodes it. The library limits each list separately, so nested lists multiply:
 * 4 MB of empty message ids took 400 MiB. Schema: https://github.com/libp2p/specs/tree/master/pubsub/gossipsub.
 */
import { BYTES, checkFields, ID, PUBLIC_KEY, type Shape, SIGNED_PEER_RECORD, VARINT } from './protobuf.ts'

/** Enough for 5,000 messages, the most that a peer can ask for at once. */
const FIELDS_MAX = 40_000
/** Beyond the first few, fields must carry something: a message id takes 34 bytes, and the fields of a message more on average. */
const FIELDS_FREE = 64
const BYTES_PER_FIELD_MIN = 16

/** Subscriptions, grafts and prunes in one RPC, each. The library handles a list without yielding. */
const TOPICS_MAX = 256

/** The library would decode every repetition as text, and keep only the last. */
const TOPIC = { bytesMax: 256, countMax: 1 }
const SUBSCRIPTION: Shape = { 1: VARINT, 2: TOPIC }
/** Author, data, sequence number, topic, Ed25519 signature, key. */
const MESSAGE: Shape = { 1: ID, 2: BYTES, 3: { bytesMax: 8 }, 4: TOPIC, 5: { bytesMax: 64 }, 6: PUBLIC_KEY }
/** IHAVE, IWANT, GRAFT, PRUNE, IDONTWANT. */
const CONTROL: Shape = {
  1: { shape: { 1: TOPIC, 2: ID } },
  2: { shape: { 1: ID } },
  3: { shape: { 1: TOPIC }, countMax: TOPICS_MAX },
  4: { shape: { 1: TOPIC, 2: { shape: { 1: ID, 2: SIGNED_PEER_RECORD } }, 3: VARINT }, countMax: TOPICS_MAX },
  // The library keeps thousands of these ids for each peer.
  5: { shape: { 1: { bytesMax: 64 } } },
}
export const RPC_FIELDS = { subscriptions: 1, messages: 2, control: 3 }
const RPC: Shape = {
  [RPC_FIELDS.subscriptions]: { shape: SUBSCRIPTION, countMax: TOPICS_MAX },
  [RPC_FIELDS.messages]: { shape: MESSAGE },
  [RPC_FIELDS.control]: { shape: CONTROL, countMax: 1 },
}

/** @throws {RangeError} when the RPC is malformed or exceeds a limit */
export function checkRpc(bytes: Uint8Array): void {
  checkFields(bytes, RPC, Math.min(FIELDS_MAX, FIELDS_FREE + bytes.byteLength / BYTES_PER_FIELD_MIN))
}
