/**
 * `agent install`: installs the agent as a system service, and optionally configures other programs to use it. --dry-run previews the changes.
 * Every change is recorded so that `agent uninstall` can undo it.
 */

import { AgentError, reasonOf } from '../../../base/error.ts'
import { Client } from '../../../tools/api/client.ts'
import type { CommandLine, Session } from '../../../tools/cli/command-line.ts'
import { validated } from '../../../tools/cli/reply-form.ts'
import { socketInFile } from '../../../tools/config/config.ts'
import { SERVICE_CONFIG, SERVICE_SOCKET, UNIT_FILE } from '../../../tools/config/paths.ts'
import { SERVICE_NAME } from '../../systemd/unit.ts'
import { applyChange, planChanges } from '../change.ts'
import { installClient } from '../clients.ts'
import { changedBy, type Installation, isNewProgram, type Options } from '../installation.ts'
import { agentFiles, type Shell } from '../layout.ts'
import {
  checkMachine,
  checkOwner,
  checkWritable,
  isPackaged,
  lockInstallation,
  runCommand,
  systemdVersion,
} from '../machine.ts'
import { Manifest, type Part } from '../manifest.ts'
import { checkMountPoints } from '../mount-points.ts'
import { type ClientPart, partsOf, type Setup } from '../parts.ts'
import { runningProgram } from '../program.ts'
import { Root } from '../root.ts'
import { hasUser, oldTrees, runOnService, serviceState, startCommands } from '../service.ts'
import { applyUndo } from '../undo.ts'
import { doneLine, planLines, shownSteps, summarized } from './changes.ts'
import { rerunAsRoot, rerunFromBundle } from './rerun.ts'

export function addInstall(line: CommandLine, setup: Setup): void {
  const parts = partsOf(setup)
  const command = line.command({
    usage: 'install',
    summary: 'install the agent as a service, and set up names, Nix and containers',
    details:
      'Installs and starts the systemd service, unless a package has done so, and sets up service names if systemd-resolved is running. Uses sudo when it needs root. Running it again changes only what is missing or out of date.',
    examples: [
      ['install --dry-run', 'preview the changes'],
      ['install', 'install, and offer to set up Nix and other programs'],
      [`install ${setup.clients.map(({ name }) => `--${name}`).join(' ')}`, 'the same, without prompts'],
      ...parts.flatMap(({ examples }) => (examples?.install ? [examples.install] : [])),
      ['install --root /mnt', 'install into a system image mounted at /mnt'],
    ],
  })
  command
    .option('--dry-run', 'show the changes without making them')
    .option('--verbose', 'with --dry-run: show every file and its contents')
  for (const part of parts) {
    command.option([`--${part.name}`, part.help.argument].join(' ').trim(), part.help.install)
    if ('byDefault' in part) command.option(`--no-${part.name}`, part.byDefault.optOutHelp)
  }
  command
    .option('--refresh', 'only update what is already set up, without prompts, as a package upgrade does')
    .option('--force', 'replace conflicting files, keeping backups')
    .option('--root <directory>', 'install into this root directory instead of the running system')
  line.asks<[], Options>(command, async (session, options) => install(line, setup, session, options))
}

