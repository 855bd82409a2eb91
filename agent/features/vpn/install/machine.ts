/** The part `vpn` of an installation: the helper's units, the file in which root allows routes, and settings that keep network managers off its device. */

import { existsSync } from 'node:fs'
import { dirname } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { VPN_DEVICE } from '../../../base/loopback-names.ts'
import { changeableByOthers } from '../../../system/helpers/volumes/root-directory.ts'
import { ALLOW_FILE, CONTAINER_DEVICES, NET_UNIT, TABLE } from '../../../system/helpers/vpn/names.ts'
import { type Wanted, wholeFile } from '../../../system/install/change.ts'
import { type Command, launcherOf, packageAdvice, RELOAD, type Run } from '../../../system/install/machine.ts'
import type { Root } from '../../../system/install/root.ts'
import { CLEAR_UNIT, NET_DIRECTORIES, NET_SECRETS, netClearUnit, netServiceUnit, netSocketUnit } from './units.ts'

const UNITS = '/etc/systemd/system'
const [SOCKET, SERVICE, CLEAR] = [`${NET_UNIT}.socket`, `${NET_UNIT}.service`, `${CLEAR_UNIT}.service`]
/** Written first and removed last, so it marks the part as installed. */
export const VPN_SERVICE_FILE = `${UNITS}/${SERVICE}`
/** The PATH that systemd gives a service. */
const SERVICE_PATH = ['/usr/local/sbin', '/usr/local/bin', '/usr/sbin', '/usr/bin', '/sbin', '/bin']
const PACKAGES = { ip: 'iproute2', nft: 'nftables', wg: 'wireguard-tools' }
const [READABLE_BY_OTHERS, SEARCHABLE_BY_OTHERS] = [0o004, 0o001]

const ALLOW_TEXT = `# What the undernet VPN may do on this machine besides connecting it to members. Only root may write this file, so that the agent
# cannot decide where this machine's traffic goes. A line only allows: \`agent route\` and \`agent exit\` do the rest. Changes apply
# within ten seconds.
#
# use 192.168.0.0/16      send traffic for subnets within this range to the members that offer them
# use exit                send all internet traffic through a member
# offer 192.168.7.0/24    let members reach subnets within this range through this machine
# offer exit              let members reach the internet through this machine
`
/** By path. Each is written if its program's directory exists, applies when that program next starts, and concerns no other device. */
const UNMANAGED = {
  '/etc/NetworkManager/conf.d/undernet.conf': [
    '[device-undernet]',
    `match-device=interface-name:${VPN_DEVICE},interface-name:${CONTAINER_DEVICES}*`,
    'managed=0',
  ],
  '/etc/systemd/network/10-undernet.network': [
    '[Match]',
    `Name=${VPN_DEVICE} ${CONTAINER_DEVICES}*`,
    '',
    '[Link]',
    'Unmanaged=yes',
  ],
}

/** The tunnel stays up. */
export const RESTART_VPN: Command = ['systemctl', 'try-restart', SERVICE]
export const START_VPN: Command[] = [RELOAD, ['systemctl', 'restart', SERVICE]]
/** A stopped helper stays stopped. */
export const REFRESH_VPN = [RELOAD, RESTART_VPN]
export const IS_VPN_RUNNING: Command = ['systemctl', 'is-active', SERVICE]
/** rm follows no symlinks. */
const REMOVE_STATE: Command = ['rm', '-rf', ...NET_DIRECTORIES]
/** Removes the device, the routes, the rules and the helper's state. */
export const STOP_VPN: Command[] = [['systemctl', 'stop', SOCKET, SERVICE], ['systemctl', 'start', CLEAR], REMOVE_STATE]

/**
 * Ends the tunnel and the circuits without the helper, whose units an intruder can keep from starting. Each fails if there is nothing to delete.
 * The list of forwarding devices stays, or the next helper would remove their filter and leave them on.
 */
