/** `agent oci-conf`: prints the settings for containerd, podman or docker to pull through this agent. */

import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { ociConfOf } from '../install/settings.ts'

const PROGRAMS = ['containerd', 'podman', 'docker'] as const

export function addOciConf(line: CommandLine): void {
  const command = line.command({
    usage: 'oci-conf <program>',
    summary: 'print the settings for containerd, podman or docker',
    details:
      'The podman settings also apply to skopeo and buildah. The agent mirrors the registries listed under `registries` in the configuration. If there are several files, each starts with a comment that gives its path.',
    examples: [
      ['oci-conf podman', 'print the settings'],
      [
        'oci-conf podman | sudo install -Dm644 /dev/stdin /etc/containers/registries.conf.d/undernet.conf',
        'install them',
      ],
      ["oci-conf --json containerd | jq -r '.files[0].path'", 'for scripts'],
    ],
  })
  line.asks<[string], object>(command, async ({ client, terminal, isJson }, _options, named) => {
    const program = PROGRAMS.find((one) => one === named)
    if (program === undefined)
      throw new AgentError('usage', `the program must be one of ${PROGRAMS.join(', ')}, not ${JSON.stringify(named)}`)
    const conf = await ociConfOf(client, program)
    if (isJson) return terminal.json(conf)
    const [only, ...others] = conf.files
    // A single file is printed bare, so that it can be piped into place.
    if (only !== undefined && others.length === 0) {
      terminal.note(`For ${printable(only.path)}:`)
      terminal.print(...only.lines.map(printable))
    } else for (const { path, lines } of conf.files) terminal.print(`# ${printable(path)}`, ...lines.map(printable), '')
    if (terminal.isInteractive) terminal.note(`Then: ${printable(conf.next)}`)
  })
}
