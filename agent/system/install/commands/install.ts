/**
 * `agent install`: installs the agent as a system service, and optionally configures other programs to use it. --dry-run previews the changes.
 * Every change is recorded so that `agent uninstall` can undo it.
 */

import { AgentError, reasonOf } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { completionScript } from '../../../features/completion/command.ts'
import { statusScreen } from '../../../features/status/command.ts'
import type { Status } from '../../../features/status/schemas.ts'
import { Client } from '../../../tools/api/client.ts'
import type { CommandLine, Session } from '../../../tools/cli/command-line.ts'
import { validated } from '../../../tools/cli/reply-form.ts'
import { socketInFile } from '../../../tools/config/config.ts'
import { hasService, SERVICE_CONFIG, SERVICE_SOCKET, UNIT_FILE } from '../../../tools/config/paths.ts'
import { DNS_FILTER_SYSUSERS, DNS_FILTER_USER } from '../../systemd/dns-filter-unit.ts'
import { WITHOUT_RESOLVED } from '../../systemd/dns-unit.ts'
import { RUN_DIRECTORIES, RUN_SYSUSERS, RUN_USER } from '../../systemd/podman-units.ts'
import { SERVICE_NAME } from '../../systemd/unit.ts'
import { createUserCommand } from '../account.ts'
import { applyChange, isOthers, planChanges, type Step, type Wanted, withoutTakenOut } from '../change.ts'
import { agentFiles, type SHELLS } from '../layout.ts'
import {
  type Command,
  checkMachine,
  checkOwner,
  checkWritable,
  isPackaged,
  lockInstallation,
  must,
  RELOAD,
  runCommand,
  systemdVersion,
} from '../machine.ts'
import { Manifest, type Part } from '../manifest.ts'
import { checkMountPoints } from '../mount-points.ts'
import { uncover } from '../mounts.ts'
import { checkDaemonUsers, HIDDEN_DAEMON_FILE, hideNixDaemon, nixConfFile, RESTART_AGENT } from '../nix-daemon.ts'
import { checkPodman, podmanCommands, podmanFiles, podmanState, SYSUSERS_FILE, UNLOCK_USER } from '../podman.ts'
import { takenPorts, unheldPort } from '../ports.ts'
import { runningProgram } from '../program.ts'
import {
  commandsFor,
  filesOf,
  isHere,
  OTHER_PARTS,
  type OtherPart,
  refreshedFiles,
  restartPrograms,
} from '../programs.ts'
import { Root } from '../root.ts'
import { accountOf, hasUser, oldTrees, runOnService, serviceState, startCommands } from '../service.ts'
import { applyUndo } from '../undo.ts'
import {
  checkVolumes,
  chooseDirectory,
  IS_LISTENING,
  imageDirectory,
  makeDirectory,
  REFRESH_VOLUMES,
  RESTART_HELPER,
  START_VOLUMES,
  VOLUMES_SERVICE_FILE,
  volumesFiles,
} from '../volumes.ts'
import {
  checkAllowFile,
  checkVpn,
  IS_VPN_RUNNING,
  REFRESH_VPN,
  RESTART_VPN,
  START_VPN,
  VPN_SERVICE_FILE,
  vpnFiles,
} from '../vpn.ts'
import { doneLine, planLines, shownSteps, summarized } from './changes.ts'
import { rerunAsRoot, rerunFromBundle } from './rerun.ts'

type Options = {
  dryRun?: boolean
  root?: string
  force?: boolean
  refresh?: boolean
  verbose?: boolean
  run?: boolean
  volumes?: true | string
  vpn?: boolean
} & {
  [part in OtherPart]?: boolean
}

