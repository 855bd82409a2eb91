/** `agent uninstall`: removes exactly what `agent install` added. That includes this program, so no code may be imported once `takeAway` has begun. */

import { join, relative } from 'node:path'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { CommandLine, Session } from '../../../tools/cli/command-line.ts'
import { consented } from '../../../tools/cli/consent.ts'
import { SERVICE_RUNTIME } from '../../../tools/config/paths.ts'
import { MARKED_FILES, marksIn } from '../../systemd/client-marks.ts'
import { SERVICE_NAME } from '../../systemd/unit.ts'
import { endAccount } from '../account.ts'
import { LAUNCHER, PROGRAMS } from '../layout.ts'
import {
  type Command,
  checkMachine,
  checkOwner,
  checkWritable,
  isPackaged,
  lockInstallation,
  runCommand,
} from '../machine.ts'
import { type FileEntry, Manifest, type Part } from '../manifest.ts'
import { refuseDisks, removeTrees } from '../mounts.ts'
import {
  type ClientPart,
  type HelperPart,
  partsOf,
  planRemoval,
  type Removal,
  type Removing,
  type Setup,
} from '../parts.ts'
import { commandsFor, restartPrograms } from '../restarts.ts'
import { Root } from '../root.ts'
import { forgetService, removeUser, stateDirectories, stopService } from '../service.ts'
import { applyUndo, removeDirectories, removeLastDirectories, type Undoing } from '../undo.ts'
import { doneLine, planLines, shownUndoing } from './changes.ts'
import { rerunAsRoot } from './rerun.ts'

const DRAIN_MS_MAX = 5 * 60_000

type Options = { dryRun?: boolean; root?: string; purge?: boolean; yes?: boolean; [part: Part]: unknown }

export function addUninstall(line: CommandLine, setup: Setup): void {
  const parts = partsOf(setup)
  const withData = parts.filter(hasData).map(({ name }) => `--${name}`)
  const command = line.command({
    usage: 'uninstall',
    summary: 'remove what `agent install` added to this machine',
    details:
      'Files you have changed since are kept and listed. The agent’s state (identity, networks and content) and all volumes are also kept unless you pass --purge.',
    examples: [
      ['uninstall --dry-run', 'preview what would be removed and kept'],
      ['uninstall', 'everything but the state'],
      ...parts.flatMap(({ examples }) => (examples?.uninstall ? [examples.uninstall] : [])),
      ['uninstall --purge --yes', 'the state too, which destroys this node’s identity'],
    ],
  })
  command.option('--dry-run', 'show the changes without making them')
  for (const { name, help } of parts) command.option(`--${name}`, help.uninstall)
  command
    .option(
      '--purge',
      `also remove the agent’s state, configuration, users and volumes; with ${withData.join(' or ')}, only those volumes`,
    )
    .option('-y, --yes', 'do not ask before --purge')
    .option('--root <directory>', 'uninstall from this root directory instead of the running system')
  line.asks<[], Options>(command, async (session, options) => uninstall(line, setup, session, options))
}

