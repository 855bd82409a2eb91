/**
 * The part `volumes` of an installation: the root helper's units, Podman's driver, and the directory of its images. That directory is data, so it is not in the
 * manifest and only a purge removes it. If it is on another disk, a link in the default place remembers where.
 */

import { existsSync, mkdirSync, readdirSync, readFileSync, rmdirSync, rmSync, symlinkSync } from 'node:fs'
import { release } from 'node:os'
import { join, resolve } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { VOLUMES_MOUNTS } from '../../../linux/files/in-volume.ts'
import { DRIVER_UNIT, VOLUMES_UNIT } from '../../../system/helpers/volumes/names.ts'
import { requireRootOnly } from '../../../system/helpers/volumes/root-directory.ts'
import { type Wanted, wholeFile } from '../../../system/install/change.ts'
import {
  type Command,
  launcherOf,
  must,
  packageAdvice,
  RELOAD,
  type Run,
  stopUnits,
} from '../../../system/install/machine.ts'
import { unmountVolumes } from '../../../system/install/mounts.ts'
import type { Root } from '../../../system/install/root.ts'
import { processesWithVolumes } from './in-use.ts'
import {
  DRIVER_CONF,
  driverSocketUnit,
  PLAIN_PATH,
  UDEV_RULE,
  VOLUMES_IMAGES,
  VOLUMES_MOUNT_UNIT,
  volumesMountUnit,
  volumesServiceUnit,
  volumesSocketUnit,
} from './units.ts'

const UNITS = '/etc/systemd/system'
const [SOCKET, DRIVER, SERVICE] = [`${VOLUMES_UNIT}.socket`, `${DRIVER_UNIT}.socket`, `${VOLUMES_UNIT}.service`]
/** Written first and removed last, so it marks the part as installed. */
export const VOLUMES_SERVICE_FILE = `${UNITS}/${SERVICE}`
/** For id-mapped mounts of btrfs. */
const LINUX_MIN = '5.15'
/** What the helper keeps in its directory. */
const OWN_FILE = /^([0-9a-f]{32}\.(img|new)|podman\.txt(\.new)?)$/
const WITHOUT_HELPER =
  'Without that, this machine can still keep copies of other members’ volumes: set `volume_room` in /etc/undernet/agent.toml.'

/** Mounted volumes stay mounted. */
export const RESTART_HELPER: Command = ['systemctl', 'try-restart', SERVICE]
/** A helper that root has stopped stays stopped. */
export const REFRESH_VOLUMES: Command[] = [RELOAD, RESTART_HELPER]
export const START_VOLUMES: Command[] = [...REFRESH_VOLUMES, ['systemctl', 'start', SOCKET, DRIVER]]
export const IS_LISTENING: Command = ['systemctl', 'is-active', SOCKET]
const STOP_HELPER: Command = ['systemctl', 'stop', SOCKET, DRIVER, SERVICE]
const REMOVE_MOUNTS: Command = ['rm', '-df', VOLUMES_MOUNTS]
/** Plans show no `umount` between these: someone might type it, and it is not as safe as `unmountVolumes`. */
export const STOP_VOLUMES = [STOP_HELPER, REMOVE_MOUNTS]

/** Stops the helper and unmounts the volumes. @throws {AgentError} `failed` if one is in use, or the helper still runs */
export async function stopVolumes(run: Run): Promise<void> {
  await stopUnits(run, STOP_HELPER)
  const [pid] = processesWithVolumes(VOLUMES_MOUNTS)
  if (pid !== undefined)
    throw new AgentError(
      'failed',
      `a container still uses a volume (process ${pid}). Move or stop its app, which \`agent ps\` or \`podman ps\` shows. ` +
        'Its changes are not copied until you run `sudo agent install --volumes`.',
    )
  await unmountVolumes(run, VOLUMES_MOUNTS)
  await must(run, REMOVE_MOUNTS)
}