const QUESTIONS: Record<OtherPart, string> = {
  nix: 'This makes Nix use the agent as a binary cache and trust its key. Like any trusted key, it can replace programs in /nix/store, including root’s. Continue?',
  containers: 'This makes container engines pull images through the agent. Continue?',
  dns: 'This lets programs resolve service names. Continue?',
}
const DNS_SUMMARY = 'set up   service names (systemd-resolved asks the agent, whose names may use ports below 1024)'
const MORE: Record<OtherPart, string> = {
  nix: 'sudo agent install --nix',
  containers: 'sudo agent install --containers',
  dns: 'sudo agent install --dns',
}

export function addInstall(line: CommandLine): void {
  const command = line.command({
    usage: 'install',
    summary: 'install the agent as a service, and set up names, Nix and containers',
    details:
      'Installs and starts the systemd service, unless a package has done so, and sets up service names if systemd-resolved is running. Uses sudo when it needs root. Running it again changes only what is missing or out of date.',
    examples: [
      ['install --dry-run', 'preview the changes'],
      ['install', 'install, and offer to set up Nix and other programs'],
      ['install --nix --containers --dns', 'the same, without prompts'],
      ['install --run --dry-run', 'preview the setup for running containers'],
      ['install --volumes /srv/volumes --dry-run', 'preview the setup for volumes on another disk'],
      ['install --vpn --dry-run', 'preview the setup for the VPN'],
      ['install --root /mnt', 'install into a system image mounted at /mnt'],
    ],
  })
  command
    .option('--dry-run', 'show the changes without making them')
    .option('--verbose', 'with --dry-run: show every file and its contents')
    .option('--nix', 'add the agent to nix.conf')
    .option('--containers', 'let podman and containerd pull through the agent')
    .option('--dns', 'let systemd-resolved resolve service names through the agent')
    .option('--no-dns', 'do not set up service names')
    .option('--run', 'let the agent run containers, with a rootless Podman under its own user')
    .option(
      '--volumes [directory]',
      'let the agent mount volumes, with a root helper that keeps them in this directory',
    )
    .option('--vpn', 'let the agent set up a VPN, with a helper that may only change network settings')
    .option('--refresh', 'only update what is already set up, without prompts, as a package upgrade does')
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
  /** A part that the user named was skipped. */
  isIncomplete: boolean
}

async function install(line: CommandLine, session: Session, options: Options): Promise<void> {
  const { dryRun: isDryRun = false } = options
  const root = new Root(options.root)
  checkFlags(options, root)
  const version = await systemdVersion(runCommand)
  // Even while the package's unit is masked, other programs go on using their settings.
  if (!(options.refresh && isPackaged(root))) checkOwner(root)
  const status = rerunFromBundle() ?? rerunAsRoot(root, isDryRun, session.terminal)
  if (status !== undefined) return line.endWith(status)
  checkMachine(root, isDryRun)
  for (const { message, next } of root.isMachine ? checkMountPoints() : [])
    session.terminal.note(`Warning: ${message}. ${next}`)
  if (options.run) await checkPodman(root, runCommand)
  if (options.volumes) await checkVolumes(runCommand)
  if (options.vpn) await checkVpn(runCommand)
  if (options.vpn) checkAllowFile(root)
  const images = options.volumes && chooseDirectory(root, options.volumes === true ? undefined : options.volumes)
  using lock = new DisposableStack()
  if (!isDryRun) lock.use(await lockInstallation(root))
  const manifest = Manifest.load(root)
  const client = new Client(async () => [serviceSocket()])
  const work: Work = { session, options, root, manifest, client, steps: [], commands: [], isIncomplete: false }
  // Names are the default, but an upgrade must not give the agent more rights than it had.
  const wantsNames = isPlain(options) && manifest.get(UNIT_FILE) === undefined && options.dns !== false
  if (options.refresh && !isPackaged(root) && !manifest.has('agent'))
    throw new AgentError('not-found', 'the agent is not installed here', { next: 'Run `sudo agent install`.' })
  if (!isPackaged(root)) await installAgent(line, { version, wantsNames }, work)
  else if (isPlain(options) && !session.isJson)
    session.terminal.note('The agent is already installed by a package, so this only sets up other programs.')
  const isDone = !root.isMachine || (await installParts(wantsNames, images || undefined, work))
  for (const { message, next } of root.isMachine && manifest.has('nix') ? checkDaemonUsers() : [])
    session.terminal.note(`Warning: ${message}. ${next}`)
  if (!isDone) return line.endWith(1)
  // The agent decides how long its status takes.
  lock.dispose()
  await conclude(work)
  if (work.isIncomplete) line.endWith(1)
}

