/**
 * `agent install`: installs the agent as a system service, and optionally configures other programs to use it. --dry-run previews the changes.
 * Every change is recorded so that `agent uninstall` can undo it.
 */

import { Client } from '../../api/client.ts'
import type { CommandLine, Session } from '../../cli/command-line.ts'
import { completionScript } from '../../completion/command.ts'
import { socketInFile } from '../../config/config.ts'
import { SERVICE_CONFIG, SERVICE_SOCKET } from '../../config/paths.ts'
import { AgentError } from '../../error.ts'
import type { Status } from '../../status/api.ts'
import { statusScreen } from '../../status/command.ts'
import { applyChange, planChanges, type Step, withoutTakenOut } from '../change.ts'
import { agentFiles, type SHELLS } from '../layout.ts'
import {
  type Command,
  checkMachine,
  checkOwner,
  checkWritable,
  lockInstallation,
  runCommand,
  systemdVersion,
} from '../machine.ts'
import { Manifest, type Part } from '../manifest.ts'
import { runningProgram } from '../program.ts'
import { commandsFor, filesOf, isHere, OTHER_PARTS, type OtherPart } from '../programs.ts'
import { Root } from '../root.ts'
import { hasUser, oldTrees, runOnService, serviceState, startCommands } from '../service.ts'
import { applyUndo } from '../undo.ts'
import { doneLine, planLines, shownSteps } from './changes.ts'

type Options = { dryRun?: boolean; root?: string; force?: boolean } & { [part in OtherPart]?: boolean }

const QUESTIONS: Record<OtherPart, string> = {
  nix: 'This makes Nix use the agent as a binary cache and trust its key. Continue?',
  containers: 'This makes container engines pull images through the agent. Continue?',
  dns: 'This lets programs resolve service names. Continue?',
}
const MORE: Record<OtherPart, string> = {
  nix: 'sudo agent install --nix',
  containers: 'sudo agent install --containers',
  dns: 'sudo agent install --dns',
}

export function addInstall(line: CommandLine): void {
  const command = line.command({
    usage: 'install',
    summary: 'install the agent as a systemd service',
    details:
      'Installs the program, its unit, user, configuration and shell completions, then starts the service and waits until it responds. Running it again changes only what is missing or out of date.',
    examples: [
      ['install --dry-run', 'preview the changes, file by file'],
      ['install', 'install (as root), and offer to set up Nix and other programs'],
      ['install --nix --containers --dns', 'the same, without prompts'],
      ['install --root /mnt', 'install into a system image mounted at /mnt'],
    ],
  })
  command
    .option('--dry-run', 'show the changes without making them')
    .option('--nix', 'add the agent to nix.conf')
    .option('--containers', 'let podman and containerd pull through the agent')
    .option('--dns', 'let systemd-resolved resolve service names through the agent')
    .option('--force', 'replace conflicting files, keeping backups')
    .option('--root <directory>', 'install into this root directory instead of the running system')
  line.asks<[], Options>(command, async (session, options) => install(line, session, options))
}

/** One run. */
type Work = {
  session: Session
  options: Options
  root: Root
  manifest: Manifest
  client: Client
  steps: Step[]
  commands: Command[]
}

async function install(line: CommandLine, session: Session, options: Options): Promise<void> {
  const { dryRun: isDryRun = false, force = false } = options
  const root = new Root(options.root)
  const asked = askedParts(options, root)
  const version = await systemdVersion(runCommand)
  checkOwner(root)
  checkMachine(root, isDryRun)
  const { program } = await line.withAllCommands()
  const completion = (shell: (typeof SHELLS)[number]) => completionScript(shell, program)
  const wanted = agentFiles({ program: runningProgram(), systemdVersion: version, completion })
  if (!isDryRun)
    checkWritable(
      root,
      wanted.map(({ path }) => path),
    )
  using _lock = isDryRun ? undefined : await lockInstallation(root)
  const manifest = Manifest.load(root)
  const steps = planChanges(wanted, root, manifest, force)
  const state = await serviceState(root, runCommand)
  const userExists = hasUser(root)
  const commands = startCommands(steps, { root, hasUser: userExists, isUnfinished: manifest.isUnfinished, state })
  const client = new Client(async () => [serviceSocket()])
  const work: Work = { session, options, root, manifest, client, steps, commands }
  const say = (...lines: string[]) => session.isJson || session.terminal.print(...lines)

  if (isDryRun) {
    say(...planLines(shownSteps(steps), commands))
  } else {
    if (steps.some(({ action }) => action !== 'same' && action !== 'keep') || commands.length > 0) manifest.begin()
    for (const step of steps) {
      applyChange(step, root, manifest)
      for (const shown of shownSteps([step])) say(doneLine(shown))
    }
    if (!userExists) manifest.record({ kind: 'user', path: 'undernet', part: 'agent' })
    for (const command of commands) {
      say(`${'run'.padEnd(8)} ${command.join(' ')}`)
      await runOnService(runCommand, command)
    }
    for (const path of oldTrees(manifest, steps)) removeTree(path, work)
  }
  if (root.isMachine) await installParts(asked, work)
  if (!isDryRun && manifest.isUnfinished) manifest.finish()
  await conclude(work)
}

