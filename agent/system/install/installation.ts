/** One run of `agent install`, and the steps that all parts of an installation share. */
import { AgentError } from '../../base/error.ts'
import type { Client } from '../../tools/api/client.ts'
import type { Session } from '../../tools/cli/command-line.ts'
import { applyChange, isOthers, planChanges, type Step, type Wanted, withoutTakenOut } from './change.ts'
import { planLines, shownSteps, summarized } from './commands/changes.ts'
import { type Command, checkWritable, RELOAD, runCommand } from './machine.ts'
import type { Manifest, Part } from './manifest.ts'
import type { Root } from './root.ts'
import { runOnService } from './service.ts'

/** The flags of `agent install`, with one more for each part. */
export type Options = {
  dryRun?: boolean
  root?: string
  force?: boolean
  refresh?: boolean
  verbose?: boolean
  [part: Part]: boolean | string | undefined
}

export type Installation = {
  session: Session
  options: Options
  root: Root
  manifest: Manifest
  client: Client
  steps: Step[]
  commands: Command[]
  /** A part that the user named was skipped. */
  isIncomplete: boolean
}

/** Unless the command names the part, what the user has removed stays removed. */
export function planPart(part: Part, wanted: readonly Wanted[], { options, root, manifest }: Installation): Step[] {
  const others = options[part] ? wanted.find((one) => isOthers(one, root)) : undefined
  if (others !== undefined)
    throw new AgentError('not-allowed', `--${part} was not set up: another user can change ${others.path}`, {
      next: `Make root the only one who can change it and the directories above it (see \`namei -l ${others.path}\`), and run the command again.`,
    })
  const planned = planChanges(wanted, root, manifest, options.force)
  return options[part] ? planned : withoutTakenOut(planned, manifest)
}

export function changedBy(steps: readonly Step[]): string[] {
  return steps.filter(({ action }) => action !== 'same' && action !== 'keep').map(({ wanted }) => wanted.path)
}

/** Plans a helper's files, and marks the installation as unfinished if any of them changes. */
export function beginHelper(part: Part, files: readonly Wanted[], installation: Installation) {
  const { options, root, manifest } = installation
  const steps = planPart(part, files, installation)
  noteKept(steps, installation)
  const isChanged = manifest.isUnfinished(part) || shownSteps(steps).some(({ action }) => action !== 'keep')
  if (!options.dryRun && isChanged) {
    checkWritable(
      root,
      steps.map(({ wanted }) => wanted.path),
    )
    manifest.begin(part)
  }
  return { steps, isChanged }
}

/** A package upgrade hides the plan, but must say what stays out of date. */
export function noteKept(steps: readonly Step[], { session, options, manifest }: Installation): void {
  if (!options.refresh) return
  for (const { wanted, action, note } of steps)
    if (action === 'keep' && manifest.get(wanted.path) && !(wanted.kind === 'file' && wanted.isYours))
      session.terminal.note(`agent: did not update ${wanted.path} (${note})`)
}

export function isNewProgram({ steps }: Installation): boolean {
  return steps.some(({ wanted, action }) => wanted.kind === 'tree' && action !== 'same')
}

/** Shows the changes, and makes them unless this is a dry run. */
export async function apply(
  steps: readonly Step[],
  commands: readonly Command[],
  installation: Installation,
): Promise<void> {
  const { session, options, root, manifest } = installation
  installation.steps.push(...steps)
  installation.commands.push(...commands)
  const shown = options.verbose ? shownSteps(steps) : summarized(shownSteps(steps))
  if (!session.isJson) session.terminal.print(...planLines(shown, commands))
  if (options.dryRun) return
  for (const step of steps) applyChange(step, root, manifest)
  for (const command of commands)
    await runOnService(runCommand, command).catch(async (error: unknown) => {
      // A helper must still leave its old code.
      if (command === RELOAD) for (const rest of commands.slice(commands.indexOf(RELOAD) + 1)) await runCommand(rest)
      throw error
    })
}