async function uninstall(line: CommandLine, setup: Setup, session: Session, options: Options): Promise<void> {
  const { dryRun: isDryRun = false, purge: isPurge = false } = options
  const root = new Root(options.root)
  const named = partsOf(setup).filter(({ name }) => options[name])
  const other = named.find((part) => !hasData(part))
  if (other !== undefined && isPurge)
    throw new AgentError('usage', `--purge removes the whole agent and cannot be combined with --${other.name}`)
  const hasPackage = isPackaged(root)
  if (hasPackage && isPurge && named.length === 0)
    throw new AgentError('taken', 'the agent was installed by a package', { next: 'Run `sudo apt purge undernet`.' })
  const status = rerunAsRoot(root, isDryRun, session.terminal)
  if (status !== undefined) return line.endWith(status)
  if (hasPackage && named.length === 0)
    session.terminal.note(
      'This removes only what `agent install` set up. To remove the package too: sudo apt remove undernet',
    )
  checkMachine(root, isDryRun)
  // The state may belong to NixOS.
  if (isPurge) checkOwner(root)
  using _lock = isDryRun ? undefined : await lockInstallation(root)
  const manifest = Manifest.load(root)
  const isWhole = named.length === 0 && !hasPackage
  const work = planWork(setup, named, { session, root, manifest, isPurge, isWhole })
  const { undoing, parts, removals, state } = work
  const hasUser = manifest.entries.some(({ kind, part }) => kind === 'user' && parts.includes(part))
  const hasRemains = removals.some((one) => one.hasRemains) || (isPurge && (hasUser || state.length > 0))
  if (undoing.length === 0 && !hasRemains) {
    checkUnmarked(root, parts)
    // An installation that was killed early has made only directories.
    if (isWhole && !isDryRun) removeSpentManifest(root, manifest)
    if (session.isJson) return session.terminal.json({ changes: [], commands: [], kept: state })
    const what = named.map(({ name }) => ` --${name}`).join('')
    session.terminal.print(`Nothing to remove: \`agent install${what}\` was not run here, or has already been undone.`)
    return
  }
  const clients = undoing.filter((one) => isOfClient(one, work))
  const rest = undoing.filter((one) => !clients.includes(one))
  const first = [...commandsAfter(clients, work), ...removals.flatMap(({ commands = [] }) => commands)]
  const last = commandsAfter(rest, work)
  if (!isDryRun) {
    await confirm(work, options.yes === true)
    await remove(clients, { ...work, undoing: rest })
  } else if (!session.isJson)
    session.terminal.print(
      ...planLines(shownUndoing(clients), first),
      ...removals.flatMap(({ planNote }) => planNote ?? []),
      ...planLines(shownUndoing(rest), last),
    )
  tell(work, [...first, ...last], isDryRun)
  for (const { notes = [] } of removals) session.terminal.note(...notes)
}

function hasData(part: ClientPart | HelperPart): boolean {
  return 'hasData' in part && part.hasData
}

/** Plans the removal of the named parts, or of all parts if none is named. */
function planWork(setup: Setup, named: readonly (ClientPart | HelperPart)[], removing: Removing): Work {
  const { root, manifest, isWhole } = removing
  const all = [...setup.clients, ...setup.helpers]
  manifest.requireKnown(all.map(({ name }) => name))
  const chosen = all.filter((part) => named.length === 0 || named.includes(part))
  const parts = [...(isWhole ? ['agent'] : []), ...chosen.map(({ name }) => name)]
  const undoing = planRemoval(chosen, removing)
  const removals = chosen.map((part) => ({ part: part.name, ...part.removal?.(removing, undoing) }))
  return { ...removing, setup, undoing, parts, removals, state: isWhole ? stateDirectories(root) : [] }
}

/** @throws {AgentError} if the removal cannot succeed, or the user does not agree to lose data */
async function confirm({ session, root, undoing, removals, state, isPurge }: Work, isAgreed: boolean): Promise<void> {
  checkWritable(
    root,
    undoing.map(({ entry }) => entry.path),
  )
  if (!isPurge) return
  await refuseDisks(
    runCommand,
    [...state, ...removals.flatMap(({ trees = [] }) => trees)].map((path) => root.at(path)),
  )
  const lost = [
    ...(state.length > 0 ? [`this node’s identity, networks, root keys and content (${state.join(', ')})`] : []),
    ...removals.flatMap(({ data }) => data?.name ?? []),
  ]
  await consented(session, isAgreed || lost.length === 0, `This deletes ${lost.join(', and ')}.\nContinue?`)
}

/** `work.undoing` has everything but `clients`. */
async function remove(clients: readonly Undoing[], work: Work): Promise<void> {
  const { setup, session, root, manifest, parts, removals, isPurge, isWhole } = work
  // Before anything else can fail: once the agent stops, any user could bind its ports, and the clients would trust that user.
  const isReloaded = await undo(clients, work)
  checkUnmarked(root, parts)
  const stopping = removals.filter(({ commands }) => root.isMachine && commands).map(({ part }) => part)
  await askAgent((signal) => setup.drain(stopping, session, signal))
  await stopParts(work)
  if (!isWhole) await askAgent((signal) => setup.resume(stopping, session, signal))
  // Whoever had filled /run may be gone now.
  if (!isReloaded) await restartAfter(clients, work)
  if (isPurge) for (const { entry } of clients) manifest.forget(entry.path)
  await takeAway(work)
}