async function install(line: CommandLine, setup: Setup, session: Session, options: Options): Promise<void> {
  const { dryRun: isDryRun = false } = options
  const root = new Root(options.root)
  checkFlags(setup, options, root)
  const version = await systemdVersion(runCommand)
  // Even while the package's unit is masked, other programs go on using their settings.
  if (!(options.refresh && isPackaged(root))) checkOwner(root)
  const status = rerunFromBundle() ?? rerunAsRoot(root, isDryRun, session.terminal)
  if (status !== undefined) return line.endWith(status)
  checkMachine(root, isDryRun)
  for (const { message, next } of root.isMachine ? checkMountPoints() : [])
    session.terminal.note(`Warning: ${message}. ${next}`)
  for (const { name, check } of partsOf(setup).filter((part) => 'check' in part))
    if (options[name]) await check(root, options[name] === true ? undefined : options[name])
  using lock = new DisposableStack()
  if (!isDryRun) lock.use(await lockInstallation(root))
  const manifest = Manifest.load(root)
  manifest.requireKnown(partsOf(setup).map(({ name }) => name))
  const client = new Client(async () => [serviceSocket()])
  const installation: Installation = {
    session,
    options,
    root,
    manifest,
    client,
    steps: [],
    commands: [],
    isIncomplete: false,
  }
  // An upgrade must not give the agent more rights than it had.
  const isFirst = isPlain(setup, options) && manifest.get(UNIT_FILE) === undefined
  const defaults = setup.clients.filter(({ name, byDefault }) => isFirst && byDefault && options[name] !== false)
  if (options.refresh && !isPackaged(root) && !manifest.has('agent'))
    throw new AgentError('not-found', 'the agent is not installed here', { next: 'Run `sudo agent install`.' })
  if (!isPackaged(root)) await installAgent(line, setup, { version, defaults }, installation)
  else if (isPlain(setup, options) && !session.isJson)
    session.terminal.note('The agent is already installed by a package, so this only sets up other programs.')
  const isDone = !root.isMachine || (await installParts(setup, defaults, installation))
  const installed = setup.clients.filter(({ name }) => root.isMachine && manifest.has(name))
  for (const { message, next } of installed.flatMap(({ warnings }) => warnings?.() ?? []))
    session.terminal.note(`Warning: ${message}. ${next}`)
  if (!isDone) return line.endWith(1)
  // The agent decides how long its status takes.
  lock.dispose()
  await conclude(setup, installation)
  if (installation.isIncomplete) line.endWith(1)
}

/** Whether the command names no part, and may therefore offer them. */
function isPlain(setup: Setup, options: Options): boolean {
  return !options.refresh && !partsOf(setup).some(({ name }) => options[name])
}

/** Installs the agent's own files and starts it. */
async function installAgent(
  line: CommandLine,
  setup: Setup,
  { version, defaults }: { version: number; defaults: readonly ClientPart[] },
  installation: Installation,
): Promise<void> {
  const { session, options, root, manifest } = installation
  const { program } = await line.withAllCommands()
  const completion = (shell: Shell) => setup.completion(shell, program)
  const wanted = agentFiles({ keys: setup.keys, program: runningProgram(), systemdVersion: version, completion })
  if (!options.dryRun)
    checkWritable(
      root,
      wanted.map(({ path }) => path),
    )
  const steps = planChanges(wanted, root, manifest, options.force)
  const state = await serviceState(root, runCommand)
  const userExists = hasUser(root)
  const commands = startCommands(steps, {
    root,
    hasUser: userExists,
    isUnfinished: manifest.isUnfinished('agent'),
    state,
  })
  const person = process.geteuid?.() === 0 ? process.env.SUDO_USER : process.env.USER
  // Right after the group is created, since the start may fail.
  if (root.isMachine && !userExists && person && person !== 'root')
    commands.splice(1, 0, ['usermod', '-aG', SERVICE_NAME, person])
  installation.steps.push(...steps)
  installation.commands.push(...commands)

  const say = (...lines: string[]) => void (session.isJson || session.terminal.print(...lines))
  const shown = options.verbose ? shownSteps(steps) : summarized(shownSteps(steps))
  if (options.dryRun) return say(...planLines(shown, commands))
  if (changedBy(steps).length > 0 || commands.length > 0) manifest.begin('agent')
  // If this run is interrupted, the next must still restart the helpers.
  for (const { name, hasOwnUser } of setup.helpers)
    if (!hasOwnUser && isNewProgram(installation) && manifest.has(name)) manifest.begin(name)
  // If this run fails, the next one is no longer the first.
  for (const { name, isHere } of defaults) if (root.isMachine && isHere(root)) manifest.begin(name)
  for (const step of steps) applyChange(step, root, manifest)
  say(...shown.map(doneLine))
  if (!userExists) manifest.record({ kind: 'user', path: SERVICE_NAME, part: 'agent' })
  for (const command of commands) {
    say(...planLines([], [command]))
    await runOnService(runCommand, command).catch(async (error: unknown) => {
      // An intruder can make the start fail, and must not keep the root helpers on their old code that way.
      const optOuts = Object.fromEntries(Object.entries(options).filter(([, value]) => value === false))
      if (root.isMachine && userExists)
        await installParts(setup, [], { ...installation, options: { ...optOuts, refresh: true } })
      throw error
    })
  }
  for (const path of oldTrees(manifest, steps)) removeTree(path, installation)
  manifest.finish('agent')
}

