/** `agent volume ls` and `show`. */

import type { Command } from 'commander'
import { adviceIn } from '../../../base/advice.ts'
import { printable } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { defaultNetwork } from '../../../tools/cli/default-network.ts'
import { showShortDuration, showSize } from '../../../tools/cli/measures.ts'
import { table } from '../../../tools/cli/table.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import { choiceAbout, doubtAbout } from '../doubt.ts'
import type { VolumeList } from '../list-schemas.ts'
import type { VolumeView } from '../schemas.ts'
import { showTime } from './moment.ts'

type Options = { network?: string; node?: string }

export function addList(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'ls',
      summary: 'list the volumes and their copies',
      examples: [['volume ls --json', 'for scripts']],
    })
    .option('--node <name>', 'only those that are on this member')
    .option(...IN_NETWORK)
  line.asks<[], Options>(command, async ({ client, terminal, isJson }, { network, node }) => {
    const meant = network ?? (await defaultNetwork(client))
    const [all, { volumes: plain, skipped }] = await Promise.all([
      client.get<{ volumes: VolumeView[] }>('volumes', { network }),
      client.get<VolumeList>('plain-volumes', { network: meant, node }),
    ])
    const isThere = ({ writer, holders }: VolumeView) =>
      node === undefined || [writer, ...holders].some((one) => one?.node === node || one?.peerId === node)
    const volumes = all.volumes.filter(isThere)
    if (isJson) return terminal.json({ volumes, plain, skipped })
    if (volumes.length + plain.length === 0)
      terminal.note('No volumes. Create one with `agent volume create db --size 10GiB --copies 2`.')
    if (volumes.length > 0) {
      const hasApps = volumes.some(({ apps }) => apps.length > 0)
      const titles = ['NAME', 'SIZE', 'USED', ...(hasApps ? ['APPS'] : []), 'ATTACHED ON', 'NEWEST COPY']
      const columns = [...titles.map((title) => ({ title })), { title: 'COPIES', cut: 'end' as const }]
      const rows = volumes.map((one) => rowOf(one, hasApps))
      terminal.print(...table(columns, rows, terminal.columns))
    }
    if (plain.length > 0) {
      const rows = plain
        .toSorted((a, b) => a.name.localeCompare(b.name) || a.node.localeCompare(b.node))
        .map((one) => [one.name, one.node, one.apps.join(', ') || '-'])
      const columns = [{ title: 'NAME' }, { title: 'NODE' }, { title: 'APPS', cut: 'end' as const }]
      if (volumes.length > 0) terminal.print('', 'Plain volumes, without snapshots or copies:')
      terminal.print(...table(columns, rows, terminal.columns))
    }
    noteSkipped(terminal, skipped)
  })
}

export function addShow(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'show <name>',
      summary: 'show the copies, snapshots and branches of a volume',
      examples: [['volume show db', 'who has what, and how old it is']],
    })
    .option(...IN_NETWORK)
  line.asks<[string], Options>(command, async ({ client, terminal, isJson }, { network }, ref) => {
    const volume = await client.get<VolumeView>(volumePath(ref), { network })
    if (isJson) terminal.json(volume)
    else terminal.print(...linesOf(volume, terminal.columns).map((text) => adviceIn(network, text)))
  })
}

export function volumePath(ref: string): string {
  return `volumes/${encodeURIComponent(ref)}`
}

export function noteSkipped(terminal: Terminal, skipped: readonly string[]): void {
  for (const why of skipped) terminal.note(printable(`Note: ${why}; any plain volumes there are left out.`))
}

/** The clock that took the snapshot may be ahead of this one. */
export function ageOf(takenMs: number): string {
  return `${showShortDuration(Math.max(0, Date.now() - takenMs) / 1_000)} ago`
}

function rowOf(volume: VolumeView, hasApps: boolean): string[] {
  const { ref, sizeBytes, usedBytes, summary, holders } = volume
  const [newest] = holders
    .filter(({ isOnline }) => isOnline)
    .sort((a, b) => Number(b.isCurrent) - Number(a.isCurrent) || (b.takenMs ?? 0) - (a.takenMs ?? 0))
  const used = usedBytes === undefined ? '-' : showSize(usedBytes)
  const apps = hasApps ? [volume.apps.join(', ') || '-'] : []
  return [ref, showSize(sizeBytes), used, ...apps, whereOf(volume), newest ? stateOf(volume, newest) : '-', summary]
}

export function whereOf({ writer }: VolumeView): string {
  if (writer === undefined) return 'nowhere'
  return writer.isOnline ? writer.node : `${writer.node} (offline)`
}

/** A volume that nobody writes to gets no snapshots, so the age alone would alarm. */
function stateOf({ writer }: VolumeView, { takenMs, isCurrent }: VolumeView['holders'][number]): string {
  if (takenMs === undefined) return '-'
  return isCurrent && writer?.isOnline && !writer.trouble ? 'up to date' : ageOf(takenMs)
}

function linesOf(volume: VolumeView, width: number | undefined): string[] {
  const { ref, sizeBytes, usedBytes, summary, writer, holders, snapshots, branches } = volume
  const columnsOf = (...titles: string[]) => titles.map((title) => ({ title }))
  const copies = holders.map((one) => {
    const notes = [!one.isOnline && 'offline', !one.canAttach && 'kept, cannot attach', one.trouble]
    return [one.node, stateOf(volume, one), notes.filter(Boolean).join('; ')]
  })
  const byTime = snapshots.toSorted((a, b) => b.takenMs - a.takenMs)
  const history = byTime.map(({ name, takenMs, label, isMain, holders: nodes }) => {
    const branch = branches.find(({ snapshot }) => snapshot === name)
    const names = [label, branch?.name].flatMap((one) => (one === undefined ? [] : `${ref}@${one}`))
    if (!isMain && names.length === 0) return undefined
    const held = nodes.map(({ node, isOnline }) => (isOnline ? node : `${node} (offline)`)).sort()
    return [showTime(takenMs), ageOf(takenMs), `${names.join(', ')}${branch ? ' (branch)' : ''}`, held.join(', ')]
  })
  return [
    `Volume:       ${ref}`,
    `Size:         ${showSize(sizeBytes)}${usedBytes === undefined ? '' : `, ${showSize(usedBytes)} used, including snapshots`}`,
    `Attached on:  ${printable(`${whereOf(volume)}${writer?.trouble ? `, where it has a problem: ${writer.trouble}` : ''}`)}`,
    `Copies:       ${printable(summary)}`,
    ...(copies.length > 0 ? ['', ...table(columnsOf('COPY ON', 'STATE', 'NOTES'), copies, width)] : []),
    '',
    ...table(
      columnsOf('SNAPSHOT', 'AGE', 'NAME', 'HELD BY'),
      history.flatMap((row) => (row ? [row] : [])),
      width,
    ),
    ...branches.flatMap(({ name, node, snapshot }) => {
      const at = `${ref}@${name}`
      if (snapshots.some((one) => one.name === snapshot && one.isDoubted))
        return ['', `${doubtAbout(at)}.`, choiceAbout(at)]
      return [
        '',
        `${at} has what ${node} wrote that ${ref} does not contain.`,
        `Read it with \`agent volume open ${at} DIR\`, and delete it with \`agent volume rm ${at}\`.`,
      ]
    }),
  ]
}
