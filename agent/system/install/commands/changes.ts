/** Formats the changes of `agent install` and `agent uninstall`: a line per file, with a diff on request. */

import { printable } from '../../../base/printable.ts'
import { count, showSize } from '../../../tools/cli/measures.ts'
import type { Step } from '../change.ts'
import { difference } from '../difference.ts'
import type { Command } from '../machine.ts'
import type { Undoing } from '../undo.ts'

const DOES = {
  create: 'create',
  replace: 'replace',
  edit: 'change',
  remove: 'remove',
  restore: 'put back',
  keep: 'leave',
} as const
const DID = {
  create: 'created',
  replace: 'replaced',
  edit: 'changed',
  remove: 'removed',
  restore: 'put back',
  keep: 'left',
} as const
const WIDTH = 8
/** Files that a summary counts instead of listing. */
const GROUPS = [
  { directory: '/usr/local/share/', noun: 'shell completion' },
  { directory: '/etc/systemd/', noun: 'systemd file' },
]

export type Shown = { action: keyof typeof DOES; path: string; note?: string; lines: string[] }

/** Omits unchanged files. */
export function shownSteps(steps: readonly Step[]): Shown[] {
  return steps.flatMap(({ wanted, action, note, before = '', after = '' }): Shown[] => {
    if (action === 'same') return []
    const { path } = wanted
    if (wanted.kind === 'link') return [{ action, path: `${path} -> ${wanted.target}`, lines: [] }]
    if (wanted.kind === 'tree') {
      const { files, sizeBytes } = wanted.program
      return [{ action, path, note: `${count(files.length, 'file')}, ${showSize(sizeBytes)}`, lines: [] }]
    }
    const executable = wanted.kind === 'file' && wanted.mode === 0o755 ? 'executable' : undefined
    const said = note ?? executable
    return [{ action, path, ...(said && { note: said }), lines: difference(before, after) }]
  })
}

export function shownUndoing(undoing: readonly Undoing[]): Shown[] {
  return undoing.flatMap(({ entry, action, note, before = '', after = '' }): Shown[] =>
    action === 'gone' ? [] : [{ action, path: entry.path, ...(note && { note }), lines: difference(before, after) }],
  )
}

/** Omits the diffs, and merges similar files into one line. */
export function summarized(shown: readonly Shown[]): Shown[] {
  const groupOf = ({ path, action }: Shown) =>
    action === 'keep' ? undefined : GROUPS.find(({ directory }) => path.startsWith(directory))
  return shown.flatMap((one): Shown[] => {
    const group = groupOf(one)
    const similar = shown.filter((other) => other.action === one.action && groupOf(other) === group)
    if (group === undefined || similar.length === 1) return [{ ...one, lines: [] }]
    const path = `${count(similar.length, group.noun)} in ${group.directory}`
    return one === similar[0] ? [{ action: one.action, path, lines: [] }] : []
  })
}

/** The plan, with diffs. */
export function planLines(shown: readonly Shown[], commands: readonly Command[]): string[] {
  return [
    ...shown.flatMap(({ action, path, note, lines }) => [
      `${DOES[action].padEnd(WIDTH)} ${path}${note ? ` (${note})` : ''}`,
      ...lines.map((line) => `  ${printable(line.slice(0, 1)) || ' '} ${readable(line.slice(1))}`),
    ]),
    ...commands.map((command) => `${'run'.padEnd(WIDTH)} ${command.join(' ')}`),
  ]
}

/** Reports a completed step. */
export function doneLine({ action, path, note }: Shown): string {
  return `${DID[action].padEnd(WIDTH)} ${path}${note ? ` (${note})` : ''}`
}

/** Preserves indentation. */
function readable(line: string): string {
  return `${/^ */.exec(line)?.[0] ?? ''}${printable(line.trimStart())}`
}
