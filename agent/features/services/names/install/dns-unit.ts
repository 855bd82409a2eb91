/**
 * The unit that points systemd-resolved at the agent. resolved keeps all global servers in one list and asks one of them for everything, so the agent
 * gets a network interface of its own, which carries no traffic and serves only as a place for the settings. nix/module.nix has the same interface.
 *
 * Only the zones of this node's networks are routed there, because clouds and companies use `.internal` too. The agent lists them in a file
 * (services/names/zones-file.ts), and two more units apply each new list.
 */

import { NETWORKS_MAX } from '../../../../../protocols/hello/limits.ts'
import { DNS_LINK_ADDRESS } from '../../../../base/loopback-names.ts'
import { RESERVED_NETWORK_NAMES } from '../../../../base/reserved-names.ts'
import { SERVICE_NAME } from '../../../../system/systemd/unit.ts'
import { ZONES_FIFO, ZONES_NAME } from '../../../../tools/config/paths.ts'
import { DNS_FILTER_ADDRESS, DNS_FILTER_UNIT } from './dns-filter-unit.ts'

export const DNS_UNIT = `${SERVICE_NAME}-dns.service`
/** The name of a socket unit and its service. */
export const ZONES_UNIT = `${SERVICE_NAME}-dns-zones`
export const RESOLVED_UNIT = 'systemd-resolved.service'
/** Exists once systemd-resolved has started. */
export const RESOLVED_DIRECTORY = '/run/systemd/resolve'
/** Debian does not install resolved by default. Doing so replaces the machine's DNS settings, so that is left to its owner. */
export const WITHOUT_RESOLVED =
  'Service names need systemd-resolved: run `sudo apt install systemd-resolved` (it takes over /etc/resolv.conf), reboot, then run `sudo agent install --dns`. `agent open NAME` works without it.'
/** The first release wrote this file. It makes the agent a global server, which resolved asks whatever `Domains` says. */
export const RESOLVED_CONF = '/etc/systemd/resolved.conf.d/undernet.conf'
export const GLOBAL_DNS = {
  message: `${RESOLVED_CONF} sends all of this machine's lookups to the agent's port, where they could be forged`,
  next: `Run \`sudo rm ${RESOLVED_CONF} && sudo systemctl restart systemd-resolved\`, and then \`agent doctor\`.`,
}
/** The unit from `agent dns-conf`, and its interface. */
export const MANUAL_DNS = `${SERVICE_NAME}-names`
export const MANUAL_DNS_FILE = `/etc/systemd/system/${MANUAL_DNS}.service`
/** Where its settings for dnsmasq go. */
export const DNSMASQ_CONF = '/etc/dnsmasq.d/undernet.conf'
const LINK = `${SERVICE_NAME}-dns`
const ZONES = `/run/${SERVICE_NAME}/${ZONES_NAME}`
/** Room for over a hundred networks with the longest names. */
const ZONES_BYTES_MAX = 8_192

/** A shell pipeline that passes only the domains of networks and reverse zones within 127.0.0.0/8, and no more than a node can have. */
export const ZONES_FILTER = [
  'grep -axE "[a-z0-9][a-z0-9-]{0,62}[.]internal|([0-9]{1,3}[.]){1,2}127[.]in-addr[.]arpa"',
  `grep -vxE "(${[...RESERVED_NETWORK_NAMES].join('|')})[.]internal"`,
  `head -n ${NETWORKS_MAX + 1}`,
].join(' | ')

export function dnsUnit(): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: service names for systemd-resolved',
    `After=${RESOLVED_UNIT} ${ZONES_UNIT}.socket ${DNS_FILTER_UNIT}.socket`,
    `PartOf=${RESOLVED_UNIT}`,
    `Wants=${ZONES_UNIT}.socket ${DNS_FILTER_UNIT}.socket`,
    '',
    '[Service]',
    ...linkSettings(LINK, DNS_FILTER_ADDRESS, applyZones()),
  ]
}

/** For an agent that is not the service: its address and zones are fixed. Pass only validated values. */
export function manualDnsUnit(address: string, zones: readonly string[]): string[] {
  const domains = `ExecStart=resolvectl domain ${MANUAL_DNS} ${zones.map((zone) => `~${zone}`).join(' ')}`
  return [
    '[Unit]',
    'Description=undernet agent: fixed service domains for systemd-resolved',
    `After=${RESOLVED_UNIT}`,
    `PartOf=${RESOLVED_UNIT}`,
    '',
    '[Service]',
    ...linkSettings(MANUAL_DNS, address, [domains]),
    '',
    '[Install]',
    `WantedBy=${RESOLVED_UNIT}`,
  ]
}

/** Not a path unit: systemd itself would follow the agent's links or list its directory, and the agent could freeze it that way. */
export function zonesSocketUnit(): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: notices of joined and left networks',
    `PartOf=${DNS_UNIT}`,
    '',
    '[Socket]',
    `ListenFIFO=${ZONES_FIFO}`,
    `SocketUser=${SERVICE_NAME}`,
    'SocketMode=0200',
    'RemoveOnStop=yes',
  ]
}

export function zonesUnit(): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: route the names of its networks to it',
    `After=${DNS_UNIT}`,
    'StartLimitIntervalSec=0',
    '',
    '[Service]',
    'Type=oneshot',
    'TimeoutStartSec=30s',
    'StandardInput=socket',
    'StandardOutput=journal',
    'ExecStart=-dd iflag=nonblock bs=64K count=1 of=/dev/null status=none',
    ...applyZones(),
    '# At most once a second.',
    'ExecStopPost=sleep 1',
  ]
}

function linkSettings(link: string, address: string, zones: readonly string[]): string[] {
  return [
    'Type=oneshot',
    'RemainAfterExit=yes',
    '# In a container, the interface can outlive a crash.',
    `ExecStartPre=-sh -c 'ip link delete ${link} 2>/dev/null'`,
    '# Some kernels lack dummy interfaces.',
    `ExecStart=sh -c 'ip link add ${link} type dummy || ip link add ${link} type bridge'`,
    '# resolved ignores an interface without an address.',
    `ExecStart=ip address add ${DNS_LINK_ADDRESS}/32 dev ${link}`,
    `ExecStart=ip link set ${link} multicast off up`,
    `ExecStart=resolvectl default-route ${link} no`,
    `ExecStart=resolvectl dnssec ${link} no`,
    `ExecStart=resolvectl dnsovertls ${link} no`,
    `ExecStart=resolvectl dns ${link} ${address}`,
    ...zones,
    `ExecStopPost=-ip link delete ${link}`,
  ]
}

/**
 * The agent may be compromised, so its file is read without following a link or waiting on a pipe, and the content is filtered. This does not run as
 * the agent's user, since the agent could leave its sandbox through such a process. A failure is ignored, or it would remove the interface for later agents too.
 */
function applyZones(): string[] {
  const read = `dd iflag=nofollow,nonblock bs=${ZONES_BYTES_MAX} count=1 if=${ZONES} 2>/dev/null`
  return [
    'Environment=LC_ALL=C',
    `ExecStart=-sh -c 'set -- $$(${read} | ${ZONES_FILTER} | sed s/^/~/); resolvectl domain ${LINK} "$\${@:-}"'`,
  ]
}

export function resolvedDropIn(): string[] {
  return [
    '[Service]',
    '# Each query takes a socket while the agent is down or flooded. With none left, resolved stops answering until it is restarted.',
    'LimitNOFILE=524288',
  ]
}
