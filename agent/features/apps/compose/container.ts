/** The keys of a service that describe its process: command, variables, health, limits and rights. Each key has one entry in KEYS. */

import { HOST_GATEWAY, STOP_SECONDS_MAX } from '../../../../protocols/run/app.ts'
import { decodeText } from '../../../base/user-text.ts'
import type { Draft, Fields } from './draft.ts'
import { FILE_BYTES_MAX } from './environment.ts'
import type { Field } from './field.ts'
import { readLocalFile, shown } from './local-file.ts'
import { readLogOptions } from './log-options.ts'
import type { Project } from './project.ts'
import { type Lookup, parseEnvFile, parseRawEnvFile } from './variables.ts'
import { splitWords } from './words.ts'

/** Docker's defaults. */
const HEALTH = { intervalMs: 30_000, timeoutMs: 30_000, retries: 3, startMs: 0 }
/** Per service. */
const ENV_FILES_MAX = 16
/** What a user manager of systemd gets by default. Podman has no rights, so it cannot raise them. */
const USUAL_ULIMITS: Readonly<Record<string, number>> = { nofile: 524_288, memlock: 8 * 1024 * 1024 }

type Translate = (field: Field, draft: Draft, project: Project, service: Field) => void
type KeyFor<Value> = { [Key in keyof Fields]-?: Value extends Fields[Key] ? Key : never }[keyof Fields]

const text =
  (key: KeyFor<string>): Translate =>
  (field, draft) =>
    draft.set(field, key, field.text || undefined)
const flag =
  (key: KeyFor<true>): Translate =>
  (field, draft) =>
    draft.set(field, key, field.flag() || undefined)
const size =
  (key: KeyFor<number>): Translate =>
  (field, draft) =>
    draft.set(field, key, field.bytes() || undefined)
const each =
  (
    key: KeyFor<string[]> & ('groups' | 'dns' | 'dnsSearch' | 'dnsOptions' | `${string}Capabilities`),
    as = (one: string) => one,
  ): Translate =>
  (field, draft) => {
    for (const item of field.items()) draft.add(item, key, as(item.text))
  }
const record =
  (key: 'labels' | 'sysctls'): Translate =>
  (field, draft) => {
    for (const [name, value] of field.entries()) draft.put(value, key, name, value.value)
  }
const skipped =
  (why: string): Translate =>
  (field) =>
    field.skip(why)
const capability = (name: string) => name.toUpperCase().replace(/^CAP_/, '')

/** In this order: `environment` overrides `env_file`, and `labels` overrides `label_file`. */
const KEYS: Readonly<Record<string, Translate>> = {
  entrypoint(field, draft) {
    const words = wordsOf(field)
    // `entrypoint: [""]` is how people remove the image's.
    draft.set(field, 'entrypoint', words?.length === 1 && words[0] === '' ? [] : words)
  },
  command: (field, draft) => draft.set(field, 'command', wordsOf(field)),
  env_file: valueFiles('variables'),
  environment,
  user,
  group_add: each('groups'),
  working_dir: text('directory'),
  hostname: text('hostname'),
  domainname,
  label_file: valueFiles('labels'),
  labels: record('labels'),
  init: flag('init'),
  tty: flag('terminal'),
  stdin_open: flag('openInput'),
  healthcheck,
  restart,
  stop_signal: (field, draft) =>
    draft.set(field, 'stopSignal', field.text.toUpperCase().replace(/^(?=[A-Z])(SIG)?/, 'SIG')),
  stop_grace_period: gracePeriod,
  dns(field, draft, project, service) {
    each('dns')(field, draft, project, service)
    if (project.services.size > 1) field.note('with Podman 4.3, the service can then no longer find the others by name')
  },
  dns_search: each('dnsSearch'),
  dns_opt: each('dnsOptions'),
  extra_hosts: extraHosts,

  mem_limit: size('memoryBytes'),
  shm_size: size('shmBytes'),
  cpus,
  pids_limit: processes,
  ulimits,
  sysctls: record('sysctls'),

  read_only: flag('readOnly'),
  cap_add: each('addCapabilities', capability),
  cap_drop: each('dropCapabilities', capability),
  security_opt: securityOptions,
  privileged: flag('privileged'),
  pid: (field, draft) =>
    field.text === 'host' ? draft.set(field, 'hostProcesses', true) : field.refuse('only `host` is supported'),
  devices,
  gpus,
  runtime: (field, draft) =>
    field.text === 'nvidia' ? draft.set(field, 'gpu', true) : field.refuse('the node chooses the runtime'),

  logging,
  mem_reservation: skipped('a node reserves the memory limit'),
  memswap_limit: skipped('the node decides about swap'),
  cpu_shares: skipped('all containers have the same weight; `cpus` sets a limit'),
  attach: skipped('`agent up` does not follow logs; `agent logs -f` does'),
  develop: skipped('`agent up` does not watch files'),
}

