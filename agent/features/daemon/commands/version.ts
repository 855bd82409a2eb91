/** `agent version`. */

import { VERSION } from '../../../base/version.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'

export function addVersion(line: CommandLine): void {
  line
    .command({
      usage: 'version',
      summary: 'print the version',
      examples: [['version --json', 'for scripts']],
    })
    .option('--json', 'print JSON, for scripts')
    .action(({ json }: { json?: boolean }) => {
      if (json)
        line.terminal.json({
          version: VERSION,
          node: process.versions.node,
          platform: process.platform,
          arch: process.arch,
        })
      else
        line.terminal.print(`undernet ${VERSION} (Node ${process.versions.node}, ${process.platform} ${process.arch})`)
    })
}
