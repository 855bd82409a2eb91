/**
 * Translates an app into Podman's description of a container. Supplies add the image, volumes and networks.
 *
 * Known gap: the ban on new cgroups needs cgroup v2 with `nsdelegate`, and systemd as Podman's cgroup manager.
 */
import { constants } from 'node:os'
import type { App, AppHealth } from '../../../../protocols/run/app.ts'
import { AgentError } from '../../../base/error.ts'
import { logQuotaOf } from '../logs/quota.ts'
import type { ContainerSpec } from '../podman/containers.ts'
import type { Engine } from '../podman/podman.ts'
import { gpuDevices, isRenderDevice } from './gpu.ts'
import { LOCALHOST, secretAddress } from './offered-ports.ts'
import { closedPortOf } from './port-check.ts'
import { isPrivileged, isPublicFile } from './rights.ts'
import type { Supplied } from './supply.ts'

/** Marks everything that one node has created for one network. */
export const OWNER_LABEL = 'undernet.owner'
export const STOP_SECONDS = 10
/** The kernel's default period for CPU quotas. */
const CPU_PERIOD_US = 100_000
/** In glibc. systemd stops on SIGRTMIN+3. */
const SIGRTMIN = 34
export const NS_PER_MS = 1_000_000
/** As in Docker, any user of a container may listen on any port of its own network. */
const LOW_PORTS = { 'net.ipv4.ip_unprivileged_port_start': '0' }

export function containerSpec({ name, app, container, project }: Supplied, owner: string): ContainerSpec {
  const {
    offers = [],
    publishes = [],
    binds = [],
    tmpfs = [],
    devices = [],
    memoryBytes,
    milliCpus,
    processes,
    health,
  } = app
  const closed = closedPortOf(app)
  const ports = closed === undefined ? offers : [...offers, { target: closed, proto: 'tcp' }]
  const offered = new Map(ports.map((one) => [portKey(one), one]))
  const address = secretAddress()
  return {
    name: container,
    hostname: app.hostname ?? (app.hostNetwork ? undefined : name),
    labels: { ...app.labels, [OWNER_LABEL]: owner },
    entrypoint: app.entrypoint,
    command: app.command,
    env: { ...app.variables },
    unsetenv: app.unsetVariables,
    // Otherwise the proxy variables of Podman's own environment would reach the container.
    httpproxy: false,
    user: app.user,
    work_dir: app.directory,
    create_working_dir: true,
    groups: app.groups,
    init: app.init,
    terminal: app.terminal,
    stdin: app.openInput,
    ...confinement(app),
    dns_server: app.dns,
    dns_search: app.dnsSearch,
    dns_option: app.dnsOptions,
    shm_size: app.shmBytes,
    sysctl: app.hostNetwork ? app.sysctls : { ...LOW_PORTS, ...app.sysctls },
    r_limits: app.ulimits?.map(({ name: type, soft, hard }) => ({ type, soft: rlimit(soft), hard: rlimit(hard) })),
    stop_signal: app.stopSignal && signalNumber(app.stopSignal),
    stop_timeout: app.stopSeconds ?? STOP_SECONDS,
    // ../logs reads these files.
    log_configuration: { driver: 'k8s-file', size: logQuotaOf({ app, project }).fileBytes },
    ...(app.noLog && { log_configuration: { driver: 'none' } }),
    resource_limits: (memoryBytes ?? milliCpus ?? processes) && {
      pids: processes && { limit: processes },
      memory: memoryBytes && { limit: memoryBytes, swap: memoryBytes },
      cpu: milliCpus && { period: CPU_PERIOD_US, quota: (milliCpus * CPU_PERIOD_US) / 1_000 },
    },
    ...(health && { healthconfig: healthConfig(health) }),
    mounts: [
      ...binds.map(({ source, path, readOnly, slave }) => ({
        type: 'bind',
        source,
        destination: path,
        options: ['rbind', readOnly || isPublicFile(source) ? 'ro' : 'rw', ...(slave ? ['rslave'] : [])],
      })),
      ...tmpfs.map(({ path, options }) => ({ type: 'tmpfs', source: 'tmpfs', destination: path, options })),
    ],
    volumes: [],
    devices: devices.map((path) => ({ path })),
    portmappings: [
      ...offered.values().map(({ target, proto }) => ({ host_ip: address, container_port: target, protocol: proto })),
      ...publishes.map(({ port, target, proto, loopback, address }) => ({
        ...(address && { host_ip: address }),
        ...(loopback && { host_ip: LOCALHOST }),
        host_port: port,
        container_port: target,
        protocol: proto,
      })),
    ],
  }
}

