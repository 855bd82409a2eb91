/**
 * Generates the JSON that module.nix reads: an option for each configuration key in agent/features.ts, and the unit settings from
 * agent/system/systemd/. This keeps the NixOS module consistent with the agent.
 */

import { VPN_DEVICE } from '../agent/base/loopback-names.ts'
import * as drain from '../agent/features/apps/install/drain-units.ts'
import * as podman from '../agent/features/apps/install/podman-units.ts'
import { dnsFilterSettings } from '../agent/features/services/names/install/dns-filter-unit.ts'
import { lowPortsSettings } from '../agent/features/services/names/install/low-ports-unit.ts'
import * as volumes from '../agent/features/volumes/install/units.ts'
import { netServiceUnit, netSocketUnit } from '../agent/features/vpn/install/units.ts'
import { KEYS } from '../agent/features.ts'
import { RUN_HOME } from '../agent/linux/run-user.ts'
import { CONTAINER_DEVICES } from '../agent/system/helpers/vpn/names.ts'
import { unitSections } from '../agent/system/systemd/unit.ts'
import type { Environment } from '../agent/tools/config/paths.ts'
import type { Form } from '../agent/tools/config/values.ts'
import { CIRCUIT_PORTS, VPN_PORT } from '../protocols/vpn/addresses.ts'

/** As systemd gives it to the service. */
const SERVICE_STATE = '/var/lib/undernet'
const SERVICE: Environment = { STATE_DIRECTORY: SERVICE_STATE, RUNTIME_DIRECTORY: '/run/undernet' }
/** A placeholder that the module replaces with a store path. */
const PROGRAM = '@agent@'
/** Every NixOS that has Node 26 has at least this version. */
const SYSTEMD_VERSION = 257

/** A pattern is a POSIX extended regular expression here, for the whole text. */
type NixType = Exclude<Form, { pattern: RegExp } | { is: 'list' }> | NixText | { is: 'list'; of: NixType }
type NixText = { is: 'text'; what: string; pattern: string; orNumber?: true }
type Setting = { type: NixType; help: string; default?: unknown; defaultText: string; reloads: boolean }

/** By key, as in the file. */
export function optionsJson(): string {
  const options = [...KEYS].map(([key, { kind, help, reloads = false, inWords }]): [string, Setting] => {
    // The module cannot rely on machine-dependent defaults.
    const byDefault = inWords === undefined && { default: defaultValue(key) }
    return [key, { type: nixType(kind.form), help, ...byDefault, defaultText: defaultInWords(key), reloads }]
  })
  return json(Object.fromEntries(options))
}

/** By section and setting; a repeated setting is a list. `LowPorts` and `DnsFilter` are the helpers' [Service] sections. */
export function unitJson(): string {
  const sections = [
    ...unitSections({ keys: KEYS, program: [PROGRAM], systemdVersion: SYSTEMD_VERSION }),
    { section: 'LowPorts', settings: lowPortsSettings(PROGRAM) },
    { section: 'DnsFilter', settings: dnsFilterSettings(PROGRAM) },
  ]
  return json(
    Object.fromEntries(
      sections.map(({ section, settings }) => {
        const byKey = Object.groupBy(settings, ({ key }) => key)
        const values = Object.entries(byKey).map(([key, all = []]) => {
          const texts = all.map(({ value }) => value)
          return [key, texts.length === 1 ? texts[0] : texts]
        })
        return [section, Object.fromEntries(values)]
      }),
    ),
  )
}

/** A key's default, as Markdown. */
export function defaultInWords(key: string): string {
  const words = KEYS.get(key)?.inWords
  if (words !== undefined) return words
  const value = defaultValue(key)
  if (!Array.isArray(value)) return `\`${value}\``
  return value.length === 0 ? 'none' : value.map((one) => `\`${one}\``).join(', ')
}

/** As a person would write it. */
function defaultValue(key: string): string | number | boolean | string[] {
  const { kind, byDefault } = KEYS.get(key) ?? {}
  if (kind === undefined || byDefault === undefined) throw new Error(`there is no key ${key}`)
  return kind.show(kind.read(byDefault(SERVICE, SERVICE_STATE), '/'))
}

function nixType(form: Form): NixType {
  if (form.is === 'list') return { is: 'list', of: nixType(form.of) }
  if (form.is === 'text') return { ...form, pattern: posixPattern(form.pattern) }
  return form
}

