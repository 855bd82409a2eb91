/** `/undernet/network/1` wraps any protocol between members without revealing to outsiders which networks exist. See spec.md. */
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { safeParseAs } from '../schema.ts'
import { bytes32 } from './statement.ts'

/** One name for all networks and protocols: it is what identify shows to strangers. */
export const NETWORK_PROTOCOL = '/undernet/network/1'
/** A network id and the longest protocol name, plus encoding overhead. */
export const HEADER_BYTES_MAX = 256

const header = z.object({
  network: bytes32,
  protocol: z.string().regex(/^\/[!-~]{1,127}$/, 'not the name of a protocol'),
})

/** The first frame that the opener sends. */
export type StreamHeader = z.infer<typeof header>

/** @throws {RangeError} if the result would be invalid, which is a bug in the caller. */
export function encodeHeader(fields: StreamHeader): Uint8Array {
  const parsed = safeParseAs(header, fields)
  if (!parsed.success) throw new RangeError(`not a header: ${parsed.error.message}`)
  return encodeCbor(parsed.data)
}

/** @throws {WireError} `malformed` */
export function decodeHeader(bytes: Uint8Array): StreamHeader {
  return decodeCbor(bytes, header)
}
