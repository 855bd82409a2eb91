/**
 * The part `run` of an installation: a user with a rootless Podman that only the agent can reach. Plans the files and the commands from the state of
 * the machine, so that installing again also repairs. Running containers are stopped only if their user lacked ids or cgroup controllers.
 *
 * A compromised agent controls that user. Root therefore reads and writes nothing in its directories; it only deletes them, without following links.
 */

import { existsSync } from 'node:fs'
import { AgentError } from '../../../base/error.ts'
import { findGroup } from '../../../linux/account-files.ts'
import { RUN_HOME, RUN_USER } from '../../../linux/run-user.ts'
import { usedIds } from '../../../system/install/account.ts'
import { type Step, type Wanted, wholeFile } from '../../../system/install/change.ts'
import { UNIT } from '../../../system/install/layout.ts'
import { type Command, launcherOf, packageAdvice, RELOAD, type Run } from '../../../system/install/machine.ts'
import type { Manifest } from '../../../system/install/manifest.ts'
import type { Root } from '../../../system/install/root.ts'
import { accountOf } from '../../../system/install/service.ts'
import { UNIT_FILE } from '../../../tools/config/paths.ts'
import { DRAIN_UNIT, drainUnit, PRE_DOWN_SCRIPT, preDownScript, SLEEP_UNIT, sleepUnit } from './drain-units.ts'
import { ID_FILES, missingIds, missingPackages } from './podman-needs.ts'
import {
  CONTAINERS_CONF,
  GATEWAY_ACCESS,
  LINGER_FILE,
  LOOPBACK_HOOK,
  MANAGER_SETTINGS,
  PODMAN_CONFIG,
  PODMAN_SERVICE_UNIT,
  PODMAN_SOCKET,
  PODMAN_SOCKET_UNIT,
  PODMAN_UNIT,
  RUN_DIRECTORIES,
  RUN_SYSUSERS,
  RUN_TMPFILES,
  STORAGE_CONF,
} from './podman-units.ts'

/** Written first and removed last, so it marks the part as installed. */
export const SYSUSERS_FILE = `/etc/sysusers.d/${RUN_USER}.conf`
export const GATEWAY_ACCESS_FILE = `${UNIT_FILE}.d/run.conf`
/** `agent uninstall --run` leaves the user expired. */
export const UNLOCK_USER: Command = ['usermod', '--expiredate=', RUN_USER]
const TMPFILES_FILE = `/etc/tmpfiles.d/${RUN_USER}.conf`
/** May compute on a GPU. The group `video` would also open cameras and screens. */
const GPU_GROUP = 'render'
const UNITS = '/etc/systemd/system'
const USER_UNITS = '/etc/systemd/user'
const SOCKET = `${PODMAN_UNIT}.socket`
const AS_USER = ['systemctl', '--user', '-M', `${RUN_USER}@`] as const

/** What the commands depend on, besides the files. Without `mayStart`, a manager that root has stopped stays stopped. */
export type PodmanState = { isManagerActive: boolean; isListening: boolean; isUnfinished: boolean; mayStart: boolean }

/** @throws {AgentError} `not-found` if packages are missing, `taken` if the user's name is in use */
export async function checkPodman(root: Root, run: Run): Promise<void> {
  const missing = missingPackages(existsSync, (await run(['podman', '--version'])).output)
  if (missing.length > 0)
    throw new AgentError('not-found', `running containers needs these packages: ${missing.join(', ')}`, {
      next: `${packageAdvice(missing, existsSync)} Then run \`sudo agent install --run\`.`,
    })
  const account = accountOf(root, RUN_USER)
  if (account !== undefined && account.home !== RUN_HOME)
    throw new AgentError('taken', `the user ${RUN_USER} exists and was not created by \`agent install\``, {
      next: `Rename it, or remove it with \`sudo userdel ${RUN_USER}\`.`,
    })
}

/** In installation order. The linger file, which lets systemd start Podman, comes last. */
export function podmanFiles(root: Root): Wanted[] {
  const part = 'run'
  const file = (path: string, lines: readonly string[], mode?: number) => wholeFile(part, path, lines, mode)
  const unit = (name: string, wantedBy: string, lines: readonly string[]): Wanted[] => [
    file(`${UNITS}/${name}`, lines),
    { kind: 'link', part, path: `${UNITS}/${wantedBy}.wants/${name}`, target: `${UNITS}/${name}` },
  ]
  const agent = launcherOf(root)
  return [
    file(SYSUSERS_FILE, RUN_SYSUSERS),
    file(TMPFILES_FILE, RUN_TMPFILES),
    file(`${PODMAN_CONFIG}/hooks/loopback.json`, LOOPBACK_HOOK),
    file(`${PODMAN_CONFIG}/containers.conf`, CONTAINERS_CONF),
    file(`${PODMAN_CONFIG}/storage.conf`, STORAGE_CONF),
    file(`${USER_UNITS}/${PODMAN_UNIT}.service`, PODMAN_SERVICE_UNIT),
    file(`${USER_UNITS}/${SOCKET}`, PODMAN_SOCKET_UNIT),
    { kind: 'link', part, path: `${USER_UNITS}/sockets.target.wants/${SOCKET}`, target: `${USER_UNITS}/${SOCKET}` },
    file(managerFile(root), MANAGER_SETTINGS),
    file(GATEWAY_ACCESS_FILE, GATEWAY_ACCESS),
    ...unit(DRAIN_UNIT, 'multi-user.target', drainUnit(agent)),
    ...unit(SLEEP_UNIT, 'sleep.target', sleepUnit(agent)),
    ...(root.has('/etc/NetworkManager') ? [file(`/etc/${PRE_DOWN_SCRIPT}`, preDownScript(agent), 0o755)] : []),
    file(LINGER_FILE, []),
  ]
}

