/** `agent uninstall`: removes exactly what `agent install` added. That includes this program, so no code may be imported once `takeAway` has begun. */

import { existsSync } from 'node:fs'
import { join, relative } from 'node:path'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { drainMachine } from '../../../features/apps/commands/drain.ts'
import type { CommandLine, Session } from '../../../tools/cli/command-line.ts'
import { consented } from '../../../tools/cli/consent.ts'
import { SERVICE_RUNTIME } from '../../../tools/config/paths.ts'
import { marksIn } from '../../systemd/client-marks.ts'
import { DNS_FILTER_USER } from '../../systemd/dns-filter-unit.ts'
import { DNSMASQ_CONF, MANUAL_DNS_FILE } from '../../systemd/dns-unit.ts'
import { RUN_HOME, RUN_USER } from '../../systemd/podman-units.ts'
import { SERVICE_NAME } from '../../systemd/unit.ts'
import { VOLUMES_IMAGES } from '../../systemd/volumes-unit.ts'
import { endAccount } from '../account.ts'
import { LAUNCHER, PROGRAMS } from '../layout.ts'
import {
  type Command,
  checkMachine,
  checkOwner,
  checkWritable,
  isPackaged,
  lockInstallation,
  must,
  runCommand,
} from '../machine.ts'
import { type Entry, type FileEntry, Manifest, PARTS, type Part } from '../manifest.ts'
import { refuseDisks, removeTrees } from '../mounts.ts'
import { podmanRemoval } from '../podman.ts'
import { commandsFor, OTHER_PARTS, restartPrograms } from '../programs.ts'
import { Root } from '../root.ts'
import { forgetService, removeUser, stateDirectories, stopService } from '../service.ts'
import { applyUndo, planUndo, removeDirectories, removeLastDirectories, type Undoing } from '../undo.ts'
import { hasImages, imageDirectory, removeImages, STOP_VOLUMES, stopVolumes, VOLUMES_SERVICE_FILE } from '../volumes.ts'
import { STOP_VPN, stopVpn, VPN_SERVICE_FILE } from '../vpn.ts'
import { doneLine, planLines, shownUndoing } from './changes.ts'
import { rerunAsRoot } from './rerun.ts'

const DRAIN_MS_MAX = 5 * 60_000
const VOLUMES = `the images and volumes of containers (${RUN_HOME})`

type Options = { dryRun?: boolean; root?: string; purge?: boolean; yes?: boolean } & {
  [part in Exclude<Part, 'agent'>]?: boolean
}

export function addUninstall(line: CommandLine): void {
  const command = line.command({
    usage: 'uninstall',
    summary: 'remove what `agent install` added to this machine',
    details:
      'Files you have changed since are kept and listed. The agent’s state (identity, networks and content) and all volumes are also kept unless you pass --purge.',
    examples: [
      ['uninstall --dry-run', 'preview what would be removed and kept'],
      ['uninstall', 'everything but the state'],
      ['uninstall --nix', 'only the lines in nix.conf'],
      ['uninstall --run', 'stop all containers, and keep their volumes'],
      ['uninstall --purge --yes', 'the state too, which destroys this node’s identity'],
    ],
  })
  command
    .option('--dry-run', 'show the changes without making them')
    .option('--nix', 'remove only the Nix settings')
    .option('--containers', 'remove only the podman and containerd settings')
    .option('--dns', 'remove only the systemd-resolved settings')
    .option(
      '--run',
      'stop all containers, lock their user and end its processes, and remove only the setup for running them',
    )
    .option('--volumes', 'unmount all volumes, and remove only their root helper')
    .option('--vpn', 'take this machine off the VPN, and remove only its helper')
    .option(
      '--purge',
      'also remove the agent’s state, configuration, users and volumes; with --run or --volumes, only those volumes',
    )
    .option('-y, --yes', 'do not ask before --purge')
    .option('--root <directory>', 'uninstall from this root directory instead of the running system')
  line.asks<[], Options>(command, async (session, options) => uninstall(line, session, options))
}

