/** Suggests the known word that is closest to a misspelled one. */

/** Bounds the work; a longer word is not a misspelled key. */
const WORD_LENGTH_MAX = 64
/** Beyond this, it is another word. */
const TYPOS_MAX = 3
const PREFIX_LENGTH_MIN = 3

/** The word of `known` (at least one) with the smallest edit distance, the first of them on a tie. */
export function nearest(word: string, known: readonly string[]): string {
  const asKey = word.toLowerCase().replaceAll('-', '_')
  const ranked = known.map((one) => ({ one, distance: editDistance(asKey, one.toLowerCase()) }))
  ranked.sort((a, b) => a.distance - b.distance)
  return ranked[0]?.one as string
}

/** The only word of `known` that starts with `word`, or else the one that it may be a typo of: at most half of its letters differ, and at most three. */
export function intended(word: string, known: readonly string[]): string | undefined {
  const [longer, rival] = known.filter((one) => one.startsWith(word))
  if (longer !== undefined && rival === undefined && word.length >= PREFIX_LENGTH_MIN) return longer
  const [best] = known
    .map((one) => ({ one, distance: editDistance(word, one) }))
    .sort((a, b) => a.distance - b.distance)
  return best && best.distance <= Math.min(TYPOS_MAX, Math.ceil(word.length / 2)) ? best.one : undefined
}

/** Levenshtein distance, computed one row at a time. */
function editDistance(a: string, b: string): number {
  let row = Array.from({ length: b.length + 1 }, (_, at) => at)
  for (const [i, letter] of a.slice(0, WORD_LENGTH_MAX).split('').entries()) {
    const next = [i + 1]
    for (let j = 0; j < b.length; j++) {
      const substitution = (row[j] as number) + (letter === b[j] ? 0 : 1)
      next.push(Math.min(substitution, (row[j + 1] as number) + 1, (next[j] as number) + 1))
    }
    row = next
  }
  return row[b.length] as number
}
