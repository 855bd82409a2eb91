/**
 * Generates the agent's systemd unit and system user. `agent install` writes them, the Debian package ships them, and the NixOS module is compared
 * with them. The same options always produce the same bytes.
 *
 * Requires systemd 252 or newer. A test keeps the `systemd-analyze security` exposure at 2.0 or below. Deliberately not restricted: the network,
 * which is the agent's purpose; MemoryDenyWriteExecute, because V8 compiles code; PrivateUsers, because the agent identifies local users from the
 * kernel's socket table; and read access to the file system, because it shares the Nix store.
 *
 * Known gap: with systemd 252, an intruder can have another program killed, by naming a main process whose pid is then
 * reused. A file system that is mounted after the start is not read-only for the service.
 */
import type { Keys } from '../../tools/config/values.ts'

/** Names the unit, the user, the group and the directories under /etc, /var/lib and /run. */
export const SERVICE_NAME = 'undernet'
/** See socket-unit.ts. */
export const IPV6_SOCKET_UNIT = `${SERVICE_NAME}-ipv6.socket`

export const NIX_DAEMON_DIRECTORY = '/nix/var/nix/daemon-socket'
/** Root's links to what the sandbox hides. */
export const SANDBOX_LINKS = `/run/${SERVICE_NAME}-sandbox`
const NIX_DAEMON_LINK = `${SANDBOX_LINKS}/nix-daemon`

/** How long anyone waits for a start or a stop: a minute more than TimeoutStartSec. */
export const JOB_SECONDS_MAX = 360

/** For launchers. On SIGUSR1, Node would open its debugger to every local user. */
export const NO_DEBUGGER_FLAG = '--disable-sigusr1'

/** The first systemd version that supports restart backoff. */
const BACKS_OFF_SINCE = 254
/** Sets `group` to the service's cgroup, or exits. It needs cgroup v2. */
const FIND_GROUP = [
  'while IFS=: read -r id _ path; do [ $id = 0 ] && group=/sys/fs/cgroup$path; done </proc/self/cgroup',
  `case $group in */${SERVICE_NAME}.service) [ -e $group/cgroup.procs ] || exit 0;; *) exit 0;; esac`,
]
/** Kills the whole cgroup at once, including this shell, so that changing pids does not help. It needs Linux 5.14. */
const KILL_GROUP = [...FIND_GROUP, '[ ! -e $group/cgroup.kill ] || echo 1 >$group/cgroup.kill'].join('; ')
/** Unless this shell is alone in its cgroup, kills them all at once and fails, so that systemd tries again. It must not fork. */
const END_SURVIVORS = [
  ...FIND_GROUP,
  'count=0',
  'while read -r _; do count=$((count + 1)); done <$group/cgroup.procs',
  '[ $count = 1 ] && exit 0',
  'echo Killing the processes that the last agent has left. >&2',
  'echo 1 >$group/cgroup.kill',
  'exit 1',
].join('; ')
/**
 * Makes the link lead to nix-daemon's real directory while only root can change the way there, and removes it otherwise. FUSE (65735546) can fake
 * owners. Several units may run this at once. It writes through /proc/1/root, because a unit's private /run applies to root's commands too.
 * It fails only if the link is needed and cannot be made.
 */
const LINK_NIX_DAEMON = [
  `link=/proc/1/root${NIX_DAEMON_LINK}`,
  'no_link() { rm -f "$link"; exit 0; }',
  'way=$(realpath -qe /nix/var/nix) || no_link',
  'is_safe() { [ -O . ] && [ $((0$(stat -c %a .) & 022)) = 0 ] && [ $(stat -fc %t .) != 65735546 ]; }',
  'set -f; IFS=/; cd /',
  'for name in $way; do [ ! -L "./$name" ] && cd "./$name" && is_safe || no_link; done',
  `mkdir -p /proc/1/root${SANDBOX_LINKS}`,
  '[ "$(readlink "$link")" = "$way/daemon-socket" ] || ln -sfT "$way/daemon-socket" "$link"',
].join('; ')
/** The version in Debian 12. */
const SYSTEMD_VERSION = 252
/** The exit status for a configuration error, which a restart would not fix. */
const EXIT_USAGE = 2
const NO_CAPABILITIES = [
  { key: 'CapabilityBoundingSet', value: '' },
  { key: 'AmbientCapabilities', value: '' },
]

