/**
 * Manages a marked block of lines in another program's file. The rest of the file is preserved byte for byte, even a missing final newline, so
 * removing the block restores the original. The markers exist on installed machines and must not be reworded.
 *
 * Files are read as latin1, which round-trips any encoding.
 */

const NOTE = '(put here by `agent install`, taken away by `agent uninstall`)'
const BEGIN = `# undernet: begin ${NOTE}`
/** Used if the file had no final newline. */
const BEGIN_BROKEN = `# undernet: begin, in a line of its own ${NOTE}`
const END = '# undernet: end'

/** Appends the block, or replaces the existing one. */
export function withBlock(text: string, lines: readonly string[]): string {
  const there = find(text)
  const before = there?.before ?? text
  const isBroken = there?.isBroken ?? (text !== '' && !text.endsWith('\n'))
  const block = [isBroken ? BEGIN_BROKEN : BEGIN, ...lines, END].map((line) => `${line}\n`).join('')
  return `${before}${isBroken ? '\n' : ''}${block}${there?.after ?? ''}`
}

/** Removes the block. Undefined if there is none. */
export function withoutBlock(text: string): string | undefined {
  const there = find(text)
  // The block's first newline must stay if a line follows.
  return there && `${there.before}${there.isBroken && there.after !== '' ? '\n' : ''}${there.after}`
}

/** The lines between the markers. Undefined if there is no block. */
export function linesInBlock(text: string): string[] | undefined {
  return find(text)?.lines
}

type Found = { before: string; lines: string[]; after: string; isBroken: boolean }

/** Finds the last end marker and the last begin marker before it. Unpaired markers are ignored. */
function find(text: string): Found | undefined {
  const end = lastLine(`${text}\n`, END)
  if (end < 0) return undefined
  const at = Math.max(lastLine(text.slice(0, end), BEGIN), lastLine(text.slice(0, end), BEGIN_BROKEN))
  if (at < 0) return undefined
  const isBroken = text.startsWith(BEGIN_BROKEN, at)
  // With this marker, the preceding newline is part of the block.
  if (isBroken && at === 0) return undefined
  const after = text.slice(end + END.length + 1)
  const lines = text.slice(at, end).split('\n').slice(1, -1)
  return { before: text.slice(0, isBroken ? at - 1 : at), lines, after, isBroken }
}

/** The offset of the last line that matches exactly, or -1. */
function lastLine(text: string, line: string): number {
  return `\n${text}`.lastIndexOf(`\n${line}\n`)
}
