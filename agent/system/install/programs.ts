/**
 * Configures local clients of the agent: Nix, container engines and systemd-resolved. Addresses and registries come from the root-owned service
 * configuration. The agent supplies only what it alone knows: its key.
 */

import { existsSync } from 'node:fs'
import { delimiter, join } from 'node:path'
import { parse } from 'smol-toml'
import { AgentError } from '../../base/error.ts'
import { nixConf } from '../../features/nix/client-conf.ts'
import { mirroredRegistry, ociConf } from '../../features/oci/client-conf.ts'
import { LOW_PORTS_CONF, PACKAGE_LAUNCHER, PODMAN_CONF } from '../../tools/config/paths.ts'
import { markedAddresses, withMark } from '../systemd/client-marks.ts'
import {
  DNS_FILTER_UNIT,
  dnsFilterServiceUnit,
  dnsFilterSocketUnit,
  FILTER_SOCKET_FILE,
} from '../systemd/dns-filter-unit.ts'
import {
  DNS_UNIT,
  dnsUnit,
  GLOBAL_DNS,
  RESOLVED_CONF,
  RESOLVED_DIRECTORY,
  RESOLVED_UNIT,
  resolvedDropIn,
  WITHOUT_RESOLVED,
  ZONES_UNIT,
  zonesSocketUnit,
  zonesUnit,
} from '../systemd/dns-unit.ts'
import {
  LOW_PORTS_UNIT,
  lowPortsDropIn,
  lowPortsServiceUnit,
  lowPortsSocketUnit,
  RESOLVER_UNIT,
  resolverSocketUnit,
} from '../systemd/low-ports-unit.ts'
import { linesInBlock, withBlock, withoutBlock } from './block.ts'
import type { Wanted } from './change.ts'
import { LAUNCHER } from './layout.ts'
import { type Command, isPackaged, NO_SUCH_UNIT, RELOAD, runCommand } from './machine.ts'
import type { Part } from './manifest.ts'
import {
  HIDDEN_DAEMON_FILE,
  hiddenDaemonFiles,
  NIX_CONF,
  NIX_CUSTOM_CONF,
  nixConfFile,
  RESTART_AGENT,
  unhiddenDaemonNotes,
} from './nix-daemon.ts'
import { GATEWAY_ACCESS_FILE } from './podman.ts'
import type { Root } from './root.ts'
import { type Asking, checkDnsIsOn, nixConfOf, ociConfOf, serviceConfig, urlOf } from './said.ts'
import { VOLUMES_SERVICE_FILE } from './volumes.ts'
import { VPN_SERVICE_FILE } from './vpn.ts'

const CONTAINERD_CONF = '/etc/containerd/config.toml'
export const DNS_UNIT_FILE = `/etc/systemd/system/${DNS_UNIT}`
const DNS_UNIT_LINK = `/etc/systemd/system/${RESOLVED_UNIT}.wants/${DNS_UNIT}`
const RESOLVED_DROP_IN = `/etc/systemd/system/${RESOLVED_UNIT}.d/undernet.conf`
const ZONES_SOCKET_FILE = `/etc/systemd/system/${ZONES_UNIT}.socket`
const ZONES_UNIT_FILE = `/etc/systemd/system/${ZONES_UNIT}.service`
const LOW_PORTS_SOCKET_FILE = `/etc/systemd/system/${LOW_PORTS_UNIT}.socket`
const LOW_PORTS_UNIT_FILE = `/etc/systemd/system/${LOW_PORTS_UNIT}.service`
const RESOLVER_FILE = `/etc/systemd/system/${RESOLVER_UNIT}`
const FILTER_UNIT_FILE = `/etc/systemd/system/${DNS_FILTER_UNIT}.service`
const HELPER_UNITS = [LOW_PORTS_UNIT, DNS_FILTER_UNIT].flatMap((name) => [`${name}.socket`, `${name}.service`])
const LOW_PORTS_FILES = [
  LOW_PORTS_CONF,
  LOW_PORTS_SOCKET_FILE,
  LOW_PORTS_UNIT_FILE,
  RESOLVER_FILE,
  FILTER_SOCKET_FILE,
  FILTER_UNIT_FILE,
]
/** The plugins that hold the registry settings in containerd 1 and 2. */
const CRI_PLUGINS = ['io.containerd.grpc.v1.cri', 'io.containerd.cri.v1.images']

