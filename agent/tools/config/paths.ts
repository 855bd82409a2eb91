/**
 * Default locations of the agent's files.
 *
 * The service gets them from systemd (STATE_DIRECTORY, RUNTIME_DIRECTORY); a user's agent follows the XDG base directories. The daemon and the
 * command line must agree, so the paths depend only on the environment, never on the user id. Imports nothing heavy.
 */
import { existsSync } from 'node:fs'
import { homedir } from 'node:os'
import { dirname, join } from 'node:path'
import { isThere } from '../../linux/files/true-owner.ts'

export type Environment = Readonly<Record<string, string | undefined>>

export const SERVICE_CONFIG = '/etc/undernet/agent.toml'
/** Tells Podman and CRI-O about the agent's registry. */
export const PODMAN_CONF = '/etc/containers/registries.conf.d/undernet.conf'
export const SERVICE_SOCKET = '/run/undernet/agent.sock'
/** systemd removes it when the service stops, unless an intruder has nested more directories in it than systemd may open. */
export const SERVICE_RUNTIME = dirname(SERVICE_SOCKET)
export const SERVICE_STATE = '/var/lib/undernet'
export const SOCKET_NAME = 'agent.sock'
/** In the service's runtime directory: the list of its DNS zones. */
export const ZONES_NAME = 'dns-zones'
/** A pipe that systemd holds while names are set up. A byte in it says that the list has changed. */
export const ZONES_FIFO = '/run/undernet-dns-zones.fifo'
/** Where the helper for ports below 1024 takes requests, and the word that starts it: see system/helpers/low-ports.ts. */
export const LOW_PORTS_SOCKET = '/run/undernet-low-ports.sock'
export const LOW_PORTS_COMMAND = 'bind-low-ports'
/** The word that starts system/helpers/dns-filter.ts. */
export const DNS_FILTER_COMMAND = 'filter-dns'
/** The word that starts the root helper for volumes: see system/helpers/volumes/helper.ts. */
export const VOLUMES_COMMAND = 'serve-volumes'
/** The word that starts the helper for the VPN: see system/helpers/vpn/helper.ts. */
export const VPN_COMMAND = 'serve-vpn'

/** Where distribution packages install the unit. */
export const PACKAGE_UNITS = ['/usr/lib/systemd/system/undernet.service', '/lib/systemd/system/undernet.service']
/** Where `agent install` and NixOS do. */
export const UNIT_FILE = '/etc/systemd/system/undernet.service'
/** The drop-in that `agent install --dns` adds. */
export const LOW_PORTS_CONF = `${UNIT_FILE}.d/low-ports.conf`
export const PACKAGE_LAUNCHER = '/usr/bin/agent'

/** Keeps the service off until it is resumed or the machine restarts, while systemd holds its ports: see system/systemd/socket-unit.ts. */
export const STOP_SERVICE = 'sudo systemctl mask --runtime --now undernet'
/** Without -q, systemctl may claim that it cannot unmask the unit, although it does. */
export const RESUME_SERVICE = 'sudo systemctl -q unmask --runtime undernet && sudo systemctl start undernet'
/** Makes systemd hold newly configured ports. */
export const HOLD_PORTS = 'sudo systemctl daemon-reload && sudo systemctl restart undernet'
/** For undernet.socket, which holds nothing after its address has changed. A plain restart would release the other units' ports. */
export const HOLD_FIRST_PORT =
  'sudo systemctl restart --job-mode=ignore-requirements undernet undernet.socket undernet-ipv6.socket undernet-guard.socket'
/** What STOP_SERVICE creates. */
export const RUNTIME_MASK = '/run/systemd/system/undernet.service'

/** The command that starts the service, as things are now. */
export function startService(): string {
  return existsSync(RUNTIME_MASK) ? RESUME_SERVICE : 'sudo systemctl start undernet'
}

/** Whether the agent is installed as a service on this machine, running or not. */
export function hasService(exists: (path: string) => boolean = existsSync): boolean {
  return [UNIT_FILE, ...PACKAGE_UNITS].some((path) => exists(path))
}

/** True under a systemd unit that gives the agent its directories. */
export function isService(env: Environment): boolean {
  return Boolean(env.STATE_DIRECTORY || env.RUNTIME_DIRECTORY)
}

export function configFile(env: Environment): string {
  if (isService(env)) return SERVICE_CONFIG
  return join(env.XDG_CONFIG_HOME || join(home(env), '.config'), 'undernet', 'agent.toml')
}

export function stateDirectory(env: Environment): string {
  if (env.STATE_DIRECTORY) return first(env.STATE_DIRECTORY)
  return join(env.XDG_STATE_HOME || join(home(env), '.local', 'state'), 'undernet')
}

export function socketPath(env: Environment, state: string): string {
  if (isService(env)) return env.RUNTIME_DIRECTORY ? join(first(env.RUNTIME_DIRECTORY), SOCKET_NAME) : SERVICE_SOCKET
  // After `su` and in containers, the variable can name a directory that does not exist.
  if (env.XDG_RUNTIME_DIR && existsSync(env.XDG_RUNTIME_DIR)) return join(env.XDG_RUNTIME_DIR, 'undernet', SOCKET_NAME)
  return join(state, SOCKET_NAME)
}

/**
 * For commands that inspect a stopped agent's files. Selects the service's files if they exist, unless the user has an agent of their own or
 * the environment names one.
 */
export function filesEnvironment(env: Environment): Environment {
  const isNamed = env.UNDERNET_STATE || env.UNDERNET_CONFIG || isService(env)
  if (isNamed || !isThere(SERVICE_STATE) || existsSync(stateDirectory(env))) return env
  return { ...env, STATE_DIRECTORY: SERVICE_STATE, RUNTIME_DIRECTORY: SERVICE_RUNTIME }
}

function home(env: Environment): string {
  return env.HOME || homedir()
}

/** systemd separates several directories by colons; our unit asks for one. */
function first(list: string): string {
  return list.split(':')[0] as string
}

/** The socket of Podman's volume driver, beside that of the local API. */
export function driverSocket(apiSocket: string): string {
  return `${apiSocket.replace(/\.sock$/, '')}-volumes.sock`
}
