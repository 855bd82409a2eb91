/**
 * Generates the files that give the agent a rootless Podman under a user of its own. `agent install --run` writes them, and the NixOS module is
 * generated from them. All of them belong to root and are outside that user's home, which root therefore never has to enter.
 */
import { ANY_METADATA } from '../../../base/cloud-metadata.ts'
import { RUN_HOME, RUN_USER } from '../../../linux/run-user.ts'
import { DRAIN_UNIT } from './drain-units.ts'

/** Pasta gives containers the machine's own address, so Podman (from 5.3) maps this one to the machine instead. */
export const PASTA_ADDRESS = '169.254.1.2'
/** Makes systemd run the user's service manager from boot on. */
export const LINGER_FILE = `/var/lib/systemd/linger/${RUN_USER}`
export const PODMAN_UNIT = 'undernet-podman'
export const PODMAN_SOCKET = '/run/undernet-containers/podman.sock'
export const PODMAN_CONFIG = '/etc/undernet/podman'
/** The agent's sockets for gateway containers, which bind-mount them. */
export const GATEWAY_SOCKETS = '/run/undernet-gateways'

/**
 * The agent's user reaches Podman's socket as the directory's owner. The group `undernet` must not, because it also holds the people who may use the
 * agent, and the socket would let them bypass its checks.
 */
export const RUN_DIRECTORIES = [
  { path: '/run/undernet-containers', mode: 0o170, user: 'undernet' },
  { path: GATEWAY_SOCKETS, mode: 0o2710, user: 'undernet' },
  { path: RUN_HOME, mode: 0o700, user: RUN_USER },
] as const

export const RUN_SYSUSERS = [`u ${RUN_USER} - "undernet containers" ${RUN_HOME} -`]

export const RUN_TMPFILES = RUN_DIRECTORIES.map(
  ({ path, mode, user }) => `d ${path} ${mode.toString(8).padStart(4, '0')} ${user} ${RUN_USER}`,
)

/** A user unit. Every user's service manager sees it, hence the condition. */
export const PODMAN_SOCKET_UNIT = [
  '[Unit]',
  'Description=Podman API socket for the undernet agent',
  `ConditionUser=${RUN_USER}`,
  '[Socket]',
  `ListenStream=${PODMAN_SOCKET}`,
  '# Its directory decides who can connect.',
  'SocketMode=0666',
]

/** If containers run, Podman 5 does the work and then fails to shut down its storage. */
const RENUMBER = `{ podman system renumber || podman system renumber 2>&1 | grep 'shutting down container storage'; }`

/** Podman's own user unit, plus the configuration. As a system unit with User=, it could neither limit containers nor enter them. */
export const PODMAN_SERVICE_UNIT = [
  '[Unit]',
  'Description=Podman API service for the undernet agent',
  `ConditionUser=${RUN_USER}`,
  `Requires=${PODMAN_UNIT}.socket`,
  `After=${PODMAN_UNIT}.socket`,
  'StartLimitIntervalSec=0',
  '[Service]',
  'Type=exec',
  '# Links, not a variable: health checks run Podman outside this unit.',
  'ConfigurationDirectory=containers containers/containers.conf.d',
  `ExecStartPre=ln -sf ${PODMAN_CONFIG}/storage.conf %E/containers/`,
  '# A drop-in, since Podman 6 reads only one containers.conf. It would hide a drop-in of the same name in /etc.',
  `ExecStartPre=ln -sf ${PODMAN_CONFIG}/containers.conf %E/containers/containers.conf.d/${RUN_USER}.conf`,
  'ExecStartPre=rm -f %E/containers/containers.conf',
  '# Creates the user namespace. Otherwise the service forks to do that, and systemd loses track of it.',
  'ExecStartPre=podman unshare true',
  '# For image_copy_tmp_dir. Podman 5 does not create it, and fails every pull and build.',
  'ExecStartPre=mkdir -p %h/.local/share/containers/storage/tmp',
  '# After a change of lock_type, new containers would get the locks of those that exist.',
  `ExecStartPre=sh -c "[ %h/.renumbered -nt ${PODMAN_CONFIG}/containers.conf ] || { ${RENUMBER} && touch %h/.renumbered; }"`,
  'ExecStart=podman system service',
  'Restart=on-failure',
  'RestartSec=2s',
  'Delegate=yes',
  '# Containers and their network helpers outlive this service, which exits when idle.',
  'KillMode=process',
]

export const CONTAINERS_CONF = [
  '[containers]',
  '# With journald, the API returns empty logs.',
  'log_driver = "k8s-file"',
  'log_size_max = 16777216',
  '[engine]',
  'cgroup_manager = "systemd"',
  'events_logger = "file"',
  '# The default is a file in /dev/shm, which any user could create first.',
  'lock_type = "file"',
  '# Builds keep their caches here. In /var/tmp, other users could read them, or create their directory first.',
  'image_copy_tmp_dir = "storage"',
  `hooks_dir = ["/usr/share/containers/oci/hooks.d", "${PODMAN_CONFIG}/hooks"]`,
  '[network]',
  'network_backend = "netavark"',
]

