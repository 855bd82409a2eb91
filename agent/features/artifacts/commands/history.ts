/** `agent history`: the versions of a file or folder. */

import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { showSize } from '../../../tools/cli/measures.ts'
import { table } from '../../../tools/cli/table.ts'
import type { History } from '../schemas.ts'
import { ageText } from './search.ts'

const COLUMNS = [
  { title: 'VERSION' },
  { title: 'AGE', align: 'right' as const },
  { title: 'SIZE', align: 'right' as const },
  { title: 'CID', cut: 'middle' as const },
]

export function addHistory(line: CommandLine): void {
  const command = line
    .command({
      usage: 'history <ref>',
      summary: 'list the recent versions of a file or folder',
      details:
        'You can fetch an earlier version while some machine still has it cached. To keep one for good, pin it: `agent pin NAME@VERSION`.',
      examples: [['history site', 'newest first']],
    })
    .option(...IN_NETWORK)
  line.asks<[string], { network?: string }>(command, async ({ client, terminal, isJson }, { network }, ref) => {
    const { versions } = await client.get<History>('history', { ref, network })
    if (isJson) return terminal.json({ versions })
    const rows = versions.map(({ name, version = 1, issued, sizeBytes, cid }) => [
      `${name}@${version}`,
      ageText(issued, Date.now()),
      showSize(sizeBytes),
      cid,
    ])
    terminal.print(...table(COLUMNS, rows, terminal.columns))
    if (terminal.isInteractive && versions[1] !== undefined)
      terminal.note(
        '',
        `Fetch the previous one: agent get ${ref}@${Number(versions[1].version)}${network ? ` --network ${network}` : ''} --to old`,
      )
  })
}