/** @throws {AgentError} `not-found` if this machine cannot mount volumes */
export async function checkVolumes(run: Run): Promise<void> {
  const lacks = (what: string, advice: string) =>
    new AgentError('not-found', `volumes need ${what}`, { next: `${advice} ${WITHOUT_HELPER}` })
  if ((await run(['mkfs.btrfs', '--version'])).status !== 0)
    throw lacks('the package btrfs-progs', packageAdvice(['btrfs-progs'], existsSync))
  if (release().localeCompare(LINUX_MIN, 'en', { numeric: true }) < 0)
    throw lacks(`Linux ${LINUX_MIN} or later, and this is ${release()}`, 'Install a newer kernel.')
  const isLoaded = /\bbtrfs$/m.test(readFileSync('/proc/filesystems', 'utf8'))
  if (!isLoaded && (await run(['modprobe', '--dry-run', 'btrfs'])).status !== 0)
    throw lacks('btrfs, which this kernel does not have', 'Install a kernel that has it.')
  if (!existsSync('/dev/loop-control'))
    throw lacks('loop devices, which this machine does not have', 'Install the agent outside any container.')
}

export function imageDirectory(root: Root): string {
  return resolve('/var/lib', root.linkTarget(VOLUMES_IMAGES) ?? VOLUMES_IMAGES)
}

export function hasImages(root: Root): boolean {
  return namesIn(root, imageDirectory(root)).some((name) => name.endsWith('.img'))
}

/** The requested directory, or else the present one. @throws {AgentError} `usage`, `taken`, `not-allowed` */
export function chooseDirectory(root: Root, requested: string | undefined): string {
  const present = imageDirectory(root)
  const directory = resolve(requested ?? present)
  if (!PLAIN_PATH.test(directory))
    throw new AgentError('usage', `the path ${directory} has characters other than letters, digits and _@+.-`)
  if (directory !== present && hasImages(root))
    throw new AgentError('taken', `${present} holds volumes`, {
      next: `Run \`sudo agent uninstall --volumes\`, move the files to ${directory}, and run this again.`,
    })
  if (namesIn(root, directory).some((name) => !OWN_FILE.test(name) && name !== 'lost+found'))
    throw new AgentError('taken', `${directory} holds other files, and only root would be able to read them`, {
      next: `Choose a new directory: sudo agent install --volumes ${join(directory, 'volumes')}`,
    })
  requireRootOnly(root.at(directory))
  return directory
}

export function makeDirectory(root: Root, directory: string): void {
  if (directory !== imageDirectory(root)) {
    removeImages(root)
    if (directory !== VOLUMES_IMAGES) symlinkSync(directory, root.at(VOLUMES_IMAGES))
  }
  mkdirSync(root.at(directory), { recursive: true, mode: 0o700 })
}

/** Leaves the directory if it holds anything else, or is a mount point. */
export function removeImages(root: Root): void {
  const directory = imageDirectory(root)
  for (const name of namesIn(root, directory)) if (OWN_FILE.test(name)) rmSync(root.at(join(directory, name)))
  if (directory !== VOLUMES_IMAGES) rmSync(root.at(VOLUMES_IMAGES))
  try {
    rmdirSync(root.at(directory))
  } catch (error) {
    if (!['ENOENT', 'ENOTEMPTY', 'EBUSY'].includes((error as NodeJS.ErrnoException).code ?? '')) throw error
  }
}

export function volumesFiles(root: Root, directory: string): Wanted[] {
  const part = 'volumes'
  const file = (name: string, lines: readonly string[]) => wholeFile(part, `${UNITS}/${name}`, lines)
  return [
    file(SERVICE, volumesServiceUnit(launcherOf(root), directory)),
    file(VOLUMES_MOUNT_UNIT, volumesMountUnit(directory)),
    file(SOCKET, volumesSocketUnit()),
    file(DRIVER, driverSocketUnit()),
    ...[SOCKET, DRIVER].map((name): Wanted => {
      return { kind: 'link', part, path: `${UNITS}/sockets.target.wants/${name}`, target: `${UNITS}/${name}` }
    }),
    ...[DRIVER_CONF, UDEV_RULE].map(
      ({ path, text }): Wanted => ({ kind: 'file', part, path: `/etc/${path}`, text, mode: 0o644 }),
    ),
  ]
}

function namesIn(root: Root, directory: string): string[] {
  return existsSync(root.at(directory)) ? readdirSync(root.at(directory)) : []
}
