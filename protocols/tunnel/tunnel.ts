/**
 * The handshake messages of `/undernet/tunnel/1`, exchanged on a network stream before it connects a client to a service. See spec.md. The
 * caller handles the data that follows.
 */
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { NAME_PATTERN } from '../membership/words.ts'
import { safeParseAs } from '../schema.ts'

export const TUNNEL_PROTOCOL = '/undernet/tunnel/1'
/** A name, and room for fields of later versions. */
export const REQUEST_BYTES_MAX = 512
/** A refusal quotes a grant. */
export const ANSWER_BYTES_MAX = 4_096
/** The largest payload of UDP over IPv4. */
export const DATAGRAM_BYTES_MAX = 65_507
/** Per pair of members. A gateway may have thousands of clients. */
export const TUNNELS_PER_PEER_MAX = 2_048
/** Reasons are truncated to this length, which fits a reply even with multi-byte characters. */
const WHY_LENGTH_MAX = 1_000

const carrier = z.enum(['tcp', 'udp'])
const requestSchema = z.object({
  service: z.string().regex(NAME_PATTERN, 'not the name of a service'),
  carrier,
  /** Asks for the framing of credit.ts. */
  credit: z.boolean().optional(),
})
const answerSchema = z.object({
  /** Absent when the stream is open. */
  error: z.string().max(32).optional(),
  why: z.string().max(WHY_LENGTH_MAX).optional(),
  credit: z.boolean().optional(),
})

/** Why a tunnel was refused. Unknown codes are treated as `failed`. */
export const TUNNEL_ERRORS = ['refused', 'absent', 'draining', 'unreachable', 'limit', 'failed'] as const

export type Carrier = z.infer<typeof carrier>
export type TunnelRequest = z.infer<typeof requestSchema>
export type TunnelError = (typeof TUNNEL_ERRORS)[number]
export type TunnelAnswer = { error?: undefined; credit?: boolean } | { error: TunnelError; why: string }

/** @throws {RangeError} if the result would be invalid, which is a bug in the caller. */
export function encodeTunnelRequest(request: TunnelRequest): Uint8Array {
  const parsed = safeParseAs(requestSchema, request)
  if (!parsed.success) throw new RangeError(`not a request: ${parsed.error.message}`)
  return encodeCbor(parsed.data)
}

/** @throws {WireError} `malformed` */
export function decodeTunnelRequest(bytes: Uint8Array): TunnelRequest {
  return decodeCbor(bytes, requestSchema)
}

export function encodeTunnelAnswer(answer: TunnelAnswer): Uint8Array {
  if (answer.error === undefined) return encodeCbor(answer.credit ? { credit: true } : {})
  return encodeCbor({ error: answer.error, why: answer.why.slice(0, WHY_LENGTH_MAX) })
}

/** @throws {WireError} `malformed` */
export function decodeTunnelAnswer(bytes: Uint8Array): TunnelAnswer {
  const { error, why = '', credit } = decodeCbor(bytes, answerSchema)
  if (error === undefined) return credit ? { credit } : {}
  return { error: TUNNEL_ERRORS.find((one) => one === error) ?? 'failed', why }
}
