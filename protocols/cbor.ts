/**
 * Canonical DAG-CBOR. Decoding rejects non-canonical bytes, so each value has one encoding and a signature or hash over the bytes also
 * covers the value. See protocols/spec.md.
 *
 * Follows https://ipld.io/specs/codecs/dag-cbor/spec/ (strict mode: sorted keys, shortest integers), and also forbids integer-valued floats
 * and deep nesting.
 */
import * as dagCbor from '@ipld/dag-cbor'
import { CID } from 'multiformats/cid'
import type { ZodType } from 'zod'
import { WireError } from './error.ts'

/** Readers differ in how deep they can recurse; nothing here needs more than a few levels. */
const DEPTH_MAX = 32
/**
 * Counts the maps, lists, keys and values in a message or record. Each takes about a microsecond to decode, so without a limit one frame
 * could block this node for half a second. Long lists are packed into byte strings, and the few larger messages set their own limit.
 */
export const VALUES_MAX = 1_024
/** Major types whose content follows the head. */
const [BYTES, TEXT] = [2, 3]

/** Encodes plain data (maps, arrays, strings, bytes, integers, booleans, null, CIDs). Throws TypeError on anything else. */
export function encodeCbor(value: unknown): Uint8Array {
  return dagCbor.encode(value)
}

/**
 * Decodes canonical DAG-CBOR and validates it against `schema`.
 *
 * @throws {WireError} `too-large` for more than `valuesMax` values, before any is built; `malformed` when the bytes don't parse, are not
 *   canonical, or don't fit the schema.
 */
export function decodeCbor<T>(bytes: Uint8Array, schema: ZodType<T>, valuesMax = VALUES_MAX): T {
  if (countValues(bytes, valuesMax) > valuesMax) throw new WireError('too-large', `more than ${valuesMax} values`)
  let value: unknown
  let canonical: Uint8Array
  try {
    value = dagCbor.decode(bytes)
    canonical = dagCbor.encode(value)
  } catch (cause) {
    throw new WireError('malformed', 'not DAG-CBOR', { cause })
  }
  if (Buffer.compare(bytes, canonical) !== 0) throw new WireError('malformed', 'not canonical DAG-CBOR')
  if (isDeeper(value, DEPTH_MAX)) throw new WireError('malformed', `nested deeper than ${DEPTH_MAX} levels`)
  const parsed = schema.safeParse(value)
  if (parsed.success) return parsed.data
  const issue = parsed.error.issues[0]
  throw new WireError('malformed', `${issue?.path.join('.') || 'message'}: ${issue?.message ?? 'does not fit'}`)
}

/** Whether maps and arrays are nested more than `levels` deep. */
function isDeeper(value: unknown, levels: number): boolean {
  if (typeof value !== 'object' || value === null || value instanceof Uint8Array || CID.asCID(value)) return false
  if (levels === 0) return true
  for (const inner of Array.isArray(value) ? value : Object.values(value)) if (isDeeper(inner, levels - 1)) return true
  return false
}

/**
 * How many values the bytes hold: each begins with a head, and one head follows the other, however they are nested. Stops
 * at the first one beyond `max`. Bytes that are not CBOR may be counted wrongly, but never as fewer values than the decoder would build.
 */
export function countValues(bytes: Uint8Array, max = VALUES_MAX): number {
  let [at, count] = [0, 0]
  for (; at < bytes.byteLength && count <= max; count++) {
    const head = bytes[at++] ?? 0
    const [major, info] = [head >> 5, head & 0x1f]
    // 24 to 27: the number is in the next 1, 2, 4 or 8 bytes.
    const widthBytes = info >= 24 && info <= 27 ? 2 ** (info - 24) : 0
    const end = at + widthBytes
    let number = widthBytes === 0 ? info : 0
    while (at < end) number = number * 256 + (bytes[at++] ?? 0)
    if (major === BYTES || major === TEXT) at += number
  }
  return count
}
