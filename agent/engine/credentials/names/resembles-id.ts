/** The stricter test for names that their bearers choose. It also refuses a few honest ones, which an owner can still assign. */
import { looksLikeId } from '../../../../protocols/membership/words.ts'

/** The start of every peer id: for each character, those that look like it. */
const ID_SHAPES = ['1li', '2z', 'd', '3', 'k', 'o0', 'o0', 'w']
/** Readers overlook this many wrong, missing or extra characters. */
const ID_EDITS_MAX = 2

export function resemblesId(name: string): boolean {
  return looksLikeId(name) || imitatesId(name, ID_EDITS_MAX) || imitatesId(name.replace(/[._-]/g, ''), ID_EDITS_MAX - 1)
}

/** Searches by edit distance (Sellers, 1980). */
function imitatesId(text: string, editsMax: number): boolean {
  // For each length of the id's start, the fewest edits with which it ends at the current character.
  let edits = Array.from({ length: ID_SHAPES.length + 1 }, (_, length) => length)
  for (const character of text.toLowerCase()) {
    const next = [0]
    for (const [nth, shapes] of ID_SHAPES.entries()) {
      const [replaced = 0, extra = 0] = edits.slice(nth, nth + 2)
      next.push(Math.min(replaced + (shapes.includes(character) ? 0 : 1), extra + 1, (next[nth] ?? 0) + 1))
    }
    if ((next.at(-1) ?? 0) <= editsMax) return true
    edits = next
  }
  return false
}
