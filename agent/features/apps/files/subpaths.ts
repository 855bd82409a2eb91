/** Mounts parts of volumes: those of an app's `volumes` that have a `subpath`. One that does not exist becomes an empty directory, as in Docker. */
import { posix } from 'node:path'
import { tarEnd, tarHeader } from '../../../base/tar.ts'
import type { Replicated } from '../host/replicated.ts'
import type { Supplied, Supply } from '../host/supply.ts'
import type { Volumes } from '../host/volumes.ts'
import type { Podman } from '../podman/podman.ts'
import { statIn, unpackIn } from './archives.ts'
import { VIEW_PATH, type Views, type Writer } from './views.ts'

type Deps = {
  podman: Podman
  views: Views
  plain: Pick<Volumes, 'pathOf'>
  replicated: Pick<Replicated, 'pathOf'>
}

/** Must come after the images and the volumes in the list of supplies. */
export class Subpaths implements Supply {
  readonly #deps: Deps

  constructor(deps: Deps) {
    this.#deps = deps
  }

  prepare: NonNullable<Supply['prepare']> = async (instance, spec, signal) => {
    const paths = await this.#open(instance, signal, instance.meanwhile, spec)
    for (const { name, path, subpath, readOnly } of instance.app.volumes ?? []) {
      if (subpath === undefined) continue
      // With these flags the runtime mounts it anew, which lets the container follow links again.
      const options = ['rbind', readOnly ? 'ro' : 'rw', 'nosuid', 'nodev', 'z']
      spec.mounts.push({ type: 'bind', source: `${paths.get(name)}/${subpath}`, destination: path, options })
    }
  }

  /** The sources of the container's mounts exist only until `meanwhile` is disposed. */
  async beforeStart(instance: Supplied, signal: AbortSignal, meanwhile: AsyncDisposableStack): Promise<void> {
    await this.#open(instance, signal, meanwhile)
  }

  /** Resolves with the path of a view of each volume. */
  async #open(instance: Supplied, signal: AbortSignal, meanwhile: AsyncDisposableStack, writer?: Writer) {
    const { podman, views, plain, replicated } = this.#deps
    const parts = instance.app.volumes?.filter(({ subpath }) => subpath !== undefined) ?? []
    const paths = new Map<string, string>()
    for (const [name, mounts] of Map.groupBy(parts, (one) => one.name)) {
      const source = await (instance.replicated.has(name)
        ? replicated.pathOf(instance, name, signal)
        : plain.pathOf(name))
      const view = meanwhile.use(await views.open(`${instance.container} ${name}`, source, signal, writer))
      paths.set(name, view.path)
      for (const { subpath = '' } of mounts) {
        if (await statIn(podman, view.container, posix.join(VIEW_PATH, subpath))) continue
        const entry = tarHeader({ type: 'directory', name: subpath, mode: 0o755 }, Date.now())
        await unpackIn(podman, view.container, VIEW_PATH, [entry, tarEnd()])
      }
    }
    return paths
  }
}
