/** `/undernet/vpn/1`: the streams on which members carry WireGuard's packets, punch holes and set up circuits. See spec.md. */
import { z } from 'zod'
import { decodeCbor } from '../cbor.ts'
import { bytes32 } from '../membership/statement.ts'
import { PUNCH_TAG_BYTES } from '../punch/punch.ts'
import { port } from './records.ts'

export const VPN_PROTOCOL = '/undernet/vpn/1'
/** Every request and reply, with room for fields of later versions. */
export const MESSAGE_BYTES_MAX = 1_024
export const RELAYS_MAX = 4
/** A relay drops a circuit that is not renewed for this long. It outlasts any restart or upgrade of an agent. */
export const CIRCUIT_LEASE_MS = 3_600_000

const tag = z.custom<Uint8Array>((value) => value instanceof Uint8Array && value.byteLength === PUNCH_TAG_BYTES)
/** What each side of the stream sends in its datagrams. */
const tags = z.object({ opener: tag, responder: tag })
/** Node keys: the source, the relays and the target. */
const path = z
  .array(bytes32)
  .min(3)
  .max(RELAYS_MAX + 2)

const request = z.discriminatedUnion('op', [
  z.object({ op: z.literal('packets') }),
  z.object({ op: z.literal('punch'), tags }),
  z.object({ op: z.literal('carry'), path, port, tags }),
  z.object({ op: z.enum(['renew', 'release']), path }),
])
const reply = z.object({ port: port.exactOptional(), error: z.string().max(32).exactOptional() })

export type VpnRequest = z.infer<typeof request>
export type VpnReply = z.infer<typeof reply>

/** @throws {WireError} `malformed` */
export function decodeVpnRequest(bytes: Uint8Array): VpnRequest {
  return decodeCbor(bytes, request)
}

/** @throws {WireError} `malformed` */
export function decodeVpnReply(bytes: Uint8Array): VpnReply {
  return decodeCbor(bytes, reply)
}
