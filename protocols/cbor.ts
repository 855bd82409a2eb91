/**
 * Canonical DAG-CBOR. Decoding rejects non-canonical bytes, so each value has one encoding and a signature or hash over the bytes also
 * covers the value. See protocols/spec.md.
 *
 * Follows https://ipld.io/specs/codecs/dag-cbor/spec/ (strict mode: sorted keys, shortest integers), and also forbids integer-valued floats
 * and deep nesting.
 */
import * as dagCbor from '@ipld/dag-cbor'
import type { ZodType } from 'zod'
import { shortMessage, WireError } from './error.ts'
import { KEY_BYTES_MAX, NUMERIC_KEYS_MAX } from './numeric-keys.ts'
import { safeParseAs } from './schema.ts'

/** Readers differ in how deep they can recurse; nothing here needs more than a few levels. */
const DEPTH_MAX = 32
/**
 * Counts the maps, lists, keys and values in a message or record. Each takes about a microsecond to decode, so without a limit one frame
 * could block this node for half a second. Long lists are packed into byte strings, and the few larger messages set their own limit.
 */
export const VALUES_MAX = 1_024
/**
 * Added for a map with a key of digits only. V8 stores those as array indices, so a map of 12 bytes can take 40 KB and 0.3 ms, and so does each
 * copy of it. The largest statement of labels has two such maps, and must still fit.
 */
export const NUMERIC_MAP_VALUES = 320
/** Ours take 37 bytes. Printing a CID of version 0 takes quadratic time: half a minute for 60 KB. */
const LINK_BYTES_MAX = 128
/** In one map, and links in one message. Only the few larger messages could have more, and both cost several times as much as other values. */
const [KEYS_MAX, LINKS_MAX] = [VALUES_MAX / 2, 32_768]
/** Keys in one message, where each map counts as two more. The largest closure has about 70,000. Otherwise its allowance for integers could go to these. */
const ALL_KEYS_MAX = 72_000
/** The highest array index. An object that has had it keeps its indices in a hash table. */
const INDEX_MAX = 2 ** 32 - 2
const [ZERO, NINE] = [0x30, 0x39]
/** Major types. */
const [BYTES, TEXT, LIST, MAP, TAG] = [2, 3, 4, 5, 6]
const LINK_TAG = 42

/**
 * Too many values with numeric keys among them, or a link or key that is too long. An honest node may pass on such a
 * record, if it stored the record before its upgrade from 0.1.0.
 */
export class CostlyValueError extends WireError {}

/** Encodes plain data (maps, arrays, strings, bytes, integers, booleans, null, CIDs). Throws TypeError on anything else. */
export function encodeCbor(value: unknown): Uint8Array {
  return dagCbor.encode(value)
}

/**
 * Decodes canonical DAG-CBOR and validates it against `schema`.
 *
 * @throws {WireError} `too-large` for more than `valuesMax` values or `keysMax` keys in a map, before any is built; `malformed` when the bytes don't parse, are not
 *   canonical, or don't fit the schema.
 */
export function decodeCbor<T>(bytes: Uint8Array, schema: ZodType<T>, valuesMax = VALUES_MAX, keysMax = KEYS_MAX): T {
  const { count, depth, hasNumericKey, linkBytes, keyBytes, keys, allKeys, links } = measure(bytes, valuesMax)
  if (linkBytes > LINK_BYTES_MAX) throw new CostlyValueError('too-large', `a link of more than ${LINK_BYTES_MAX} bytes`)
  if (keyBytes > KEY_BYTES_MAX) throw new CostlyValueError('too-large', `a key of more than ${KEY_BYTES_MAX} bytes`)
  if (count > valuesMax && hasNumericKey)
    throw new CostlyValueError(
      'too-large',
      `more than ${valuesMax} values, at ${NUMERIC_MAP_VALUES} for a map with a numeric key, or more than ${NUMERIC_KEYS_MAX} such keys in one`,
    )
  if (count > valuesMax) throw new WireError('too-large', `more than ${valuesMax} values`)
  if (keys > keysMax) throw new WireError('too-large', `a map of more than ${keysMax} keys`)
  if (allKeys > ALL_KEYS_MAX) throw new WireError('too-large', 'too many maps and keys')
  if (links > LINKS_MAX) throw new WireError('too-large', `more than ${LINKS_MAX} links`)
  // Encoding takes time for each value at each level.
  if (depth > DEPTH_MAX) throw new WireError('malformed', `nested deeper than ${DEPTH_MAX} levels`)
  let value: unknown
  let canonical: Uint8Array
  try {
    value = dagCbor.decode(bytes)
    if (hasNumericKey) compact(value)
    canonical = dagCbor.encode(value)
  } catch (cause) {
    throw new WireError('malformed', 'not DAG-CBOR', { cause })
  }
  if (Buffer.compare(bytes, canonical) !== 0) throw new WireError('malformed', 'not canonical DAG-CBOR')
  const parsed = safeParseAs(schema, value)
  if (parsed.success) return parsed.data
  const issue = parsed.error.issues[0]
  // People read this, so a key of the sender's appears only if it is one word.
  const shown = (key: PropertyKey) => (/^[\w.-]{1,64}$/.test(String(key)) ? String(key) : '?')
  const what = issue?.code === 'unrecognized_keys' ? `unknown field ${shown(issue.keys[0] ?? '')}` : issue?.message
  const fault = `${issue?.path.map(shown).join('.') || 'message'}: ${what ?? 'does not fit'}`
  throw new WireError('malformed', shortMessage(fault).replace(/\s+/g, ' '))
}