/** The parts requested by flags. Their settings require a running agent. */
function askedParts(options: Options, root: Root): OtherPart[] {
  const asked = OTHER_PARTS.filter((part) => options[part])
  if (asked.length > 0 && !root.isMachine)
    throw new AgentError(
      'usage',
      `--${asked[0]} needs the agent’s key and addresses, which are only known once it is running`,
      {
        next: `Install with --root alone, then run this on the target machine: ${MORE[asked[0] as OtherPart]}`,
      },
    )
  return asked
}

/** Installs the requested and previously installed parts; on a terminal, offers the others. */
async function installParts(asked: readonly OtherPart[], work: Work): Promise<void> {
  const { session, options, root, manifest } = work
  const chosen = new Set<Part>([...asked, ...manifest.entries.map(({ part }) => part)])
  const canAsk = asked.length === 0 && !options.dryRun && !session.isJson && session.terminal.canAsk
  for (const part of OTHER_PARTS)
    if (chosen.has(part)) await installPart(part, work)
    else if (canAsk && isHere(part, root)) await installPart(part, work, QUESTIONS[part])
}

/** Shows and applies the settings for another program. With a `question`, applies them only if the user agrees. */
async function installPart(part: OtherPart, work: Work, question?: string): Promise<void> {
  const { session, options, root, manifest, client } = work
  const { terminal, isJson } = session
  let files: Awaited<ReturnType<typeof filesOf>>
  try {
    files = await filesOf(part, client, root)
  } catch (error) {
    if (!(error instanceof AgentError)) throw error
    // Being in a network is optional, so skip the part silently if it was only going to be offered.
    if (question === undefined)
      terminal.note(`agent: skipped --${part}: ${error.message}`, `       ${error.next ?? ''} Then: ${MORE[part]}`)
    return
  }
  const planned = planChanges(files.wanted, root, manifest, options.force)
  const steps = options[part] ? planned : withoutTakenOut(planned, manifest)
  const changed = steps.filter(({ action }) => action !== 'same' && action !== 'keep').map(({ wanted }) => wanted.path)
  const commands = commandsFor(manifest.isUnfinished ? files.wanted.map(({ path }) => path) : changed)
  if (question !== undefined && changed.length === 0) return
  if (!isJson) terminal.print(...planLines(shownSteps(steps), commands))
  for (const note of files.notes) terminal.note(note)
  if (question !== undefined && !(await terminal.confirm(question))) return
  work.steps.push(...steps)
  work.commands.push(...commands)
  if (options.dryRun) return
  checkWritable(root, changed)
  if (changed.length > 0) manifest.begin()
  for (const step of steps) applyChange(step, root, manifest)
  for (const command of commands) {
    const { status, output } = await runCommand(command)
    if (status !== 0) terminal.note(`agent: ${command.join(' ')} failed: ${output}`, '       Run it yourself.')
  }
}

function removeTree(path: string, { root, manifest }: Work): void {
  const entry = manifest.get(path)
  if (entry) applyUndo({ entry, action: 'remove' }, root, manifest)
}

/** Prints the outcome and the agent's status. */
async function conclude({ session, options, root, client, steps, commands }: Work): Promise<void> {
  const { terminal, isJson } = session
  const shown = shownSteps(steps)
  const isNothing = shown.every(({ action }) => action === 'keep') && commands.length === 0
  const status = root.isMachine && !options.dryRun ? await client.get<Status>('status') : undefined
  if (isJson) {
    const changes = shown.map(({ action, path, note }) => ({ action, path, ...(note && { note }) }))
    const result = { changes, commands: commands.map((command) => command.join(' ')) }
    return terminal.json({ ...result, ...(status && { status }) })
  }
  if (isNothing) terminal.print('Nothing to change: everything is up to date.')
  if (status === undefined) return
  terminal.print('', ...statusScreen(status, terminal))
  terminal.note('', `Members of the group undernet may use it: sudo usermod -aG undernet $USER (and log in again).`)
  terminal.note(`Its configuration is ${SERVICE_CONFIG}; its log: journalctl -u undernet`)
}

/** The configuration may override the default. */
function serviceSocket(): string {
  return socketInFile(SERVICE_CONFIG) ?? SERVICE_SOCKET
}
