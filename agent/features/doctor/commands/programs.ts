/**
 * Checks that Nix, the container engines and the resolver use the agent, and that the clock is synchronized. The expected settings come from
 * the agent, so comparing them needs a running one.
 */

import { DNS_FILTER_PLACE } from '../../../base/loopback-names.ts'
import { isHeld, placesOf } from '../../../system/install/ports.ts'
import type { Root } from '../../../system/install/root.ts'
import { serviceConfig } from '../../../system/install/service-config.ts'
import { marksIn, staleWarning } from '../../../system/systemd/client-marks.ts'
import { listsAddress, SOCKET_UNITS } from '../../../system/systemd/socket-unit.ts'
import type { Client } from '../../../tools/api/client.ts'
import type { Check } from '../../../tools/api/schemas.ts'
import { InvalidReplyError } from '../../../tools/cli/reply-form.ts'
import { HOLD_FIRST_PORT, hasService } from '../../../tools/config/paths.ts'
import { showHttp } from '../../../tools/config/values.ts'
import { checkDaemonUsers } from '../../nix/install/nix-daemon.ts'
import { nixConfOf } from '../../nix/install/settings.ts'
import { ociConfOf } from '../../oci/install/settings.ts'
import { DNS_FILTER_ADDRESS } from '../../services/names/install/dns-filter-unit.ts'
import {
  DNS_UNIT,
  DNSMASQ_CONF,
  GLOBAL_DNS,
  MANUAL_DNS,
  RESOLVED_CONF,
  RESOLVED_DIRECTORY,
  WITHOUT_RESOLVED,
} from '../../services/names/install/dns-unit.ts'
import { dnsConfOf } from '../../services/names/install/settings.ts'
import type { DnsConfView } from '../../services/names/schemas.ts'
import type { Machine } from './machine.ts'

type Asked = Pick<Client, 'get' | 'isOwn'>

const STUB_WITHOUT_SEARCH = '/usr/lib/systemd/resolv.conf'
const NIX_DATABASE = '/nix/var/nix/db/db.sqlite'
const NIX_BY_HAND =
  'Run `sudo mkdir -p /etc/nix && agent nix-conf | sudo tee -a /etc/nix/nix.conf`, then restart nix-daemon if you use it.'
/** The NixOS option for each flag of `agent install`. */
const NIXOS_OPTIONS = {
  nix: 'services.undernet.nix.substituter',
  containers: 'services.undernet.containers.enable',
  dns: 'services.undernet.dns.enable',
}

/** `seen` holds the agent's own checks; undefined if it is not running. */
export async function checkNix(client: Asked, machine: Machine, seen?: readonly Check[]): Promise<Check[]> {
  const name = 'nix'
  const setUp = serviceAdvice('nix', machine) ?? NIX_BY_HAND
  const ok = (message: string): Check[] => [{ id: name, name, state: 'ok', message }]
  const warning = (id: string, message: string, next = setUp): Check[] => [
    { id, name, state: 'warning', message, next },
  ]
  const settings = await nixSettings(machine)
  if (settings === undefined) return ok('Nix is not installed here; files and folders can still be shared')
  if (seen?.some(({ id }) => id === 'nix.none') && machine.exists(NIX_DATABASE))
    return warning(
      'nix.unreadable',
      `Nix is installed here, but the agent cannot read its database (${NIX_DATABASE})`,
      'Give the agent’s user read access to /nix (see `ls -l /nix/var/nix/db`). `agent install` sets the service up that way.',
    )
  const wanted = await nixConfOf(client).catch(unlessInvalid)
  if (wanted === undefined) return ok('Nix is installed; start the agent to check whether Nix uses it')
  const url = wanted.url.replace(/\/$/, '')
  if (!wordsOf(settings, 'substituters').includes(url))
    return [
      {
        id: 'nix.not-configured',
        name,
        state: 'optional',
        message: `Nix does not use this agent (${wanted.url} is not in substituters)`,
        next: setUp,
      },
    ]
  if (!wordsOf(settings, 'trusted-public-keys').includes(wanted.publicKey))
    return warning('nix.key-untrusted', `Nix does not trust this agent's key (${wanted.publicKey.split(':')[0]})`)
  const system = await nixSettings(machine, {
    NIX_USER_CONF_FILES: '/dev/null',
    XDG_CONFIG_HOME: '/dev/null',
    HOME: '/dev/null',
  })
  const isOwn = system !== undefined && system.size > 0 && !wordsOf(system, 'substituters').includes(url)
  if (isOwn && !isTrusted(machine.user(), wordsOf(system, 'trusted-users')))
    return warning(
      'nix.user-untrusted',
      'the settings for this agent are in your own nix.conf, but nix-daemon ignores them because you are not in trusted-users',
    )
  return [...ok('Nix uses this agent and trusts its key'), ...checkDaemonUsers((path) => machine.read(path))]
}

