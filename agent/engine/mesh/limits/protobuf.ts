/**
 * Checks the size and number of a protobuf message's fields before libp2p decodes it. The libraries convert peer ids,
 * including those inside addresses, to base58 in quadratic time: one address of 125 KB blocked the event loop for over
 * half a minute.
 */
import { varint } from 'multiformats'

/** Enough for every tag, length and enum. Decoders disagree on where longer 32-bit numbers end. */
const VARINT_BYTES_MAX = 4
const WIRE_VARINT = 0
const WIRE_BYTES = 2

/** A number if it has `varintBytesMax`; otherwise bytes, or a nested message if it has `shape`. */
type Field = { varintBytesMax?: number; bytesMax?: number; countMax?: number; shape?: Shape }
/** By field number. It must list every field that the library knows. */
export type Shape = Readonly<Record<number, Field>>

export const VARINT: Field = { varintBytesMax: VARINT_BYTES_MAX }
const UINT64: Field = { varintBytesMax: 10 }
export const BYTES: Field = {}
/** A peer id, message id or DHT key; ours take about 40 bytes. */
export const ID: Field = { bytesMax: 256 }
/** See patches/public-keys.ts. */
export const PUBLIC_KEY: Field = { bytesMax: 36 }

/** The longest DNS name with a port, a relay and a peer id takes 346 bytes. */
const ADDRESS_BYTES_MAX = 384
/** Per peer: about as many as fit in an identify message. */
export const ADDRESSES_MAX = 256
export const ADDRESS: Field = { bytesMax: ADDRESS_BYTES_MAX, countMax: ADDRESSES_MAX }

/** https://github.com/libp2p/specs/blob/master/RFC/0003-routing-records.md */
const PEER_RECORD: Shape = { 1: ID, 2: UINT64, 3: { shape: { 1: ADDRESS }, countMax: ADDRESSES_MAX } }
export const SIGNED_PEER_RECORD: Field = { shape: { 1: PUBLIC_KEY, 2: BYTES, 3: { shape: PEER_RECORD }, 5: BYTES } }

/**
 * Returns a varint and the offset after it, or undefined if it is incomplete.
 * @throws {RangeError} when it is too long
 */
export function readVarint(
  bytes: Uint8Array,
  at: number,
  bytesMax = VARINT_BYTES_MAX,
): { value: number; end: number } | undefined {
  for (let value = 0, nth = 0; nth < bytesMax; nth++) {
    const byte = bytes[at + nth]
    if (byte === undefined) return undefined
    value += (byte & 0x7f) * 0x80 ** nth
    if (byte < 0x80) return { value, end: at + nth + 1 }
  }
  throw new RangeError('a message has an invalid number')
}

/** `fieldsMax` includes nested fields. @throws {RangeError} when the message is malformed or exceeds a limit */
export function checkFields(bytes: Uint8Array, root: Shape, fieldsMax: number): void {
  let fields = 0
  let at = 0
  const next = (end: number, bytesMax?: number) => {
    const read = readVarint(bytes, at, bytesMax)
    if (read === undefined || read.end > end) throw new RangeError('a message is truncated')
    at = read.end
    return read.value
  }
  const walk = (shape: Shape, end: number) => {
    const counts: number[] = []
    while (at < end) {
      const tag = next(end)
      const number = tag >>> 3
      const type = tag & 7
      const field = shape[number] ?? (type === WIRE_VARINT ? VARINT : BYTES)
      // The sender chooses the numbers of unknown fields, and a large index would make a large array.
      const count = field.countMax === undefined ? 0 : (counts[number] ?? 0) + 1
      if (count > 0) counts[number] = count
      if (++fields > fieldsMax || count > (field.countMax ?? 0)) throw new RangeError('a message has too many fields')
      // The libraries ignore the wire type of the fields that they know, so a wrong one could hide fields from this
      // check.
      if (type !== (field.varintBytesMax ? WIRE_VARINT : WIRE_BYTES))
        throw new RangeError('a message has a field of the wrong type')
      const value = next(end, field.varintBytesMax)
      if (type === WIRE_VARINT) continue
      if (value > (field.bytesMax ?? Infinity)) throw new RangeError('a message has a field that is too long')
      if (at + value > end) throw new RangeError('a message is truncated')
      if (field.shape) walk(field.shape, at + value)
      else at += value
    }
  }
  walk(root, bytes.byteLength)
}

/** Encodes length-delimited fields with this number, as pieces to concatenate. */
export function fieldsOf(values: readonly Uint8Array[], number: number): Uint8Array[] {
  return values.flatMap((value) => [varintOf((number << 3) | WIRE_BYTES), varintOf(value.byteLength), value])
}

export function varintOf(value: number): Uint8Array {
  return varint.encodeTo(value, new Uint8Array(varint.encodingLength(value)))
}

/** The values of a message's length-delimited fields with this number. The message must have passed `checkFields`. */
export function valuesOf(bytes: Uint8Array, number: number): Uint8Array[] {
  return Array.from(spansOf(bytes, number), ({ valueStart, end }) => bytes.subarray(valueStart, end))
}

/** The same fields with their tags, one by one. Each is a valid message by itself. */
export function* partsOf(bytes: Uint8Array, number: number): Generator<Uint8Array> {
  for (const { start, end } of spansOf(bytes, number)) yield bytes.subarray(start, end)
}

function* spansOf(bytes: Uint8Array, number: number): Generator<{ start: number; valueStart: number; end: number }> {
  for (let start = 0, tag = readVarint(bytes, start); tag !== undefined; tag = readVarint(bytes, start)) {
    const { value = 0, end = bytes.byteLength } = readVarint(bytes, tag.end) ?? {}
    const next = (tag.value & 7) === WIRE_BYTES ? end + value : end
    if (tag.value === ((number << 3) | WIRE_BYTES)) yield { start, valueStart: end, end: next }
    start = next
  }
}
