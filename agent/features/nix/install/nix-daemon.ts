/**
 * Keeps our accounts away from nix-daemon, which lets any of its users overwrite a store path with a copy that a trusted key has signed. The
 * service's sandbox hides the usual path to its socket (system/systemd/unit.ts); this covers the other paths, and the account that has no sandbox.
 */
import { constants, existsSync, statSync } from 'node:fs'
import { dirname, resolve } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { findUser } from '../../../linux/account-files.ts'
import { readSettings } from '../../../linux/files/read-settings.ts'
import { isFixedByRoot } from '../../../linux/files/shared-directory.ts'
import { RUN_USER } from '../../../linux/run-user.ts'
import { linesInBlock } from '../../../system/install/block.ts'
import type { Wanted } from '../../../system/install/change.ts'
import { UNIT } from '../../../system/install/layout.ts'
import { must, RESTART_AGENT, runCommand } from '../../../system/install/machine.ts'
import type { Root } from '../../../system/install/root.ts'
import { NIX_DAEMON_DIRECTORY } from '../../../system/systemd/unit.ts'
import type { Check } from '../../../tools/api/schemas.ts'
import { UNIT_FILE } from '../../../tools/config/paths.ts'
import { otherDaemonPlaces } from '../daemon-sockets.ts'

export const NIX_CONF = '/etc/nix/nix.conf'
/** Determinate Nix keeps replacing nix.conf, and includes this file for everybody else's settings. */
export const NIX_CUSTOM_CONF = '/etc/nix/nix.custom.conf'
export const HIDDEN_DAEMON_FILE = `${UNIT_FILE}.d/nix-daemon.conf`

/** Of nix.conf and all that it includes. A user may own one of those files, and make it include itself any number of times. */
const FILES_MAX = 16
const LINES_MAX = 2_000
const WORDS_MAX = 256
/** What needs no escaping between quotes in a unit. */
const PLAIN_PATH = /^[^"\\\p{Cc}]+$/u

/** Returns undefined for a file that is missing or unreadable. */
type Read = (path: string) => string | undefined

/** The file for our block. A block that is in nix.conf already stays there, so that Nix never has two. */
export function nixConfFile(root: Root): string {
  const textOf = (path: string) => root.readSettings(path)?.toString('latin1') ?? ''
  const hasCustom = /^\s*!?include\s+(?:\.\/|\/etc\/nix\/)?nix\.custom\.conf\s*$/m.test(textOf(NIX_CONF))
  return hasCustom && linesInBlock(textOf(NIX_CONF)) === undefined ? NIX_CUSTOM_CONF : NIX_CONF
}

/** The drop-in that hides the other paths, if there are or were any. */
export function hiddenDaemonFiles(usual = NIX_DAEMON_DIRECTORY): Wanted[] {
  const paths = otherPaths(usual).filter(canHide)
  if (paths.length === 0 && !existsSync(HIDDEN_DAEMON_FILE)) return []
  const settings = paths.map((path) => `InaccessiblePaths="-${path.replaceAll('%', '%%')}"\n`).join('')
  const text = `# Hides the other paths to nix-daemon, through which a break-in could lead to root.\n[Service]\n${settings}`
  return [{ kind: 'file', part: 'nix', path: HIDDEN_DAEMON_FILE, text, mode: 0o644 }]
}

/** Warnings about the paths that the drop-in omits. */
export function unhiddenDaemonNotes(): string[] {
  return otherPaths(NIX_DAEMON_DIRECTORY)
    .filter((path) => !canHide(path) && isOpenToAll(path))
    .map(
      (path) =>
        `Warning: nix-daemon cannot be hidden from the agent at ${printable(path)}, so a break-in could lead to root. Mount it where only root can change the path, or limit allowed-users in ${NIX_CONF}.`,
    )
}

function otherPaths(usual: string): string[] {
  return isFixedByRoot(usual) === false ? [] : otherDaemonPlaces(usual)
}

/** systemd follows links in the path, so a user who can redirect it could hide any file from the service. */
function canHide(path: string): boolean {
  return PLAIN_PATH.test(path) && isFixedByRoot(path) !== false
}

/** Call before Nix trusts the agent's key. The sandbox hides nix-daemon only if that was there when the agent started. @throws {AgentError} */
export async function hideNixDaemon(run = runCommand): Promise<void> {
  const shown = (property: string) => must(run, ['systemctl', 'show', '--value', `--property=${property}`, UNIT])
  const before = await shown('InvocationID')
  const { status, output } = await run(RESTART_AGENT)
  // That succeeds without doing anything if the agent says that it is stopping.
  const hasEnded = async () =>
    /^(?:dead|failed|auto-restart)/.test(await shown('SubState')) || (await shown('InvocationID')) !== before
  if (status !== 0 || !(await hasEnded()))
    throw new AgentError(
      'failed',
      `Nix was not set up, because the agent did not restart: ${output || 'it is still running'}`,
      {
        next: 'Fix that, then run `sudo agent install --nix`.',
      },
    )
}

/** For a machine whose Nix trusts the agent. Only a list of users keeps out that account, since it can switch to any of its subordinate ids. */
export function checkDaemonUsers(read: Read = readSettings, directory = NIX_DAEMON_DIRECTORY): Check[] {
  if (findUser(RUN_USER, read('/etc/passwd') ?? '') === undefined || !isOpenToAll(directory)) return []
  if (!allowsEveryUser(read)) return []
  return [
    {
      id: 'nix.daemon-open',
      name: 'nix',
      state: 'warning',
      message: `nix-daemon accepts every user, including ${RUN_USER}, so a break-in at the agent could replace root’s programs in /nix/store`,
      next: `List who uses Nix in ${NIX_CONF} (NixOS: nix.settings), as in \`allowed-users = root alice @wheel\`, and run \`sudo systemctl restart nix-daemon\`.`,
    },
  ]
}

/** Debian reserves the directory for the group nix-users. */
function isOpenToAll(directory: string): boolean {
  try {
    return (statSync(directory).mode & constants.S_IXOTH) !== 0
  } catch {
    return false
  }
}

/** From the files, since sudo's PATH often lacks Nix, and a user's own settings do not bind the daemon. */
function allowsEveryUser(read: Read): boolean {
  let isAllowed = true
  for (const [name, , ...values] of settingsIn(NIX_CONF, read)) {
    if (name === 'allowed-users') isAllowed = values.includes('*')
    if (name === 'extra-allowed-users') isAllowed ||= values.includes('*')
  }
  return isAllowed
}

/** The words of each line. See nix.conf(5). */
function settingsIn(path: string, read: Read, opened = { files: 0 }): string[][] {
  if (++opened.files > FILES_MAX) return []
  return (read(path) ?? '').split('\n', LINES_MAX).flatMap((line) => {
    const words = line.replace(/#.*/, '').trim().split(/\s+/, WORDS_MAX)
    const [name = '', included = ''] = words
    if (!/^!?include$/.test(name)) return [words]
    return settingsIn(resolve(dirname(path), included), read, opened)
  })
}