export async function podmanState(root: Root, run: Run): Promise<Pick<PodmanState, 'isManagerActive' | 'isListening'>> {
  const isManagerActive = (await run(['systemctl', 'is-active', managerUnit(root)])).status === 0
  const isListening =
    isManagerActive && root.has(PODMAN_SOCKET) && (await run([...AS_USER, 'is-active', SOCKET])).status === 0
  return { isManagerActive, isListening }
}

/** The commands to run once the user and the files exist. */
export function podmanCommands(steps: readonly Step[], root: Root, state: PodmanState): Command[] {
  const isChanged = (prefix: string) =>
    state.isUnfinished ||
    steps.some(({ wanted, action }) => wanted.path.startsWith(prefix) && action !== 'same' && action !== 'keep')
  const commands = ID_FILES.flatMap((file): Command[] => {
    const range = missingIds(root.read(file)?.toString('latin1') ?? '', usedIds(root))
    return range === undefined ? [] : [['usermod', `--add-${file.slice('/etc/'.length)}s`, range, RUN_USER]]
  })
  // The manager gets its controllers, and Podman its ids, only when they start.
  const isStale =
    commands.length > 0 || steps.some(({ wanted, action }) => wanted.path === managerFile(root) && action === 'create')
  // A manager that is running gets the group at its next start, which is not worth stopping containers for.
  if (findGroup(GPU_GROUP, root.read('/etc/group')?.toString('latin1') ?? '')?.members.includes(RUN_USER) === false)
    commands.push(['usermod', '-aG', GPU_GROUP, RUN_USER])
  const needsDirectories = isChanged(TMPFILES_FILE) || !hasDirectories(root)
  if (needsDirectories) commands.push(['systemd-tmpfiles', '--create', TMPFILES_FILE])
  if (isChanged(`${UNITS}/`)) commands.push(RELOAD)
  if (state.isManagerActive && isStale) commands.push(['systemctl', 'stop', managerUnit(root)])
  if (state.isManagerActive ? isStale : state.mayStart) commands.push(['systemctl', 'start', managerUnit(root)])
  else if (state.isManagerActive && (!state.isListening || isChanged(USER_UNITS) || isChanged(PODMAN_CONFIG)))
    commands.push([...AS_USER, 'daemon-reload'], [...AS_USER, 'stop', SOCKET], [...AS_USER, 'start', SOCKET])
  // The agent's sandbox only includes directories that existed when it started.
  if (needsDirectories || isChanged(GATEWAY_ACCESS_FILE)) commands.push(['systemctl', 'try-restart', UNIT])
  if ((state.isManagerActive || state.mayStart) && isChanged(`${UNITS}/${DRAIN_UNIT}`))
    commands.push(['systemctl', 'start', DRAIN_UNIT])
  return commands
}

/** The commands that stop Podman and all containers, and the directories to remove then. Only a purge deletes images and volumes. */
export function podmanRemoval(
  root: Root,
  manifest: Manifest,
  isPurge: boolean,
): { stop: Command[]; directories: string[] } | undefined {
  if (!manifest.entries.some(({ part, kind }) => part === 'run' && (kind === 'user' ? isPurge : kind === 'file')))
    return undefined
  const drain = root.has(`${UNITS}/${DRAIN_UNIT}`) ? [DRAIN_UNIT] : []
  // The slice holds the manager and the unit that provides its runtime directory.
  const stop: Command[] =
    root.isMachine && accountOf(root, RUN_USER)
      ? [['systemctl', 'stop', ...drain, `user-${uidOf(root)}.slice`, managerUnit(root)]]
      : []
  const paths = RUN_DIRECTORIES.map(({ path }) => path).filter((path) => isPurge || path !== RUN_HOME)
  return { stop, directories: paths.map((path) => root.at(path)) }
}

function hasDirectories(root: Root): boolean {
  return RUN_DIRECTORIES.every(({ path, mode, user }) => {
    const stats = root.stat(path)
    const isOwned = stats?.uid === accountOf(root, user)?.uid && stats?.gid === accountOf(root, RUN_USER)?.gid
    return stats !== undefined && isOwned && (stats.mode & 0o7777) === mode
  })
}

function managerFile(root: Root): string {
  return `${UNITS}/${managerUnit(root)}.d/undernet.conf`
}

function managerUnit(root: Root): string {
  return `user@${uidOf(root)}.service`
}

/** A plan shows a placeholder until the user exists. */
function uidOf(root: Root): string {
  return String(accountOf(root, RUN_USER)?.uid ?? 'UID')
}