/** How to connect another program to the service. Undefined for a user's own agent, where `agent install` would add a second node. */
function serviceAdvice(part: keyof typeof NIXOS_OPTIONS, machine: Machine): string | undefined {
  if (!hasService((path) => machine.exists(path))) return undefined
  if (machine.exists('/etc/NIXOS')) return `Set ${NIXOS_OPTIONS[part]} = true.`
  return `Run \`sudo agent install --${part}\`.`
}

/** Nix's effective settings; undefined when there is no Nix. Newer ones renamed the command. */
async function nixSettings(machine: Machine, env?: Record<string, string>): Promise<Map<string, string> | undefined> {
  for (const command of [['config', 'show'], ['show-config']]) {
    const out = await machine.run('nix', ['--extra-experimental-features', 'nix-command', ...command], env)
    if (out === undefined) return undefined
    if (out !== null) return new Map(out.split('\n').map((line) => line.split(' = ', 2) as [string, string]))
  }
  return new Map()
}

function wordsOf(settings: ReadonlyMap<string, string>, key: string): string[] {
  return (settings.get(key) ?? '').split(/\s+/).map((word) => word.replace(/\/$/, ''))
}

/** Groups (@wheel) are left to Nix, since their members are not known here. */
function isTrusted(user: string, trusted: readonly string[]): boolean {
  return user === 'root' || trusted.some((word) => word === user || word === '*' || word.startsWith('@'))
}

const ENGINES = [
  {
    engine: 'podman',
    next: 'Run `agent oci-conf podman | sudo install -Dm644 /dev/stdin /etc/containers/registries.conf.d/undernet.conf`.',
  },
  {
    engine: 'containerd',
    next: 'Install the files that `agent oci-conf containerd` prints, and restart containerd.',
  },
  {
    engine: 'docker',
    next: 'Add the output of `agent oci-conf docker` to /etc/docker/daemon.json, and restart docker.',
  },
] as const

/** Checks that each installed engine pulls through the agent, judging by the agent's address in its configuration. */
export async function checkEngines(client: Asked, machine: Machine): Promise<Check[]> {
  const checks: Check[] = []
  for (const { engine, next: byHand } of ENGINES) {
    if ((await machine.run(engine, ['--version'])) === undefined) continue
    const conf = await ociConfOf(client, engine).catch(unlessInvalid)
    if (conf === undefined) continue
    const missing = conf.files.filter(({ path, lines }) => !hasLines(machine.read(path), lines))
    const what = { id: 'engines', name: engine }
    if (missing.length === 0) checks.push({ ...what, state: 'ok', message: `${engine} pulls through this agent` })
    else {
      const files = missing.map(({ path }) => path).join(', ')
      const message = `${engine} does not pull through this agent: the settings are missing from ${files}`
      const next = engine === 'docker' ? byHand : (serviceAdvice('containers', machine) ?? byHand)
      checks.push({ id: `${engine}.mirror-missing`, name: engine, state: 'optional', message, next })
    }
  }
  return checks
}

/** Ignores layout and any other content. */
function hasLines(text: string | undefined, lines: readonly string[]): boolean {
  const bare = (line: string) => line.replace(/[\s,{}]/g, '')
  const there = new Set((text ?? '').split('\n').map(bare))
  return lines.every((line) => there.has(bare(line)) || bare(line) === '')
}