export function translateContainer(service: Field, draft: Draft, project: Project): void {
  for (const [key, translate] of Object.entries(KEYS)) {
    const field = service.get(key)
    if (field !== undefined) translate(field, draft, project, service)
  }
  const deploy = service.get('deploy')
  if (deploy !== undefined) translateDeploy(deploy, draft)
}

function translateDeploy(deploy: Field, draft: Draft): void {
  const limits = deploy.get('resources')?.get('limits')
  const [memory, cores, pids] = ['memory', 'cpus', 'pids'].map((key) => limits?.get(key))
  if (memory) draft.set(memory, 'memoryBytes', memory.bytes() || undefined)
  if (cores) cpus(cores, draft)
  if (pids) processes(pids, draft)

  const reservations = deploy.get('resources')?.get('reservations')
  reservations?.get('memory')?.skip('a node reserves the memory limit')
  reservations?.get('cpus')?.skip('a node does not reserve cores')
  const wanted = reservations?.get('devices')
  if (wanted) gpus(wanted, draft)

  const policy = deploy.get('restart_policy')
  if (policy) restart(policy.get('condition') ?? policy, draft)
  const attempts = policy?.get('max_attempts')
  if (attempts && draft.fields.restart === 'on-failure')
    draft.set(attempts, 'restartsMax', attempts.number() || undefined)
  else attempts?.skip('it counts only with `condition: on-failure`')
  for (const key of ['delay', 'window']) policy?.get(key)?.skip('the node decides when to restart')
  deploy.get('labels')?.skip('only containers have labels')
}

function wordsOf(field: Field): string[] | undefined {
  if (field.isList) return field.items().map(({ text }) => text)
  const split = splitWords(field.text)
  if (typeof split === 'string') field.refuse(split)
  else if (split.dropped !== undefined)
    field.note(
      `ends before the ${split.dropped[0]}, as in Docker, since no shell runs it. For a shell, write sh -c "…"`,
    )
  return typeof split === 'string' ? undefined : split.words
}

function valueFiles(key: 'variables' | 'labels'): Translate {
  return (field, draft, { findings }, service) => {
    if (field.items().length > ENV_FILES_MAX) field.refuse(`names more than ${ENV_FILES_MAX} files`)
    const own = new Map(key === 'variables' ? service.get('environment')?.entries() : [])
    const earlier = new Map<string, string>()
    for (const item of field.items().slice(0, ENV_FILES_MAX)) {
      const named = item.get('path') ?? item
      const isRequired = item.get('required')?.flag() ?? true
      const format = item.get('format')
      if (format && format.text !== 'raw') format.refuse('must be raw, or left out')
      const file = readLocalFile(named.path, FILE_BYTES_MAX, findings.paths)
      if (file.fault !== undefined) {
        if (isRequired || !file.isMissing) item.refuse(`${named.text} ${file.fault}`)
        continue
      }
      const known: Lookup = (name) => (key === 'variables' ? item.tree.lookup(name) : undefined) ?? valueIn(own, name)
      const parse = format ? parseRawEnvFile : parseEnvFile
      const values = parse(shown(named.path), decodeText(file.bytes), known, findings, earlier)
      for (const [name, value] of values) {
        earlier.set(name, value)
        draft.put(item, key, name, value)
      }
    }
  }
}