/** Whether the command names no part, and may therefore offer them. */
function isPlain(options: Options): boolean {
  return !([...OTHER_PARTS, 'run', 'volumes', 'vpn', 'refresh'] as const).some((flag) => options[flag])
}

/** Installs the agent's own files and starts it. */
async function installAgent(
  line: CommandLine,
  { version, wantsNames }: { version: number; wantsNames: boolean },
  work: Work,
): Promise<void> {
  const { session, options, root, manifest } = work
  const { program } = await line.withAllCommands()
  const completion = (shell: (typeof SHELLS)[number]) => completionScript(shell, program)
  const wanted = agentFiles({ program: runningProgram(), systemdVersion: version, completion })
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
  work.steps.push(...steps)
  work.commands.push(...commands)

  const say = (...lines: string[]) => void (session.isJson || session.terminal.print(...lines))
  const shown = options.verbose ? shownSteps(steps) : summarized(shownSteps(steps))
  if (options.dryRun) return say(...planLines(shown, commands))
  if (changedBy(steps).length > 0 || commands.length > 0) manifest.begin('agent')
  // If this run is interrupted, the next must still restart the helpers.
  for (const part of ['volumes', 'vpn'] as const) if (isNewProgram(work) && manifest.has(part)) manifest.begin(part)
  // If this run fails, the next one is no longer the first.
  if (wantsNames && root.isMachine && isHere('dns', root)) manifest.begin('dns')
  for (const step of steps) applyChange(step, root, manifest)
  say(...shown.map(doneLine))
  if (!userExists) manifest.record({ kind: 'user', path: SERVICE_NAME, part: 'agent' })
  for (const command of commands) {
    say(...planLines([], [command]))
    await runOnService(runCommand, command).catch(async (error: unknown) => {
      // An intruder can make the start fail, and must not keep the root helpers on their old code that way.
      const refresh = { refresh: true, ...(options.dns === false && { dns: false }) }
      if (root.isMachine && userExists) await installParts(false, undefined, { ...work, options: refresh })
      throw error
    })
  }
  for (const path of oldTrees(manifest, steps)) removeTree(path, work)
  manifest.finish('agent')
}

/** The parts need a running machine. @throws {AgentError} `usage` */
function checkFlags(options: Options, root: Root): void {
  const asked = OTHER_PARTS.filter((part) => options[part])
  const flag = (['run', 'volumes', 'vpn'] as const).find((part) => options[part])
  if (flag !== undefined && !root.isMachine)
    throw new AgentError('usage', `--${flag} needs a running machine`, {
      next: `Install with --root alone, then run this on the target machine: sudo agent install --${flag}`,
    })
  if (asked.length > 0 && !root.isMachine)
    throw new AgentError(
      'usage',
      `--${asked[0]} needs the agent’s key and addresses, which are only known once it is running`,
      {
        next: `Install with --root alone, then run this on the target machine: ${MORE[asked[0] as OtherPart]}`,
      },
    )
}

/**
 * Installs the requested and previously installed parts; on a terminal, offers the clients. A part that fails does not hold up the others, since
 * an intruder can make it fail. The first error is thrown at the end; with --refresh, the result is false instead.
 */
