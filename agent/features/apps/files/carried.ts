/**
 * Mounts the `files` that an app carries, which belong to the container's user. Like any mount, they cover what the image or a volume has there.
 *
 * Each container has a volume of its own for them. Each mount has its own directory in that, so no container can reach the source of another mount.
 */
import { posix } from 'node:path'
import type { App } from '../../../../protocols/run/app.ts'
import { tarEnd, tarHeader, tarPadding } from '../../../base/tar.ts'
import type { Preparation, Supply } from '../host/supply.ts'
import { localVolumes } from '../host/volumes.ts'
import type { Podman } from '../podman/podman.ts'
import { unpackIn } from './archives.ts'
import { VIEW_PATH, type Views } from './views.ts'

const SUFFIX = '-files'

type File = NonNullable<App['files']>[number]
type Deps = { podman: Podman; owner: string; views: Views }

/** Must come after the images in the list of supplies. */
export class CarriedFiles implements Supply {
  readonly #deps: Deps

  constructor(deps: Deps) {
    this.#deps = deps
  }

  prepare: NonNullable<Supply['prepare']> = async (instance, spec, signal) => {
    const { podman, views } = this.#deps
    const mounts = mountsOf(instance)
    if (mounts.length === 0) return
    const Name = instance.container + SUFFIX
    await podman.find('DELETE', `/volumes/${Name}`)
    const { Mountpoint } = await podman.call<{ Mountpoint: string }>('POST', '/volumes/create', { json: { Name } })
    const entries = mounts.flatMap(({ top, below }, at) =>
      [top, ...below].map((file) => entryOf(posix.join(String(at), posix.relative(top.path, file.path)), file)),
    )
    await using view = await views.open(Name, Mountpoint, signal, spec)
    await unpackIn(podman, view.container, VIEW_PATH, [...entries, tarEnd()])
    for (const [at, { top }] of mounts.entries()) {
      const options = ['rbind', top.readOnly ? 'ro' : 'rw', 'nosuid', 'nodev', 'z']
      spec.mounts.push({ type: 'bind', source: `${Mountpoint}/${at}`, destination: top.path, options })
    }
  }

  /** Podman writes through any mount that the target of a request is in, so the target is only ever one of the app's own volumes. */
  async fill({ app, container, newVolumes }: Preparation): Promise<void> {
    const innermostFirst = (app.volumes ?? []).toSorted((a, b) => b.path.length - a.path.length)
    const seeds = app.files?.filter(({ seed }) => seed) ?? []
    const volumeOf = (file: File) => innermostFirst.find(({ path }) => isInside(file.path, path))
    for (const [volume, files] of Map.groupBy(seeds, volumeOf)) {
      if (volume === undefined || !newVolumes.includes(volume.name)) continue
      const entries = files.map((file) => entryOf(posix.relative(volume.path, file.path), file))
      await unpackIn(this.#deps.podman, container, volume.path, [...entries, tarEnd()])
    }
  }

  sweep: NonNullable<Supply['sweep']> = (instances) => this.removeAllBut(instances)

  /** They may hold secrets, so they go with their containers. */
  async removeAllBut(instances: () => { container: string }[]): Promise<void> {
    const { podman, owner, views } = this.#deps
    const names = (await localVolumes(podman)).map(({ Name }) => Name)
    await views.sweep(names)
    // Only the name of a container has a dot.
    for (const name of names.filter((one) => one.startsWith(`${owner}-`) && one.includes('.') && one.endsWith(SUFFIX)))
      if (!instances().some(({ container }) => container + SUFFIX === name))
        await podman.find('DELETE', `/volumes/${name}`)
  }
}

/** An entry is part of the directory around it, unless another mount lies between them. */
function mountsOf({ app, imageVolumes }: Preparation): { top: File; below: File[] }[] {
  const files = (app.files ?? []).filter(({ seed }) => !seed)
  const directories = [...(app.volumes ?? []).filter(({ subpath }) => !subpath), ...imageVolumes, ...(app.tmpfs ?? [])]
  const others = [...(app.volumes ?? []), ...(app.binds ?? []), ...directories]
  const around = [...files.filter(({ directory }) => directory), ...others].sort(
    (a, b) => b.path.length - a.path.length,
  )
  const topOf = (file: File): File => {
    const parent = around.find(({ path }) => isInside(file.path, path))
    return parent !== undefined && 'content' in parent && parent.readOnly === file.readOnly ? topOf(parent) : file
  }
  const mounts = Map.groupBy(files, topOf)
  return [...mounts].map(([top, all]) => {
    // A read-only directory must already have what is mounted on.
    const nested = [...directories.map(({ path }) => ({ path, directory: true as const })), ...mounts.keys()]
    const places = nested
      .filter(({ path }) => top.directory && isInside(path, top.path) && !all.some((one) => one.path === path))
      .map((one) => ({ ...one, mode: 0o755, content: '' }))
    return { top, below: [...all.filter((one) => one !== top), ...places] }
  })
}

function isInside(path: string, directory: string): boolean {
  return posix.resolve(path).startsWith(posix.join(directory, '/'))
}

function entryOf(name: string, { mode, content, directory }: File): Uint8Array {
  if (directory) return tarHeader({ type: 'directory', name, mode }, Date.now())
  const bytes = Buffer.from(content, 'base64')
  const header = tarHeader({ type: 'file', name, mode, sizeBytes: bytes.length }, Date.now())
  return Buffer.concat([header, bytes, tarPadding(bytes.length)])
}