/** How many values the bytes hold. Stops at the first one beyond `max`. */
export function countValues(bytes: Uint8Array, max = VALUES_MAX): number {
  return measure(bytes, max).count
}

/** `linkBytes` and `keyBytes` are the lengths of the longest link and key, and `keys` the size of the largest map. */
type Measures = {
  count: number
  depth: number
  hasNumericKey: boolean
  linkBytes: number
  keyBytes: number
  keys: number
  allKeys: number
  links: number
}

/**
 * Counts values, and the levels of maps and lists: each value begins with a head, and one head follows the other, however they are nested. Bytes that are
 * not CBOR may be measured wrongly, but never as less than the decoder would build.
 */
function measure(bytes: Uint8Array, max: number): Measures {
  /** Each open map or list, with how many values it still lacks. */
  const open: { isMap: boolean; lacking: number; keys: number; numericKeys: number }[] = []
  let [at, count, depth, hasNumericKey] = [0, 0, 0, false]
  let [linkBytes, isLink, links, keys, allKeys, keyBytes] = [0, false, 0, 0, 0, 0]
  for (; at < bytes.byteLength && count <= max; count++) {
    const head = bytes[at++] ?? 0
    const [major, info] = [head >> 5, head & 0x1f]
    // 24 to 27: the number is in the next 1, 2, 4 or 8 bytes.
    const widthBytes = info >= 24 && info <= 27 ? 2 ** (info - 24) : 0
    const end = at + widthBytes
    let number = widthBytes === 0 ? info : 0
    while (at < end) number = number * 256 + (bytes[at++] ?? 0)
    if (major === BYTES || major === TEXT) at += number
    if (isLink && major === BYTES && at <= bytes.byteLength) linkBytes = Math.max(linkBytes, number)
    isLink = major === TAG && number === LINK_TAG
    if (isLink) links++
    // A tag belongs to the value after it.
    if (major === TAG || depth > DEPTH_MAX) continue
    while (open.at(-1)?.lacking === 0) open.pop()
    const parent = open.at(-1)
    const isKey = parent?.isMap && parent.lacking % 2 === 0 && major === TEXT
    if (isKey && at <= bytes.byteLength) keyBytes = Math.max(keyBytes, number)
    if (isKey && areDigits(bytes, end, at)) {
      hasNumericKey = true
      if (++parent.numericKeys === 1) count += NUMERIC_MAP_VALUES
      if (parent.numericKeys > NUMERIC_KEYS_MAX) count += max
    }
    if (parent?.isMap && parent.lacking % 2 === 0) keys = Math.max(keys, ++parent.keys)
    if (parent !== undefined) parent.lacking--
    const isMap = major === MAP
    allKeys += isMap ? 2 : Number(isKey === true)
    if (isMap || major === LIST)
      depth = Math.max(depth, open.push({ isMap, lacking: isMap ? 2 * number : number, keys: 0, numericKeys: 0 }))
  }
  return { count, depth, hasNumericKey, linkBytes, keyBytes, keys, allKeys, links }
}

/** Frees the arrays behind maps with numeric keys, since callers may keep them. */
function compact(value: unknown): void {
  if (typeof value !== 'object' || value === null) return
  const isMap = Object.getPrototypeOf(value) === Object.prototype
  if (!isMap && !Array.isArray(value)) return
  if (isMap && !(INDEX_MAX in value)) {
    Reflect.set(value, INDEX_MAX, 0)
    Reflect.deleteProperty(value, INDEX_MAX)
  }
  for (const inner of Object.values(value)) compact(inner)
}

function areDigits(bytes: Uint8Array, start: number, end: number): boolean {
  for (let at = start; at < end; at++) {
    const byte = bytes[at] ?? 0
    if (byte < ZERO || byte > NINE) return false
  }
  return end > start
}
