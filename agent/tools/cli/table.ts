/**
 * Tables that line up, whatever is in them: cells are cleaned of control characters, wide characters count twice, and columns that may
 * shrink do so until the table fits the terminal. On a terminal too narrow for that, each row becomes a block of lines.
 */
import { printable } from '../../base/printable.ts'

export type Column = {
  title: string
  align?: 'right'
  /** Where text is cut to fit the terminal; a column without it is never cut. */
  cut?: 'end' | 'middle'
  style?: (text: string, row: number) => string
}

const GAP = '  '
/** A narrower column would be unreadable. */
const CUT_WIDTH_MIN = 8
/** A wider cell sticks out of its column. Otherwise one cell of a peer's choosing would add its width to every row. */
const PADDED_WIDTH_MAX = 256
/** Fits any word of ours with its colour codes. */
const FOLDED_WIDTH_MIN = 24
const FIRST_WIDE = '\u1100'

/** `width` is the terminal's width; for a pipe or file it is undefined, and nothing is truncated. */
export function table(columns: readonly Column[], rows: readonly (readonly string[])[], width?: number): string[] {
  const cells = rows.map((row) => row.map(printable))
  // A terminal limits the padding by itself.
  const widthMax = width === undefined ? PADDED_WIDTH_MAX : Number.POSITIVE_INFINITY
  const widths = columns.map(({ title }, at) => columnWidth([title, ...cells.map((row) => row[at] ?? '')], widthMax))
  if (width !== undefined && !shrink(columns, widths, width)) return blocks(columns, cells, width)
  const line = (row: readonly string[], styled?: number) =>
    columns
      .map(({ align, cut, style }, at) => {
        const cell = row[at] ?? ''
        const text = width === undefined ? cell : shorten(cell, widths[at] as number, cut)
        const padding = ' '.repeat(Math.max(0, (widths[at] as number) - textWidth(text)))
        const shown = style && styled !== undefined ? style(text, styled) : text
        if (align === 'right') return padding + shown
        return at === columns.length - 1 ? shown : shown + padding
      })
      .join(GAP)
      .trimEnd()
  return [line(columns.map(({ title }) => title)), ...cells.map((row, at) => line(row, at))]
}

/** The width to pad these texts to: that of the widest within `widthMax`. */
export function columnWidth(texts: readonly string[], widthMax = PADDED_WIDTH_MAX): number {
  return texts.map(textWidth).reduce((widest, one) => (one > widthMax ? widest : Math.max(widest, one)), 0)
}

/**
 * `Label  value` lines, with all values and their continuation lines aligned. No value can start a line of its own. Pass the terminal's `columns`
 * if others write a value: the terminal would wrap it to where the labels are. The values with the labels in `whole` are for copying, and stay on one line.
 */
export function fields(
  entries: readonly (readonly [string, string | readonly string[]])[],
  columns?: number,
  whole: readonly string[] = [],
): string[] {
  const width = columnWidth(entries.map(([label]) => label))
  const linesOf = (label: string, texts: string[]) =>
    columns === undefined || whole.includes(label)
      ? texts
      : texts.flatMap((text) => fold(text, Math.max(FOLDED_WIDTH_MIN, columns - width - GAP.length)))
  return entries.flatMap(([label, value]) =>
    linesOf(label, [value].flat()).map((text, at) =>
      `${(at === 0 ? label : '').padEnd(width)}${GAP}${text}`.replaceAll('\n', ' ').trimEnd(),
    ),
  )
}

/** Breaks between words if it can. Terminals differ on the width of other scripts and of symbols, so this assumes the most. */
function fold(text: string, width: number): string[] {
  const lines: string[] = []
  let [line, used] = ['', 0]
  for (const character of text) {
    const cells = character < FIRST_WIDE ? 1 : 2
    if (used + cells > width) {
      const space = character === ' ' ? line.length : line.lastIndexOf(' ')
      lines.push(space > 0 ? line.slice(0, space) : line)
      line = space > 0 ? line.slice(space + 1) : ''
      used = Array.from(line).reduce((sum, one) => sum + (one < FIRST_WIDE ? 1 : 2), 0)
      if (character === ' ') continue
    }
    line += character
    used += cells
  }
  return [...lines, line]
}