/** Any other character is literal and must not be escaped. */
const POSIX_ESCAPED = /[.[()*+?{|^$\\]/
const POSIX_CLASSES: Record<string, string> = { d: '0-9', s: '[:space:]' }

/**
 * Converts a JavaScript pattern to the POSIX extended syntax of Nix. Only constructs with the same meaning in both are accepted.
 *
 * @throws {Error} for a pattern that uses other constructs or is not anchored
 */
export function posixPattern({ source, flags }: RegExp): string {
  const refuse = (what: string) => new Error(`/${source}/${flags}: ${what} is not the same in Nix`)
  if (!source.startsWith('^') || !source.endsWith('$') || source.endsWith('\\$')) throw refuse('a part of a text')
  if (flags.replace('s', '') !== '') throw refuse(`the flag ${flags}`)
  let posix = ''
  let inBrackets = false
  const body = source.slice(1, -1)
  for (const [token] of body.matchAll(/\\.|\(\?:?|./gs)) {
    if (inBrackets) {
      if (token.startsWith('\\') && POSIX_CLASSES[token.slice(1)] === undefined) throw refuse(`${token} in brackets`)
      posix += token.startsWith('\\') ? POSIX_CLASSES[token.slice(1)] : token
      if (token === ']') inBrackets = false
    } else if (token === '(?:') posix += '('
    else if (token === '(?') throw refuse('a group of that kind')
    else if (token === '[') {
      posix += token
      inBrackets = true
    } else if (!token.startsWith('\\')) posix += token
    else if (token === '\\S') posix += '[^[:space:]]'
    else if (POSIX_CLASSES[token.slice(1)] !== undefined) posix += `[${POSIX_CLASSES[token.slice(1)]}]`
    else if (/[A-Za-z0-9]/.test(token.slice(1))) throw refuse(token)
    else posix += POSIX_ESCAPED.test(token.slice(1)) ? token : token.slice(1)
  }
  return posix
}

/** What `agent install --run` writes, in the form of NixOS options. */
export function runJson(): string {
  const conf = (name: string, lines: readonly string[]) => ({
    [`${podman.PODMAN_CONFIG.slice('/etc/'.length)}/${name}`]: { text: `${lines.join('\n')}\n` },
  })
  const managerCommands = (key: string) =>
    podman.MANAGER_SETTINGS.flatMap((line) => (line.startsWith(`${key}=-`) ? line.slice(`${key}=-`.length) : []))
  return json({
    home: RUN_HOME,
    tmpfiles: podman.RUN_TMPFILES,
    etc: {
      ...conf('hooks/loopback.json', podman.LOOPBACK_HOOK),
      ...conf('containers.conf', podman.CONTAINERS_CONF),
      ...conf('storage.conf', podman.STORAGE_CONF),
    },
    socket: unitOptions(podman.PODMAN_SOCKET_UNIT),
    service: unitOptions(podman.PODMAN_SERVICE_UNIT),
    manager: Object.fromEntries(['ExecStartPre', 'ExecStop'].map((key) => [key, managerCommands(key)])),
    limitCgroups: podman.LIMIT_CGROUPS,
    agent: unitOptions(podman.GATEWAY_ACCESS),
    drain: unitOptions(drain.drainUnit(PROGRAM)),
    sleep: unitOptions(drain.sleepUnit(PROGRAM)),
    preDown: `${drain.preDownScript(PROGRAM).join('\n')}\n`,
  })
}

/** What `agent install --volumes` writes, in the form of NixOS options. The module replaces `@images@`. */
export function volumesJson(): string {
  return json({
    directory: volumes.VOLUMES_IMAGES,
    etc: { [volumes.DRIVER_CONF.path]: { text: volumes.DRIVER_CONF.text } },
    udev: volumes.UDEV_RULE,
    socket: unitOptions(volumes.volumesSocketUnit()),
    driver: unitOptions(volumes.driverSocketUnit()),
    mount: unitOptions(volumes.volumesMountUnit('@images@')),
    service: unitOptions(volumes.volumesServiceUnit(PROGRAM, '@images@')),
  })
}

/** What `agent install --vpn` writes, in the form of NixOS options. */
export function vpnJson(): string {
  return json({
    device: VPN_DEVICE,
    devices: [VPN_DEVICE, `${CONTAINER_DEVICES}*`],
    port: VPN_PORT,
    circuitPorts: { from: CIRCUIT_PORTS.first, to: CIRCUIT_PORTS.last },
    socket: unitOptions(netSocketUnit()),
    service: unitOptions(netServiceUnit(PROGRAM)),
  })
}

/** `[Unit]` becomes `unitConfig`, and so on. Commands and repeated settings become lists. */
function unitOptions(lines: readonly string[]): object {
  const sections = lines.join('\n').matchAll(/^\[(\w+)\]((?:\n(?!\[).*)*)/gm)
  const settings = (text: string) =>
    [...Map.groupBy(text.matchAll(/^(\w+)=(.*)$/gm), ([, key = '']) => key)].map(([key, found]) => {
      const values = found.map(([, , value]) => value)
      return [key, key.startsWith('Exec') || values.length > 1 ? values : values[0]]
    })
  return Object.fromEntries(
    [...sections].map(([, name = '', text = '']) => [
      `${name.toLowerCase()}Config`,
      Object.fromEntries(settings(text)),
    ]),
  )
}

function json(value: object): string {
  return `${JSON.stringify(value, undefined, 2)}\n`
}
