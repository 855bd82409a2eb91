/**
 * The unit that points systemd-resolved at the agent. resolved keeps all global servers in one list and asks one of them for everything, so the agent
 * gets a network interface of its own, which carries no traffic and serves only as a place for the settings. nix/module.nix has the same unit.
 */
import { DNS_LINK_ADDRESS } from '../loopback-names.ts'
import { SERVICE_NAME } from './unit.ts'

export const DNS_UNIT = `${SERVICE_NAME}-dns.service`
export const RESOLVED_UNIT = 'systemd-resolved.service'
/** Exists once systemd-resolved has started. */
export const RESOLVED_DIRECTORY = '/run/systemd/resolve'
/** Debian does not install resolved by default. Doing so replaces the machine's DNS settings, so that is left to its owner. */
export const WITHOUT_RESOLVED =
  'Service names need systemd-resolved: run `sudo apt install systemd-resolved` (it takes over /etc/resolv.conf), reboot, then run `agent doctor`. `agent open NAME` works without it.'
const LINK = `${SERVICE_NAME}-dns`

/** `address` and `zones` must have been validated: root runs these commands. */
export function dnsUnit(address: string, zones: readonly string[]): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: service names for systemd-resolved',
    `After=${RESOLVED_UNIT}`,
    `PartOf=${RESOLVED_UNIT}`,
    '',
    '[Service]',
    'Type=oneshot',
    'RemainAfterExit=yes',
    '# Some kernels lack dummy interfaces.',
    `ExecStart=sh -c 'ip link add ${LINK} type dummy || ip link add ${LINK} type bridge'`,
    '# resolved ignores an interface without an address.',
    `ExecStart=ip address add ${DNS_LINK_ADDRESS}/32 dev ${LINK}`,
    `ExecStart=ip link set ${LINK} multicast off up`,
    `ExecStart=resolvectl default-route ${LINK} no`,
    `ExecStart=resolvectl dnssec ${LINK} no`,
    `ExecStart=resolvectl dnsovertls ${LINK} no`,
    `ExecStart=resolvectl domain ${LINK} ${zones.map((zone) => `~${zone}`).join(' ')}`,
    `ExecStart=resolvectl dns ${LINK} ${address}`,
    `ExecStopPost=-ip link delete ${LINK}`,
  ]
}