/** rights.ts says which of these need `run:privileged`. */
function confinement(app: App): Partial<ContainerSpec> {
  // Some Podmans give NET_RAW to every container.
  const mayForge = app.privileged || app.addCapabilities?.some((one) => ['NET_RAW', 'ALL'].includes(one))
  // As in Docker, adding wins. Podman would refuse the container.
  const dropped = app.dropCapabilities?.filter((one) => one === 'ALL' || !app.addCapabilities?.includes(one))
  return {
    read_only_filesystem: app.readOnly,
    no_new_privileges: app.noNewPrivileges,
    cap_drop: mayForge ? dropped : [...new Set(dropped).add('NET_RAW')],
    cap_add: app.addCapabilities,
    ...(app.unconfined?.includes('seccomp') && { seccomp_profile_path: 'unconfined' }),
    ...(app.unconfined?.includes('selinux') && { selinux_opts: ['disable'] }),
    ...(app.hostNetwork && { netns: { nsmode: 'host' } }),
    ...(app.hostProcesses && { pidns: { nsmode: 'host' } }),
    privileged: app.privileged,
    // Podman's default is 'true': a command with the name of an init system, which an image can choose, gets a writable cgroup tree.
    systemd: isPrivileged(app) ? 'true' : 'false',
  }
}

/**
 * Any process can mount its own cgroup writable, from namespaces that it creates. With cgroups below that one, it could use up those of the machine, or
 * get around the kernel's protection of its limits. Without `hasOwnCgroups`, this setting would keep the container from starting.
 */
export function forbidCgroups(spec: ContainerSpec, app: App, { hasOwnCgroups }: Pick<Engine, 'hasOwnCgroups'>): void {
  if (!hasOwnCgroups || isPrivileged(app)) return
  spec.resource_limits = Object.assign({ unified: { 'cgroup.max.descendants': '0' } }, spec.resource_limits)
}

/**
 * Lets the container use the files and devices that it gets from the machine. Call once the supplies have added theirs.
 *
 * SELinux denies a container whatever lacks a container's label, and Podman's user cannot relabel the files of the agent or the machine. So such a
 * container is confined as on a machine without SELinux.
 */
export function openMachineFiles(spec: ContainerSpec, app: App, { version }: Pick<Engine, 'version'>): void {
  if (app.gpu) spec.devices.push(...gpuDevices(version).map((path) => ({ path })))
  // What `podman run --group-add keep-groups` sets. Only crun knows it.
  if (spec.devices.some(({ path }) => isRenderDevice(path))) spec.annotations = { 'run.oci.keep_original_groups': '1' }
  const hasFiles = spec.mounts.some(({ type, source }) => type === 'bind' && !isPublicFile(source))
  if (hasFiles || spec.devices.length > 0) spec.selinux_opts = ['disable']
}

/** The kernel's value for unlimited does not fit into a number. */
function rlimit(value: number): unknown {
  return value === -1 ? (JSON as JSON & { rawJSON(text: string): unknown }).rawJSON(String(2n ** 64n - 1n)) : value
}

/** @throws {AgentError} `usage` */
function signalNumber(name: string): number {
  const [, realTime] = /^SIGRTMIN\+(\d+)$/.exec(name) ?? []
  const number = realTime ? SIGRTMIN + Number(realTime) : (constants.signals[name as NodeJS.Signals] ?? Number(name))
  if (number > 0) return number
  throw new AgentError('usage', `there is no signal ${name}`)
}

/** Podman runs the check only when the supervisor asks: without an interval, it starts no systemd timer of its own. */
export function healthConfig({ command, timeoutMs }: AppHealth): NonNullable<ContainerSpec['healthconfig']> {
  if (command.length === 0) return { Test: ['NONE'] }
  return { Test: ['CMD', ...command], Interval: 0, Timeout: timeoutMs * NS_PER_MS, Retries: 1 }
}

/** As Podman names a container's port. */
export function portKey({ target, proto }: { target: number; proto: string }): string {
  return `${target}/${proto}`
}

/** Podman would ignore a limit that it cannot enforce, or fail with a message about a missing file. @throws {AgentError} `failed` */
export function expectLimits({ memoryBytes, milliCpus, processes }: App, { controllers }: Engine): void {
  for (const [limit, controller, flag] of [
    [memoryBytes, 'memory', '--memory'],
    [milliCpus, 'cpu', '--cpu'],
    [processes, 'pids', 'pids_limit'],
  ] as const) {
    if (limit === undefined || controllers.includes(controller)) continue
    throw new AgentError(
      'failed',
      `${flag} cannot be enforced: Podman lacks the cgroup v2 controller "${controller}"`,
      {
        next: `Leave out ${flag}, or run \`agent doctor\` on that machine.`,
      },
    )
  }
}
