/** `agent vpc`: create, list and remove the private networks of containers. */
import type { Command } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { table } from '../../../tools/cli/table.ts'
import type { VpcList, VpcView } from './schemas.ts'

type InNetwork = { network?: string }

export function addVpc(line: CommandLine): void {
  const parent = line.command({
    usage: 'vpc',
    summary: 'manage the private networks of containers',
    details:
      'Apps in one VPC reach each other by name, on any port and any machine. Between machines, only TCP is carried, unless both have the VPN up: then each container also has an IPv6 address. A VPC that `agent run --vpc` names need not be created first.',
    examples: [['vpc ls', 'list the VPCs and the apps in them']],
  })
  addCreate(line, parent)
  addList(line, parent)
  addRemove(line, parent)
}

function addCreate(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'create [name]',
      summary: 'create a VPC with a fixed range, or one without a way out',
      examples: [
        ['vpc create lab --cidr 10.7.0.0/24', 'for apps that you run with --vpc lab'],
        ['vpc create --name vault --internal', 'its containers cannot reach the internet, the LAN or their machine'],
      ],
    })
    .option('--name <name>', 'the same as the argument')
    .option('--cidr <range>', 'its addresses on each machine; by default a free range')
    .option('--internal', 'give its containers no route out')
    .option(...IN_NETWORK)
  type Options = InNetwork & { name?: string; cidr?: string; internal?: boolean }
  line.asks<[string | undefined], Options>(command, async ({ client, terminal, isJson }, options, argument) => {
    const { name = argument, cidr, internal, network } = options
    if (name === undefined || (argument ?? name) !== name)
      throw new AgentError('usage', 'a VPC needs one name', { next: 'Name it, as in `agent vpc create lab`.' })
    const vpc = await client.post<VpcView>('vpcs', { name, cidr, internal, network })
    if (isJson) return terminal.json(vpc)
    terminal.print(`The VPC ${vpc.name} is ready. Add \`--vpc ${vpc.name}\` to \`agent run\`.`)
  })
}

function addList(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'ls',
      summary: 'list the VPCs and the apps in them',
      examples: [['vpc ls --json', 'with the aliases of each app']],
    })
    .option(...IN_NETWORK)
  line.asks<[], InNetwork>(command, async ({ client, terminal, isJson }, { network }) => {
    const list = await client.get<VpcList>('vpcs', { network })
    if (isJson) return terminal.json(list)
    if (list.vpcs.length === 0) return terminal.print('There are no VPCs. `agent run --vpc NAME` makes one.')
    const isMixed = new Set(list.vpcs.map((one) => one.network)).size > 1
    const rows = list.vpcs.map((one) => [
      isMixed ? `${one.name} (${one.network})` : one.name,
      one.cidr ?? 'automatic',
      one.internal ? 'no' : 'yes',
      printable(one.apps.map(({ name, node }) => `${name} on ${node}`).join(', ')) || '-',
    ])
    const columns = [
      { title: 'NAME' },
      { title: 'RANGE' },
      { title: 'WAY OUT' },
      { title: 'APPS', cut: 'end' as const },
    ]
    terminal.print(...table(columns, rows, terminal.columns))
    const addresses = list.vpcs.flatMap(({ name: vpc, apps }) =>
      apps.flatMap(({ name, node, addresses }) => addresses.map((one) => [name, printable(node), vpc, one])),
    )
    const titles = ['APP', 'NODE', 'VPC', 'ADDRESS'].map((title) => ({ title }))
    if (addresses.length > 0) terminal.print('', ...table(titles, addresses, terminal.columns))
  })
}

function addRemove(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'rm <name>',
      summary: 'remove a VPC that no app uses',
      examples: [['vpc rm lab', 'also succeeds if it is already gone']],
    })
    .option(...IN_NETWORK)
  line.asks<[string], InNetwork>(command, async ({ client, terminal, isJson }, { network }, name) => {
    const removed = await client.delete<VpcList>(`vpcs/${encodeURIComponent(name)}`, { network })
    if (isJson) return terminal.json(removed)
    terminal.print(removed.vpcs.length > 0 ? `Removed the VPC ${name}.` : `There is no VPC ${name}.`)
  })
}
