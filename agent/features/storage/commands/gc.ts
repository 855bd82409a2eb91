/** `agent gc`: deletes unneeded content and reports what it freed. */

import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { count, showSize } from '../../../tools/cli/measures.ts'
import { table } from '../../../tools/cli/table.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import type { GcResult } from '../schemas.ts'

/** Keeps the table readable; --json has the rest. */
const SHOWN_MAX = 20
const DIGEST_SHOWN = 16

export function addGc(line: CommandLine): void {
  const command = line
    .command({
      usage: 'gc',
      summary: 'delete content that is no longer needed',
      details:
        'Deletes content that no peer may fetch, downloads abandoned for 24 hours, and content unused for 30 days. Never deletes anything that is published, pinned, being read or being fetched. The quota is enforced even if you never run this.',
      examples: [
        ['gc --dry-run', 'preview what would be deleted'],
        ['gc', 'delete it'],
        ['gc --all', 'delete all fetched content that is not pinned'],
      ],
    })
    .option('--dry-run', 'only show what would be freed')
    .option('--all', 'also delete recently used content')
  type Options = { dryRun?: boolean; all?: boolean }
  line.asks<[], Options>(command, async (session, { dryRun = false, all = false }) => {
    const { client, terminal, isJson } = session
    const result = await client.post<GcResult>('gc', { dryRun, all }, session.interrupted())
    if (isJson) terminal.json(result)
    else terminal.print(...gcScreen(result, terminal))
  })
}

export function gcScreen(
  { dryRun, freed, truncated, blobs, bytes, leftBytes }: GcResult,
  terminal: Pick<Terminal, 'style' | 'columns'>,
): string[] {
  if (blobs === 0) return [`Nothing to free; ${showSize(leftBytes)} in use.`]
  const columns = [
    { title: dryRun ? 'WOULD GO' : 'FREED', cut: 'middle' as const },
    { title: 'SIZE', align: 'right' as const },
  ]
  const rows = freed
    .slice(0, SHOWN_MAX)
    .map(({ what, digest, sizeBytes, arriving }) => [
      `${what ?? `${digest.slice(0, DIGEST_SHOWN)}…`}${arriving ? ' (half fetched)' : ''}`,
      showSize(sizeBytes),
    ])
  const rest = freed.length - rows.length
  const more = rest > 0 ? [`and ${truncated ? 'over ' : ''}${rest} more`] : []
  const left = `${showSize(leftBytes)} ${dryRun ? 'would be' : 'is'} left`
  return [
    ...table(columns, rows, terminal.columns),
    ...more,
    '',
    `${dryRun ? 'Would free' : 'Freed'} ${showSize(bytes)} in ${count(blobs, 'item')}; ${left}.`,
  ]
}