function valueIn(entries: ReadonlyMap<string, Field>, name: string): string | undefined {
  const field = entries.get(name)
  return field?.isNull ? field.tree.lookup(name) : field?.value
}

/** A name that has no value anywhere is unset, even if an env file or the image sets it. */
function environment(field: Field, draft: Draft): void {
  const entries = new Map(field.entries())
  const unset: string[] = []
  for (const [name, from] of entries) {
    const value = valueIn(entries, name)
    if (value !== undefined) draft.put(from, 'variables', name, value)
    else {
      delete draft.fields.variables?.[name]
      unset.push(name)
    }
  }
  if (unset.length > 0) draft.set(field, 'unsetVariables', unset.sort())
}

/** `${UID}:${GID}` leaves either part empty if it is not set. */
function user(field: Field, draft: Draft): void {
  draft.set(field, 'user', field.text.replace(/^:/, '0:').replace(/:$/, '') || undefined)
}

/** Podman has no such setting. Programs use it to find the full name, as `hostname -f` does. */
function domainname(field: Field, draft: Draft, _: Project, service: Field): void {
  if (field.text === '') return
  const name = `${draft.fields.hostname ?? service.key.replace(/^services\./, '')}.${field.text}`
  field.note(`becomes part of the host name, which is ${name}`)
  draft.set(field, 'hostname', name)
}

function healthcheck(field: Field, draft: Draft): void {
  const test = field.get('test')
  const [kind, ...words] = test?.isList ? test.items().map(({ text }) => text) : ['CMD-SHELL', test?.text ?? '']
  const said = {
    intervalMs: field.get('interval')?.ms(),
    timeoutMs: field.get('timeout')?.ms(),
    retries: field.get('retries')?.number(),
    startMs: field.get('start_period')?.ms(),
  }
  // As in Docker, zero means the default.
  const timing = Object.fromEntries(Object.entries(said).filter(([, value]) => value))
  const health = { ...HEALTH, ...timing }
  field.get('start_interval')?.skip('the node decides how often it checks a starting container')
  if (field.get('disable')?.flag() || kind === 'NONE') draft.set(field, 'health', { ...health, command: [] })
  else if (test === undefined || kind === undefined) draft.set(field, 'healthTiming', timing)
  else if (kind === 'CMD') draft.set(field, 'health', { ...health, command: words })
  else if (kind === 'CMD-SHELL') draft.set(field, 'health', { ...health, command: ['/bin/sh', '-c', ...words] })
  else test.refuse('must start with CMD, CMD-SHELL or NONE')
}

/** `field` is `restart`, or a restart policy or its condition. */
function restart(field: Field, draft: Draft): void {
  const [policy = '', attempts] = field.isMap ? ['any'] : field.text.split(':')
  if (['always', 'unless-stopped', 'any'].includes(policy)) draft.set(field, 'restart', 'always')
  else if (policy === 'on-failure') draft.set(field, 'restart', 'on-failure')
  else if (['no', 'none', ''].includes(policy)) delete draft.fields.restart
  else field.refuse('must be no, always, unless-stopped or on-failure')
  delete draft.fields.restartsMax
  if (attempts !== undefined && (policy !== 'on-failure' || !/^\d+$/.test(attempts)))
    field.refuse('only on-failure takes a number, as in on-failure:3')
  else draft.set(field, 'restartsMax', Number(attempts) || undefined)
}

function gracePeriod(field: Field, draft: Draft): void {
  const seconds = Math.ceil((field.ms() ?? 0) / 1_000)
  if (seconds > STOP_SECONDS_MAX) field.refuse(`a node waits ${STOP_SECONDS_MAX} s at most`)
  else draft.set(field, 'stopSeconds', seconds)
}

