/**
 * Writes an app's `files` into its container, where they belong to the container's user.
 *
 * Podman writes through any mount that the target of a request is in, even a read-only one. So the target is only ever the container's root,
 * or one of the app's own volumes.
 */
import { posix } from 'node:path'
import type { App } from '../../../protocols/run/app.ts'
import type { Podman } from '../../podman/podman.ts'
import { tarEnd, tarHeader, tarPadding } from '../../tar.ts'
import type { Preparation, Supply } from './supply.ts'

/** Podman's name for a volume that the image of an unnamed job declares. */
const ANONYMOUS = /^[0-9a-f]{64}$/

type File = NonNullable<App['files']>[number]
type Inspected = { Mounts: { Type: string; Name?: string; Destination: string }[] }

export class Files implements Supply {
  readonly #podman: Podman

  constructor(podman: Podman) {
    this.#podman = podman
  }

  async fill({ app, container, imageVolumes, newVolumes }: Preparation): Promise<void> {
    if (app.files === undefined) return
    const { Mounts } = await this.#podman.call<Inspected>('GET', `/containers/${container}/json`)
    const anonymous = Mounts.filter(({ Type, Name = '' }) => Type === 'volume' && ANONYMOUS.test(Name))
    const named = [...(app.volumes ?? []), ...imageVolumes]
    const roots = [...anonymous.map(({ Destination }) => Destination), ...named.map(({ path }) => path)]
    const innermostFirst = roots.map((one) => posix.resolve(one)).sort((a, b) => b.length - a.length)
    const rootOf = ({ path }: File) => innermostFirst.find((root) => posix.resolve(path).startsWith(`${root}/`)) ?? '/'
    const fresh = app.volumes?.filter(({ name }) => newVolumes.includes(name)).map(({ path }) => posix.resolve(path))
    const wanted = app.files.filter((file) => !file.seed || fresh?.includes(rootOf(file)))
    for (const [root, files] of Map.groupBy(wanted, rootOf)) {
      const tar = tarOf(root, files)
      await this.#podman.call('PUT', `/containers/${container}/archive`, { query: { path: root }, tar })
    }
  }
}

async function* tarOf(root: string, files: readonly File[]): AsyncGenerator<Uint8Array> {
  for (const { path, mode, content } of files) {
    const bytes = Buffer.from(content, 'base64')
    const header = tarHeader(
      { type: 'file', name: posix.relative(root, path), mode, sizeBytes: bytes.length },
      Date.now(),
    )
    yield Buffer.concat([header, bytes, tarPadding(bytes.length)])
  }
  yield tarEnd()
}