async function uninstall(line: CommandLine, session: Session, options: Options): Promise<void> {
  const { dryRun: isDryRun = false, purge: isPurge = false } = options
  const root = new Root(options.root)
  const named = PARTS.filter((part) => part !== 'agent' && options[part])
  const other = named.find((part) => part !== 'run' && part !== 'volumes')
  if (other !== undefined && isPurge)
    throw new AgentError('usage', `--purge removes the whole agent and cannot be combined with --${other}`)
  const hasPackage = isPackaged(root)
  if (hasPackage && isPurge && named.length === 0)
    throw new AgentError('taken', 'the agent was installed by a package', { next: 'Run `sudo apt purge undernet`.' })
  const status = rerunAsRoot(root, isDryRun, session.terminal)
  if (status !== undefined) return line.endWith(status)
  if (hasPackage && named.length === 0)
    session.terminal.note(
      'This removes only what `agent install` set up. To remove the package too: sudo apt remove undernet',
    )
  const parts = named.length > 0 ? named : hasPackage ? PARTS.filter((part) => part !== 'agent') : PARTS
  checkMachine(root, isDryRun)
  // The state may belong to NixOS.
  if (isPurge) checkOwner(root)
  using _lock = isDryRun ? undefined : await lockInstallation(root)
  const manifest = Manifest.load(root)
  const undoing = planUndo(root, manifest, parts, isPurge)
  const isWhole = parts === PARTS
  const state = isWhole ? stateDirectories(root) : []
  const hasUser = manifest.entries.some(({ kind, part }) => kind === 'user' && parts.includes(part))
  const podman = parts.includes('run') ? podmanRemoval(root, manifest, isPurge) : undefined
  const stops: Command[] = podman
    ? [...podman.stop, ['rm', '-rf', '--one-file-system', '--', ...podman.directories]]
    : []
  const hasVolumes = stops.length > 0 && root.has(RUN_HOME)
  const hasUnit = (path: string) =>
    root.isMachine && undoing.some(({ entry, action }) => entry.path === path && action !== 'gone')
  const hasHelper = hasUnit(VOLUMES_SERVICE_FILE)
  const hasVpn = hasUnit(VPN_SERVICE_FILE)
  const allStops = [...(hasVpn ? STOP_VPN : []), ...stops, ...(hasHelper ? STOP_VOLUMES : [])]
  const images = parts.includes('volumes') && hasImages(root) ? imageDirectory(root) : undefined
  const hasFilterUser = parts.includes('dns') && manifest.get(DNS_FILTER_USER) !== undefined
  if (undoing.length === 0 && !hasFilterUser && !(isPurge && (hasUser || state.length > 0 || images))) {
    checkUnmarked(root, parts)
    // An installation that was killed early has made only directories.
    if (isWhole && !isDryRun) removeSpentManifest(root, manifest)
    if (session.isJson) return session.terminal.json({ changes: [], commands: [], kept: state })
    const what = named.map((part) => ` --${part}`).join('')
    session.terminal.print(`Nothing to remove: \`agent install${what}\` was not run here, or has already been undone.`)
    return
  }
  const clients = undoing.filter(({ entry }) => OTHER_PARTS.some((part) => part === entry.part))
  const rest = undoing.filter((one) => !clients.includes(one))
  if (!isDryRun) {
    checkWritable(
      root,
      undoing.map(({ entry }) => entry.path),
    )
    const homes = podman ? [...state, RUN_HOME] : state
    if (isPurge)
      await refuseDisks(
        runCommand,
        homes.map((path) => root.at(path)),
      )
    const lost = [
      ...(state.length > 0 ? [`this node’s identity, networks, root keys and content (${state.join(', ')})`] : []),
      ...(hasVolumes ? [VOLUMES] : []),
      ...(images ? [`this machine’s volumes and copies (${images})`] : []),
    ]
    const isSettled = options.yes === true || !isPurge || lost.length === 0
    await consented(session, isSettled, `This deletes ${lost.join(', and ')}.\nContinue?`)
    const work = { session, root, manifest, undoing: rest, parts, isPurge, isWhole, state }
    // Before anything else can fail: once the agent stops, any user could bind its ports, and the clients would trust that user.
    const isReloaded = await undo(clients, work)
    checkUnmarked(root, parts)
    const drains = root.isMachine && (podman !== undefined || hasHelper)
    if (drains) await askAgent((signal) => drainMachine(session, podman ? {} : { keep: 'apps' }, signal))
    if (hasVpn) session.terminal.note(...(await stopVpn(runCommand)))
    await stopParts(podman, hasHelper, work)
    if (drains && podman && !isWhole) await askAgent((signal) => session.client.delete('drain', {}, signal))
    // Whoever had filled /run may be gone now.
    if (!isReloaded) await restartAfter(clients, work)
    if (isPurge) for (const { entry } of clients) manifest.forget(entry.path)
    await takeAway(work)
  } else if (!session.isJson)
    session.terminal.print(
      ...planLines(shownUndoing(clients), [...commandsAfter(clients, root), ...allStops]),
      ...(hasHelper ? ['Volumes are unmounted once their helper has stopped.'] : []),
      ...planLines(shownUndoing(rest), commandsAfter(rest, root)),
    )
  tell(session, {
    undoing,
    commands: [...commandsAfter(clients, root), ...allStops, ...commandsAfter(rest, root)],
    state,
    isPurge,
    isWhole,
    isDryRun,
    hasVolumes,
    images,
  })
  if (parts.includes('dns'))
    for (const file of [DNSMASQ_CONF, MANUAL_DNS_FILE].filter((one) => existsSync(join(root.directory, one))))
      session.terminal.note(
        `${file} may still point at a port that this closes. Delete it${isWhole ? '' : ', or replace it with the new output of `agent dns-conf`'}.`,
      )
}