/** Breaks a line between words. A command, in backticks or after a colon, stays whole so that it can be copied. */
export function wrap(text: string, width: number): string[] {
  const lines = ['']
  let used = 0
  // The pattern would scan trailing spaces again from each of them.
  for (const word of text.trimEnd().match(/(?<=:) +(?:sudo|agent) .*| *(?:`[^`]*`|[^ ])+/g) ?? []) {
    const last = lines.pop() ?? ''
    used += textWidth(word)
    if (last === '' || used <= width) lines.push(last + word)
    else {
      lines.push(last, word.trimStart())
      used = textWidth(word.trimStart())
    }
  }
  return lines
}

/** Width in terminal cells. An estimate, because terminals differ on emoji. */
export function textWidth(text: string): number {
  // Nearly all text is ASCII.
  if (/^[ -~]*$/.test(text)) return text.length
  let width = 0
  for (const character of text) width += ZERO_WIDTH.test(character) ? 0 : WIDE.test(character) ? 2 : 1
  return width
}

const ZERO_WIDTH = /[\p{Mn}\p{Me}]/u
const WIDE =
  /[\u{1100}-\u{115f}\u{2e80}-\u{303e}\u{3041}-\u{a4cf}\u{ac00}-\u{d7a3}\u{f900}-\u{faff}\u{fe30}-\u{fe6f}\u{ff00}-\u{ff60}\u{ffe0}-\u{ffe6}\u{20000}-\u{3fffd}]|\p{Emoji_Presentation}/u

/** Cuts a text to a width, with an ellipsis where something is missing. */
export function shorten(text: string, width: number, cut: 'end' | 'middle' = 'end'): string {
  if (textWidth(text) <= width) return text
  if (cut === 'end') return `${start(text, width - 1)}…`
  const tail = Math.floor((width - 1) / 2)
  return `${start(text, width - 1 - tail)}…${end(text, tail)}`
}

function start(text: string, width: number): string {
  let left = width
  let at = 0
  for (const character of text) {
    left -= textWidth(character)
    if (left < 0) break
    at += character.length
  }
  return text.slice(0, at)
}

/** The longest suffix that fits. */
function end(text: string, width: number): string {
  let excess = textWidth(text) - width
  let at = 0
  for (const character of text) {
    if (excess <= 0) break
    excess -= textWidth(character)
    at += character.length
  }
  return text.slice(at)
}

/** Takes width from the widest column that may be cut, until the line fits; false when it cannot. */
function shrink(columns: readonly Column[], widths: number[], width: number): boolean {
  let excess = widths.reduce((sum, one) => sum + one, GAP.length * (columns.length - 1)) - width
  while (excess > 0) {
    let widest = -1
    for (const [at, { cut }] of columns.entries()) {
      const mayShrink = cut !== undefined && (widths[at] as number) > CUT_WIDTH_MIN
      if (mayShrink && (widest === -1 || (widths[at] as number) > (widths[widest] as number))) widest = at
    }
    if (widest === -1) return false
    widths[widest] = (widths[widest] as number) - 1
    excess--
  }
  return true
}

function blocks(columns: readonly Column[], rows: readonly (readonly string[])[], width: number): string[] {
  const [first, ...rest] = columns
  return rows.flatMap((row, nth) => [
    ...(nth > 0 ? [''] : []),
    shorten(row[0] ?? '', Math.max(width, 1), first?.cut),
    ...rest.flatMap(({ title }, at) => {
      const value = row[at + 1] ?? ''
      return value === '' ? [] : [`${GAP}${title.toLowerCase()} ${value}`]
    }),
  ])
}
