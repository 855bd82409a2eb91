/** Sets up a part that points other programs at the agent. */
import { AgentError } from '../../base/error.ts'
import { printable } from '../../base/printable.ts'
import { applyChange } from './change.ts'
import { planLines, shownSteps } from './commands/changes.ts'
import { changedBy, type Installation, noteKept, planPart } from './installation.ts'
import { checkWritable } from './machine.ts'
import type { ClientPart, ClientSettings, Setup } from './parts.ts'
import { commandsFor, restartPrograms } from './restarts.ts'
import { serviceSources } from './service-config.ts'

/** Shows and applies the part's settings. If the part is only `offered`, applies them only if the user agrees. */
export async function installClient(
  part: ClientPart,
  { loadConfig }: Setup,
  installation: Installation,
  { offered = false } = {},
): Promise<void> {
  const { session, options, root, manifest, client } = installation
  const { terminal, isJson } = session
  const { name } = part
  const isUpdate = !offered && !options[name]
  const plan = ({ wanted }: ClientSettings) => planPart(name, wanted, installation)
  let settings: ClientSettings
  let unheld: AgentError | undefined
  try {
    // The part reads only its own keys, but an agent with a mistake in any other key would not start.
    loadConfig(serviceSources(root))
    unheld = await part.unheldPort(installation)
    if (unheld) throw unheld
    settings = await part.settings(client, root)
    if (isUpdate) settings.checkUpdate?.(changedBy(plan(settings)))
  } catch (error) {
    if (!(error instanceof AgentError) || (unheld && options[name])) throw error
    if (offered) return
    if (options[name] && !options.dryRun) installation.isIncomplete = true
    const none = { wanted: [], notes: [] }
    settings = isUpdate ? await part.refreshed(root).catch(() => none) : none
    const isSkipped = settings.wanted.length === 0
    terminal.note(
      `agent: ${isSkipped ? `skipped --${name}` : `only the existing --${name} settings are updated`}: ${printable(error.message)}`,
      `       ${printable(error.next ?? '')} Then: sudo agent install --${name}`,
    )
    if (isSkipped) return
  }
  const steps = plan(settings)
  const changed = changedBy(steps)
  if (offered && changed.length === 0) return
  const commands = commandsFor([part], manifest.isUnfinished(name) ? settings.wanted.map(({ path }) => path) : changed)
  const preparation = settings.prepare?.(changed)
  const shown = [...(preparation?.commands ?? []), ...commands]
  const summary = !options.verbose && changed.length === steps.length ? part.byDefault?.summary : undefined
  if (!isJson) terminal.print(...(summary ? [`set up   ${summary}`] : planLines(shownSteps(steps), shown)))
  noteKept(steps, installation)
  for (const note of settings.notes) terminal.note(note)
  if (offered && !(await terminal.confirm(part.question))) return
  installation.steps.push(...steps)
  installation.commands.push(...shown)
  if (options.dryRun) return
  checkWritable(root, changed)
  if (changed.length > 0) manifest.begin(name)
  for (const step of (await preparation?.run(steps, installation)) ?? steps) applyChange(step, root, manifest)
  const { failures, refusal } = await restartPrograms(commands)
  terminal.note(...failures)
  if (refusal) throw refusal
}