/** An agent that is down, or that an intruder has made hang, must not keep itself from being removed. */
async function askAgent(request: (signal: AbortSignal) => Promise<unknown>): Promise<void> {
  await Promise.try(request, AbortSignal.timeout(DRAIN_MS_MAX)).catch(() => undefined)
}

/** @throws {AgentError} `failed` if settings of these parts still point at the agent, which the manifest does not list or which were rewritten */
function checkUnmarked(root: Root, parts: readonly Part[]): void {
  // Another part's file may be unreadable, which must not keep these from being removed.
  const read = (file: string, part: string) =>
    parts.includes(part as Part)
      ? root.readSettings(join('/', relative(root.directory, file)))?.toString('latin1')
      : undefined
  const left = marksIn(root.directory, read)
  if (left.length === 0) return
  const places = left.map(({ where }) => where).join('; ')
  throw new AgentError('failed', `${places}: any user could take that port once the agent is removed`, {
    next: 'Delete the undernet settings there, with their comment, and run the command again.',
  })
}

type Work = {
  session: Session
  root: Root
  manifest: Manifest
  undoing: readonly Undoing[]
  parts: readonly Part[]
  isPurge: boolean
  isWhole: boolean
  state: readonly string[]
}

/** Undoes the changes, and makes the programs that they concern notice. Resolves as `restartAfter`. */
async function undo(undoing: readonly Undoing[], work: Work): Promise<boolean> {
  const { session, root, manifest } = work
  for (const one of undoing) {
    applyUndo(one, root, manifest)
    // If this is interrupted, the next run must still restart the program, which trusts the agent's port until then.
    if (awaitsRestart(one)) manifest.record({ ...one.entry, isLeft: true })
    if (!session.isJson) for (const shown of shownUndoing([one])) session.terminal.print(doneLine(shown))
  }
  return await restartAfter(undoing, work)
}

/** Resolves with false if systemd has refused to reload. That is only a warning, since an intruder could otherwise block every removal. */
async function restartAfter(undoing: readonly Undoing[], { session, root, manifest }: Work): Promise<boolean> {
  const { failures, refusal } = await restartPrograms(commandsAfter(undoing, root))
  session.terminal.note(...failures, ...(refusal ? [`Warning: ${refusal.message}`, refusal.next ?? ''] : []))
  if (refusal) return false
  for (const { entry } of undoing.filter(awaitsRestart)) manifest.forget(entry.path)
  return true
}

function awaitsRestart(one: Undoing): one is Undoing & { entry: FileEntry } {
  const { entry, action } = one
  return action !== 'keep' && entry.kind === 'file' && ['nix', 'containers', 'dns'].includes(entry.part)
}

function isClientFile(entry: Entry): entry is FileEntry {
  return entry.kind === 'file' && (entry.part === 'nix' || entry.part === 'containers')
}

/**
 * Stops whatever is being removed, and only then deletes Podman's directories. An intruder can make a step fail, so none depends on another.
 *
 * @throws {AgentError} `failed`, after undoing the helpers that did stop. The rest stays installed, so that the command can be repeated.
 */