const CUT_VPN: Command[] = [
  ['ip', 'link', 'del', VPN_DEVICE],
  ['nft', 'delete', 'table', 'netdev', TABLE],
  ['rm', '-rf', ...NET_SECRETS],
]

/** Returns a note if something is left. That must not stop the uninstallation: nftables, for example, may have been removed first. */
export async function stopVpn(run: Run): Promise<string[]> {
  const failures: string[] = []
  for (const command of STOP_VPN) {
    if (command === REMOVE_STATE && failures.length > 0) break
    const { status, output } = await run(command)
    if (status !== 0) failures.push(`agent: ${output}`)
  }
  if (failures.length === 0) return []
  for (const command of CUT_VPN) await run(command)
  return [...failures, '       The VPN’s routes, firewall rules and forwarding may stay until this machine reboots.']
}

/** @throws {AgentError} `not-found` if this machine lacks something that the helper needs */
export async function checkVpn(run: Run, exists: (path: string) => boolean = existsSync): Promise<void> {
  const has = (program: string) => SERVICE_PATH.some((directory) => exists(`${directory}/${program}`))
  const isInKernel = exists('/sys/module/wireguard') || (await run(['modprobe', '--dry-run', 'wireguard'])).status === 0
  const needed = Object.entries({ ...PACKAGES, ...(!isInKernel && { 'wireguard-go': 'wireguard-go' }) })
  const missing = needed.flatMap(([program, name]) => (has(program) ? [] : name))
  if (missing.length > 0)
    throw new AgentError('not-found', `the VPN needs packages that are not installed: ${missing.join(', ')}`, {
      // In Debian 12, wireguard-tools recommends a kernel.
      next: packageAdvice(['--no-install-recommends', ...missing], exists),
    })
  if (!isInKernel && !exists('/dev/net/tun'))
    throw new AgentError('not-found', 'this kernel has no WireGuard, and wireguard-go needs /dev/net/tun', {
      next: 'Run `sudo modprobe tun`. In a container, ask its host for that device.',
    })
}

/** @throws {AgentError} `not-allowed` unless only root can change the file, and the helper can read it */
export function checkAllowFile(root: Root): void {
  const file = root.at(ALLOW_FILE)
  const open = changeableByOthers(file)
  if (open !== undefined)
    throw new AgentError('not-allowed', `only root may be able to change ${file}, but other users can change ${open}`, {
      next: `Run \`sudo chown -h root ${open} && sudo chmod go-w ${open}\`.`,
    })
  const directory = dirname(ALLOW_FILE)
  for (const [path, bit] of [
    [directory, SEARCHABLE_BY_OTHERS],
    [ALLOW_FILE, READABLE_BY_OTHERS],
  ] as const)
    if (root.stat(path) !== undefined && (root.attributes(path).mode & bit) === 0)
      throw new AgentError('not-allowed', `the helper for the VPN would not be able to read ${file}`, {
        next: `Run \`sudo chmod o+${path === directory ? 'x' : 'r'} ${root.at(path)}\`.`,
      })
}

export function vpnFiles(root: Root): Wanted[] {
  const part = 'vpn'
  const agent = launcherOf(root)
  const file = (path: string, lines: readonly string[]) => wholeFile(part, path, lines)
  return [
    file(VPN_SERVICE_FILE, netServiceUnit(agent)),
    file(`${UNITS}/${SOCKET}`, netSocketUnit()),
    file(`${UNITS}/${CLEAR}`, netClearUnit(agent)),
    { kind: 'file', part, path: ALLOW_FILE, text: ALLOW_TEXT, mode: 0o644, isYours: true },
    ...Object.entries(UNMANAGED).flatMap(([path, lines]) => (root.stat(dirname(path)) ? file(path, lines) : [])),
    { kind: 'link', part, path: `${UNITS}/multi-user.target.wants/${SERVICE}`, target: VPN_SERVICE_FILE },
  ]
}
