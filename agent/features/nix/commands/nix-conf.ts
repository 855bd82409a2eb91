/** `agent nix-conf`: prints the nix.conf settings for using this agent. */

import { printable } from '../../../base/printable.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { nixConfOf } from '../install/settings.ts'

export function addNixConf(line: CommandLine): void {
  const command = line.command({
    usage: 'nix-conf',
    summary: 'print the nix.conf settings for using this agent as a binary cache',
    details:
      'For the service, `sudo agent install --nix` adds them for you. To add them by hand, restart the service first, so that its sandbox hides nix-daemon.',
    examples: [
      ['nix-conf', 'print the settings'],
      ["nix-conf | sudo sh -c 'mkdir -p /etc/nix && cat >> /etc/nix/nix.conf'", 'add them by hand'],
    ],
  })
  line.asks(command, async ({ client, terminal, isJson }) => {
    const view = await nixConfOf(client)
    if (isJson) return terminal.json(view)
    terminal.print(...view.lines.map(printable))
    if (terminal.isInteractive)
      terminal.note('', 'Add these to /etc/nix/nix.conf, then restart nix-daemon if you use it.')
  })
}