async function installParts(wantsNames: boolean, images: string | undefined, work: Work): Promise<boolean> {
  const { session, options, root, manifest } = work
  const { terminal } = session
  const canAsk = isPlain(options) && !options.dryRun && !session.isJson && terminal.canAsk
  const isChosen = (part: OtherPart) =>
    options[part] ||
    manifest.has(part) ||
    (part === 'dns' && !options.refresh && (wantsNames || manifest.isUnfinished(part)) && isHere(part, root))
  const hasHelper = (part: Part, marker: string) => manifest.has(part) && manifest.file(marker) !== undefined
  const jobs: (() => Promise<void>)[] = []
  const add = (part: Part, job: () => Promise<void>) =>
    jobs.push(async () => {
      await job()
      if (!options.dryRun) manifest.finish(part)
    })
  if (options.dns === false && !options.dryRun && !manifest.has('dns')) manifest.finish('dns')
  // The helpers come first: an intruder can make the other parts hang, since these hear from the agent or from Podman's user.
  if (images || hasHelper('volumes', VOLUMES_SERVICE_FILE))
    add('volumes', () => installVolumes(images ?? imageDirectory(root), work))
  if (options.vpn || hasHelper('vpn', VPN_SERVICE_FILE)) add('vpn', () => installVpn(work))
  if (options.run || hasHelper('run', SYSUSERS_FILE)) add('run', () => installPodman(work))
  for (const part of OTHER_PARTS.filter((one) => options[one] !== false))
    if (isChosen(part)) add(part, () => installPart(part, work))
    else if (canAsk && isHere(part, root)) add(part, () => installPart(part, work, QUESTIONS[part]))
  if (options.refresh) jobs.push(async () => terminal.note(...(await takenPorts(root))))
  const errors: unknown[] = []
  for (const job of jobs) await job().catch((error: unknown) => errors.push(error))
  for (const error of options.refresh ? errors : errors.slice(1)) terminal.note(`agent: ${reasonOf(error)}`)
  if (errors.length > 0 && !options.refresh) throw errors[0]
  // Last, so that the questions do not bury it.
  if (wantsNames && !isChosen('dns')) terminal.note(WITHOUT_RESOLVED)
  return errors.length === 0
}

/** Shows and applies the settings for another program. With a `question`, applies them only if the user agrees. */
async function installPart(part: OtherPart, work: Work, question?: string): Promise<void> {
  const { session, options, root, manifest, client } = work
  const { terminal, isJson } = session
  const isUpdate = question === undefined && !options[part]
  const plan = (wanted: readonly Wanted[]) => planPart(part, wanted, work)
  let files: Awaited<ReturnType<typeof filesOf>>
  // An update of the resolver's files names only root's ports, and a preview may come before the service exists.
  const needsPort = !(part === 'dns' && manifest.has(part) && !options.dns) && (!options.dryRun || hasService())
  let unheld: AgentError | undefined
  try {
    unheld = needsPort ? await unheldPort(part, root, runCommand) : undefined
    if (unheld) throw unheld
    files = await filesOf(part, client, root)
    if (isUpdate && files.newKey !== undefined && changedBy(plan(files.wanted)).includes(nixConfFile(root)))
      throw new AgentError('failed', `the agent has a new signing key, ${files.newKey}`, {
        next: 'Make sure that you expected that.',
      })
  } catch (error) {
    if (!(error instanceof AgentError) || (unheld && options[part])) throw error
    // Skip the part silently if it was only going to be offered.
    if (question !== undefined) return
    if (options[part] && !options.dryRun) work.isIncomplete = true
    files = { wanted: isUpdate ? await refreshedFiles(part, root).catch(() => []) : [], notes: [] }
    const outcome = files.wanted.length === 0 ? `skipped --${part}` : `only the existing --${part} settings are updated`
    terminal.note(
      `agent: ${outcome}: ${printable(error.message)}`,
      `       ${printable(error.next ?? '')} Then: ${MORE[part]}`,
    )
    if (files.wanted.length === 0) return
  }
  const steps = plan(files.wanted)
  const changed = changedBy(steps)
  const commands = commandsFor(manifest.isUnfinished(part) ? files.wanted.map(({ path }) => path) : changed)
  if (question !== undefined && changed.length === 0) return
  const addsKey = files.newKey !== undefined && changed.includes(nixConfFile(root))
  const addsUser = part === 'dns' && accountOf(root, DNS_FILTER_USER) === undefined
  const userCommands = addsUser ? [createUserCommand(root, DNS_FILTER_SYSUSERS)] : []
  const shown = [...userCommands, ...(addsKey ? [RESTART_AGENT] : []), ...commands]
  const isBrief = part === 'dns' && !options.verbose && changed.length === steps.length
  if (!isJson) terminal.print(...(isBrief ? [DNS_SUMMARY] : planLines(shownSteps(steps), shown)))
  noteKept(steps, work)
  for (const note of files.notes) terminal.note(note)
  if (question !== undefined && !(await terminal.confirm(question))) return
  work.steps.push(...steps)
  work.commands.push(...shown)
  if (options.dryRun) return
  checkWritable(root, changed)
  if (addsUser) manifest.record({ kind: 'user', path: DNS_FILTER_USER, part })
  for (const command of userCommands) await must(runCommand, command)
  if (changed.length > 0) manifest.begin(part)
  await applySettings(steps, addsKey, work)
  const { failures, refusal } = await restartPrograms(commands)
  terminal.note(...failures)
  if (refusal) throw refusal
}