export type OtherPart = Exclude<Part, 'agent' | 'run' | 'volumes' | 'vpn'>
export const OTHER_PARTS: readonly OtherPart[] = ['nix', 'containers', 'dns']

/** The commands that each file needs to take effect, in order. */
const RESTARTS: readonly (readonly [paths: readonly string[], command: Command])[] = [
  [
    [NIX_CONF, NIX_CUSTOM_CONF],
    ['systemctl', 'try-restart', 'nix-daemon.service'],
  ],
  [[CONTAINERD_CONF], ['systemctl', 'try-restart', 'containerd.service']],
  // Both cache it. Their containers keep running.
  [[PODMAN_CONF], ['systemctl', 'try-restart', 'podman.service']],
  [[PODMAN_CONF], ['systemctl', 'try-reload-or-restart', 'crio.service']],
  // Before systemd forgets how to stop a removed unit.
  [[DNS_UNIT_FILE], ['systemctl', 'stop', DNS_UNIT]],
  [LOW_PORTS_FILES, ['systemctl', 'stop', RESOLVER_UNIT, ...HELPER_UNITS]],
  [
    [
      DNS_UNIT_FILE,
      DNS_UNIT_LINK,
      RESOLVED_DROP_IN,
      ZONES_SOCKET_FILE,
      ZONES_UNIT_FILE,
      ...LOW_PORTS_FILES,
      HIDDEN_DAEMON_FILE,
      GATEWAY_ACCESS_FILE,
      VOLUMES_SERVICE_FILE,
      VPN_SERVICE_FILE,
    ],
    RELOAD,
  ],
  // Until the reload, a restart of the agent would bring a removed helper back.
  [LOW_PORTS_FILES, ['systemctl', 'stop', ...HELPER_UNITS]],
  [
    [DNS_UNIT_FILE, DNS_UNIT_LINK, RESOLVED_CONF, RESOLVED_DROP_IN],
    ['systemctl', 'try-restart', RESOLVED_UNIT],
  ],
  [[...LOW_PORTS_FILES, HIDDEN_DAEMON_FILE], RESTART_AGENT],
]

/** `notes` lists manual steps. `newKey` is a key that the agent has named, and that our block in nix.conf lacks. */
export type OtherFiles = { wanted: Wanted[]; notes: string[]; newKey?: string }

/** The commands that make changes to these paths take effect. */
export function commandsFor(paths: readonly string[]): Command[] {
  return RESTARTS.filter(([files]) => files.some((file) => paths.includes(file))).map(([, command]) => command)
}

/**
 * Runs them and describes each failure. A missing unit is not one: Nix, for example, also works without its daemon. `refusal` is set if systemd
 * has kept its old units.
 */
export async function restartPrograms(commands: readonly Command[], run = runCommand) {
  const failures: string[] = []
  let refusal: AgentError | undefined
  for (const [at, command] of commands.entries()) {
    // The agent would bring back the old units' helpers, and the resolver may not start again while /run is full.
    if (refusal !== undefined && command[1] !== 'stop') continue
    const { status, output } = await run(command)
    if (status === 0 || status === NO_SUCH_UNIT) continue
    if (command === RELOAD) refusal = reloadRefusal(output, commands.slice(at))
    else failures.push(`agent: ${output}`, `       Fix that, then run: sudo ${command.join(' ')}`)
  }
  return { failures, refusal }
}

