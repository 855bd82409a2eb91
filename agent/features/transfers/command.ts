/** `agent transfers`: what this node is downloading and uploading, and the controls of a download. */
import type { Command } from 'commander'
import { printable } from '../../base/printable.ts'
import type { CommandLine, Session } from '../../tools/cli/command-line.ts'
import { showShortDuration, showSize } from '../../tools/cli/measures.ts'
import { peerName } from '../../tools/cli/peer-name.ts'
import { progressBar } from '../../tools/cli/progress.ts'
import { type Column, shorten, table } from '../../tools/cli/table.ts'
import type { Transfer, TransferAction, TransferList } from './schemas.ts'

const BAR_WIDTH = 10

const ACTIONS: Record<TransferAction, { summary: string; example: string; done: string }> = {
  pause: { summary: 'pause a download', example: 'the command that started it keeps waiting', done: 'Paused' },
  resume: { summary: 'resume a paused download', example: 'from where it stopped', done: 'Resumed' },
  cancel: { summary: 'cancel a download', example: 'what has arrived stays in the cache', done: 'Cancelled' },
}

export function addTransfers(line: CommandLine): void {
  const parent = line.command({
    usage: 'transfers',
    summary: 'list downloads and uploads, with their peers and speed',
    details:
      'Shows what is under way between peers, then the last ten transfers that ended. Downloads from upstream caches and registries, and copies of volumes, are not listed.',
    examples: [['transfers', 'the same as transfers ls']],
  })
  line.asks(parent.allowExcessArguments(false), list)
  const examples = [['transfers ls --json', 'with the rate of each peer']] as const
  line.asks(line.command({ parent, usage: 'ls', summary: 'list the transfers', examples }), list)
  for (const action of ['pause', 'resume', 'cancel'] as const) addAction(line, parent, action)
}

async function list({ client, terminal, isJson }: Session): Promise<void> {
  const { transfers } = await client.get<TransferList>('transfers')
  if (isJson) return terminal.json({ transfers })
  if (transfers.length === 0) return terminal.note('No transfers since the agent started.')
  const columns: Column[] = [
    { title: 'ID' },
    { title: 'NAME', cut: 'middle' },
    { title: 'PROGRESS' },
    { title: 'STATE' },
    { title: 'PEERS', cut: 'end' },
  ]
  const rows = transfers.map((one) => [one.id, nameOf(one), progressOf(one), paceOf(one), peersOf(one)])
  terminal.print(...table(columns, rows, terminal.columns))
}

function addAction(line: CommandLine, parent: Command, action: TransferAction): void {
  const { summary, example, done } = ACTIONS[action]
  const command = line.command({
    parent,
    usage: `${action} <id>`,
    summary,
    examples: [[`transfers ${action} 3f2a9c`, example]],
  })
  line.asks<[string]>(command, async ({ client, terminal, isJson }, _options, id) => {
    const path = `transfers/${encodeURIComponent(id)}`
    const transfer = await (action === 'cancel'
      ? client.delete<Transfer>(path)
      : client.post<Transfer>(`${path}/${action}`, {}))
    if (isJson) return terminal.json(transfer)
    terminal.print(printable(`${done} ${transfer.name ?? id} at ${sizeOf(transfer)}.`))
  })
}

export function nameOf({ direction, name }: Transfer): string {
  return `${direction === 'in' ? '↓' : '↑'} ${name ?? '-'}`
}

/** A bar while there is something to wait for, and otherwise the size. */
export function progressOf(transfer: Transfer): string {
  const { doneBytes, totalBytes, endedAt } = transfer
  if (endedAt !== null || !totalBytes) return sizeOf(transfer)
  return [...progressBar(doneBytes, totalBytes, BAR_WIDTH), showSize(totalBytes)].join(' ')
}

export function paceOf({ state, direction, bytesPerSecond, secondsLeft }: Transfer): string {
  // Only the receiver knows whether it has got everything.
  if (state === 'done' && direction === 'out') return 'sent'
  if (state !== 'running') return state
  if (bytesPerSecond === 0) return direction === 'in' ? 'waiting' : 'idle'
  return `${showSize(bytesPerSecond)}/s${secondsLeft === null ? '' : `, ${showShortDuration(secondsLeft)} left`}`
}

export function peersOf({ direction, network, peers }: Transfer): string {
  const names = peers.map((peer) => (peer.name === null ? shorten(peer.peerId, 16, 'middle') : peerName(peer, network)))
  return names.length === 0 ? '' : `${direction === 'in' ? 'from' : 'to'} ${names.join(', ')}`
}

function sizeOf({ doneBytes, totalBytes, state }: Transfer): string {
  return `${showSize(doneBytes)}${totalBytes === null || state === 'done' ? '' : ` of ${showSize(totalBytes)}`}`
}
