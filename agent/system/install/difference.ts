/**
 * A simple diff for display: removed and added lines with context. It only trims the common prefix and suffix, which is enough to show a block being
 * inserted or removed.
 */

const CONTEXT_LINES = 2

/** Lines prefixed with `-`, `+` or a space. Empty if the texts are equal. */
export function difference(before: string, after: string): string[] {
  if (before === after) return []
  const [old, fresh] = [linesOf(before), linesOf(after)]
  let head = 0
  while (head < old.length && head < fresh.length && old[head] === fresh[head]) head++
  let tail = 0
  while (tail < old.length - head && tail < fresh.length - head && old.at(-1 - tail) === fresh.at(-1 - tail)) tail++
  const mark = (sign: string, lines: string[]) => lines.map((line) => `${sign}${line}`)
  return [
    ...mark(' ', old.slice(Math.max(0, head - CONTEXT_LINES), head)),
    ...mark('-', old.slice(head, old.length - tail)),
    ...mark('+', fresh.slice(head, fresh.length - tail)),
    ...mark(' ', old.slice(old.length - tail, old.length - tail + CONTEXT_LINES)),
  ]
}

/** A missing final newline counts as a difference. */
function linesOf(text: string): string[] {
  const lines = text.split('\n')
  const last = lines.pop() ?? ''
  return last === '' ? lines : [...lines, `${last} (no line break at its end)`]
}
