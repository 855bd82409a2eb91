/** `agent drain`: prepares this machine for a planned stop. systemd runs it at a poweroff and before sleep, and so does `agent uninstall`. */
import { Option } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { CommandLine, Session } from '../../../tools/cli/command-line.ts'
import type { DrainEvent, DrainRequest, Outcome } from '../drain-api.ts'

export function addDrain(line: CommandLine): void {
  const command = line
    .command({
      usage: 'drain',
      summary: 'stop this machine’s apps without losing anything, before you take it away',
      details:
        'Its apps stop, the last changes to its volumes reach the copies, and apps with failover go to a standby at once. This happens by itself at a poweroff, a reboot or a suspend. The machine runs no apps until you end the drain or the agent restarts.',
      examples: [
        ['drain', 'before you pull its cable'],
        ['drain --end', 'start the apps that have stayed here'],
      ],
    })
    .addOption(new Option('--keep <what>', 'leave these running').choices(['jobs', 'apps']).conflicts('end'))
    .option('--end', 'let this machine run apps again')
  line.asks<[], DrainRequest & { end?: boolean }>(command, async (session, { keep, end }) => {
    const { client, terminal, isJson } = session
    if (end) {
      await client.delete('drain')
      return isJson ? terminal.json({}) : terminal.print('This machine runs apps again.')
    }
    const outcomes = await drainMachine(session, { keep }, session.interrupted())
    if (isJson) terminal.json({ outcomes })
    if (outcomes.some(({ type }) => type === 'failed'))
      throw new AgentError('failed', 'not everything was saved or handed over', {
        next: 'Run `agent drain` again once the other machines are online, or `agent drain --end` to go on here.',
      })
    if (!isJson && keep !== 'apps')
      terminal.print('This machine is drained. `agent drain --end` lets it run apps again.')
  })
}

/** Tells the user how each app and volume fares. */
export async function drainMachine(
  { client, terminal, isJson }: Session,
  request: DrainRequest,
  signal: AbortSignal,
): Promise<Outcome[]> {
  const outcomes: Outcome[] = []
  for await (const event of client.events<DrainEvent>('drain', request, signal)) {
    if (event.type === 'done') continue
    outcomes.push(event)
    if (event.type === 'failed') terminal.note(printable(`Warning: ${event.text}.`))
    else if (!isJson) terminal.print(printable(event.text))
  }
  return outcomes
}