function reloadRefusal(output: string, left: readonly Command[]): AgentError {
  return new AgentError(
    'failed',
    `the change has not taken effect, because systemd did not reload its units:\n${output}`,
    {
      next: `Fix that, then run: ${left.map((command) => `sudo ${command.join(' ')}`).join('; ')}`,
    },
  )
}

/** Whether the software that the part configures is installed. */
export function isHere(part: OtherPart, root: Root): boolean {
  const has = (path: string) => root.stat(path) !== undefined
  if (part === 'nix') return has('/etc/nix') || root.has('/nix') || hasCommand('nix')
  if (part === 'dns') return has(RESOLVED_DIRECTORY)
  return hasPodman(root) || hasContainerd(root)
}

/** The files that a part needs. @throws {AgentError} if querying the agent fails */
export async function filesOf(part: OtherPart, agent: Asking, root: Root): Promise<OtherFiles> {
  const config = await serviceConfig(root)
  if (part === 'nix') {
    const { url, lines, publicKey } = await nixConfOf(agent, config)
    return {
      wanted: nixFiles(url, lines, root),
      notes: unhiddenDaemonNotes(),
      ...(publicKey !== trustedKey(root) && { newKey: publicKey }),
    }
  }
  if (part === 'dns') {
    checkDnsIsOn(config)
    const wanted = dnsFiles(root)
    if (!isHere(part, root)) return { wanted, notes: [WITHOUT_RESOLVED] }
    const obsolete = `${GLOBAL_DNS.message}. ${GLOBAL_DNS.next}`
    return { wanted, notes: root.stat(RESOLVED_CONF) === undefined ? [] : [obsolete] }
  }
  const all: OtherFiles = { wanted: [], notes: [] }
  if (hasPodman(root)) {
    const { url, files } = await ociConfOf(agent, 'podman', config)
    all.wanted.push(...files.map(({ path, lines }) => wholeFile(part, path, withMark(url, lines))))
  }
  if (hasContainerd(root)) {
    const { url, files } = await ociConfOf(agent, 'containerd', config)
    const hosts = files.filter(({ path }) => path !== CONTAINERD_CONF)
    all.wanted.push(...hosts.map(({ path, lines }) => wholeFile(part, path, withMark(url, lines))))
    const cri = files.find(({ path }) => path === CONTAINERD_CONF)
    const planned = containerdConf(cri?.lines ?? [], root.readSettings(CONTAINERD_CONF)?.toString('utf8'))
    if (typeof planned === 'string') all.notes.push(planned)
    else if (planned !== undefined) all.wanted.push(planned)
  }
  return all
}

/**
 * This version's form of the settings that are there: it adds no address, key or registry. An upgrade falls back on it, since a compromised agent can
 * refuse to answer or give up its port.
 */
export async function refreshedFiles(part: OtherPart, root: Root): Promise<Wanted[]> {
  const textAt = (path: string) => root.readSettings(path)?.toString('utf8') ?? ''
  const urlsIn = (path: string) => markedAddresses(textAt(path)).map((address) => `http://${address}`)
  if (part === 'dns') return root.has(DNS_UNIT_FILE) ? dnsFiles(root) : []
  if (part === 'nix') {
    const [[url], key] = [urlsIn(nixConfFile(root)), trustedKey(root)]
    return url && key ? nixFiles(url, nixConf(`${url}/nix`, key).lines, root) : []
  }
  const config = await serviceConfig(root)
  const [url, registries] = [urlOf(config), config.registries.map(mirroredRegistry)]
  const podmans = registries.filter(({ prefix }) => textAt(PODMAN_CONF).includes(`prefix = ${JSON.stringify(prefix)}`))
  return [...ociConf('podman', url, podmans).files, ...ociConf('containerd', url, registries).files]
    .filter(({ path }) => urlsIn(path).includes(url))
    .map(({ path, lines }) => wholeFile(part, path, withMark(url, lines)))
}

