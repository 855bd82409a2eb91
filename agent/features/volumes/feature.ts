/** Volumes with snapshots and copies, in each closed network. */
import { nameOf } from '../../../protocols/volume/volume.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError } from '../../base/error.ts'
import { gauge, type MetricTable, meter } from '../../base/metric.ts'
import type { Context } from '../../engine/context.ts'
import type { Host } from '../../engine/mesh/host.ts'
import type { AdmissionControl } from '../../engine/networks/admission-control.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { exposureIn } from '../../engine/networks/exposure.ts'
import type { RunningNetworks, Spelled } from '../../engine/networks/running-networks.ts'
import type { Part } from '../../feature.ts'
import { connectDisks } from '../../system/helpers/volumes/client.ts'
import type { Disks } from '../../system/helpers/volumes/disks.ts'
import type { Check } from '../../tools/api/schemas.ts'
import { volumeRoutes } from './api.ts'
import { Inventory } from './inventory.ts'
import type { VolumeConfig } from './keys.ts'
import { fileRoutes } from './open/api.ts'
import { FileReader } from './open/file-reader.ts'
import { FileServer } from './open/file-server.ts'
import type { VolumeView } from './schemas.ts'
import { VolumeServer } from './server.ts'
import { imageIdOf, Stores } from './stores.ts'
import { volumeTroubles } from './troubles.ts'
import { Volumes } from './volumes.ts'

/** For the last changes to reach the copies when the agent stops. A restart waits for this, and the whole stop has 4.5 s. */
const LAST_COPY_MS_MAX = 2_000

type Deps = {
  host: Pick<Host, 'links'>
  admission: Pick<AdmissionControl, 'gate' | 'audit'>
  networks: Pick<RunningNetworks, 'find' | 'expectOneClosed' | 'byDefault' | 'missingByDefault'>
}
export type VolumeSites = { of(network: ClosedNetwork): Volumes; siteOf(network?: string, spelled?: Spelled): Volumes }

const each = (pick: (view: VolumeView) => number | undefined) => (views: () => VolumeView[]) =>
  views().map((view) => [pick(view) ?? 0, view.network, view.ref] as const)

export const METRICS: MetricTable<() => VolumeView[]> = {
  undernet_volume_size_bytes: gauge(
    'Size of a volume that is attached here.',
    ['network', 'volume'],
    each((one) => one.sizeBytes),
  ),
  undernet_volume_used_bytes: gauge(
    'What its data and snapshots take.',
    ['network', 'volume'],
    each((one) => one.usedBytes),
  ),
  undernet_volume_copies_missing: gauge(
    'Its copies that are offline, incomplete or not placed.',
    ['network', 'volume'],
    each((one) => Math.max(0, one.copies - one.goodCopies)),
  ),
}

export function startVolumes(
  { config, state, db, key }: Context<VolumeConfig>,
  { host, admission, networks }: Deps,
): Part<VolumeConfig> & VolumeSites {
  const stores = new Stores(connectDisks(config.volumeHelper), state.file('volumes'), config.volumeRoomBytes)
  const inventory = new Inventory(db)
  const sites = new Map<string, Volumes>()
  const readers = new WeakMap<Volumes, FileReader>()
  let graceMs = config.volumeGraceMs
  let isOpen = false

  async function join(network: ClosedNetwork, stack: AsyncDisposableStack): Promise<void> {
    const shared = { stores, inventory, db, key, graceMs: () => graceMs, facesInternet: exposureIn(network, host) }
    const volumes = stack.use(new Volumes(network, shared))
    stack.use(await VolumeServer.start({ volumes, gate: admission.gate, audit: admission.audit }))
    readers.set(volumes, new FileReader(volumes, stack.use(await FileServer.start(volumes, admission.audit))))
    sites.set(network.id, volumes)
    stack.defer(() => void sites.delete(network.id))
    if (isOpen) volumes.open()
  }

  function of({ id }: { id: string }): Volumes {
    const site = sites.get(id)
    if (site === undefined) throw new AgentError('usage', 'volumes exist in private networks only, not in the open one')
    return site
  }

  const sitesOf = (network?: string) => (network === undefined ? [...sites.values()] : [of(networks.find(network))])

  function siteOf(network?: string, spelled?: Spelled): Volumes {
    if (network === undefined) networks.expectOneClosed({ spelled })
    const [site] = sitesOf(network)
    if (site === undefined)
      throw new AgentError('usage', 'volumes belong to a network, and this machine is not in one yet', {
        next: 'Run `agent network create home`, or `agent join`.',
      })
    return site
  }

  function siteWith(ref: string, network: string | undefined): Volumes {
    if (network !== undefined) return siteOf(network)
    const meant = networks.byDefault()?.id
    const has = ({ id }: { id: string }) => sites.get(id)?.find(ref) !== undefined
    const missing = has({ id: meant ?? '' }) ? undefined : networks.missingByDefault(`volume ${ref}`, has)
    if (missing !== undefined) throw missing
    return siteOf(meant)
  }

  const attached = () => sitesOf().flatMap((site) => site.list(({ writer }) => writer?.peerId === site.network.self))

  return {
    of,
    siteOf,
    routes: [
      ...volumeRoutes({ siteOf, sitesOf, siteWith }),
      ...fileRoutes((network) => readers.get(siteOf(network)) as FileReader),
    ],
    metrics: meter(METRICS, attached),
    warnings: () => sitesOf().flatMap(volumeTroubles),
    probes: () =>
      leftBehind(
        inventory.list().filter(({ network }) => !sites.has(network)),
        stores.disks,
      ),
    join: (network, stack) => (network instanceof ClosedNetwork ? join(network, stack) : undefined),
    open(stack) {
      isOpen = true
      for (const site of sites.values()) site.open()
      stack.defer(async () => {
        const work = { step: () => undefined, signal: withTimeout(LAST_COPY_MS_MAX) }
        await Promise.all(sitesOf().map((site) => site.flush(work)))
      })
    },
    configure(next) {
      stores.roomBytes = next.volumeRoomBytes
      graceMs = next.volumeGraceMs
    },
  }
}

/** Nothing deletes these by itself, since one may be the last copy. */
async function leftBehind(listed: ReturnType<Inventory['list']>, disks: Pick<Disks, 'room'>): Promise<Check[]> {
  if (listed.length === 0) return []
  const { images } = await disks.room().catch(() => ({ images: [] }))
  const volumes = listed.filter(({ network, key }) => images.some(({ id }) => id === imageIdOf(network, key)))
  if (volumes.length === 0) return []
  const names = volumes.map(({ key }) => nameOf(key)).join(', ')
  const message = `this machine still has volumes of a network that it has left: ${names}`
  const next = 'They come back if it joins again. `sudo agent uninstall --volumes --purge` deletes all volumes here.'
  return [{ id: 'volumes-left', name: 'volumes', state: 'warning', message, next }]
}
