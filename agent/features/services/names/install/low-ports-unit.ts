/**
 * The units that give the agent ports below 1024 without a capability. They are installed with service names, and nix/module.nix has the same.
 *
 * A helper binds such ports on the addresses of names (system/helpers/low-ports.ts). And systemd holds one more port for DNS, which the DNS filter asks:
 * systemd marks UDP sockets as shareable, so any user could bind the ordinary DNS port too, until the agent has started.
 *
 * Known gap: a very deep tree in /dev/shm can crash systemd 252 when a unit with DynamicUser stops, or keep that unit
 * from starting.
 */
import { RESOLVER_PLACE } from '../../../../base/loopback-names.ts'
import { onDemandSettings, quoted, RESOLVER_UNIT, SERVICE_NAME } from '../../../../system/systemd/unit.ts'
import { LOW_PORTS_COMMAND, LOW_PORTS_SOCKET } from '../../../../tools/config/paths.ts'
import { DNS_FILTER_UNIT } from './dns-filter-unit.ts'

/** The name of a socket unit and its service. */
export const LOW_PORTS_UNIT = `${SERVICE_NAME}-low-ports`
const RESOLVER_ADDRESS = `${RESOLVER_PLACE.host}:${RESOLVER_PLACE.port}`

/** A drop-in for the agent's unit. */
export function lowPortsDropIn(): string[] {
  return [
    '# Lets service names answer on ports below 1024, such as 22, 80 and 443.',
    '[Unit]',
    `Wants=${LOW_PORTS_UNIT}.socket ${DNS_FILTER_UNIT}.socket`,
    "# This machine's own SSH server must get its port first.",
    `After=${LOW_PORTS_UNIT}.socket ssh.service sshd.service`,
    '[Service]',
    `Sockets=${RESOLVER_UNIT}`,
  ]
}

export function resolverSocketUnit(): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: its port for the DNS filter',
    `PartOf=${SERVICE_NAME}.socket`,
    'StartLimitIntervalSec=0',
    '',
    '[Socket]',
    `ListenStream=${RESOLVER_ADDRESS}`,
    `ListenDatagram=${RESOLVER_ADDRESS}`,
    // To a firewall, this socket is root's, and the agent could send from it to any address.
    'IPAddressDeny=any',
    'IPAddressAllow=localhost',
    `Service=${SERVICE_NAME}.service`,
    'TriggerLimitIntervalSec=0',
  ]
}

export function lowPortsSocketUnit(): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: requests for ports below 1024',
    '',
    '[Socket]',
    `ListenDatagram=${LOW_PORTS_SOCKET}`,
    `SocketUser=${SERVICE_NAME}`,
    'SocketMode=0600',
    'RemoveOnStop=yes',
    'TriggerLimitIntervalSec=0',
  ]
}

/** `agent` is the absolute path of the command. */
export function lowPortsServiceUnit(agent: string): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: bind ports below 1024 for service names',
    'StartLimitIntervalSec=0',
    '',
    '[Service]',
    ...lowPortsSettings(agent).map(({ key, value }) => `${key}=${value}`),
  ]
}

/** The helper's settings as data. It runs as a user of its own, so that the agent cannot control it. */
export function lowPortsSettings(agent: string): { key: string; value: string }[] {
  const own = {
    ExecStart: `${quoted(agent)} ${LOW_PORTS_COMMAND}`,
    StandardInput: 'socket',
    StandardOutput: 'journal',
    DynamicUser: 'yes',
    CapabilityBoundingSet: 'CAP_NET_BIND_SERVICE',
    AmbientCapabilities: 'CAP_NET_BIND_SERVICE',
  }
  return [...Object.entries(own).map(([key, value]) => ({ key, value })), ...onDemandSettings()]
}