/** The agent must have lost sight of nix-daemon before Nix trusts its key. */
async function applySettings(steps: readonly Step[], addsKey: boolean, { root, manifest }: Work): Promise<void> {
  const hiding = steps.find(({ wanted }) => addsKey && wanted.path === HIDDEN_DAEMON_FILE)
  if (hiding) {
    applyChange(hiding, root, manifest)
    await must(runCommand, RELOAD)
  }
  if (addsKey) await hideNixDaemon()
  for (const step of steps) if (step !== hiding) applyChange(step, root, manifest)
}

/** Unless the command names the part, what the user has removed stays removed. */
function planPart(part: Exclude<Part, 'agent'>, wanted: readonly Wanted[], { options, root, manifest }: Work): Step[] {
  const others = options[part] ? wanted.find((one) => isOthers(one, root)) : undefined
  if (others !== undefined)
    throw new AgentError('not-allowed', `--${part} was not set up: another user can change ${others.path}`, {
      next: `Make root the only one who can change it and the directories above it (see \`namei -l ${others.path}\`), and run the command again.`,
    })
  const planned = planChanges(wanted, root, manifest, options.force)
  return options[part] ? planned : withoutTakenOut(planned, manifest)
}

function changedBy(steps: readonly Step[]): string[] {
  return steps.filter(({ action }) => action !== 'same' && action !== 'keep').map(({ wanted }) => wanted.path)
}

/** Sets up the Podman that runs the agent's containers. Without --run, only updates its files. */
async function installPodman(work: Work): Promise<void> {
  const { options, root, manifest } = work
  const isUnfinished = manifest.isUnfinished('run')
  const plan = () => planPart('run', podmanFiles(root), work)
  let steps = plan()
  noteKept(steps, work)
  if (!options.run && !isUnfinished && shownSteps(steps).every(({ action }) => action === 'keep')) return
  if (!options.dryRun) {
    checkWritable(
      root,
      steps.map(({ wanted }) => wanted.path),
    )
    manifest.begin('run')
  }
  // The user comes first, because one of the paths contains its uid.
  const isNew = accountOf(root, RUN_USER) === undefined
  if (isNew) {
    if (!options.dryRun) manifest.record({ kind: 'user', path: RUN_USER, part: 'run' })
    await apply(steps.slice(0, 1), [createUserCommand(root, RUN_SYSUSERS)], work)
    steps = plan().slice(1)
  }
  // The files come before any look at what an intruder controls, which could otherwise keep them out of date.
  await apply(steps, [], work)
  if (!options.dryRun)
    await uncover(
      runCommand,
      RUN_DIRECTORIES.map(({ path }) => path),
    )
  const state = { ...(await podmanState(root, runCommand)), isUnfinished, mayStart: options.run === true }
  const unlock = options.run && !isNew && !state.isManagerActive ? [UNLOCK_USER] : []
  await apply([], [...unlock, ...podmanCommands(steps, root, state)], work)
}