/** The key in our block of nix.conf. */
function trustedKey(root: Root): string | undefined {
  const ours = linesInBlock(root.readSettings(nixConfFile(root))?.toString('latin1') ?? '') ?? []
  return /^extra-trusted-public-keys = (\S+)/m.exec(ours.join('\n'))?.[1]
}

function nixFiles(url: string, lines: readonly string[], root: Root): Wanted[] {
  return [...hiddenDaemonFiles(), { kind: 'block', part: 'nix', path: nixConfFile(root), lines: withMark(url, lines) }]
}

export function dnsFiles(root: Root): Wanted[] {
  const part = 'dns'
  const launcher = isPackaged(root) ? PACKAGE_LAUNCHER : LAUNCHER
  return [
    wholeFile(part, DNS_UNIT_FILE, dnsUnit()),
    wholeFile(part, ZONES_SOCKET_FILE, zonesSocketUnit()),
    wholeFile(part, ZONES_UNIT_FILE, zonesUnit()),
    { kind: 'link', part, path: DNS_UNIT_LINK, target: DNS_UNIT_FILE },
    wholeFile(part, RESOLVER_FILE, resolverSocketUnit()),
    wholeFile(part, LOW_PORTS_SOCKET_FILE, lowPortsSocketUnit()),
    wholeFile(part, LOW_PORTS_UNIT_FILE, lowPortsServiceUnit(launcher)),
    wholeFile(part, FILTER_SOCKET_FILE, dnsFilterSocketUnit()),
    wholeFile(part, FILTER_UNIT_FILE, dnsFilterServiceUnit(launcher)),
    wholeFile(part, LOW_PORTS_CONF, lowPortsDropIn()),
    wholeFile(part, RESOLVED_DROP_IN, resolvedDropIn()),
  ]
}

/**
 * Plans to append the lines to containerd's configuration, if the result is valid TOML and overrides no setting. Returns undefined if it is already
 * configured this way, or a note if the user has to decide.
 */
export function containerdConf(lines: readonly string[], there: string | undefined): Wanted | string | undefined {
  const wanted: Wanted = { kind: 'block', part: 'containers', path: CONTAINERD_CONF, lines }
  if (there === undefined) return { ...wanted, lines: ['version = 2', ...lines] }
  const byHand = `${CONTAINERD_CONF} must be edited manually: it should contain\n${lines.join('\n')}`
  try {
    const rest = withoutBlock(there) ?? there
    const configured = configPath(parse(rest))
    if (configured !== undefined)
      return lines.some((line) => line.includes(JSON.stringify(configured))) ? undefined : byHand
    // If the installer created the file, the version line is part of the block.
    if (rest === '') return { ...wanted, lines: ['version = 2', ...lines] }
    parse(withBlock(rest, lines))
    return wanted
  } catch {
    return byHand
  }
}

function configPath(conf: Record<string, unknown>): unknown {
  const inner = (value: unknown, key: string) =>
    typeof value === 'object' && value !== null ? (value as Record<string, unknown>)[key] : undefined
  for (const plugin of CRI_PLUGINS) {
    const found = inner(inner(inner(conf.plugins, plugin), 'registry'), 'config_path')
    if (found !== undefined && found !== '') return found
  }
  return undefined
}

function wholeFile(part: OtherPart, path: string, lines: readonly string[]): Wanted {
  return { kind: 'file', part, path, text: textOf(lines), mode: 0o644 }
}

function textOf(lines: readonly string[]): string {
  return lines.map((line) => `${line}\n`).join('')
}

function hasPodman(root: Root): boolean {
  return root.stat('/etc/containers') !== undefined || hasCommand('podman')
}

function hasContainerd(root: Root): boolean {
  return root.stat('/etc/containerd') !== undefined || hasCommand('containerd')
}

function hasCommand(name: string): boolean {
  return (process.env.PATH ?? '').split(delimiter).some((directory) => existsSync(join(directory, name)))
}
