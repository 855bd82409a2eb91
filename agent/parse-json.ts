/** Parses untrusted JSON. JSON.parse is fast on long strings but slow on many small values, so values are counted first. Loads no zod, for commands. */

const [QUOTE, BACKSLASH, COMMA, LIST, MAP] = Buffer.from('"\\,[{')

/** @throws {SyntaxError} for what is not JSON in UTF-8, and for more than `valuesMax` values, before any is built */
export function parseJson(bytes: Uint8Array, valuesMax: number): unknown {
  if (hasMoreValues(bytes, valuesMax)) throw new SyntaxError(`it has more than ${valuesMax} values`)
  try {
    return JSON.parse(new TextDecoder('utf-8', { fatal: true }).decode(bytes))
  } catch {
    // The parser's message quotes the input, which the requester may have named by its hash without being allowed to read it.
    throw new SyntaxError('its syntax or encoding is wrong')
  }
}

/** Each value but the outermost follows a comma, or what opens a list or map. */
export function hasMoreValues(bytes: Uint8Array, max: number): boolean {
  let count = 1
  let isText = false
  for (let at = 0; at < bytes.byteLength; at++) {
    const byte = bytes[at]
    if (byte === QUOTE) isText = !isText
    else if (isText) at += byte === BACKSLASH ? 1 : 0
    else if ((byte === COMMA || byte === LIST || byte === MAP) && ++count > max) return true
  }
  return false
}
