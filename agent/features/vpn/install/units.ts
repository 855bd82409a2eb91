/**
 * The units of the helper for the VPN (system/helpers/vpn/helper.ts). `agent install --vpn` writes them, and nix/module.nix has the same.
 *
 * The helper starts before the network, so that an exit leaks nothing while the machine boots. Its units have no default dependencies, which
 * would form a cycle with cloud-init.
 */

import { ALLOW_FILE, NET_SOCKET, NET_UNIT, WANTED_FILE } from '../../../system/helpers/vpn/names.ts'
import { confinement, SANDBOX_LINKS, SERVICE_NAME } from '../../../system/systemd/unit.ts'
import { VPN_COMMAND } from '../../../tools/config/paths.ts'

export const CLEAR_UNIT = `${NET_UNIT}-clear`
const STATE = `/var/lib/${NET_UNIT}`
const RUNTIME = `/run/${NET_UNIT}`
/** What systemd creates for the helper: links, and the directories that they lead to. */
export const NET_DIRECTORIES = [STATE, `/var/lib/private/${NET_UNIT}`, RUNTIME, `/run/private/${NET_UNIT}`]
/** The parts of them that hold the key and what the agent has said. */
export const NET_SECRETS = [WANTED_FILE, `${WANTED_FILE}.new`]
  .map((name) => `/var/lib/private/${NET_UNIT}/${name}`)
  .concat(RUNTIME, `/run/private/${NET_UNIT}`)
/** Where wireguard-go and `wg` meet. */
const SOCKETS = '/run/wireguard'
/** The same directory again, under the only path where Ubuntu's AppArmor profile lets `wg` read a file. */
const SCRATCH = '/etc/wireguard'
const EARLY = ['DefaultDependencies=no', 'Conflicts=shutdown.target', 'Before=shutdown.target']

export function netSocketUnit(): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: requests for the VPN',
    ...EARLY,
    '',
    '[Socket]',
    `ListenStream=${NET_SOCKET}`,
    `SocketUser=${SERVICE_NAME}`,
    'SocketMode=0600',
    'RemoveOnStop=yes',
    'TriggerLimitIntervalSec=0',
  ]
}

/** `agent` is the absolute path of the command. */
export function netServiceUnit(agent: string): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: set up the VPN',
    ...EARLY,
    `Requires=${NET_UNIT}.socket`,
    'Wants=network-pre.target modprobe@tun.service',
    '# nftables.service flushes all rules when it starts.',
    'After=local-fs.target systemd-sysctl.service systemd-udevd.service modprobe@tun.service nftables.service',
    'Before=network-pre.target',
    'StartLimitIntervalSec=0',
    '',
    '[Service]',
    'Type=notify',
    `ExecStart=${agent} ${VPN_COMMAND} ${STATE} ${SCRATCH} ${ALLOW_FILE} ${NET_SOCKET}`,
    'Restart=always',
    'RestartSec=2s',
    '# The network waits for this.',
    'TimeoutStartSec=30s',
    '# wireguard-go and its socket outlive the helper, as the kernel’s WireGuard does, so a restart cuts no tunnel.',
    'KillMode=process',
    `RuntimeDirectory=${NET_UNIT}`,
    'RuntimeDirectoryMode=0700',
    'RuntimeDirectoryPreserve=yes',
    '# It sees nothing else in /run, such as the sockets of other WireGuard devices.',
    'TemporaryFileSystem=/run:ro',
    `BindPaths=/run/private/${NET_UNIT}:${SOCKETS} /run/private/${NET_UNIT}:${SCRATCH} -/dev/net/tun`,
    `BindReadOnlyPaths=${NET_SOCKET} /run/systemd/notify -${SANDBOX_LINKS}`,
    'DeviceAllow=/dev/net/tun rw',
    ...sandbox(),
  ]
}

/** Root does not do this itself, since it would have to trust the helper's state. */
export function netClearUnit(agent: string): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: remove the VPN from this machine',
    `Conflicts=${NET_UNIT}.service`,
    `After=${NET_UNIT}.service`,
    '',
    '[Service]',
    'Type=oneshot',
    `ExecStart=${agent} ${VPN_COMMAND} ${STATE}`,
    ...sandbox(),
  ]
}

/** The agent's sandbox, but with a user of its own, one capability, and all of /proc: the settings for forwarding, and the owners of processes. */
function sandbox(): string[] {
  return [
    'DynamicUser=yes',
    `User=${NET_UNIT}`,
    'CapabilityBoundingSet=CAP_NET_ADMIN',
    'AmbientCapabilities=CAP_NET_ADMIN',
    `StateDirectory=${NET_UNIT}`,
    'StateDirectoryMode=0700',
    'UMask=0077',
    'ReadWritePaths=/proc/sys/net/ipv4/conf',
    'MemoryMax=1G',
    '# If nft runs out of memory, the helper must stay to remove the tunnel.',
    'OOMPolicy=continue',
    'TasksMax=1024',
    'LimitCORE=0',
    ...confinement().flatMap(({ key, value }) =>
      ['ProcSubset', 'ProtectProc', 'ReadOnlyPaths'].includes(key) ? [] : `${key}=${value}`,
    ),
  ]
}
