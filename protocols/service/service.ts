/**
 * The body of a `service` record, which is named after the service that a node offers to a network. See spec.md.
 *
 * Each offer is a live instance with its own content address. The frequently changing state is not part of that address.
 */
import { createHash } from 'node:crypto'
import { CID } from 'multiformats/cid'
import * as Digest from 'multiformats/hashes/digest'
import { z } from 'zod'
import { encodeCbor } from '../cbor.ts'
import { labelMap } from '../membership/statement.ts'
import { LABEL_VALUE_PATTERN, NAME_PATTERN } from '../membership/words.ts'
import { safeParseAs } from '../schema.ts'

export const SERVICE_KIND = 'service'
/** Relative to other instances; a thousand steps are more than enough. */
const WEIGHT_MAX = 1_000
/** Multicodec numbers of DAG-CBOR and SHA-256. */
const DAG_CBOR = 0x71
const SHA2_256 = 0x12
/** For a tenth of a second's worth of a network's renewals; a node that offers more should be several. */
export const OFFERS_PER_NODE_MAX = 64

const PROTOS = ['tcp', 'udp', 'http'] as const
/** `unknown` until the first health check. */
const STATES = ['healthy', 'ill', 'draining', 'unknown'] as const

/** Not `z.record`, whose copy of a map with numeric keys is large, and would be kept with the instance. */
const labels = labelMap((value): value is string => typeof value === 'string' && LABEL_VALUE_PATTERN.test(value))

/** Unknown fields are part of the offer, and of its address. */
const offer = z.looseObject({
  /** The publisher's key: so that two nodes never make the same instance. */
  node: z.custom<Uint8Array>((value) => value instanceof Uint8Array && value.byteLength === 32, 'not 32 bytes'),
  service: z.string().regex(NAME_PATTERN, 'not the name of a service'),
  proto: z.enum(PROTOS),
  /** The application's port, for clients that need a number. Only its own node dials it. */
  port: z.int().min(1).max(65_535),
  weight: z.int().min(0).max(WEIGHT_MAX),
  labels,
  /** When this offer was first made, in milliseconds since 1970. */
  since: z.int().min(0).max(Number.MAX_SAFE_INTEGER),
})

/** Unknown fields are ignored: later versions add some. A state that is not known is `unknown`. */
const serviceBody = z.object({
  v: z.int().min(1),
  offer,
  state: z
    .string()
    .max(32)
    .transform((word) => STATES.find((one) => one === word) ?? 'unknown'),
  /** The node's agent is stopping, and will offer the service again when it is back. */
  away: z.boolean().optional(),
})

export type ServiceOffer = z.infer<typeof offer>
export type ServiceBody = z.infer<typeof serviceBody>

/** Parses a record; undefined unless the offer matches the record's publisher and name. */
export function serviceIn(record: { name: string; publisher: Uint8Array; body: unknown }): ServiceBody | undefined {
  const body = safeParseAs(serviceBody, record.body).data
  const isOwn = body !== undefined && Buffer.compare(body.offer.node, record.publisher) === 0
  return isOwn && body.offer.service === record.name ? body : undefined
}

/** @throws {RangeError} if the result would be invalid, which is a bug in the caller. */
export function makeServiceBody(offered: ServiceOffer, state: ServiceBody['state']): ServiceBody {
  const parsed = safeParseAs(serviceBody, { v: 1, offer: offered, state })
  if (!parsed.success) throw new RangeError(`not an offer: ${parsed.error.message}`)
  return parsed.data
}

/** The instance's content address. */
export function instanceCid(offered: ServiceOffer): CID {
  const digest = createHash('sha256').update(encodeCbor(offered)).digest()
  return CID.createV1(DAG_CBOR, Digest.create(SHA2_256, digest))
}