/** Checks that each address that `agent install` gave to a program is still the agent's, and held by systemd. Needs no running agent. */
export async function checkAddresses(root: Root, machine: Machine): Promise<Check[]> {
  const marks = marksIn(root.directory, (file) => machine.read(file))
  if (marks.length === 0) return []
  // Another check reports an invalid configuration.
  const config = await Promise.try(() => serviceConfig(root, {})).catch(() => undefined)
  const units = (await machine.run('systemctl', ['show', '--property=ActiveState,Listen', SOCKET_UNITS])) ?? ''
  return marks.flatMap((mark): Check[] => {
    const { part, address, where } = mark
    const failed = { name: part, state: 'failed' } as const
    const stale = config && staleWarning(mark, config.http)
    if (stale !== undefined) return [{ ...failed, id: stale.code, message: stale.message, next: stale.next }]
    const [, host = '', port = '0'] = /^\[?(.+?)\]?:(\d+)$/.exec(address) ?? []
    const places = placesOf({ host, port: Number(port) })
    if (places.every((place) => isHeld(place, units))) return []
    const message = `${where}, but systemd does not hold it, so any user could answer there`
    const restart = places.some((place) => listsAddress(units, showHttp(place)))
      ? HOLD_FIRST_PORT
      : 'sudo systemctl restart undernet'
    const next = `Run \`sudo systemctl daemon-reload && sudo systemctl enable undernet.socket && ${restart}\`, or \`sudo agent uninstall --${part}\` to do without the agent.`
    return [{ ...failed, id: 'address.not-held', message, next }]
  })
}

/** Needs no running agent: while it is down, any user could answer at its port. */
export function checkGlobalDns(machine: Machine): Check[] {
  const isGlobal = /^DNS=/m.test(machine.read(RESOLVED_CONF) ?? '')
  return isGlobal ? [{ id: 'dns.global', name: 'dns', state: 'failed', ...GLOBAL_DNS }] : []
}

/** What a break-in could lead to. It goes by root's own files, since an intruder could refuse to answer. */
export async function checkExposure(root: Root, machine: Machine): Promise<Check[]> {
  const read = (path: string) => machine.read(path)
  const isNixos = machine.exists('/etc/NIXOS') && hasService((path) => machine.exists(path))
  const hasNix = isNixos || marksIn(root.directory, read).some(({ part }) => part === 'nix')
  const hasNames = read(DNSMASQ_CONF) !== undefined || machine.exists(`/etc/systemd/system/${DNS_UNIT}`)
  return [...(hasNix ? checkDaemonUsers(read) : []), ...(hasNames ? await checkDnsmasq(machine) : [])]
}

/** Checks that the system resolver forwards service names to the agent. */
export async function checkDns(client: Asked, machine: Machine): Promise<Check[]> {
  const conf = await dnsConfOf(client).catch(unlessInvalid)
  if (conf === undefined) return []
  const found = await Promise.all(conf.domains.map((domain) => machine.hasZone(domain)))
  const lost = conf.domains.filter((_, at) => found[at] !== true)
  const name = 'dns'
  if (lost.length === 0)
    return [
      { id: name, name, state: 'ok', message: `names under ${conf.domains.join(', ')} resolve on this machine` },
      ...checkSearchDomains(conf, machine),
      ...(await checkDnsmasq(machine)),
    ]
  const isBroken = machine.exists(RESOLVED_DIRECTORY) && machine.exists(`/etc/systemd/system/${DNS_UNIT}`)
  return [
    {
      id: 'dns.not-routed',
      name,
      state: isBroken ? 'warning' : 'optional',
      message: `names under ${lost.join(', ')} do not resolve on this machine: its resolver does not query the agent (${conf.address})`,
      next: isBroken
        ? 'See `systemctl status undernet-dns`, and check that /etc/resolv.conf points to systemd-resolved.'
        : dnsAdvice(conf, machine),
    },
    // It may serve only the LAN.
    ...(machine.read(DNSMASQ_CONF) ? await checkDnsmasq(machine) : []),
  ]
}

