/**
 * The units of the root helper for volumes (system/helpers/volumes/helper.ts). `agent install --volumes` writes them, and nix/module.nix has the same.
 *
 * The helper's mounts must reach the host, which rules out every setting that gives a service its own mount namespace, such as ProtectSystem.
 * Imports nothing heavy.
 */
import { VOLUMES_MOUNTS } from '../../../linux/files/in-volume.ts'
import { DRIVER_UNIT, VOLUMES_SOCKET, VOLUMES_UNIT } from '../../../system/helpers/volumes/names.ts'
import { VOLUMES_COMMAND } from '../../../tools/config/paths.ts'

const DRIVER_SOCKET = `/run/${DRIVER_UNIT}.sock`
/** The directory of the images, or a link to it. */
export const VOLUMES_IMAGES = `/var/lib/${VOLUMES_UNIT}`
export const VOLUMES_MOUNT_UNIT = 'run-undernet\\x2dvolumes.mount'
/** Paths that a unit and a shell take without quotes. */
export const PLAIN_PATH = /^(\/[\w@+][\w@+.-]*)+$/

/** Tells every user's Podman about the driver. Podman trusts it, so it is the helper's socket and never the agent's. The path is below /etc. */
export const DRIVER_CONF = {
  path: 'containers/containers.conf.d/undernet.conf',
  text: `[engine.volume_plugins]\nundernet = "${DRIVER_SOCKET}"\n`,
}

/**
 * Keeps udev from probing the loop devices of images. Files in a volume decide most of their bytes, and could pass for a RAID member or another
 * disk's UUID. The number puts it before the rules that probe. A device can outlive its file, whose name then ends in ` (deleted)`.
 * The path is below /etc.
 */
export const UDEV_RULE = {
  path: 'udev/rules.d/59-undernet-volumes.rules',
  text: `SUBSYSTEM=="block", KERNEL=="loop*", ATTR{loop/backing_file}=="*/${'?'.repeat(32)}.img*", ENV{UDEV_DISABLE_PERSISTENT_STORAGE_RULES_FLAG}="1", ENV{UDISKS_IGNORE}="1"\n`,
}

export function volumesSocketUnit(): string[] {
  return socketUnit('requests for volumes', [
    `ListenStream=${VOLUMES_SOCKET}`,
    'SocketUser=undernet',
    'SocketMode=0600',
  ])
}

export function driverSocketUnit(): string[] {
  const access = ['SocketGroup=undernet', 'SocketMode=0660']
  return socketUnit(
    'volume driver for Podman',
    [`ListenStream=${DRIVER_SOCKET}`, ...access, `Service=${VOLUMES_UNIT}.service`],
    ['# They stop together, or a call to this socket could start the other again.', `PartOf=${VOLUMES_UNIT}.socket`],
  )
}

function socketUnit(description: string, settings: readonly string[], dependencies: readonly string[] = []): string[] {
  return [
    '[Unit]',
    `Description=undernet agent: ${description}`,
    ...dependencies,
    '',
    '[Socket]',
    ...settings,
    'RemoveOnStop=yes',
    '# If the helper cannot start, the call fails, and the next one tries again.',
    'FlushPending=yes',
    'TriggerLimitIntervalSec=0',
  ]
}

/** This orders the shutdown: first all services and their containers stop, then the volumes are unmounted, then the disk of their images. */
export function volumesMountUnit(images: string): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: mounted volumes',
    `RequiresMountsFor=${images}`,
    '',
    '[Mount]',
    'What=tmpfs',
    'Type=tmpfs',
    `Where=${VOLUMES_MOUNTS}`,
    'Options=mode=0755,size=1M,nodev,nosuid,noexec',
  ]
}

/** `agent` is the absolute path of the command. */
export function volumesServiceUnit(agent: string, images: string): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: mount and copy volumes',
    `RequiresMountsFor=${VOLUMES_MOUNTS}`,
    `Requires=${VOLUMES_UNIT}.socket ${DRIVER_UNIT}.socket`,
    'Wants=modprobe@loop.service',
    'After=modprobe@loop.service',
    'Before=undernet.service',
    'StartLimitIntervalSec=0',
    '',
    '[Service]',
    `ExecStart=${agent} ${VOLUMES_COMMAND} ${images} ${VOLUMES_MOUNTS}`,
    '# Each call that waits for a disk takes a thread.',
    'Environment=UV_THREADPOOL_SIZE=32',
    '# To mount, to map ids, and to receive files with their owners and modes.',
    'CapabilityBoundingSet=CAP_SYS_ADMIN CAP_SETUID CAP_SETGID CAP_SYS_CHROOT CAP_CHOWN CAP_DAC_OVERRIDE CAP_FOWNER CAP_FSETID CAP_SETFCAP CAP_MKNOD',
    'NoNewPrivileges=yes',
    'DevicePolicy=closed',
    'DeviceAllow=block-loop rw',
    'DeviceAllow=/dev/loop-control rw',
    '# To receive device nodes, but not to open them.',
    'DeviceAllow=block-* m',
    'DeviceAllow=char-* m',
    'RestrictAddressFamilies=AF_UNIX',
    'IPAddressDeny=any',
    'RestrictNamespaces=user',
    'RestrictRealtime=yes',
    'LockPersonality=yes',
    'KeyringMode=private',
    'SystemCallArchitectures=native',
    'SystemCallFilter=@system-service @mount',
    'SystemCallFilter=~@resources @keyring @memlock @aio',
    'SystemCallErrorNumber=EPERM',
    'MemoryMax=1G',
    'TasksMax=512',
    'LimitCORE=0',
  ]
}