/** An agent that is down, or that an intruder has made hang, must not keep itself from being removed. */
async function askAgent(request: (signal: AbortSignal) => Promise<unknown>): Promise<void> {
  await Promise.try(request, AbortSignal.timeout(DRAIN_MS_MAX)).catch(() => undefined)
}

/** @throws {AgentError} `failed` if settings of these parts still point at the agent, which the manifest does not list or which were rewritten */
function checkUnmarked(root: Root, parts: readonly Part[]): void {
  // Another part's file may be unreadable, which must not keep these from being removed.
  const read = (file: string, part: string) =>
    parts.includes(part) ? root.readSettings(join('/', relative(root.directory, file)))?.toString('latin1') : undefined
  const left = marksIn(root.directory, read)
  if (left.length === 0) return
  const places = left.map(({ where }) => where).join('; ')
  throw new AgentError('failed', `${places}: any user could take that port once the agent is removed`, {
    next: 'Delete the undernet settings there, with their comment, and run the command again.',
  })
}

type Work = Removing & {
  setup: Setup
  undoing: readonly Undoing[]
  parts: readonly Part[]
  removals: readonly (Removal & { part: Part })[]
  /** The agent's own directories, if the agent is removed. */
  state: readonly string[]
}

/** Undoes the changes, and makes the programs that they concern notice. Resolves as `restartAfter`. */
async function undo(undoing: readonly Undoing[], work: Work): Promise<boolean> {
  const { session, root, manifest } = work
  for (const one of undoing) {
    applyUndo(one, root, manifest)
    // If this is interrupted, the next run must still restart the program, which trusts the agent's port until then.
    if (awaitsRestart(one, work)) manifest.record({ ...one.entry, isLeft: true })
    if (!session.isJson) for (const shown of shownUndoing([one])) session.terminal.print(doneLine(shown))
  }
  return await restartAfter(undoing, work)
}

/** Resolves with false if systemd has refused to reload. That is only a warning, since an intruder could otherwise block every removal. */
async function restartAfter(undoing: readonly Undoing[], work: Work): Promise<boolean> {
  const { session, manifest } = work
  const { failures, refusal } = await restartPrograms(commandsAfter(undoing, work))
  session.terminal.note(...failures, ...(refusal ? [`Warning: ${refusal.message}`, refusal.next ?? ''] : []))
  if (refusal) return false
  for (const { entry } of undoing.filter((one) => awaitsRestart(one, work))) manifest.forget(entry.path)
  return true
}

function isOfClient({ entry }: Undoing, { setup }: Work): boolean {
  return setup.clients.some(({ name }) => name === entry.part)
}

function awaitsRestart(one: Undoing, work: Work): one is Undoing & { entry: FileEntry } {
  return one.action !== 'keep' && one.entry.kind === 'file' && isOfClient(one, work)
}

/**
 * Stops whatever is being removed, and only then deletes its directories. An intruder can make a step fail, so none depends on another.
 *
 * @throws {AgentError} `failed`, after undoing the helpers that did stop. The rest stays installed, so that the command can be repeated.
 */
async function stopParts(work: Work): Promise<void> {
  const { root, undoing, removals, isWhole } = work
  const failures: { part: Part; error: unknown }[] = []
  const attempt = (part: Part, step: Promise<unknown>) => step.catch((error: unknown) => failures.push({ part, error }))
  for (const { part, stop = [] } of removals) for (const task of stop) await attempt(part, task())
  if (isWhole) await attempt('agent', stopService(root, runCommand))
  for (const { part, clean = [] } of removals) for (const task of clean) await attempt(part, task())
  if (failures.length === 0) return
  const left: Part[] = ['agent', ...failures.map(({ part }) => part)]
  await undo(
    undoing.filter(({ entry }) => !left.includes(entry.part)),
    work,
  )
  throw new AgentError('failed', failures.map(({ error }) => reasonOf(error)).join('\n'), {
    next: 'Everything else has been stopped. Fix that or restart the machine, and run the command again.',
  })
}

