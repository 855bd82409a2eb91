/** `agent volume`: list and delete the volumes that apps have left on the members. */
import type { Command } from 'commander'
import { agreed } from '../../cli/agreement.ts'
import { type CommandLine, IN_NETWORK } from '../../cli/command-line.ts'
import { table } from '../../cli/table.ts'
import type { Terminal } from '../../cli/terminal.ts'
import { AgentError } from '../../error.ts'
import { printable } from '../../printable.ts'
import type { VolumeList } from './api.ts'

type Options = { network?: string; node?: string; yes?: boolean }

export function addVolume(line: CommandLine): void {
  const parent = line.command({
    usage: 'volume',
    summary: 'list and delete the volumes of apps',
    details:
      'A volume is created by the first app that names it, and stays on that machine. You see those for which you have the grant volume:use.',
    examples: [['volume ls', 'list the volumes on all your machines']],
  })
  addList(line, parent)
  addRemove(line, parent)
}

function addList(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'ls',
      summary: 'list the volumes and the apps that use them',
      examples: [['volume ls --json', 'for scripts']],
    })
    .option('--node <name>', 'only those of this member')
    .option(...IN_NETWORK)
  line.asks<[], Options>(command, async ({ client, terminal, isJson }, { network, node }) => {
    const list = await client.get<VolumeList>('volumes', { network, node })
    if (isJson) return terminal.json(list)
    const rows = list.volumes
      .toSorted((a, b) => a.name.localeCompare(b.name) || a.node.localeCompare(b.node))
      .map((one) => [one.name, one.node, one.apps.join(', ') || '-'])
    const columns = [{ title: 'NAME' }, { title: 'NODE' }, { title: 'APPS', cut: 'end' as const }]
    if (rows.length === 0) terminal.note('No volumes. `agent run --volume NAME` makes one.')
    else terminal.print(...table(columns, rows, terminal.columns))
    noteSkipped(terminal, list)
  })
}

function addRemove(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'rm <name...>',
      summary: 'delete a volume that no app uses, with its data',
      examples: [['volume rm scratch --yes', 'also succeeds if it is already gone']],
    })
    .option('--node <name>', 'the member that has it; needed if several do')
    .option('-y, --yes', 'do not ask')
    .option(...IN_NETWORK)
  line.asks<[string[]], Options>(command, async (session, { network, node, yes = false }, names) => {
    const { client, terminal, isJson } = session
    const { volumes: known, skipped } = await client.get<VolumeList>('volumes', { network, node })
    const wanted = [...new Set(names)].map((name) => ({ name, on: node ?? holderOf(name, known) }))
    const unseen = wanted.find(({ on }) => on === undefined)?.name
    if (unseen !== undefined && skipped.length > 0)
      throw new AgentError(
        'failed',
        `the volume ${unseen} was not found, but a machine did not answer: ${skipped[0]}`,
        {
          next: 'Try again when it does, or name the machine with --node.',
        },
      )
    const found = known.filter(({ name }) => names.includes(name)).map((one) => `${one.name} on ${one.node}`)
    await agreed(session, yes || found.length === 0, `Permanently delete ${printable(found.join(', '))}?`)
    const signal = session.interrupted()
    const deleted: VolumeList = { volumes: [], skipped }
    for (const { name, on } of wanted) {
      const path = `volumes/${encodeURIComponent(name)}`
      const [one] = on ? (await client.delete<VolumeList>(path, { network, node: on }, signal)).volumes : []
      if (one !== undefined) deleted.volumes.push(one)
      const near = known.find((other) => other.name.endsWith(`--${name}`))
      const missing = `There is no volume ${name}${node === undefined ? ' that you may use' : ` on ${node}`}.${near ? ` Did you mean ${near.name}?` : ''}`
      if (!isJson) terminal.print(printable(one ? `Deleted the volume ${name} on ${one.node}.` : missing))
    }
    if (isJson) terminal.json(deleted)
    else noteSkipped(terminal, deleted)
  })
}

/** A peer id. @throws {AgentError} `usage` if several members have the volume */
function holderOf(name: string, volumes: VolumeList['volumes']): string | undefined {
  const holders = volumes.filter((one) => one.name === name)
  if (holders.length <= 1) return holders[0]?.peerId
  const nodes = holders.map((one) => one.node).sort()
  throw new AgentError('usage', `${holders.length} machines have a volume ${name}`, {
    next: `Choose one with --node: ${nodes.join(' or ')}.`,
  })
}

function noteSkipped(terminal: Terminal, { skipped }: VolumeList): void {
  for (const why of skipped) terminal.note(printable(`Note: ${why}; any volumes there are left out.`))
}