const LOOPBACK_RULES = [
  'add table inet loopback',
  // A gateway may join a namespace that has the rules already.
  'flush table inet loopback',
  'add chain inet loopback out { type filter hook output priority 0; }',
  'add rule inet loopback out oif != lo ip daddr { 0.0.0.0, 127.0.0.0/8 } drop',
  'add rule inet loopback out oif != lo ip6 daddr { ::/127, ::ffff:0:0/96 } drop',
  // Some clouds serve DNS at their metadata address.
  'add rule inet loopback out udp dport 53 accept',
  'add rule inet loopback out tcp dport 53 accept',
  `add rule inet loopback out oif != lo ip daddr != ${PASTA_ADDRESS} ip daddr { ${ANY_METADATA.ipv4.join(', ')} } drop`,
  `add rule inet loopback out oif != lo ip6 daddr { ${ANY_METADATA.ipv6.join(', ')} } drop`,
]

/**
 * The hook runs under the app's own limits, which could make `nft` fail, so any failure stops the container. The exceptions are not the app's to choose:
 * the machine has no nftables, or this is its own network, which Podman's user may not change.
 */
const LOOPBACK_SCRIPT = [
  'command -v nft >/dev/null || exit 0',
  `said=$(nft '${LOOPBACK_RULES.join('; ')}' 2>&1) && exit 0`,
  'case $said in *"not permitted"* | *"not supported"*) exit 0 ;; esac',
  'echo "cannot isolate the loopback network; raise the limits of the app: $said" >&2',
  'exit 1',
]

/**
 * An OCI hook that keeps packets for loopback addresses inside their container. Any process can send one out by naming the device (SO_BINDTODEVICE,
 * IP_PKTINFO), and slirp4netns delivers it to the machine's loopback. It also drops those for a cloud's metadata, which holds the machine's credentials.
 */
export const LOOPBACK_HOOK = JSON.stringify(
  {
    version: '1.0.0',
    when: { always: true },
    // In the container's namespaces, but still with the machine's files.
    stages: ['createContainer'],
    hook: {
      path: '/bin/sh',
      args: ['sh', '-c', LOOPBACK_SCRIPT.join('\n')],
      // Without this, it would get the container's variables, such as LD_PRELOAD. The last directory is for NixOS.
      env: ['PATH=/usr/sbin:/usr/bin:/usr/local/bin:/run/current-system/sw/bin'],
    },
  },
  undefined,
  2,
).split('\n')

export const STORAGE_CONF = [
  '[storage]',
  '# Podman 4 may default to vfs, which copies the whole image for each container.',
  'driver = "overlay"',
]

/** For all containers and builds: a container takes about two. The kernel has 65,535 memory cgroups, and without one even root cannot start a service. */
const CGROUPS_MAX = 8_192

/** Runs as root, and reads nothing. The slice's cgroup belongs to root, whereas the user could raise a limit further down. systemd has no setting for it. */
export const LIMIT_CGROUPS = `echo ${CGROUPS_MAX} >/sys/fs/cgroup/user.slice/user-%i.slice/cgroup.max.descendants`

/** A drop-in for the user's service manager. Its commands run as that user, except the one with `+`. */
export const MANAGER_SETTINGS = [
  '[Unit]',
  '# At a poweroff, the agent needs Podman until it has handed the apps over.',
  `Before=${DRAIN_UNIT}`,
  '[Service]',
  '# Lets Podman limit the resources of containers.',
  'Delegate=cpu cpuset io memory pids',
  'Restart=on-failure',
  'RestartSec=2s',
  'Environment=XDG_RUNTIME_DIR=/run/user/%i',
  '# Keeps containers from using up the cgroups of the machine. It fails on cgroup v1.',
  `ExecStartPre=+-/bin/sh -c "${LIMIT_CGROUPS}"`,
  '# Podman cannot start while these files describe processes that ended with the previous manager.',
  'ExecStartPre=-rm -rf /run/user/%i/libpod /run/user/%i/containers /run/user/%i/netns /run/user/%i/crun /dev/shm/libpod_rootless_lock_%i',
  '# Gives each container its own stop signal and timeout. The socket goes first, so that the agent starts none again.',
  `ExecStop=-systemctl --user stop ${PODMAN_UNIT}.socket`,
  '# A Podman that has never run has no configuration yet, and would use /dev/shm.',
  'ExecStop=-sh -c "[ ! -d /run/user/%i/libpod ] || podman stop --all"',
]

/** A drop-in for the agent's unit. RuntimeDirectory= would replace the directory on each restart, and running gateways would keep the old one. */
export const GATEWAY_ACCESS = [
  '# The agent listens here for containers that use services.',
  '[Service]',
  `ReadWritePaths=-${GATEWAY_SOCKETS}`,
]
