/** Which grants a member needs to have this node run an app. The node's own user needs none. See protocols/run/spec.md. */
import type { Member } from '../../../../protocols/membership/certificate.ts'
import { type App, servicesOf } from '../../../../protocols/run/app.ts'
import type { RunRequest } from '../../../../protocols/run/exchange.ts'

/** Files that every container may read. */
const PUBLIC_FILES = ['/etc/localtime', '/etc/timezone']

/** Podman's defaults, which people add back after dropping all, and some that mean nothing without root. NET_RAW could forge addresses. */
const PLAIN_CAPABILITIES = [
  ...'CHOWN DAC_OVERRIDE FOWNER FSETID KILL NET_BIND_SERVICE SETFCAP SETGID SETPCAP SETUID SYS_CHROOT'.split(' '),
  ...'AUDIT_WRITE IPC_LOCK SYS_NICE SYS_RESOURCE'.split(' '),
]

/** Limits and tuning. Others change which packets a container sends, accepts or forwards: `route_localnet` lets the machine's loopback answer it. */
const PLAIN_SYSCTLS = [
  /^(?:kernel|fs\.mqueue|net\.unix)\./,
  /^net\.core\.(?:somaxconn|[rw]mem_\w+)$/,
  /^net\.ipv4\.(?:tcp_\w+|udp_[rw]mem_min|ping_group_range)$/,
  /^net\.ipv4\.ip_(?:unprivileged_port_start|local_port_range|local_reserved_ports)$/,
  /^net\.ipv6\.conf\.[\w-]+\.disable_ipv6$/,
]

const VERBS: Record<Exclude<RunRequest['op'], 'volumes' | 'newer'>, string> = {
  fit: 'run:start',
  fetch: 'run:start',
  pull: 'run:start',
  run: 'run:start',
  standby: 'run:start',
  vote: 'run:host',
  rollback: 'run:start',
  start: 'run:start',
  stop: 'run:stop',
  remove: 'run:stop',
  purge: 'run:stop',
  'delete-volume': 'run:stop',
  'replicate-volume': 'run:stop',
  logs: 'run:logs',
  stats: 'run:logs',
  exec: 'run:exec',
  files: 'run:exec',
  // A job could do the same.
  'volume-files': 'run:start',
  // The manifest holds the app's secrets, which `exec` can read as well.
  app: 'run:exec',
}

/** These give control of an instance that exists, or its secrets. */
const ENTERING = new Set<RunRequest['op']>(['run', 'rollback', 'start', 'exec', 'files', 'app'])

export type Asker = {
  member: Member
  /** @throws {AgentError} `not-allowed` unless the member has this verb on this node */
  expect(verb: string): void
  may(verb: string): boolean
}

/** Without those for what an app uses. */
export function verbsOf(request: RunRequest): string[] {
  // Its reply is filtered instead.
  if (request.op === 'volumes' || request.op === 'newer') return []
  return [`${VERBS[request.op]} ${request.name}`, ...('volume' in request ? [`volume:use ${request.volume}`] : [])]
}

/** Whether the request reaches what the instance in its slot uses. The log of one's own app does: it shows whatever its author likes. */
export function isEntering({ op }: RunRequest, isOwnApp: boolean): boolean {
  return ENTERING.has(op) || (op === 'logs' && isOwnApp)
}

/** Besides `run:start`. Supplies check the verbs for what they fetch. */
export function verbsFor(name: string, app: App): string[] {
  const { volumes = [], vpcs = [], publishes = [] } = app
  return [
    ...servicesOf(name, app).map(({ service }) => `service:offer ${service}`),
    ...volumes.map((one) => `volume:use ${one.name}`),
    ...vpcs.map((one) => `vpc:use ${one.name}`),
    ...(app.networkOf ? [`run:exec ${app.networkOf}`] : []),
    ...(publishes.length > 0 ? [`run:publish ${name}`] : []),
    ...(isPrivileged(app) ? [`run:privileged ${name}`] : []),
  ]
}

/** Whether the app could reach beyond its container, and so control every container of this node, in any network. */
export function isPrivileged(app: App): boolean {
  const { devices = [], unconfined = [], binds = [], addCapabilities = [], sysctls = {} } = app
  return (
    [app.privileged, app.hostNetwork, app.hostProcesses].includes(true) ||
    devices.length > 0 ||
    unconfined.length > 0 ||
    binds.some(({ source }) => !isPublicFile(source)) ||
    addCapabilities.some((one) => !PLAIN_CAPABILITIES.includes(one)) ||
    Object.keys(sysctls).some((key) => !PLAIN_SYSCTLS.some((plain) => plain.test(key)))
  )
}

/** These are always mounted read-only. */
export function isPublicFile(path: string): boolean {
  return PUBLIC_FILES.includes(path)
}
