/** `agent ps` and `agent stats`: the instances of all members. */
import { Option } from 'commander'
import { printable } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { count, showDuration, showShortDuration, showSize } from '../../../tools/cli/measures.ts'
import { type Column, table } from '../../../tools/cli/table.ts'
import type { Style, Terminal } from '../../../tools/cli/terminal.ts'
import { isAiling } from '../ending.ts'
import type { NewerImages } from '../newer-images.ts'
import type { InstanceList, InstanceView, StatsList } from '../schemas.ts'

const STYLES: Partial<Record<InstanceView['state'], Style>> = {
  healthy: 'green',
  running: 'green',
  unhealthy: 'red',
  restarting: 'red',
  failed: 'red',
  starting: 'yellow',
  waiting: 'yellow',
}

type InNetwork = { network?: string }

export function addPs(line: CommandLine): void {
  const command = line
    .command({
      usage: 'ps [name]',
      summary: 'list the apps on all your machines',
      examples: [
        ['ps', 'what runs where, and how it is doing'],
        ['ps --json', 'with the CID of each app, for scripts'],
      ],
    })
    .addOption(new Option('-a, --all', 'as in Docker; stopped apps are always listed').hideHelp())
    .option(...IN_NETWORK)
  line.asks<[string | undefined], InNetwork>(command, async ({ client, terminal, isJson }, { network }, ref) => {
    const list = await client.get<InstanceList>('instances', { network, ref })
    const { instances } = list
    // It asks registries, so the table does not wait for it.
    const asking = client.get<NewerImages>('newer-images', { network }).then(
      (newer) => newer.instances,
      (): string[] => [],
    )
    if (isJson) {
      const newer = await asking
      return terminal.json({
        ...list,
        instances: instances.map((one) => ({ ...one, hasNewerImage: newer.includes(one.id) })),
      })
    }
    for (const note of list.notes ?? []) terminal.note(printable(`Note: ${note}`))
    if (instances.length === 0) return terminal.note('No apps. Start one with `agent run` or `agent up`.')
    const style = (text: string, row: number) => terminal.style(styleOf(instances[row]), text)
    const columns: Column[] = [
      { title: 'NAME' },
      { title: 'NODE' },
      { title: 'STATE', style },
      { title: 'IMAGE', cut: 'middle' },
      { title: 'SERVICES', cut: 'end' },
    ]
    const rows = instances.map((one) => [
      labelOf(one, instances),
      one.node,
      stateOf(one),
      one.source,
      one.services.map(({ name, port }) => `${name}:${port}`).join(' '),
    ])
    terminal.print(...table(columns, rows, terminal.columns))
    for (const one of instances)
      for (const remark of remarksOn(one)) terminal.print(printable(`${labelOf(one, instances)}: ${remark}`))
    const newer = await asking
    for (const one of instances.filter(({ id }) => newer.includes(id))) {
      const how = one.project === null ? 'repeat its `agent run` with --pull' : 'run `agent up --pull`'
      terminal.print(printable(`${labelOf(one, instances)}: there is a newer ${one.source}; to update it, ${how}`))
    }
  })
}

export function addStats(line: CommandLine): void {
  const command = line
    .command({
      usage: 'stats [name]',
      summary: 'show the CPU and memory that apps use',
      details: '100% is one core.',
      examples: [['stats', 'all apps that are running']],
    })
    .option(...IN_NETWORK)
  line.asks<[string | undefined], InNetwork>(command, async ({ client, terminal, isJson }, { network }, ref) => {
    const list = await client.get<StatsList>('stats', { network, ref })
    const { instances } = list
    if (isJson) return terminal.json(list)
    if (instances.length === 0) return terminal.note(`${ref ?? 'No app'} is ${ref ? 'not ' : ''}running.`)
    const numbers = ['CPU', 'MEMORY', 'PROCESSES'].map((title): Column => ({ title, align: 'right' }))
    const rows = instances.map(({ usage, ...one }) => [
      labelOf(one, instances),
      one.node,
      ...(usage ? [`${usage.cpuPercent}%`, showSize(usage.memoryBytes), String(usage.processes)] : ['-', '-', '-']),
    ])
    terminal.print(...table([{ title: 'NAME' }, { title: 'NODE' }, ...numbers], rows, terminal.columns))
    for (const error of new Set(instances.flatMap(({ error }) => error ?? []))) terminal.note(printable(error))
  })
}

