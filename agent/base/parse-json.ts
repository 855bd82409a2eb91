/** Parses untrusted JSON. JSON.parse is fast on long strings but slow on many small values, so values are counted first. Loads no zod, for commands. */
import { KEY_BYTES_MAX, NUMERIC_KEYS_MAX } from '../../protocols/numeric-keys.ts'

const [QUOTE, BACKSLASH, COMMA, COLON, LIST, LIST_END, MAP, MAP_END] = Buffer.from('"\\,:[]{}')
const [ZERO, NINE] = [0x30, 0x39]
/** Turning nested lists into text copies it once for each level. */
const DEPTH_MAX = 64

/** @throws {SyntaxError} for what is not JSON in UTF-8, and for more than `valuesMax` values, before any is built */
export function parseJson(bytes: Uint8Array, valuesMax: number): unknown {
  if (hasMoreValues(bytes, valuesMax))
    throw new SyntaxError(
      `it has more than ${valuesMax} values, too many levels, too many numeric keys, or a key that is too long`,
    )
  try {
    return JSON.parse(new TextDecoder('utf-8', { fatal: true }).decode(bytes))
  } catch {
    // The parser's message quotes the input, which the requester may have named by its hash without being allowed to read it.
    throw new SyntaxError('its syntax or encoding is wrong')
  }
}

/** Each value but the outermost follows a comma, or what opens a list or map. Deep nesting, too many numeric keys or too long a key exceed any limit. */
export function hasMoreValues(bytes: Uint8Array, max: number): boolean {
  let [count, numericKeys, quoteAt, textBytes, depth] = [1, 0, 0, 0, 0]
  /** The numeric keys so far of the maps around the current one. */
  const outer: number[] = []
  let [isText, isNumeric] = [false, false]
  for (let at = 0; at < bytes.byteLength; at++) {
    const byte = bytes[at] ?? 0
    if (byte === QUOTE) {
      isText = !isText
      if (isText) isNumeric = true
      textBytes = at - quoteAt - 1
      quoteAt = at
    } else if (isText) {
      // An escaped digit is \u and four more digits.
      if (byte === BACKSLASH) at++
      else if (isNumeric) isNumeric = byte >= ZERO && byte <= NINE
    } else if (byte === COLON) {
      if (textBytes > KEY_BYTES_MAX || (isNumeric && ++numericKeys > NUMERIC_KEYS_MAX)) return true
    } else if (byte === MAP_END || byte === LIST_END) {
      depth--
      if (byte === MAP_END) numericKeys = outer.pop() ?? 0
    } else if (byte === COMMA || byte === LIST || byte === MAP) {
      if (++count > max || (byte !== COMMA && ++depth > DEPTH_MAX)) return true
      if (byte !== MAP) continue
      outer.push(numericKeys)
      numericKeys = 0
    }
  }
  return false
}
