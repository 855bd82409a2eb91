/** The units of the helper that checks the agent's DNS answers (system/helpers/dns-filter.ts). They are installed with service names, and nix/module.nix has the same. */

import { DNS_FILTER_PLACE } from '../../../../base/loopback-names.ts'
import { onDemandSettings, quoted, SERVICE_NAME } from '../../../../system/systemd/unit.ts'
import { DNS_FILTER_COMMAND } from '../../../../tools/config/paths.ts'

/** The name of a socket unit and its service. */
export const DNS_FILTER_UNIT = `${SERVICE_NAME}-dns-filter`
export const DNS_FILTER_USER = `${SERVICE_NAME}-dns`
export const DNS_FILTER_SYSUSERS = [`u ${DNS_FILTER_USER} - "undernet DNS filter" / -`]
export const FILTER_SOCKET_FILE = `/etc/systemd/system/${DNS_FILTER_UNIT}.socket`
export const DNS_FILTER_ADDRESS = `${DNS_FILTER_PLACE.host}:${DNS_FILTER_PLACE.port}`

export function dnsFilterSocketUnit(): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: the DNS port for resolvers',
    'StartLimitIntervalSec=0',
    '',
    '[Socket]',
    `ListenDatagram=${DNS_FILTER_ADDRESS}`,
    `ListenStream=${DNS_FILTER_ADDRESS}`,
    'TriggerLimitIntervalSec=0',
  ]
}

/** `agent` is the absolute path of the command. */
export function dnsFilterServiceUnit(agent: string): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: check its DNS answers',
    'StartLimitIntervalSec=0',
    '',
    '[Service]',
    ...dnsFilterSettings(agent).map(({ key, value }) => `${key}=${value}`),
  ]
}

/**
 * The helper's settings as data. It parses what the agent sends, so it has an account of its own, and no Unix sockets.
 * Not DynamicUser: any user could then stop all names with a deep tree in /dev/shm.
 */
export function dnsFilterSettings(agent: string): { key: string; value: string }[] {
  const own = {
    ExecStart: `${quoted(agent)} ${DNS_FILTER_COMMAND}`,
    User: DNS_FILTER_USER,
    CapabilityBoundingSet: '',
    MemoryMax: '512M',
    LimitCORE: '0',
    IPAddressDeny: 'any',
    IPAddressAllow: 'localhost',
  }
  return [
    ...Object.entries(own).map(([key, value]) => ({ key, value })),
    ...onDemandSettings(),
    { key: 'RestrictAddressFamilies', value: '~AF_UNIX' },
  ]
}