function extraHosts(field: Field, draft: Draft): void {
  // Merged files give a list of both forms.
  const hosts = field.items().flatMap((one) => {
    if (one.isMap)
      return one.entries().flatMap(([name, all]) => all.items().map((item) => ({ item, name, address: item.text })))
    const [, name = '', address = ''] = /^([^:=]*)[:=](.*)$/.exec(one.text) ?? []
    return { item: one, name, address }
  })
  for (const { item, name, address } of hosts) {
    if (address === HOST_GATEWAY)
      item.note(
        'leads to the machine that runs the service; as in Docker, not to programs that listen on localhost only',
      )
    draft.add(item, 'hosts', { name, address: address.replace(/^\[(.*)\]$/, '$1') })
  }
}

function cpus(field: Field, draft: Draft): void {
  draft.set(field, 'milliCpus', Math.round((field.number() ?? 0) * 1_000) || undefined)
}

function processes(field: Field, draft: Draft): void {
  const limit = field.number() ?? 0
  if (limit > 0) draft.set(field, 'processes', limit)
  else field.skip("the node's own limit applies")
}

function ulimits(field: Field, draft: Draft): void {
  for (const [name, value] of field.entries()) {
    const [soft = 0, hard = 0] = ['soft', 'hard'].map((key) => (value.get(key) ?? value).number())
    draft.add(value, 'ulimits', { name, soft, hard })
    if (hard === -1 || hard > (USUAL_ULIMITS[name] ?? Number.POSITIVE_INFINITY))
      value.note("the service will not start if this is above the limit of the node's user undernet-run")
  }
}

function securityOptions(field: Field, draft: Draft): void {
  for (const item of field.items()) {
    const option = item.text.replace('=', ':')
    if (/^no-new-privileges(:true)?$/.test(option)) draft.set(item, 'noNewPrivileges', true)
    else if (option === 'no-new-privileges:false') delete draft.fields.noNewPrivileges
    else if (option === 'seccomp:unconfined') draft.add(item, 'unconfined', 'seccomp')
    else if (option === 'label:disable') draft.add(item, 'unconfined', 'selinux')
    else if (option === 'apparmor:unconfined') item.skip('rootless containers have no AppArmor profile')
    else item.refuse('only no-new-privileges, seccomp:unconfined, apparmor:unconfined and label:disable are supported')
  }
}

function devices(field: Field, draft: Draft): void {
  for (const item of field.items()) {
    const [source = '', given, access = 'rwm'] = item.isMap
      ? ['source', 'target', 'permissions'].map((key) => item.get(key)?.text)
      : item.text.split(':')
    const target = given || source
    const isWritable = access.includes('w')
    const device = target === source && isWritable ? source : `${source}:${target}${isWritable ? '' : ':r'}`
    if (/^[\w.]+\/gpu=all$/.test(source)) draft.set(item, 'gpu', true)
    else if (!target.startsWith('/') || (source + target).includes(':') || !/^[rwm]{1,3}$/.test(access))
      item.refuse('must be like /dev/ttyUSB0, /dev/ttyUSB0:/dev/zigbee or /dev/sda:/dev/sda:r')
    // An override file replaces a device by naming the same target.
    else draft.add(item, 'devices', device, (one) => one.split(':')[1] ?? one)
  }
}

function gpus(field: Field, draft: Draft): void {
  for (const item of field.items()) {
    const kinds = item.get('capabilities')?.items() ?? []
    const isGpu =
      item.get('driver')?.text === 'nvidia' || kinds.length === 0 || kinds.some(({ text }) => text === 'gpu')
    if (!isGpu) item.refuse('only GPUs can be reserved; list other devices under `devices`')
    else draft.set(item, 'gpu', true)
    if (item.get('count')?.text !== 'all') item.get('count')?.skip("the container gets all of the node's GPUs")
  }
}

function logging(field: Field, draft: Draft): void {
  const driver = field.get('driver')
  if (driver?.text === 'none') {
    draft.set(driver, 'noLog', true)
    field.get('options')?.skip('there is no log')
  } else if (['json-file', 'local', ''].includes(driver?.text ?? '')) readLogOptions(field, draft)
  else field.refuse('only `none` and the log of the node are supported, which `agent logs` shows')
}
