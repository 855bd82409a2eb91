/** Storage: the content engine as its owner sees it. Pins, the quota, garbage collection, traffic, and cleaning up after a network. */

import { statfsSync, statSync } from 'node:fs'
import { join } from 'node:path'
import type { MetricTable } from '../../base/metric.ts'
import { counter, gauge, meter } from '../../base/metric.ts'
import {
  IMAGE_PIN,
  imageOfPin,
  networkOfPin,
  PUBLICATION_PIN,
  publicationOf,
} from '../../engine/content/publication-key.ts'
import type { Content } from '../../engine/content/start.ts'
import type { Context } from '../../engine/context.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { databaseFiles } from '../../engine/state/directory.ts'
import { freeBytesOf } from '../../engine/state/disk.ts'
import type { Part } from '../../feature.ts'
import type { DaemonConfig } from '../../tools/config/common-keys.ts'
import type { Nix } from '../nix/feature.ts'
import type { Registry } from '../oci/registry.ts'
import { storageRoutes } from './api.ts'
import type { StorageDeps } from './storage.ts'
import { Storage } from './storage.ts'
import {
  diskWarnings,
  lieWarnings,
  missingContentWarnings,
  missingImageWarnings,
  quotaChecks,
  storageWarnings,
} from './warnings.ts'

/** Liars that `agent status` names. The database keeps all of them. */
const LIARS_SHOWN_MAX = 3
/** Between searches for missing content that find none: each reads a row for every artifact and image. */
const RECHECK_MS = 60_000

type StartDeps = Omit<StorageDeps, 'log'> & {
  nix: Nix
  registry: Registry
  admission: { isRevoked(peerId: string): boolean }
}

export const METRICS: MetricTable<StartDeps & Content & { directory: string }> = {
  undernet_content_blobs: gauge('Blobs in the blob directory.', [], ({ blobs }) => blobs.stats.blobs),
  undernet_content_bytes: gauge('Size of the blob directory.', [], ({ blobs }) => blobs.stats.bytes),
  undernet_content_kept_bytes: gauge('Published or pinned content.', [], ({ blobs }) => blobs.index.pinnedBytes()),
  undernet_content_quota_bytes: gauge('Quota of the blob directory.', [], ({ blobs }) => blobs.stats.quotaBytes),
  undernet_content_fetched_bytes_total: counter('Content fetched from peers and upstreams.', ['from'], fetchedBytes),
  undernet_content_served_bytes_total: counter('Content served to peers.', ['over'], ({ pieces, bulkServer }) => [
    [Math.max(0, pieces.servedBytes - (bulkServer?.sentBytes ?? 0)), 'streams'],
    [bulkServer?.sentBytes ?? 0, 'bulk'],
  ]),
  undernet_content_uncached_total: counter(
    'Blobs passed to Nix but not cached, for lack of space.',
    [],
    ({ passThrough }) => passThrough.stats.count,
  ),
  undernet_bulk_connections: gauge('Bulk connections that serve peers.', [], ({ bulkServer }) => bulkServer?.size ?? 0),
  undernet_upstreams: gauge(
    'Upstream caches and registries: active, or paused after failures.',
    ['kind', 'state'],
    ({ nix, registry }) => {
      const caches = nix.upstreams.unavailable().length
      const registries = registry.registries().filter(({ outage }) => outage !== undefined).length
      return [
        [nix.upstreamCount() - caches, 'cache', 'active'],
        [caches, 'cache', 'paused'],
        [registry.registries().length - registries, 'registry', 'active'],
        [registries, 'registry', 'paused'],
      ]
    },
  ),
  undernet_state_disk_free_bytes: gauge('Free space on the disk of the state directory.', [], ({ directory }) =>
    freeBytesOf(directory),
  ),
  undernet_state_disk_size_bytes: gauge('Size of the disk of the state directory.', [], ({ directory }) => {
    const { blocks, bsize } = statfsSync(directory)
    return blocks * bsize
  }),
  undernet_state_database_bytes: gauge('Size of the databases and their write-ahead logs.', [], ({ directory }) => {
    const files = [...databaseFiles(directory), ...databaseFiles(directory, '.db-wal')]
    // A file may be deleted in between.
    return files.map((name) => [statSync(join(directory, name), { throwIfNoEntry: false })?.size ?? 0])
  }),
}