export type UnitOptions = {
  /** Those with a `credential` can be set from /etc/credstore. */
  keys: Keys
  /** The command before `start`, with absolute paths: a launcher, or Node with its flags and the bundle. */
  program: readonly string[]
  /** Arguments after `start`. */
  flags?: readonly string[]
  /** The target systemd version. Newer ones support more settings. */
  systemdVersion?: number
}

/** The comment is written above its setting. */
type Setting = { key: string; value: string; comment?: string }
type UnitSections = { section: 'Unit' | 'Service' | 'Install'; settings: Setting[] }[]

/** The unit as text. */
export function serviceUnit(options: UnitOptions): string {
  const blocks = unitSections(options).map(({ section, settings }) =>
    [
      `[${section}]`,
      ...settings.flatMap(({ key, value, comment }) => [...(comment ? [`# ${comment}`] : []), `${key}=${value}`]),
    ].join('\n'),
  )
  return `# The undernet agent. To override settings: systemctl edit ${SERVICE_NAME}\n${blocks.join('\n\n')}\n`
}

/** The unit as data, for other unit generators. */
export function unitSections({
  keys,
  program,
  flags = [],
  systemdVersion = SYSTEMD_VERSION,
}: UnitOptions): UnitSections {
  return [
    {
      section: 'Unit',
      settings: [
        { key: 'Description', value: 'undernet agent: shares Nix paths, images and services among nodes' },
        {
          key: 'After',
          value: 'network.target nss-lookup.target nix.mount nix-var.mount nix-daemon.socket',
          comment: 'InaccessiblePaths hides only what exists at the start.',
        },
        {
          key: 'PartOf',
          value: `${SERVICE_NAME}.socket`,
          comment: 'While that unit is active, any client starts the agent again, unless the agent is masked.',
        },
        { key: 'StartLimitIntervalSec', value: '0', comment: 'Never give up restarting.' },
        {
          key: 'JobRunningTimeoutSec',
          value: `${JOB_SECONDS_MAX}s`,
          comment: 'A compromised agent can extend the other timeouts forever.',
        },
      ],
    },
    {
      section: 'Service',
      settings: [
        ...running(program, flags, systemdVersion),
        ...directories(keys),
        ...limits(),
        ...NO_CAPABILITIES,
        ...confinement({ hasNixKey: true }).filter(({ key }) => key !== 'KeyringMode' && key !== 'PrivateTmp'),
        {
          key: 'TemporaryFileSystem',
          value: '/tmp:mode=1777,nosuid,nr_inodes=1k /var/tmp:mode=1777,nosuid,nr_inodes=1k',
          comment:
            'For SQLite. Not PrivateTmp, since systemd cannot delete a deep tree that an intruder has left there.',
        },
        {
          key: 'KeyringMode',
          value: 'inherit',
          comment:
            'To set up a keyring, systemd gives root’s commands the agent’s uid for a moment, and an intruder could kill them.',
        },
        {
          key: 'SystemCallFilter',
          value: 'seccomp',
          comment: 'The agent adds a filter that systemd has no setting for.',
        },
        {
          key: 'SystemCallFilter',
          value: '~splice tee vmsplice sendfile sendfile64',
          comment:
            'These can keep a pipe locked, and root would then hang unkillably when it opens or closes that pipe.',
        },
      ],
    },
    {
      section: 'Install',
      settings: [
        { key: 'WantedBy', value: 'multi-user.target' },
        { key: 'Also', value: `${SERVICE_NAME}.socket` },
      ],
    },
  ]
}

