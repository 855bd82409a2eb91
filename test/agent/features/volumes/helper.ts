/** A real root helper for volumes in a temporary directory. Tests that use it declare `needs('btrfs')`. */
import { execFile, spawn } from 'node:child_process'
import { once } from 'node:events'
import { chmod, chown, mkdir, mkdtemp, rm, truncate, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { promisify } from 'node:util'
import { connectDisks } from '../../../../agent/system/helpers/volumes/client.ts'
import { VOLUMES_COMMAND } from '../../../../agent/tools/config/paths.ts'
import { writePodmanUser } from '../../../support/podman.ts'

const MAIN = join(import.meta.dirname, '../../../../agent/main.ts')
const run = promisify(execFile)

export type HelperOptions = {
  /** Keeps the images on a file system of this size. The helper leaves 32 MiB of it free. */
  diskBytes?: number
  /** The user that may use the socket, besides root. */
  uid?: number
  /** The first subordinate id of PODMAN_UID. */
  firstId?: number
  /** An installed `agent`, in place of this tree's sources. */
  installed?: string
}

export type Helper = AsyncDisposable & {
  socket: string
  /** For any user's Podman. */
  driverSocket: string
  /** Where it looks for the agent's driver. */
  agentSocket: string
  imageDirectory: string
  mountDirectory: string
  /** kill -9. The mounts stay. */
  stop(): Promise<void>
  /** Stops it if it runs. With `reboot`, all mounts go first. */
  restart(options?: { reboot?: boolean }): Promise<void>
}

/** It knows the user PODMAN_UID. Start it before a TestPodman that is to see its mounts: the machine's own mounts may not be shared. */
export async function startHelper({ diskBytes, uid = 0, firstId, installed }: HelperOptions = {}): Promise<Helper> {
  await using stack = new AsyncDisposableStack()
  const directory = await mkdtemp(join(tmpdir(), 'volumes-'))
  stack.defer(() => rm(directory, { recursive: true }))
  await chmod(directory, 0o755)
  const [socket, disk, mountDirectory] = [join(directory, 'socket'), join(directory, 'disk'), join(directory, 'mounts')]
  const [driverSocket, agentSocket] = [join(directory, 'driver'), join(directory, 'agent')]
  const imageDirectory = join(disk, 'images')
  for (const path of [disk, mountDirectory]) await mkdir(path)
  writePodmanUser(directory, firstId)
  if (diskBytes !== undefined) {
    const file = join(directory, 'disk.img')
    await writeFile(file, '')
    await truncate(file, diskBytes)
    await run('mkfs.ext4', ['-q', '-m', '0', '-b', '4096', '-N', '1024', '-O', '^has_journal', file])
    await run('mount', ['-o', 'loop', file, disk])
    stack.defer(async () => void (await run('umount', ['--lazy', disk])))
  }
  await mkdir(imageDirectory)
  // Like /run under systemd.
  const mount = () => run('mount', ['--make-shared', '-t', 'tmpfs', '-o', 'mode=755', 'tmpfs', mountDirectory])
  const unmount = async () => void (await run('umount', ['--lazy', mountDirectory]))
  await mount()
  stack.defer(unmount)

  let stop = async () => {}
  stack.defer(() => stop())
  const start = async () => {
    const command = [
      ...(installed === undefined ? [process.execPath, MAIN] : [installed]),
      VOLUMES_COMMAND,
      imageDirectory,
      mountDirectory,
      socket,
      driverSocket,
      agentSocket,
    ]
    const words = ['--pdeathsig', 'KILL', ...withPodmanUser(directory), ...command]
    const child = spawn('setpriv', words, { stdio: ['ignore', 'inherit', 'inherit'] })
    const exited = once(child, 'exit')
    stop = async () => {
      child.kill('SIGKILL')
      await exited
    }
    while (
      !(await connectDisks(socket)
        .room()
        .then(Boolean, () => false))
    ) {
      if (child.exitCode !== null) throw new Error('the helper for volumes did not start')
      await delay(20)
    }
    await chown(socket, uid, 0)
    await chmod(driverSocket, 0o666)
  }
  await start()
  const owned = stack.move()
  return {
    socket,
    driverSocket,
    agentSocket,
    imageDirectory,
    mountDirectory,
    stop: () => stop(),
    async restart({ reboot = false } = {}) {
      await stop()
      if (reboot) await unmount().then(mount)
      await start()
    },
    [Symbol.asyncDispose]: () => owned.disposeAsync(),
  }
}

/** A mount namespace that has the user of test/support/podman.ts. Only the helper's own mounts reach the machine. */
function withPodmanUser(directory: string): string[] {
  const script = `set -e; mount --make-slave /
    for name in passwd subuid subgid; do mount --bind "$0/$name" /etc/$name; done; exec "$@"`
  return ['unshare', '--mount', '--propagation=unchanged', 'sh', '-c', script, directory]
}
