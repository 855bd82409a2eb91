/**
 * Compares a plan with what `docker-compose config` makes of the same files. Both are brought into one form, key by key. What differs by design is
 * left out: names of volumes and networks, the sources of mounts, and keys that the plan notes as having no effect.
 */
import { spawnSync } from 'node:child_process'
import { posix } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import type { Plan, PlannedService } from '../../agent/features/apps/compose/plan.ts'

type Limits = { memory?: string; cpus?: number; pids?: number }
type Service = {
  [key: string]: unknown
  environment?: Record<string, string | null>
  healthcheck?: { test?: string[]; disable?: boolean; retries?: number } & Partial<Record<Duration, string>>
  deploy?: { replicas?: number; resources?: { limits?: Limits }; restart_policy?: { condition?: string } }
  ports?: { target: number; published?: string; protocol: string }[]
  ulimits?: Record<string, number | { soft?: number; hard?: number }>
  depends_on?: Record<string, { condition: string; required: boolean }>
  networks?: Record<string, { aliases?: string[] } | null>
  devices?: { source: string; target: string }[]
  build?: {
    context: string
    dockerfile?: string
    dockerfile_inline?: string
    target?: string
    args?: object
    labels?: object
  }
} & Partial<Record<'volumes' | 'secrets' | 'configs', { source?: string; target?: string; read_only?: boolean }[]>> &
  Partial<Record<'entrypoint' | 'cap_add' | 'cap_drop' | 'extra_hosts' | 'tmpfs' | 'security_opt', string[]>> &
  Partial<Record<'restart' | 'user' | 'hostname' | 'domainname' | 'stop_grace_period' | 'stop_signal', string>>
type Duration = 'interval' | 'timeout' | 'start_period'
export type Config = { services: Record<string, Service> }
/** Docker's value and ours, by key. */
type Pairs = Record<string, [theirs: unknown, ours: unknown]>

const UNIT_MS: Readonly<Record<string, number>> = { ms: 1, s: 1_000, m: 60_000, h: 3_600_000 }

/** Undefined if Docker Compose rejects the project. */
export function configOf(directory: string): Config | undefined {
  const { status, stdout } = spawnSync('docker-compose', ['config', '--format', 'json'], { cwd: directory })
  // It doubles each dollar sign, so that its output can be read again.
  return status === 0 ? (JSON.parse(String(stdout).replaceAll('$$', '$')) as Config) : undefined
}

export function differences(plan: Plan, config: Config): { key: string; theirs: unknown; ours: unknown }[] {
  const names = [Object.keys(config.services).sort(), plan.services.map(({ service }) => service).sort()] as const
  if (!isDeepStrictEqual(...names)) return [{ key: 'services', theirs: names[0], ours: names[1] }]
  return plan.services.flatMap((one) => {
    const service = config.services[one.service] ?? {}
    const pairs = { ...processOf(service, one), ...limitsOf(service, one), ...surroundingsOf(service, one) }
    return Object.entries(pairs)
      .filter(([, [theirs, ours]]) => !isDeepStrictEqual(said(theirs), said(ours)))
      .map(([key, [theirs, ours]]) => ({ key, theirs, ours }))
  })
}

function processOf(service: Service, { app, build }: PlannedService): Pairs {
  const { healthcheck: check, entrypoint, restart, deploy } = service
  const [kind, ...words] = check?.disable ? ['NONE'] : (check?.test ?? [])
  const timing = app.health ?? app.healthTiming
  const isDefault = app.health !== undefined
  const policy = deploy?.restart_policy ? (deploy.restart_policy.condition ?? 'any') : restart
  const unset = (app.unsetVariables ?? []).map((name) => [name, null])
  return {
    image: build ? [0, 0] : [service.image, app.image],
    build: [
      service.build &&
        [service.build.target, service.build.args, service.build.labels, service.build.dockerfile_inline].map(said),
      service.build && [build?.target, build?.args, build?.labels, build?.inline].map(said),
    ],
    'build.context':
      typeof build?.context === 'string' ? [service.build?.context ?? build.context, build.context] : [0, 0],
    'build.dockerfile': [service.build?.dockerfile ?? 'Dockerfile', (service.build && build?.file) ?? 'Dockerfile'],
    entrypoint: [
      entrypoint?.join() === '' ? 'none' : entrypoint,
      app.entrypoint?.length === 0 ? 'none' : app.entrypoint,
    ],
    command: [service.command, app.command],
    environment: [service.environment, { ...app.variables, ...Object.fromEntries(unset) }],
    labels: [service.labels, app.labels],
    user: [service.user?.replace(/^:/, '0:').replace(/:$/, ''), app.user],
    group_add: [service.group_add, app.groups],
    working_dir: [service.working_dir, app.directory],
    flags: [
      [service.init, service.tty, service.stdin_open, service.read_only, service.privileged, service.pid].map(Boolean),
      [app.init, app.terminal, app.openInput, app.readOnly, app.privileged, app.hostProcesses].map(Boolean),
    ],
    'healthcheck.test': [kind === 'CMD-SHELL' ? ['/bin/sh', '-c', ...words] : words, app.health?.command],
    healthcheck: [
      [
        msOf(check?.interval) || (isDefault && 30_000),
        msOf(check?.timeout) || (isDefault && 30_000),
        check?.retries || (isDefault && 3),
        msOf(check?.start_period),
      ].map(said),
      [timing?.intervalMs, timing?.timeoutMs, timing?.retries, timing?.startMs].map(said),
    ],
    restart: [policy?.replace(/^(?:unless-stopped|any)$/, 'always').replace(/^(?:no|none)$|:.*/, ''), app.restart],
    stop_grace_period: [Math.ceil(msOf(service.stop_grace_period) / 1_000), app.stopSeconds],
    stop_signal: [service.stop_signal?.replace(/^SIG/, ''), app.stopSignal?.replace(/^SIG/, '')],
  }
}