/** For sysusers.d: the user, and with it the group whose members may use the agent. Its home is read-only, since a session would run what is there. */
export function sysusersConf(): string {
  return `# Members of the group may use the agent: usermod -aG ${SERVICE_NAME} NAME
u ${SERVICE_NAME} - "undernet agent" / -
`
}

function running(program: readonly string[], flags: readonly string[], systemdVersion: number): Setting[] {
  const backOff = [
    { key: 'RestartSteps', value: '8' },
    { key: 'RestartMaxDelaySec', value: '2min' },
  ]
  return [
    { key: 'Type', value: 'notify' },
    { key: 'NotifyAccess', value: 'main' },
    {
      key: 'Sockets',
      value: `${SERVICE_NAME}.socket ${IPV6_SOCKET_UNIT}`,
      comment: 'These hold the loopback ports while the agent is down.',
    },
    {
      key: 'ExecStartPre',
      value: `+${['/bin/sh', '-c', END_SURVIVORS].map(quoted).join(' ')}`,
      comment: 'An intruder can dodge the last SIGKILL, and would take over the next agent before that has its filter.',
    },
    { key: 'ExecStart', value: [...program, 'start', ...flags].map(quoted).join(' ') },
    {
      key: 'ExecReload',
      value: `+${[...program, 'config', 'reload'].map(quoted).join(' ')}`,
      comment:
        'As root, because an intruder could take over a process of its own user, which would lack the filter below.',
    },
    { key: 'ExecStopPost', value: `-+${['/bin/sh', '-c', KILL_GROUP].map(quoted).join(' ')}` },
    {
      key: 'Environment',
      value: 'BOOT_ID=%b HOME=/',
      comment: 'ProcSubset hides the boot id in /proc. Node looks for modules in HOME, also when root reloads.',
    },
    { key: 'User', value: SERVICE_NAME },
    { key: 'Group', value: SERVICE_NAME },
    { key: 'Restart', value: 'always' },
    { key: 'RestartSec', value: '2s' },
    ...(systemdVersion >= BACKS_OFF_SINCE ? backOff : []),
    {
      key: 'RestartPreventExitStatus',
      value: String(EXIT_USAGE),
      comment: 'A configuration error, which a restart would not fix.',
    },
    { key: 'WatchdogSec', value: '60s', comment: 'The agent pings the watchdog ten times per period.' },
    { key: 'TimeoutStartSec', value: '5min', comment: 'A newer agent may have to migrate its database first.' },
    { key: 'TimeoutStopSec', value: '15s' },
    { key: 'KillMode', value: 'mixed' },
    { key: 'SyslogIdentifier', value: SERVICE_NAME },
    {
      key: 'SyslogLevel',
      value: 'err',
      comment: 'Output without a log level comes from a failed start or a crash.',
    },
  ]
}

function directories(keys: Keys): Setting[] {
  return [
    { key: 'StateDirectory', value: SERVICE_NAME },
    { key: 'StateDirectoryMode', value: '0700' },
    { key: 'RuntimeDirectory', value: SERVICE_NAME, comment: 'Contains the socket, which group members may use.' },
    { key: 'RuntimeDirectoryMode', value: '0750' },
    ...[...keys.values()]
      .flatMap(({ credential }) => credential ?? [])
      .map((name, nth) => ({
        key: 'LoadCredential',
        value: name,
        ...(nth === 0 && { comment: 'Optional secrets: files with these names in /etc/credstore.' }),
      })),
    { key: 'UMask', value: '0077' },
  ]
}

function limits(): Setting[] {
  return [
    {
      key: 'MemoryHigh',
      value: '2G',
      comment: 'Node gives half to its heap. The limits on buffers add up to the rest.',
    },
    { key: 'MemoryMax', value: '3G' },
    { key: 'TasksMax', value: '256' },
    { key: 'LimitNOFILE', value: '65536', comment: 'Two for each tunnel, of which there are at most 4096 each way.' },
    { key: 'LimitCORE', value: '0', comment: 'Keys are in memory.' },
  ]
}

