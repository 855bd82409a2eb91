/**
 * Names the volumes that an image declares with VOLUME. Podman would give each container new ones, so a database would lose its data at every
 * update. With a name made from the app, the slot and the path, they are volumes like any other.
 */
import { hash } from 'node:crypto'
import { posix } from 'node:path'
import { ITEMS_MAX } from '../../../../protocols/run/app.ts'
import { AgentError } from '../../../base/error.ts'
import type { ImageVolume, Supplied } from './supply.ts'

/** A name has at most 63 characters. The hash is long enough that no app can choose a path that leads to another's volume. */
const LENGTH = { words: 46, hash: 16 }
const HASHED = new RegExp(`-[0-9a-f]{${LENGTH.hash}}$`)

/** Leaves out the paths where the app mounts something else. @throws {AgentError} `limit` */
export function imageVolumesOf({ name, slot, project, app }: Supplied, declared: readonly string[]): ImageVolume[] {
  const { volumes = [], binds = [], tmpfs = [] } = app
  const taken = new Set([...volumes, ...binds, ...tmpfs].map(({ path }) => posix.resolve('/', path)))
  const paths = [...new Set(declared.map((path) => posix.resolve('/', path))).difference(taken)]
  if (volumes.length + paths.length > ITEMS_MAX)
    throw new AgentError('limit', `with those of its image, ${name} has more than ${ITEMS_MAX} volumes`)
  return paths.map((path) => ({ name: imageVolumeAt({ name, slot, project }, path), path }))
}

export function imageVolumeAt(
  { name, slot, project }: Pick<Supplied, 'name' | 'slot' | 'project'>,
  path: string,
): string {
  const words = `${prefixOf(project)}${name}${path.toLowerCase().replace(/[^a-z0-9]+/g, '-')}`
  return `${words.slice(0, LENGTH.words)}-${hash('sha256', `${name} ${slot} ${path}`).slice(0, LENGTH.hash)}`
}

export function isImageVolume(name: string): boolean {
  return HASHED.test(name)
}

export function isImageVolumeOf(volume: string, app: string, project: string | undefined): boolean {
  return isImageVolume(volume) && volume.startsWith(`${prefixOf(project)}${app}-`.slice(0, LENGTH.words))
}

/** `agent down -v` finds a project's volumes by this. */
function prefixOf(project: string | undefined): string {
  return project === undefined ? '' : `${project}--`
}
