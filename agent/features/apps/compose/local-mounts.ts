/**
 * Mounts of relative paths. The project's directory is not on the node, so the project has one volume there that stands for it, and each such mount
 * is a part of that volume: services share what they would share in Docker. directory-update.ts fills it.
 *
 * Small files that no service can write to travel in the app instead. A service that has only those can move, have replicas and be rolled back.
 */
import { basename, dirname, join, relative } from 'node:path'
import { directoryVolumeOf } from '../../../../protocols/run/directory-volume.ts'
import type { AppDraft } from '../schemas.ts'
import { isBelow, locate } from './local-file.ts'

export type Copy = NonNullable<AppDraft['files']>[number]

export type LocalMount = {
  /** As the file has it, relative to the project's directory. */
  source: string
  /** In the container. */
  path: string
  isReadOnly: boolean
  /** Without links. It need not exist. */
  real: string
  /** In the directory volume, unless it lies in another mount. */
  subpath: string
  /** What the app can carry. Undefined if the mount is writable, or too large. */
  copies: Copy[] | undefined
  /** The volume that stands for this directory alone, if it exists. */
  ownVolume: string
}

/** A path of this machine, and its place in the directory volume. `top` is that of the outermost mount around it. */
export type Part = { real: string; subpath: string; top: string; isWritten: boolean }

export type MountingService = { app: AppDraft; locals: readonly LocalMount[]; parts: Part[] }
/** What the network knows of the project: its volumes, and the subpaths that containers have had writable. */
type Known = { volumes: readonly string[]; written: readonly string[] }

/** Sets the `parts` of each service, and puts its local mounts into its app. It can be repeated once more is known. */
export function bindLocalMounts(project: string, services: readonly MountingService[], known?: Known): void {
  const hasOwnVolume = ({ ownVolume }: LocalMount) => known?.volumes.includes(ownVolume) === true
  const all = services.flatMap(({ locals }) => locals).filter((one) => !hasOwnVolume(one))
  const writable = all.filter(({ isReadOnly }) => !isReadOnly)
  const isWritten = ({ real, subpath }: LocalMount) =>
    writable.some((one) => overlap(one.real, real)) || known?.written.some((one) => overlap(one, subpath)) === true
  const inVolume = all.filter((one) => one.copies === undefined || isWritten(one))
  const outermostFirst = inVolume.toSorted((a, b) => a.real.length - b.real.length)
  for (const service of services) {
    const { app, locals } = service
    const files = (app.files ?? []).filter((file) => !locals.some(({ copies }) => copies?.includes(file)))
    const volumes = (app.volumes ?? []).filter((volume) => !locals.some(({ path }) => path === volume.path))
    service.parts = []
    for (const mount of locals) {
      const { path, real, copies = [] } = mount
      const readOnly = mount.isReadOnly && { readOnly: true as const }
      const top = inVolume.includes(mount) ? outermostFirst.find((one) => isBelow(one.real, real)) : undefined
      if (hasOwnVolume(mount)) volumes.push({ name: mount.ownVolume, path, ...readOnly })
      else if (top === undefined) files.push(...copies)
      else {
        const subpath = join(top.subpath, relative(top.real, real))
        volumes.push({ name: directoryVolumeOf(project), path, subpath, ...readOnly })
        service.parts.push({ real, subpath, top: top.subpath, isWritten: isWritten(mount) })
      }
    }
    delete app.files
    delete app.volumes
    Object.assign(app, files.length > 0 && { files }, volumes.length > 0 && { volumes })
  }
}

/** Resolves the links in as much of a path as exists. */
export function realOf(path: string): string {
  return locate(path) ?? join(realOf(dirname(path)), basename(path))
}

function overlap(a: string, b: string): boolean {
  return isBelow(a, b) || isBelow(b, a)
}
