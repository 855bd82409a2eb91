/** What `x-undernet` says about surviving the loss of a machine: the size and copies of volumes, and failover for the project. */
import { directoryVolumeOf } from '../../../../protocols/run/directory-volume.ts'
import { COPIES_MAX, SIZE_BYTES_MAX, SIZE_BYTES_MIN } from '../../../../protocols/volume/limits.ts'
import { showSize } from '../../../tools/cli/measures.ts'
import type { AppDraft } from '../schemas.ts'
import { EXTENSION, type Field } from './field.ts'
import { sharedNameOf } from './mounts.ts'
import { ownedName } from './names.ts'
import type { Project } from './project.ts'

type Service = { service: string; app: AppDraft; needs: { service: string; condition: string }[] }

/** A volume that must be replicated. What it leaves open stays as it is, or gets the defaults of `agent volume set`. */
type VolumeWish = { name: string; sizeBytes?: number | undefined; copies?: number | undefined }

export type Resilience = {
  /** Of the volumes that a service uses. */
  replicated: VolumeWish[]
  /** The services that fail over, by their names in the file. */
  failover: string[]
}

export function resilienceOf(project: Project, services: readonly Service[]): Resilience {
  const { root, name } = project
  const own = root.get(EXTENSION)
  const failover = own?.get('failover')?.flag() ? services.filter((one) => failsOver(one, project, services)) : []
  const wishes = new Map<string, VolumeWish>()
  for (const volume of failover.flatMap(({ app }) => app.volumes ?? [])) wishes.set(volume.name, { name: volume.name })
  const used = new Set(services.flatMap(({ app }) => app.volumes ?? []).map((one) => one.name))
  const add = (volume: string, from: Field | undefined) => {
    const wish = from && { name: volume, ...sizeAndCopies(from) }
    if (wish?.copies === 0 && wishes.has(volume)) from?.get('copies')?.refuse('failover needs at least one copy')
    if (wish !== undefined && used.has(volume)) wishes.set(volume, wish)
  }
  add(directoryVolumeOf(name), own?.get('directory'))
  for (const [key, volume] of root.get('volumes')?.entries() ?? []) {
    const name = sharedNameOf(volume, key) ?? ownedName(project.name, key)
    // As podman-compose takes it.
    const driver = volume.get('driver')?.text === 'undernet' ? (volume.get('driver_opts') ?? volume) : undefined
    if (used.has(name)) add(name, volume.get(EXTENSION) ?? driver)
  }
  return { replicated: [...wishes.values()], failover: failover.map(({ service }) => service) }
}

/** A job runs on whichever machine has the project at `agent up`. */
function failsOver({ service, app }: Service, project: Project, all: readonly Service[]): boolean {
  const field = project.services.get(service)
  const bind = app.binds?.find(({ readOnly }) => !readOnly)
  if (app.restart === 'always' && bind !== undefined)
    field?.get('volumes')?.refuse(`${bind.source} would stay behind in a failover; use a volume, or add :ro`)
  const isAwaited = all.some(({ needs }) =>
    needs.some((one) => one.service === service && one.condition === 'completed'),
  )
  if (app.restart !== 'always' && !isAwaited && field?.get('restart')?.text !== 'no')
    field?.refuse('to fail over, it needs `restart: unless-stopped`. If it is a job, write `restart: "no"`')
  return app.restart === 'always'
}

function sizeAndCopies(from: Field): Omit<VolumeWish, 'name'> {
  const [size, count] = [from.get('size'), from.get('copies')]
  const [sizeBytes, copies] = [size?.bytes(), count?.number()]
  if (sizeBytes !== undefined && (sizeBytes < SIZE_BYTES_MIN || sizeBytes > SIZE_BYTES_MAX))
    size?.refuse(`must be from ${showSize(SIZE_BYTES_MIN)} to ${showSize(SIZE_BYTES_MAX)}`)
  if (copies !== undefined && !(Number.isInteger(copies) && copies >= 0 && copies <= COPIES_MAX))
    count?.refuse(`must be from 0 to ${COPIES_MAX}`)
  return { sizeBytes, copies }
}
