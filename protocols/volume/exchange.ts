/** Requests about one volume, and their replies. A stream carries one request. See spec.md. */
import { z } from 'zod'
import { decodeCbor } from '../cbor.ts'
import { ERROR_CODES, MESSAGE_LENGTH_MAX } from '../run/exchange.ts'
import { COPIES_MAX } from './limits.ts'
import { HOLDS_MAX, label, proof, settings, snapshotName, takenMs, volumeKey } from './volume.ts'

export const VOLUME_PROTOCOL = '/undernet/volume/1'
/** Per member. */
export const VOLUME_STREAMS_MAX = 64
/** Of a message, and of a piece of a snapshot. */
export const VOLUME_FRAME_BYTES_MAX = 256 * 1024
/** A record's body, and a list of snapshots. */
const VALUES_MAX = 2_048

/** The sender's own record, which may be newer than what the receiver has heard, or be refused there because a clock is wrong. */
const news = z.object({ seq: z.int().min(0), body: z.unknown() }).optional()
const text = z.string().max(MESSAGE_LENGTH_MAX)
const op = <Op extends string, Shape extends z.ZodRawShape>(word: Op, shape: Shape) =>
  z.strictObject({ op: z.literal(word), ...shape })

export const how = z.enum(['move', 'takeover', 'anyway'])

const request = z.discriminatedUnion('op', [
  /** Only exchanges the records. */
  op('state', {}),
  /** Asks for `want`, or for a step towards it. `resume` continues a stream that broke. */
  op('pull', {
    want: snapshotName,
    have: z.array(snapshotName).max(HOLDS_MAX),
    resume: z.strictObject({ offset: z.int().min(0) }).exactOptional(),
  }),
  /** Keep a copy from now on. */
  op('hold', {}),
  /** Like `hold`, but replies once the node has this state, by default the newest. */
  op('copy', { snapshot: snapshotName.exactOptional() }),
  op('attach', { how }),
  // The others go to the writer.
  op('snapshot', { label }),
  op('save', { copies: z.int().min(0).max(COPIES_MAX) }),
  op('set', settings),
  op('restore', { snapshot: snapshotName }),
  /** Stop writing, so that the asker can attach the volume. */
  op('release', {}),
  op('remove', {}),
])

const envelope = z.object({ volume: volumeKey, news, request })

const snapshot = z.object({ name: snapshotName, takenMs, label: label.optional(), proof: proof.exactOptional() })

const outcome = z.object({
  /** The one that was taken, or that the node went on from. */
  snapshot: snapshot.optional(),
  /** After `attach`: false if the previous writer may have had more. */
  isComplete: z.boolean().optional(),
  /** After `state`: the node is about to delete its copy. */
  isLeaving: z.boolean().optional(),
  /** After `state`: the node is connected to the writer. */
  seesWriter: z.boolean().optional(),
  /** After `state`: the node is about to become the writer. */
  isAttaching: z.boolean().optional(),
  /** After `pull`: CRC-32 of the whole stream. The connection already guards against tampering. */
  checksum: z.int().optional(),
})

/** Any number of `step`, or one `stream`; then `done` or `error`. After `stream` come its pieces as raw frames, up to an empty one. */
const reply = z.discriminatedUnion('type', [
  z.object({ type: z.literal('step'), text }),
  z.object({ type: z.literal('stream'), snapshot, parent: snapshotName.optional() }),
  z.object({ type: z.literal('done'), news, outcome }),
  z.object({
    type: z.literal('error'),
    news,
    code: z.enum(ERROR_CODES).catch('failed'),
    message: text,
    next: text.optional(),
  }),
])

export type How = z.infer<typeof how>
export type News = z.infer<typeof news>
export type Outcome = z.infer<typeof outcome>
export type VolumeRequest = z.infer<typeof request>
export type Pull = Extract<VolumeRequest, { op: 'pull' }>
export type VolumeReply = z.infer<typeof reply>

/** @throws {WireError} `too-large`, `malformed` */
export function decodeVolumeRequest(frame: Uint8Array): z.infer<typeof envelope> {
  return decodeCbor(frame, envelope, VALUES_MAX)
}

/** @throws {WireError} `too-large`, `malformed` */
export function decodeVolumeReply(frame: Uint8Array): VolumeReply {
  return decodeCbor(frame, reply, VALUES_MAX)
}
