/**
 * Cuts a JSON list of objects down to some of their fields while it arrives. Podman's lists repeat every label and command, whose size other
 * members choose, and it has no way to ask for less.
 */

const [QUOTE, BACKSLASH, COMMA, COLON, LIST, LIST_END, MAP, MAP_END] = Buffer.from('"\\,:[]{}')
const NULL = Buffer.from('null')
/** Inside the list and one of its objects. */
const FIELD_DEPTH = 2
/** Podman's field names are far shorter. */
const KEY_LENGTH_MAX = 64

/** The same JSON, with `null` as the value of every other field. It checks no syntax, and keeps nothing of what it leaves out. */
export async function* onlyFields(json: AsyncIterable<Buffer>, fields: readonly string[]): AsyncGenerator<Buffer> {
  let [depth, key] = [0, '']
  let [isText, isEscaped, isSkipping] = [false, false, false]
  for await (const chunk of json) {
    const kept: Buffer[] = []
    let from = 0
    for (let at = 0; at < chunk.byteLength; at++) {
      const byte = chunk[at] ?? 0
      if (isEscaped) isEscaped = false
      else if (isText) {
        if (byte === BACKSLASH) isEscaped = true
        else if (byte === QUOTE) isText = false
        else if (!isSkipping && key.length < KEY_LENGTH_MAX) key += String.fromCharCode(byte)
      } else if (byte === QUOTE) {
        isText = true
        key = ''
      } else if (byte === LIST || byte === MAP) depth++
      else if (depth === FIELD_DEPTH && byte === COLON && !fields.includes(key)) {
        kept.push(chunk.subarray(from, at + 1), NULL)
        isSkipping = true
      } else {
        if (isSkipping && depth === FIELD_DEPTH && (byte === COMMA || byte === MAP_END))
          [isSkipping, from] = [false, at]
        if (byte === LIST_END || byte === MAP_END) depth--
      }
    }
    if (!isSkipping) kept.push(chunk.subarray(from))
    // A copy, since a view would keep the whole chunk in memory.
    if (kept.length > 0) yield Buffer.concat(kept)
  }
}