async function takeAway(work: Work): Promise<void> {
  const { root, manifest, undoing, parts, removals, isPurge, isWhole, state } = work
  const own = undoing.filter(({ entry }) => entry.part === 'agent')
  const helpers = undoing.filter((one) => !own.includes(one))
  await undo(helpers, work)
  for (const { finish } of removals) await finish?.()
  // The program goes last, so that the command can be repeated if a step fails.
  const { program = [], service = [] } = Object.groupBy(own, ({ entry: { path } }) =>
    path === LAUNCHER || path.startsWith(`${PROGRAMS}/`) ? 'program' : 'service',
  )
  await undo(service, work)
  if (isWhole) {
    if (isPurge) await endAccount(root, runCommand, manifest, SERVICE_NAME)
    const trees = isPurge ? [...state, SERVICE_RUNTIME] : [SERVICE_RUNTIME]
    await removeTrees(
      runCommand,
      trees.map((path) => root.at(path)),
    )
    // Only now, since an intruder's files in /run can make the reload fail.
    await forgetService(root, runCommand)
    // Keep the user as long as it owns any state.
    if (stateDirectories(root).length === 0) await removeUser(root, runCommand, manifest, SERVICE_NAME)
  }
  await undo(program, work)
  if (isPurge) for (const { entry } of undoing) manifest.forget(entry.path)
  // A part that was removed earlier may have created a directory that these shared.
  const absent = manifest.entries.map(({ part }) => part).filter((part) => parts.includes(part) || !manifest.has(part))
  removeDirectories(root, manifest, absent)
  for (const part of parts) manifest.finish(part)
  removeSpentManifest(root, manifest)
}

/** Once it lists only directories, removes it and those that are empty. */
function removeSpentManifest(root: Root, manifest: Manifest): void {
  if (manifest.entries.some(({ kind }) => kind !== 'directory')) return
  const left = manifest.entries.map(({ path }) => path).toReversed()
  manifest.remove()
  removeLastDirectories(root, left)
}

/** A client may still have settings in memory that an interrupted run, or the user, has removed. */
function commandsAfter(undoing: readonly Undoing[], work: Work): Command[] {
  if (!work.root.isMachine) return []
  const isMarked = ({ entry }: Undoing) => entry.kind === 'file' && Object.hasOwn(MARKED_FILES, entry.part)
  const isChanged = ({ action }: Undoing) => action !== 'keep' && action !== 'gone'
  return commandsFor(
    partsOf(work.setup),
    undoing.filter((one) => isMarked(one) || isChanged(one) || awaitsRestart(one, work)).map(({ entry }) => entry.path),
  )
}

function tell(work: Work, commands: readonly Command[], isDryRun: boolean): void {
  const { session, undoing, removals, isPurge, isWhole } = work
  const { terminal, isJson } = session
  const state = isPurge ? [] : work.state
  const data = isPurge ? [] : removals.flatMap((one) => one.data ?? [])
  if (isJson) {
    const changes = shownUndoing(undoing).map(({ action, path, note }) => ({ action, path, ...(note && { note }) }))
    const kept = [...state, ...data.map(({ path }) => path)]
    terminal.json({ changes, commands: commands.map((command) => command.join(' ')), kept })
    return
  }
  const keeps = isDryRun ? 'Would keep' : 'Kept'
  for (const { kept, purge } of data) terminal.print(`${keeps}: ${kept}.`, `To remove them as well: ${purge}`)
  if (state.length > 0)
    terminal.print(
      `${keeps}: ${state.join(', ')} (this node’s identity, networks and content), and the user undernet.`,
      isDryRun
        ? 'Add --purge to remove them too.'
        : `To remove them as well: sudo rm -r ${state.join(' ')} && sudo userdel undernet`,
    )
  else if (!isDryRun && isWhole && data.length === 0) terminal.print('The agent has been removed completely.')
}
