/**
 * Makes untrusted text safe for a terminal. Peers choose their own names and descriptions, and an escape sequence could move the cursor, repaint the
 * screen, or hide a file's real extension.
 */

/** Control, format (direction overrides, zero width) and unpaired surrogate characters. */
const UNPRINTABLE = /[\p{Cc}\p{Cf}\p{Cs}\u2028\u2029]/gu
/** Spaces, blank glyphs, and marks that stand on those. A run of them could push text to where another field belongs. */
const PADDING = /(?:[ \u2800\u115f\u1160\u3164\uffa0\ufffc\u{1d159}]\p{M}*)+/gu
/** Stacked combining marks spill into the lines above. Living scripts use at most two per letter; three leaves a margin. */
const PILED_MARKS = /(\p{M}{3})\p{M}+/gu

/** Returns one line: white space becomes a space, and control characters are removed. */
export function printable(text: string): string {
  return text.replace(/\s+/g, ' ').replace(UNPRINTABLE, '').replace(PADDING, ' ').replace(PILED_MARKS, '$1')
}

/** Quotes an argument of a suggested command, which people paste into a shell. */
export function shellWord(text: string): string {
  return /^[\w./:+=-]+$/.test(text) ? text : `'${text.replaceAll("'", `'\\''`)}'`
}

/** JSON in which every such character is escaped, so that it is still the same value. */
export function printableJson(value: unknown, indent?: number): string {
  return escapeUnprintable(JSON.stringify(value, undefined, indent))
}

/** Writes such characters as JSON does, but keeps the lines. */
export function escapeUnprintable(text: string): string {
  return text.replace(UNPRINTABLE, (one) => (one === '\n' ? one : escaped(one)))
}

function escaped(character: string): string {
  return Array.from(
    { length: character.length },
    (_, at) => `\\u${character.charCodeAt(at).toString(16).padStart(4, '0')}`,
  ).join('')
}
