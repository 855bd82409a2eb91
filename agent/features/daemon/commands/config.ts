/** `agent config`: shows each value of the configuration and where it came from, and applies changes. */

import type { Command } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { CommandLine, Session } from '../../../tools/cli/command-line.ts'
import { table } from '../../../tools/cli/table.ts'
import type { LoadConfig } from '../../../tools/config/config.ts'
import { filesEnvironment } from '../../../tools/config/paths.ts'
import type { ConfigView, ReloadResult } from '../schemas.ts'

/** In a pipe nothing is cut off, and a longer value widens only its own line. */
const KEY_WIDTH = 20
const VALUE_WIDTH = 40
/** Of the cells that each item of a list repeats, or a small reply could fill the memory. */
const REPEATED_LENGTH_MAX = 256

type Settings = { loadConfig: LoadConfig<unknown> }

export function addConfig(line: CommandLine, { loadConfig }: Settings): void {
  const parent = line.command({
    usage: 'config',
    summary: 'show or reload the configuration',
    details:
      'In order of precedence: flags of `agent start`, UNDERNET_<KEY> variables, the configuration file, defaults.',
    examples: [['config show', 'the running agent’s settings']],
  })
  const show = line.command({
    parent,
    usage: 'show',
    summary: 'show each value and where it came from',
    details: 'Queries the running agent. If none is running, shows what it would start with.',
    examples: [
      ['config show', 'a table'],
      ['config show --json', 'for scripts'],
    ],
  })
  line.asks(show, async (session) => {
    const { terminal, isJson } = session
    const view = await configView(session, loadConfig)
    if (isJson) return terminal.json(view)
    const rows = view.entries.flatMap(({ key, value, origin, source }) => {
      const [shownKey = '', from = ''] = [key, origin === 'default' ? 'default' : source].map((text) =>
        String(text).slice(0, REPEATED_LENGTH_MAX),
      )
      // One row per item, so that a long list is not cut off.
      const items = [value].flat().map(String)
      return (items.length > 0 ? items : ['(none)']).map((item) => [shownKey, item, from])
    })
    const columns = [
      { title: 'KEY', style: (text: string) => terminal.style('bold', text) },
      { title: 'VALUE', cut: 'end' as const },
      { title: 'FROM' },
    ]
    const piped = ([key = '', value = '', from]: string[]) =>
      `${key.padEnd(KEY_WIDTH)}  ${value.padEnd(VALUE_WIDTH)}  ${from}`
    if (terminal.columns !== undefined) terminal.print(...table(columns, rows, terminal.columns))
    else terminal.print(...[columns.map(({ title }) => title), ...rows].map((row) => piped(row.map(printable))))
    terminal.note('', view.file === null ? 'No configuration file was read.' : `Read from ${printable(view.file)}.`)
  })
  addReload(line, parent)
}

function addReload(line: CommandLine, parent: Command): void {
  const reload = line.command({
    parent,
    usage: 'reload',
    summary: 'apply changes to the configuration file',
    details: 'If the file has an error, this fails and the agent keeps its current settings.',
    examples: [['config reload', 'the same as `sudo systemctl reload undernet`']],
  })
  line.asks(reload, async ({ client, terminal, isJson }) => {
    const { reloaded, restart } = await client.post<ReloadResult>('config/reload', {})
    if (isJson) return terminal.json({ reloaded, restart })
    if (reloaded.length > 0) terminal.print(`Applied: ${printable(reloaded.join(', '))}.`)
    if (restart.length > 0) terminal.print(`Restart the agent to apply: ${printable(restart.join(', '))}.`)
    if (reloaded.length + restart.length === 0) terminal.print('Nothing has changed.')
  })
}

async function configView({ client, terminal }: Session, loadConfig: Settings['loadConfig']): Promise<ConfigView> {
  try {
    return await client.get<ConfigView>('config')
  } catch (error) {
    if (client.isRemote || !(error instanceof AgentError && error.code === 'not-running')) throw error
    const { entries, file } = loadConfig({ env: filesEnvironment(process.env) })
    terminal.note('No agent is running; it would start with:', '')
    return { file: file ?? null, entries: [...entries] }
  }
}