/** dnsmasq caches every record of an answer, so it needs the filter. libvirt, LXC and hotspots start one, each with settings of its own. */
async function checkDnsmasq(machine: Machine): Promise<Check[]> {
  // Settings that `agent dns-conf` printed before the filter was installed bypass it.
  const isDirect = new RegExp(`^server=.*#(?!${DNS_FILTER_PLACE.port}\\b)`, 'm').test(machine.read(DNSMASQ_CONF) ?? '')
  const servers = (await machine.run('resolvectl', ['dns'])) ?? ''
  const isManual = servers.split('\n').some((line) => line.includes(MANUAL_DNS) && !line.endsWith(DNS_FILTER_ADDRESS))
  if (!isDirect && !isManual && servers.includes(DNS_FILTER_ADDRESS)) return []
  if (!/^\d/.test((await machine.run('pidof', ['dnsmasq'])) ?? '')) return []
  const message =
    'dnsmasq is running: if it reaches the agent without the DNS filter, a compromised agent could forge any name for its clients'
  const next = `Set cache-size=0 in its configuration, or use the filter at ${DNS_FILTER_ADDRESS}, which \`sudo agent install --dns\` sets up. Then replace any settings from \`agent dns-conf\`.`
  return [{ id: 'dns.dnsmasq', name: 'dns', state: 'optional', message, next }]
}

/** Resolvers retry an unknown name in each search domain, which usually comes from the LAN. No answer of the agent's can prevent that, except a false address. */
function checkSearchDomains({ domains }: DnsConfView, machine: Machine): Check[] {
  const lines = (machine.read('/etc/resolv.conf') ?? '').split('\n').map((line) => line.trim().split(/\s+/))
  const [, ...searched] = lines.findLast(([key]) => key === 'search' || key === 'domain') ?? []
  if (searched.every((domain) => ['', ...domains].includes(domain.replace(/\.$/, '')))) return []
  const remedy = [RESOLVED_DIRECTORY, STUB_WITHOUT_SEARCH].every((path) => machine.exists(path))
    ? `run \`sudo ln -sf ${STUB_WITHOUT_SEARCH} /etc/resolv.conf\``
    : 'remove it in your network settings'
  const message =
    '/etc/resolv.conf has a search domain, whose DNS server can answer for services that are offline or do not exist'
  const next = `If this machine uses networks that you do not trust, ${remedy}. Hosts on the LAN may then need their full names.`
  return [{ id: 'dns.search-domain', name: 'dns', state: 'optional', message, next }]
}

function dnsAdvice({ resolvers }: DnsConfView, machine: Machine): string {
  const hasResolved = machine.exists(RESOLVED_DIRECTORY)
  if (!hasResolved && !machine.exists('/etc/dnsmasq.conf')) return WITHOUT_RESOLVED
  const name = hasResolved ? 'systemd-resolved' : 'dnsmasq'
  const { file = '', restart } = resolvers.find(({ resolver }) => resolver === name) ?? {}
  const byHand = `Run \`agent dns-conf ${name} | sudo install -Dm644 /dev/stdin ${file} && sudo ${restart}\`.`
  return (hasResolved ? serviceAdvice('dns', machine) : undefined) ?? byHand
}

/** Asks systemd about synchronization. The agent itself reports actual skew against its peers. */
export async function checkClock(machine: Machine): Promise<Check[]> {
  const said = await machine.run('timedatectl', ['show', '--property=NTPSynchronized', '--value'])
  if (said?.trim() !== 'no') return []
  const message = 'systemd reports that this machine’s clock is not synchronized by NTP'
  const canNtp = await machine.run('timedatectl', ['show', '--property=CanNTP', '--value'])
  const remedy =
    canNtp?.trim() === 'yes' ? 'Run `sudo timedatectl set-ntp true`' : 'Install systemd-timesyncd or chrony'
  const next = `${remedy}, unless something else keeps the clock right.`
  return [{ id: 'clock.unsynchronised', name: 'clock', state: 'optional', message, next }]
}

/** Other checks report an agent that does not answer. */
function unlessInvalid(error: unknown): undefined {
  if (error instanceof InvalidReplyError) throw error
}