/** The parts need a running machine. @throws {AgentError} `usage` */
function checkFlags(setup: Setup, options: Options, root: Root): void {
  const asked = partsOf(setup).filter(({ name }) => options[name])
  const part = asked.find((one) => 'install' in one) ?? asked[0]
  if (part === undefined || root.isMachine) return
  const needs =
    'install' in part ? 'a running machine' : 'the agent’s key and addresses, which are only known once it is running'
  throw new AgentError('usage', `--${part.name} needs ${needs}`, {
    next: `Install with --root alone, then run this on the target machine: sudo agent install --${part.name}`,
  })
}

/**
 * Installs the requested and previously installed parts; on a terminal, offers the clients. A part that fails does not hold up the others, since
 * an intruder can make it fail. The first error is thrown at the end; with --refresh, the result is false instead.
 */
async function installParts(
  setup: Setup,
  defaults: readonly ClientPart[],
  installation: Installation,
): Promise<boolean> {
  const { session, options, root, manifest } = installation
  const { terminal } = session
  const canAsk = isPlain(setup, options) && !options.dryRun && !session.isJson && terminal.canAsk
  const isOwed = (part: ClientPart) => defaults.includes(part) || (part.byDefault && manifest.isUnfinished(part.name))
  const isChosen = (part: ClientPart) =>
    options[part.name] || manifest.has(part.name) || (!options.refresh && isOwed(part) && part.isHere(root))
  const jobs: (() => Promise<void>)[] = []
  const add = (part: Part, job: () => Promise<void>) =>
    jobs.push(async () => {
      await job()
      if (!options.dryRun) manifest.finish(part)
    })
  // The helpers come first: an intruder can make the clients hang, since these hear from the agent.
  const helpers = setup.helpers.toReversed().toSorted((a, b) => Number(!!a.hasOwnUser) - Number(!!b.hasOwnUser))
  for (const { name, installed, install } of helpers)
    if (options[name] || (manifest.has(name) && manifest.file(installed.marker))) add(name, () => install(installation))
  for (const part of setup.clients)
    if (options[part.name] === false) {
      if (!options.dryRun && !manifest.has(part.name)) manifest.finish(part.name)
    } else if (isChosen(part)) add(part.name, () => installClient(part, setup, installation))
    else if (canAsk && part.isHere(root))
      add(part.name, () => installClient(part, setup, installation, { offered: true }))
  if (options.refresh) jobs.push(async () => terminal.note(...(await setup.takenPorts(root))))
  const errors: unknown[] = []
  for (const job of jobs) await job().catch((error: unknown) => errors.push(error))
  for (const error of options.refresh ? errors : errors.slice(1)) terminal.note(`agent: ${reasonOf(error)}`)
  if (errors.length > 0 && !options.refresh) throw errors[0]
  // Last, so that the questions do not bury it.
  for (const part of defaults) if (part.byDefault && !isChosen(part)) terminal.note(part.byDefault.noteIfAbsent)
  return errors.length === 0
}

function removeTree(path: string, { root, manifest }: Installation): void {
  const entry = manifest.get(path)
  if (entry) applyUndo({ entry, action: 'remove' }, root, manifest)
}

/** Prints the outcome and the agent's status. */
async function conclude(
  setup: Setup,
  { session, options, root, client, steps, commands }: Installation,
): Promise<void> {
  const { terminal, isJson } = session
  const shown = shownSteps(steps)
  const isNothing = shown.every(({ action }) => action === 'keep') && commands.length === 0
  const agent = root.isMachine && !options.dryRun && !isPackaged(root) ? await setup.status(client, session) : undefined
  if (isJson) {
    const changes = shown.map(({ action, path, note }) => ({ action, path, ...(note && { note }) }))
    const result = { changes, commands: commands.map((command) => command.join(' ')) }
    return terminal.json({ ...result, ...(agent && { status: agent.status }) })
  }
  if (isNothing) terminal.print('Nothing to change: everything is up to date.')
  if (agent === undefined) return
  terminal.print('', ...validated('status', agent.lines))
  terminal.note('', `Configuration: ${SERVICE_CONFIG}. Log: sudo journalctl -u undernet`)
  if (steps.some(({ wanted, action }) => wanted.path === UNIT_FILE && action === 'create'))
    terminal.note('Next: run `agent network create home` on your first machine, and `agent join` on the others.')
}

/** The configuration may override the default. */
function serviceSocket(): string {
  return socketInFile(SERVICE_CONFIG) ?? SERVICE_SOCKET
}