async function stopParts(podman: ReturnType<typeof podmanRemoval>, hasHelper: boolean, work: Work): Promise<void> {
  const { root, manifest, undoing, isPurge, isWhole } = work
  const failures: { part: Part; error: unknown }[] = []
  const attempt = (part: Part, step: Promise<unknown>) => step.catch((error: unknown) => failures.push({ part, error }))
  for (const command of podman?.stop ?? []) await attempt('run', must(runCommand, command))
  if (podman) await attempt('run', endAccount(root, runCommand, manifest, RUN_USER))
  if (hasHelper) await attempt('volumes', stopVolumes(runCommand))
  if (isWhole) await attempt('agent', stopService(root, runCommand))
  if (podman) await attempt('run', removeTrees(runCommand, podman.directories))
  // Until the home was gone, mail could start a program through its .forward.
  if (podman && isPurge) await attempt('run', endAccount(root, runCommand, manifest, RUN_USER))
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
  const { root, manifest, undoing, parts, isPurge, isWhole, state } = work
  const own = undoing.filter(({ entry }) => entry.part === 'agent')
  const helpers = undoing.filter((one) => !own.includes(one))
  await undo(helpers, work)
  // It owns nothing, so a failure must not keep the package from being removed.
  if (parts.includes('dns'))
    await removeUser(root, runCommand, manifest, DNS_FILTER_USER).catch((error: unknown) =>
      work.session.terminal.note(
        `Warning: ${reasonOf(error)}`,
        `To remove that user later: sudo userdel ${DNS_FILTER_USER}`,
      ),
    )
  if (parts.includes('run') && !root.has(RUN_HOME)) await removeUser(root, runCommand, manifest, RUN_USER)
  if (parts.includes('volumes') && isPurge) removeImages(root)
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
  const absent = PARTS.filter((part) => parts.includes(part) || !manifest.has(part))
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
function commandsAfter(undoing: readonly Undoing[], root: Root): Command[] {
  if (!root.isMachine) return []
  return commandsFor(
    undoing
      .filter(
        (one) => isClientFile(one.entry) || awaitsRestart(one) || (one.action !== 'keep' && one.action !== 'gone'),
      )
      .map(({ entry }) => entry.path),
  )
}

function tell(
  { terminal, isJson }: Session,
  {
    undoing,
    commands,
    state,
    isPurge,
    isWhole,
    isDryRun,
    hasVolumes,
    images,
  }: Pick<Work, 'undoing' | 'state' | 'isPurge' | 'isWhole'> & {
    commands: readonly Command[]
    isDryRun: boolean
    hasVolumes: boolean
    images: string | undefined
  },
): void {
  const kept = isPurge ? [] : state
  const keepsVolumes = hasVolumes && !isPurge
  const keptImages = images === undefined || isPurge ? [] : [images]
  if (isJson) {
    const changes = shownUndoing(undoing).map(({ action, path, note }) => ({ action, path, ...(note && { note }) }))
    const all = [...kept, ...(keepsVolumes ? [RUN_HOME] : []), ...keptImages]
    terminal.json({ changes, commands: commands.map((command) => command.join(' ')), kept: all })
    return
  }
  if (keepsVolumes)
    terminal.print(
      `${isDryRun ? 'Would keep' : 'Kept'}: ${VOLUMES}, and the user ${RUN_USER}.`,
      `To remove them as well: ${isWhole ? `sudo rm -r ${RUN_HOME} && sudo userdel ${RUN_USER}` : 'sudo agent uninstall --run --purge'}`,
    )
  for (const directory of keptImages)
    terminal.print(
      `${isDryRun ? 'Would keep' : 'Kept'}: this machine’s volumes and copies (${directory}).`,
      `To remove them as well: ${isWhole ? `sudo rm -r ${[...new Set([directory, VOLUMES_IMAGES])].join(' ')}` : 'sudo agent uninstall --volumes --purge'}`,
    )
  if (kept.length > 0)
    terminal.print(
      `${isDryRun ? 'Would keep' : 'Kept'}: ${kept.join(', ')} (this node’s identity, networks and content), and the user undernet.`,
      isDryRun
        ? 'Add --purge to remove them too.'
        : `To remove them as well: sudo rm -r ${kept.join(' ')} && sudo userdel undernet`,
    )
  else if (!isDryRun && isWhole && !keepsVolumes && keptImages.length === 0)
    terminal.print('The agent has been removed completely.')
}