/** Sets up the root helper for volumes. Without --volumes, only updates it. */
async function installVolumes(directory: string, work: Work): Promise<void> {
  const { options, root } = work
  const { steps, isChanged } = beginHelper('volumes', volumesFiles(root, directory), work)
  const isListening = (await runCommand(IS_LISTENING)).status === 0
  const isDown = options.volumes && !isListening
  const start = options.volumes || isListening ? START_VOLUMES : REFRESH_VOLUMES
  if (!options.dryRun && options.volumes) makeDirectory(root, directory)
  await apply(steps, isChanged || isDown ? start : isNewProgram(work) ? [RESTART_HELPER] : [], work)
}

/** Sets up the helper for the VPN. Without --vpn, only updates it. */
async function installVpn(work: Work): Promise<void> {
  const { steps, isChanged } = beginHelper('vpn', vpnFiles(work.root), work)
  const isDown = work.options.vpn && (await runCommand(IS_VPN_RUNNING)).status !== 0
  const start = work.options.vpn ? START_VPN : REFRESH_VPN
  await apply(steps, isChanged || isDown ? start : isNewProgram(work) ? [RESTART_VPN] : [], work)
}

/** Plans a helper's files, and marks the installation as unfinished if any of them changes. */
function beginHelper(part: 'volumes' | 'vpn', files: readonly Wanted[], work: Work) {
  const { options, root, manifest } = work
  const steps = planPart(part, files, work)
  noteKept(steps, work)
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
function noteKept(steps: readonly Step[], { session, options, manifest }: Work): void {
  if (!options.refresh) return
  for (const { wanted, action, note } of steps)
    if (action === 'keep' && manifest.get(wanted.path) && !(wanted.kind === 'file' && wanted.isYours))
      session.terminal.note(`agent: did not update ${wanted.path} (${note})`)
}

function isNewProgram({ steps }: Work): boolean {
  return steps.some(({ wanted, action }) => wanted.kind === 'tree' && action !== 'same')
}

/** Shows the changes, and makes them unless this is a dry run. */
async function apply(steps: readonly Step[], commands: readonly Command[], work: Work): Promise<void> {
  const { session, options, root, manifest } = work
  work.steps.push(...steps)
  work.commands.push(...commands)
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

function removeTree(path: string, { root, manifest }: Work): void {
  const entry = manifest.get(path)
  if (entry) applyUndo({ entry, action: 'remove' }, root, manifest)
}

/** Prints the outcome and the agent's status. */
async function conclude({ session, options, root, client, steps, commands }: Work): Promise<void> {
  const { terminal, isJson } = session
  const shown = shownSteps(steps)
  const isNothing = shown.every(({ action }) => action === 'keep') && commands.length === 0
  const status = root.isMachine && !options.dryRun && !isPackaged(root) ? await client.get<Status>('status') : undefined
  if (isJson) {
    const changes = shown.map(({ action, path, note }) => ({ action, path, ...(note && { note }) }))
    const result = { changes, commands: commands.map((command) => command.join(' ')) }
    return terminal.json({ ...result, ...(status && { status }) })
  }
  if (isNothing) terminal.print('Nothing to change: everything is up to date.')
  if (status === undefined) return
  terminal.print('', ...validated('status', () => statusScreen(status, terminal)))
  terminal.note('', `Configuration: ${SERVICE_CONFIG}. Log: sudo journalctl -u undernet`)
  if (steps.some(({ wanted, action }) => wanted.path === UNIT_FILE && action === 'create'))
    terminal.note('Next: run `agent network create home` on your first machine, and `agent join` on the others.')
}

/** The configuration may override the default. */
function serviceSocket(): string {
  return socketInFile(SERVICE_CONFIG) ?? SERVICE_SOCKET
}