export function startStorage({ config: { state: directory }, log }: Context<DaemonConfig>, deps: StartDeps) {
  const { content, nixStore, nix } = deps
  const { blobs, pins, fetcher, pieces, bulkServer, passThrough, lies } = content
  const storage = new Storage({ ...deps, log })
  let completeMs = Number.NEGATIVE_INFINITY
  const missing = () => {
    if (performance.now() - completeMs < RECHECK_MS) return []
    const incomplete = blobs.index.incomplete(PUBLICATION_PIN)
    // Only if the manifest itself is gone: an index may name layers that another member holds.
    const images = blobs.index
      .incomplete(IMAGE_PIN)
      .filter((pin) => networkOfPin(pin) !== undefined && !blobs.has(pin.slice(pin.lastIndexOf(':') + 1)))
      .flatMap((pin) => imageOfPin(pin) ?? [])
      .map(({ space, repository }) => `${deps.networks.localName(space)}/${repository}`)
    if (incomplete.length + images.length === 0) completeMs = performance.now()
    const artifacts = incomplete
      .map((pin) => publicationOf(pin.slice(PUBLICATION_PIN.length)))
      .map(({ name, network }) => ({ name, network: deps.networks.localName(network) }))
    return [...missingContentWarnings(artifacts), ...missingImageWarnings([...new Set(images)])]
  }
  const part: Part = {
    routes: storageRoutes(storage),
    metrics: meter(METRICS, { ...deps, ...content, directory }),
    ports: () => [bulkServer?.port],
    warnings: () => [
      ...diskWarnings(directory, freeBytesOf(directory)),
      ...storageWarnings({
        passedThrough: passThrough.stats,
        freeBytes: freeBytesOf(directory),
        quotaBytes: blobs.stats.quotaBytes,
        keptBytes: blobs.index.pinnedBytes(),
        pins: storage.pins().pins,
        now: Date.now(),
      }),
      ...missing(),
      ...content.faults.both
        .flatMap((side) => side.list())
        .map((one) => ({ ...one, message: deps.networks.withNames(one.message) })),
      ...lieWarnings(
        lies.liars().filter(({ peerId }) => !deps.admission.isRevoked(peerId)),
        content.describe,
      ).slice(0, LIARS_SHOWN_MAX),
    ],
    checks: () => quotaChecks(blobs.stats, freeBytesOf(directory)),
    async join(network, stack) {
      if (network instanceof ClosedNetwork) stack.use(await content.shared.serve(network.id, network.streams))
    },
    storedFor: () => [nixStore.published, blobs.index, pins].flatMap((store) => [...store.networks()]),
    async forget(id) {
      // First, so that no fetch in flight stores anything afterwards.
      await fetcher.forgetNetwork(id)
      for (const store of [nixStore.held, pins, nixStore.published, blobs, lies]) store.forgetNetwork(id)
      blobs.index.notes.sweep((digest) => blobs.has(digest) || nixStore.pathOf(digest) !== undefined)
    },
    configure({ quotaBytes, uploadRateBytes }) {
      blobs.setQuota(quotaBytes)
      content.uploads.setRate(uploadRateBytes)
      content.protocolTraffic.setRate(uploadRateBytes)
    },
  }
  /** For `agent status`. */
  const overview = () => ({
    pathsShared: nixStore.sharedCount,
    ...blobs.stats,
    hits: nix.substituter.counts.hits,
    misses: nix.substituter.counts.misses,
    fetchedBytes: fetchedBytes(deps).reduce((sum, [bytes]) => sum + bytes, 0),
    servedBytes: pieces.servedBytes,
    lanes: { port: bulkServer?.port ?? null, fetchedBytes: fetcher.bulkBytes, servedBytes: bulkServer?.sentBytes ?? 0 },
  })
  return { overview, whatIs: storage.whatIs.bind(storage), part }
}

function fetchedBytes({ content: { fetcher }, nix, registry }: StartDeps): [bytes: number, from: string][] {
  return [
    [fetcher.fetchedBytes - fetcher.bulkBytes, 'streams'],
    [fetcher.bulkBytes, 'bulk'],
    [nix.upstreams.fetchedBytes, 'caches'],
    [registry.arrivals.fetchedBytes, 'registries'],
  ]
}