/** Says how instances are doing after a change, and where their services are. */
export function reportInstances(terminal: Terminal, instances: readonly InstanceView[]): void {
  for (const one of instances) terminal.print(stateLine(one, instances))
  const [first] = instances
  if (first?.state !== 'healthy' && first?.state !== 'running') return
  for (const { address, port } of first.services)
    terminal.print(`Offered as ${terminal.style('bold', printable(`${address}:${port}`))}`)
}

/** An app that ended with its machine has no exit status. */
export function stateLine(one: InstanceView, all: readonly InstanceView[]): string {
  const status = one.exitCode === null ? '' : ` with status ${one.exitCode}`
  const state = one.state === 'exited' ? `has exited${status}` : `is ${one.state}`
  return printable(`${labelOf(one, all)} ${state} on ${one.node}.`)
}

/** The volumes that stay on its machine. */
export function plainVolumes({ volumes, replicated }: InstanceView): string[] {
  return volumes.filter((name) => !replicated.some((one) => one.name === name))
}

/** For instances that have been removed. */
export function reportReplicated(terminal: Terminal, instances: readonly InstanceView[]): void {
  const kept = instances.flatMap(({ replicated, network }) =>
    replicated
      .filter(({ known }) => known)
      .map(
        ({ name }) =>
          `The replicated volume ${name} is kept. To delete it and its copies, run \`agent volume rm ${name} --network ${network}\`.`,
      ),
  )
  for (const line of new Set(kept)) terminal.print(printable(line))
}

export function instancePath(ref: string, action?: string): string {
  return `instances/${encodeURIComponent(ref)}${action === undefined ? '' : `/${action}`}`
}

/** The name, with the replica and the network where they are needed. */
export function labelOf({ name, slot, network }: InstanceView, all: readonly InstanceView[]): string {
  const hasReplicas = all.some((one) => one.name === name && one.slot > 0)
  return `${name}${hasReplicas ? `.${slot}` : ''}${all.some((one) => one.network !== network) ? ` (${network})` : ''}`
}

function remarksOn({ why, failover, replaced, online, state, node, replicated }: InstanceView): string[] {
  const remarks = why === null ? [] : [why]
  if (failover === null) return remarks
  if (replaced) return []
  const { from, standbys, isHandover } = failover
  const data = replicated.map(({ name, ageSeconds }) =>
    ageSeconds === null ? `all of ${name}` : `the last snapshot of ${name}, taken ${showDuration(ageSeconds)} earlier`,
  )
  const how = data.length === 0 ? 'started afresh from its image' : `continued with ${data.join(' and ')}`
  const cause = isHandover ? 'was going down' : 'fell silent'
  const hasStarted = !['stopped', 'waiting', 'failed', 'unknown'].includes(state)
  if (from !== null) remarks.push(`${node} took over because ${from} ${cause}${hasStarted ? `; it ${how}` : ''}`)
  if (!online || ['waiting', 'stopped', 'exited'].includes(state)) return remarks
  if (standbys.length === 0) return [...remarks, 'failover is on, but no standby is ready']
  return [...remarks, `fails over to ${standbys.join(' or ')}`]
}

export function stateOf({ state, online, replaced, since, exitCode, restarts }: InstanceView): string {
  if (replaced) return 'replaced'
  if (!online) return `node offline (was ${state})`
  const age = showShortDuration(Math.max(0, Date.now() - Date.parse(since)) / 1_000)
  const code =
    exitCode === null ? '' : state === 'restarting' ? ` after exit status ${exitCode}` : ` with status ${exitCode},`
  const time = state === 'exited' || state === 'stopped' ? `${age} ago` : `for ${age}`
  return `${state}${code}${state === 'restarting' ? '' : ` ${time}`}${restarts > 0 ? `, ${count(restarts, 'restart')}` : ''}`
}

export function styleOf(instance: InstanceView | undefined): Style {
  if (instance?.state === 'exited' && isAiling(instance)) return 'red'
  return (instance?.online && !instance.replaced && STYLES[instance.state]) || 'dim'
}
