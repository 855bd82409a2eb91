/** Checks whether the target machine allows an installation, and runs commands on it. */

import { createHash } from 'node:crypto'
import { existsSync, mkdirSync } from 'node:fs'
import { delimiter, dirname, join } from 'node:path'
import { AgentError } from '../../base/error.ts'
import { runProgram } from '../../base/program.ts'
import { lockFile } from '../../linux/files/file-lock.ts'
import { PACKAGE_LAUNCHER, PACKAGE_UNITS, stateDirectory, UNIT_FILE } from '../../tools/config/paths.ts'
import { RELOAD_SYSTEMD, TIMED_OUT, WITH_DEADLINE } from '../systemd/deadline.ts'
import { JOB_SECONDS_MAX, SERVICE_NAME } from '../systemd/unit.ts'
import { LAUNCHER, UNIT } from './layout.ts'
import { AS_ROOT, type Root } from './root.ts'

/** Leaves `with_deadline` time to end first. */
const COMMAND_MS_MAX = (JOB_SECONDS_MAX + 60) * 1_000
/** A command that starts or stops one of our services, or the service manager of the user who runs containers. The service must come last. */
const SERVICE_JOB = new RegExp(
  String.raw`^systemctl (start|stop|restart|try-restart) (.+ )?(${SERVICE_NAME}[\w-]*|user@\d+)\.service$`,
)
const OUTPUT_BYTES_MAX = 1024 * 1024
/** An exit status of systemctl. */
export const NO_SUCH_UNIT = 5

export type Command = readonly [string, ...string[]]
type Outcome = { status: number; output: string }
export type Run = (command: Command) => Promise<Outcome>

export const RELOAD: Command = ['systemctl', 'daemon-reload']
export const RESTART_AGENT: Command = ['systemctl', 'try-restart', UNIT]

/** Runs a command to completion. A missing command has status 127, as in a shell. */
export const runCommand: Run = async (command) => {
  const [program, ...words] = guarded(command)
  const options = { msMax: COMMAND_MS_MAX, outputBytesMax: OUTPUT_BYTES_MAX, env: { ...process.env, LC_ALL: 'C' } }
  const { status, stdout, stderr } = await runProgram(program, words, options)
  if (status === 0) return { status, output: `${stdout}${stderr}` }
  if (status === 'late' || status === TIMED_OUT) return { status: TIMED_OUT, output: 'it did not finish in time' }
  if (status === 'missing') return { status: 127, output: `${program}: command not found` }
  return { status: status === 'stopped' ? 1 : status, output: `${stdout}${stderr}`.trim() }
}

/** Wraps the commands that an intruder could otherwise stall or make fail. */
function guarded(command: Command): Command {
  if (command === RELOAD) return ['/bin/sh', '-c', `${WITH_DEADLINE}\n${RELOAD_SYSTEMD}\nreload_systemd`]
  if (!SERVICE_JOB.test(command.join(' '))) return command
  return ['/bin/sh', '-c', `${WITH_DEADLINE}\nwith_deadline "$@"`, 'sh', ...command]
}

/** Runs a command that must succeed. @throws {AgentError} `failed` with its output */
export async function must(run: Run, command: Command, next?: string): Promise<string> {
  const { status, output } = await run(command)
  if (status === 0) return output
  throw new AgentError('failed', `${command.join(' ')} failed:\n${output || `status ${status}`}`, next ? { next } : {})
}

/** Runs a `systemctl stop`. A unit may be missing. @throws {AgentError} `failed` */
export async function stopUnits(run: Run, stop: Command): Promise<void> {
  const outcome = await run(stop)
  if (outcome.status !== NO_SUCH_UNIT) await must(async () => outcome, stop)
}

/** For example, 252. @throws {AgentError} `failed` without systemd */
export async function systemdVersion(run: Run): Promise<number> {
  const { status, output } = await run(['systemctl', '--version'])
  const [, version] = /^systemd (\d+)/.exec(output) ?? []
  if (status === 0 && version !== undefined) return Number(version)
  throw new AgentError('failed', 'this machine has no systemd', {
    next: 'Run `agent start` from its init system instead.',
  })
}

/** Refuses if NixOS manages the agent, or its unit is masked. @throws {AgentError} `failed`, `taken` */
export function checkOwner(root: Root): void {
  if (root.stat('/etc/NIXOS') !== undefined)
    throw new AgentError('failed', 'this is NixOS, which is managed through its configuration', {
      next: 'Use the NixOS module from the flake: services.undernet.enable = true;',
    })
  if (root.linkTarget(UNIT_FILE) === '/dev/null')
    throw new AgentError('taken', `${UNIT} is masked: an administrator has disabled it`, {
      next: `To allow it again: sudo systemctl unmask ${UNIT}`,
    })
}

/** Whether a package owns the agent's own files. The settings of other programs are still up to `agent install`. */
export function isPackaged(root: Root): boolean {
  return PACKAGE_UNITS.some((path) => root.stat(path) !== undefined)
}

/** A live installation requires systemd and root. @throws {AgentError} `failed`, `not-allowed` */
export function checkMachine(root: Root, isDryRun: boolean): void {
  if (root.isMachine && !existsSync('/run/systemd/system'))
    throw new AgentError('failed', 'this machine is not running systemd', {
      next: 'To install into an image, pass its directory with --root; otherwise run `agent start` yourself.',
    })
  if (!isDryRun && root.isMachine && process.geteuid?.() !== 0)
    throw new AgentError('not-allowed', 'only root may change what runs on this machine', {
      next: `${AS_ROOT} --dry-run shows what would be done.`,
    })
}

/** @throws {AgentError} `not-allowed` unless all paths are writable */
export function checkWritable(root: Root, paths: readonly string[]): void {
  const faults = new Set(paths.map((path) => root.fault(path)).filter((fault) => fault !== undefined))
  if (faults.size > 0)
    throw new AgentError('not-allowed', [...faults].join('\n'), {
      next: 'Nothing was changed. For an image that is mounted read-only, install into its directory with --root.',
    })
}

/**
 * Blocks concurrent installations into the same root until disposed. It uses an OS file lock (SQLite's reserved lock, as for the state directory),
 * which is released however the process ends. Only root can open the file, since anyone who can could hold the lock forever. Other users, who install
 * into their own directories, have their own lock directory.
 *
 * @throws {AgentError} `taken`
 */
export async function lockInstallation(root: Root): Promise<Disposable> {
  const place = process.geteuid?.() === 0 ? '/run' : dirname(stateDirectory(process.env))
  const directory = join(place, 'undernet-install')
  mkdirSync(directory, { recursive: true, mode: 0o700 })
  const name = createHash('sha256').update(root.directory).digest('hex').slice(0, 16)
  return await lockFile(join(directory, name), 'another installation is in progress')
}

export function hasCommand(name: string): boolean {
  return (process.env.PATH ?? '').split(delimiter).some((directory) => existsSync(join(directory, name)))
}

export function packageAdvice(missing: readonly string[], exists: (path: string) => boolean): string {
  return exists('/usr/bin/apt')
    ? `Run \`sudo apt install ${missing.join(' ')}\`.`
    : 'Install them with your package manager (these are their names in Debian).'
}

/** The command that units run: the package's, or the one that `agent install` writes. */
export function launcherOf(root: Root): string {
  return isPackaged(root) ? PACKAGE_LAUNCHER : LAUNCHER
}