function limitsOf(service: Service, { app, replicas }: PlannedService): Pairs {
  const limits = service.deploy?.resources?.limits
  const capabilities = (all: string[] = []) => new Set(all.map((one) => one.toUpperCase().replace(/^CAP_/, '')))
  const ulimits = Object.entries(service.ulimits ?? {}).map(([name, one]) =>
    typeof one === 'number' ? { name, soft: one, hard: one } : { name, soft: one.soft ?? 0, hard: one.hard ?? 0 },
  )
  return {
    memory: [Number(limits?.memory ?? service.mem_limit ?? 0), app.memoryBytes],
    cpus: [Math.round(1_000 * Number(limits?.cpus ?? service.cpus ?? 0)), app.milliCpus],
    pids_limit: [Math.max(0, Number(limits?.pids ?? service.pids_limit ?? 0)), app.processes],
    shm_size: [Number(service.shm_size ?? 0), app.shmBytes],
    ulimits: [new Set(ulimits), new Set(app.ulimits)],
    sysctls: [service.sysctls, app.sysctls],
    cap_add: [capabilities(service.cap_add), new Set(app.addCapabilities)],
    cap_drop: [capabilities(service.cap_drop), new Set(app.dropCapabilities)],
    security_opt: [service.security_opt?.some((one) => /^no-new-privileges(?:.true)?$/.test(one)), app.noNewPrivileges],
    replicas: replicas === 'each' ? [0, 0] : [service.deploy?.replicas ?? service.scale ?? 1, replicas],
  }
}

function surroundingsOf(service: Service, { app, needs, service: name }: PlannedService): Pairs {
  const ports = (service.ports ?? []).map(({ published, target, protocol }) =>
    [Number.parseInt(published ?? '', 10) || target, target, protocol].join(),
  )
  const opened = [...(app.offers ?? []), ...(app.publishes ?? [])].map((one) =>
    [one.port, one.target, one.proto].join(),
  )
  const conditions = Object.entries(service.depends_on ?? {}).map(([other, { condition, required }]) =>
    [other, condition.split('_')[1], required].join(),
  )
  const targets = [
    ...(service.volumes ?? []).map(({ target = '' }) => posix.resolve('/', target)),
    ...(service.tmpfs ?? []).map((one) => posix.resolve('/', one.replace(/:.*/, ''))),
    ...(service.configs ?? []).map(({ source = '', target = source }) => posix.resolve('/', target)),
    ...(service.secrets ?? []).map(({ source = '', target = source }) => posix.resolve('/run/secrets', target)),
  ]
  // Whatever carries it: a volume, a bind or copies.
  const paths = Object.values(app)
    .flat()
    .flatMap((one) => (typeof one === 'object' && 'path' in one ? `${one.path}/` : []))
  const aliases = Object.values(service.networks ?? {}).flatMap((one) => one?.aliases ?? [])
  const isOnNetworks = service.network_mode === undefined
  return {
    hostname: [
      service.domainname ? `${service.hostname ?? name}.${service.domainname}` : service.hostname,
      app.hostname,
    ],
    ports: app.hostNetwork ? [0, 0] : [new Set(ports), new Set(opened)],
    networks: isOnNetworks ? [Object.keys(service.networks ?? {}).length, app.vpcs?.length] : [0, 0],
    aliases: [aliases, aliases.filter((alias) => app.vpcs?.some((one) => one.aliases?.includes(alias)))],
    dns: [
      [service.dns, service.dns_search, service.dns_opt].map(said),
      [app.dns, app.dnsSearch, app.dnsOptions].map(said),
    ],
    extra_hosts: [new Set(service.extra_hosts), new Set(app.hosts?.map((one) => `${one.name}=${one.address}`))],
    devices: [
      service.devices
        ?.filter(({ source }) => source.startsWith('/'))
        .map(({ source, target }) => `${source}:${target}`),
      app.devices?.map((one) => (one.includes(':') ? one.replace(/:r$/, '') : `${one}:${one}`)),
    ],
    depends_on: [
      new Set(conditions),
      new Set(needs.map((one) => [one.service, one.condition, !one.isOptional].join())),
    ],
    mounts: [targets, targets.filter((target) => paths.some((path) => path.startsWith(`${target}/`)))],
  }
}

/** Undefined for all ways to say nothing. */
function said(value: unknown): unknown {
  const isEmpty =
    value instanceof Set ? value.size === 0 : typeof value === 'object' && Object.keys(value ?? {}).length === 0
  return !value || isEmpty ? undefined : value
}

function msOf(duration = ''): number {
  const parts = [...duration.matchAll(/([\d.]+)(ms|s|m|h)/g)]
  return parts.reduce((sum, [, digits, unit = '']) => sum + Number(digits) * (UNIT_MS[unit] ?? 0), 0)
}
