/** Manages the system service: its user, and the commands that make systemd apply the installed files. */

import { existsSync } from 'node:fs'
import { AgentError } from '../../base/error.ts'
import { findGroup, findUser, type User } from '../../linux/account-files.ts'
import { RESUME_SERVICE, UNIT_FILE } from '../../tools/config/paths.ts'
import { SOCKET_UNITS } from '../systemd/socket-unit.ts'
import { IPV6_SOCKET_UNIT, SERVICE_NAME } from '../systemd/unit.ts'
import type { Step } from './change.ts'
import {
  GENERATOR,
  LAUNCHER,
  PROGRAMS,
  SOCKET_FILES,
  SOCKET_UNIT,
  STATE_DIRECTORIES,
  SYSUSERS,
  UNIT,
} from './layout.ts'
import { type Command, must, RELOAD, type Run, stopUnits } from './machine.ts'
import type { Manifest } from './manifest.ts'
import type { Root } from './root.ts'

/** An agent that fails to start logs only a few lines. */
const LOG_LINES = '3'

/** The unit's current state in systemd. */
export type ServiceState = { isActive: boolean; needsReload: boolean }

export async function serviceState(root: Root, run: Run): Promise<ServiceState> {
  if (!root.isMachine) return { isActive: false, needsReload: false }
  const { output } = await run(['systemctl', 'show', '--property=ActiveState,NeedDaemonReload', UNIT])
  return {
    isActive: /^ActiveState=(active|reloading|activating)$/m.test(output),
    needsReload: /^NeedDaemonReload=yes$/m.test(output),
  }
}

/** The service still runs, but cron, at and logind start nothing for its user, even if an intruder reaches them from the sandbox. */
function expireCommand(root: Root): Command {
  return ['usermod', ...prefixOf(root), '--expiredate=1', SERVICE_NAME]
}

function prefixOf(root: Root): string[] {
  return root.isMachine ? [] : ['--prefix', root.directory]
}

/** The commands to run once the files are in place. */
export function startCommands(
  steps: readonly Step[],
  { root, hasUser, isUnfinished, state }: { root: Root; hasUser: boolean; isUnfinished: boolean; state: ServiceState },
): Command[] {
  const isChanged = (path: string) =>
    steps.some(({ wanted, action }) => wanted.path === path && action !== 'same' && action !== 'keep')
  const isNew = steps.some(({ wanted, action }) => wanted.kind === 'tree' && action !== 'same')
  const user: Command[] = hasUser ? [] : [sysusersCommand(root)]
  // A person's account of that name stays as it is.
  const isOwn = !hasUser || accountOf(root, SERVICE_NAME)?.shell.endsWith('/nologin')
  // Even in an image, only root can open /etc/shadow.
  if (isNew && isOwn && (root.isMachine || process.geteuid?.() === 0)) user.push(expireCommand(root))
  if (!root.isMachine) return user
  // New files inherit their directory's SELinux label until they are relabelled.
  const label: Command[] =
    isNew && hasSelinux() ? [['restorecon', '-R', PROGRAMS, LAUNCHER, GENERATOR, ...SOCKET_FILES, UNIT_FILE]] : []
  const isOther = [UNIT_FILE, ...SOCKET_FILES, GENERATOR].some(isChanged) || isUnfinished
  const reload: Command[] = isOther || state.needsReload ? [RELOAD] : []
  const before = [...user, ...label, ...reload]
  // Even if it seems stopped: any connection may start the old version before the new one is in place.
  if ((hasUser || state.isActive) && (isOther || isNew)) return [...before, ['systemctl', 'restart', UNIT]]
  return state.isActive ? before : [...before, ['systemctl', 'start', UNIT]]
}

/** Runs one of the start commands. If the agent fails to start, the error quotes its log. @throws {AgentError} `failed` */
export async function runOnService(run: Run, command: Command): Promise<void> {
  const { status, output } = await run(command)
  if (status === 0) return
  const isStart = command[0] === 'systemctl' && /^(re)?start$/.test(command[1] ?? '')
  if (isStart && output.includes(`${UNIT} is masked`))
    throw new AgentError('failed', `all files are installed, but ${UNIT} is masked`, {
      next: `Run \`${RESUME_SERVICE}\`, then this command again.`,
    })
  const log = isStart
    ? await run(['journalctl', '-u', UNIT, '-p', 'err', '-n', LOG_LINES, '-o', 'cat', '--no-pager'])
    : undefined
  const logged = new Set(log?.output.split('\n').filter((line) => line !== '' && !line.startsWith('Failed to start')))
  throw new AgentError('failed', `${command.join(' ')} failed:\n${[...logged].join('\n') || output}`, {
    next: isStart
      ? `The agent’s files are installed. Fix the problem and run the command again. For details, see sudo journalctl -u ${UNIT}.`
      : 'Fix the problem and run the command again.',
  })
}

function hasSelinux(): boolean {
  return existsSync('/sys/fs/selinux/enforce')
}

function sysusersCommand(root: Root): Command {
  return ['systemd-sysusers', ...(root.isMachine ? [] : [`--root=${root.directory}`]), SYSUSERS]
}

/** Whether /etc/passwd lists the service user. */
export function hasUser(root: Root): boolean {
  return accountOf(root, SERVICE_NAME) !== undefined
}

/** A user's entry in /etc/passwd. */
export function accountOf(root: Root, name: string): User | undefined {
  return findUser(name, String(root.read('/etc/passwd') ?? ''))
}

/** The agent's existing data directories, one of which holds its identity. */
export function stateDirectories(root: Root): string[] {
  return STATE_DIRECTORIES.filter((path) => root.has(path))
}

/** Stops the agent. Succeeds if it is not running. */
export async function stopService(root: Root, run: Run): Promise<void> {
  if (!root.isMachine) return
  await stopUnits(run, ['systemctl', 'stop', SOCKET_UNIT, IPV6_SOCKET_UNIT, UNIT])
}

/** Call after removing the unit. */
export async function forgetService(root: Root, run: Run): Promise<void> {
  if (!root.isMachine) return
  await must(run, RELOAD)
  // This fails harmlessly if there is nothing to reset.
  await run(['systemctl', 'reset-failed', SOCKET_UNITS, UNIT])
}

/** Removes a user with its group and subordinate ids, if the installer created them. */
export async function removeUser(root: Root, run: Run, manifest: Manifest, name: string): Promise<void> {
  if (manifest.get(name)?.kind !== 'user') return
  const where = prefixOf(root)
  const next = 'Fix that, and run the command again before you install: a purge leaves the user locked.'
  if (accountOf(root, name)) await must(run, ['userdel', ...where, name], next)
  // userdel keeps a group that still has members.
  if (findGroup(name, String(root.read('/etc/group') ?? ''))) await must(run, ['groupdel', ...where, name])
  manifest.forget(name)
}

/** The program directories of earlier versions, which are no longer in use. */
export function oldTrees(manifest: Manifest, steps: readonly Step[]): string[] {
  const used = new Set(steps.map(({ wanted }) => wanted.path))
  return manifest.entries.filter(({ kind, path }) => kind === 'tree' && !used.has(path)).map(({ path }) => path)
}