/** Every other sandboxing option that the agent can run under. A unit that `hasNixKey` does not start if it fails to hide nix-daemon. */
export function confinement({ hasNixKey = false } = {}): Setting[] {
  return [
    { key: 'NoNewPrivileges', value: 'yes' },
    { key: 'ProtectSystem', value: 'strict' },
    { key: 'ReadOnlyPaths', value: '/run', comment: 'Some versions of systemd leave it writable despite that.' },
    { key: 'ProtectHome', value: 'yes' },
    {
      key: 'ExecStartPre',
      value: `${hasNixKey ? '' : '-'}+${['/bin/sh', '-c', LINK_NIX_DAEMON].map(quoted).join(' ')}`,
      comment:
        'systemd follows links in the paths below, so the owner of a single-user Nix could hide any file from this unit.',
    },
    {
      key: 'InaccessiblePaths',
      value: `-/run/dbus -${NIX_DAEMON_LINK} -/dev/shm -/dev/pts -/dev/ptmx`,
      comment:
        'logind would start processes for it outside the sandbox, and nix-daemon would let its key overwrite root’s programs. RemoveIPC is off, since a deep tree in /dev/shm crashes systemd. sudo needs a free terminal.',
    },
    { key: 'ProtectProc', value: 'invisible' },
    { key: 'ProcSubset', value: 'pid' },
    { key: 'PrivateTmp', value: 'yes' },
    { key: 'PrivateDevices', value: 'yes' },
    { key: 'PrivateIPC', value: 'yes' },
    { key: 'DevicePolicy', value: 'closed' },
    { key: 'ProtectHostname', value: 'yes' },
    { key: 'ProtectClock', value: 'yes' },
    { key: 'ProtectKernelTunables', value: 'yes' },
    { key: 'ProtectKernelModules', value: 'yes' },
    { key: 'ProtectKernelLogs', value: 'yes' },
    { key: 'ProtectControlGroups', value: 'yes' },
    { key: 'LockPersonality', value: 'yes' },
    { key: 'KeyringMode', value: 'private' },
    { key: 'RestrictAddressFamilies', value: 'AF_UNIX AF_INET AF_INET6 AF_NETLINK' },
    { key: 'RestrictNamespaces', value: 'yes' },
    { key: 'RestrictRealtime', value: 'yes' },
    { key: 'RestrictSUIDSGID', value: 'yes' },
    { key: 'SystemCallArchitectures', value: 'native' },
    { key: 'SystemCallFilter', value: '@system-service' },
    { key: 'SystemCallFilter', value: '~@privileged @resources @keyring @memlock userfaultfd' },
    {
      key: 'SystemCallFilter',
      value: '~@aio',
      comment: 'What goes through io_uring escapes these filters, and could create a setuid file.',
    },
    {
      key: 'SystemCallFilter',
      value: 'setpriority',
      comment: 'Without capabilities this can only lower priority, as bulk transfer threads do.',
    },
    { key: 'SystemCallErrorNumber', value: 'EPERM' },
  ]
}

/**
 * For a helper that a socket starts whenever it is needed. It keeps trying, so its units also need StartLimitIntervalSec=0 and TriggerLimitIntervalSec=0.
 * Older versions of systemd assemble a private /dev in /tmp, which any user can fill. DevicePolicy denies the devices without that.
 */
export function onDemandSettings(): Setting[] {
  return [
    { key: 'Restart', value: 'on-failure' },
    { key: 'RestartSec', value: '1s' },
    ...confinement().filter(({ key }) => key !== 'PrivateDevices' && key !== 'PrivateTmp'),
  ]
}

/** Quotes an argument for systemd, which would otherwise expand $ and %. */
export function quoted(word: string): string {
  const plain = word.replaceAll('%', '%%').replaceAll('$', '$$$$')
  return /^[\w@%+=:,./$-]+$/.test(plain) ? plain : `"${plain.replace(/["\\]/g, '\\$&').replaceAll('\n', '\\n')}"`
}
export const RESOLVER_UNIT = `${SERVICE_NAME}-resolver.socket`
