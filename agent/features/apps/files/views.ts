/**
 * Reaches the files of a volume, which only Podman's user can. A view is a second mount of the volume, with a container that keeps it mounted
 * and through which Podman reads and writes archives.
 *
 * The kernel follows no symbolic link in a view (`nosymfollow`). So a part of a volume can be mounted from there, although another container may
 * replace that part with a link to the machine's own files at any moment. Podman 4.3 has no such protection.
 */
import { hash } from 'node:crypto'
import { basename, dirname } from 'node:path'
import { fileURLToPath } from 'node:url'
import { untilAborted } from '../../../base/abort.ts'
import { machineContainer, readOnly } from '../host/machine-container.ts'
import { removeContainer } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'

/** Where the view's container has the volume. */
export const VIEW_PATH = '/undernet-volume'
const PROGRAM = fileURLToPath(
  new URL(import.meta.url.endsWith('.ts') ? './update-process.ts' : './update-process.js', import.meta.url),
)

export type View = AsyncDisposable & {
  container: string
  /** Of the mount, on the machine. It depends only on the view's key. */
  path: string
}

/** Podman gives what it writes to this user of this image. */
export type Writer = { image?: string | undefined; user?: unknown }

export class Views {
  readonly #podman: Podman
  readonly #prefix: string
  readonly #directory: string
  /** By name: resolves once the view is closed. */
  readonly #open = new Map<string, Promise<void>>()

  /** `directory` is the one that the agent shares with containers. */
  constructor(podman: Podman, owner: string, directory: string) {
    this.#podman = podman
    this.#prefix = `${owner}-view-`
    this.#directory = directory
  }

  /**
   * Waits while a view with that key is open. `source` is the volume's path on the machine. Instead of a `writer`, the container can have a
   * program of the machine to run, by default update-process.ts.
   */
  async open(key: string, source: string, signal: AbortSignal, writer?: Writer | string[]): Promise<View> {
    const podman = this.#podman
    const name = this.#prefix + hash('sha256', key).slice(0, 24)
    while (this.#open.has(name)) await untilAborted(Promise.resolve(this.#open.get(name)), signal)
    await using made = new AsyncDisposableStack()
    made.use(this.#hold(name))
    // Whatever is left, the sweep removes.
    made.defer(() => this.#remove(name).catch(() => undefined))
    await this.#remove(name)
    // A remount must repeat the flags that root has set on a replicated volume.
    const Options = { type: 'none', o: 'bind,nosuid,nodev,nosymfollow', device: source }
    const volume = await podman.call<{ Mountpoint: string }>('POST', '/volumes/create', {
      json: { Name: name, Options },
    })
    const program =
      writer && !Array.isArray(writer)
        ? { image: writer.image, user: writer.user, entrypoint: ['/proc/self/exe'], image_volume_mode: 'ignore' }
        : this.#running(name, writer)
    const volumes = [{ Name: name, Dest: VIEW_PATH, Options: ['nocopy'] }]
    const json = { ...program, name, volumes, work_dir: '/', systemd: 'false', netns: { nsmode: 'none' } }
    await podman.call('POST', '/containers/create', { json })
    await podman.call('POST', `/containers/${name}/init`)
    const held = made.move()
    return { container: name, path: volume.Mountpoint, [Symbol.asyncDispose]: () => held.disposeAsync() }
  }

  /** Removes what a crash has left. `volumes` are the names of all of Podman's. */
  async sweep(volumes: readonly string[]): Promise<void> {
    for (const name of volumes) {
      if (!name.startsWith(this.#prefix) || this.#open.has(name)) continue
      using _held = this.#hold(name)
      await this.#remove(name)
    }
  }

  #running(name: string, command = ['/agent/node', `/agent/program/${basename(PROGRAM)}`, VIEW_PATH]) {
    const mounts = [readOnly(process.execPath, '/agent/node'), readOnly(dirname(PROGRAM), '/agent/program')]
    return {
      ...machineContainer(name, command, mounts, this.#directory),
      // Its output is read as it comes.
      log_configuration: { driver: 'none' },
      cap_add: ['CHOWN', 'DAC_OVERRIDE', 'FOWNER', 'FSETID'],
    }
  }

  #hold(name: string): Disposable {
    const { promise, resolve } = Promise.withResolvers<void>()
    this.#open.set(name, promise)
    return { [Symbol.dispose]: () => void (this.#open.delete(name) && resolve()) }
  }

  /** Podman only unmounts such a volume, and leaves its files. */
  async #remove(name: string): Promise<void> {
    await removeContainer(this.#podman, name)
    await this.#podman.find('DELETE', `/volumes/${name}`)
  }
}
