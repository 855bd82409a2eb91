/** Publishing, searching and fetching artifacts (files, folders and Nix closures) through the local API. */

import { randomUUID } from 'node:crypto'
import { type NixArtifactBody, PATH_PREFIX_BYTES } from '../../../protocols/artifact/artifact.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { gauge, type MetricTable, meter } from '../../base/metric.ts'
import { readInTurns } from '../../engine/catalog/paced-work.ts'
import { TEMPORARY_PIN } from '../../engine/content/content.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import type { Content } from '../../engine/content/start.ts'
import type { Context } from '../../engine/context.ts'
import { PerNetwork } from '../../engine/networks/network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { emptiedMsOf } from '../../engine/state/repair.ts'
import type { Part } from '../../feature.ts'
import type { Images } from '../oci/images.ts'
import { artifactRoutes } from './api.ts'
import type { Artifact } from './artifacts.ts'
import { askPublisher, catchUpWith } from './ask-publisher.ts'
import type { Catalog } from './catalog.ts'
import { copiesOf } from './copies.ts'
import { networkToPublish, networkToWithdraw } from './destination.ts'
import { type FetchByRefDeps, type FetchedArtifact, fetchByRef, isByStranger, resolveName } from './fetch.ts'
import { matchingFilesRoute } from './matching-files.ts'
import type { Publication } from './publications.ts'
import { reclaim } from './reclaim.ts'
import type { ArtifactDetail, ArtifactView, FetchResult, PublishRequest, PublishResult } from './schemas.ts'
import { checkRoom, storeUpload } from './upload.ts'
import { splitVersion, versionOf, versionsOf } from './versions.ts'
import { Withdrawals } from './withdrawals.ts'

const NO_ROOM =
  'Raise `quota` in the configuration, or publish a folder that contains the file with --follow, which needs no copy.'

type ArtifactsDeps = {
  networks: RunningNetworks
  content: Content
  catalog: Catalog
  nix: FetchByRefDeps['nix'] & {
    /** Makes an artifact of a store path's closure, with its blobs pinned for `pin`. */
    pack(request: PublishRequest, pin: string, signal: AbortSignal): Promise<Publication>
    trustIn(
      artifact: Artifact & { body: NixArtifactBody },
    ): Promise<Pick<ArtifactDetail, 'signer' | 'signerTrusted' | 'signedBy' | 'refused' | 'nixAdvice'>>
  }
  images: Pick<Images, 'list'>
}

export const METRICS: MetricTable<Catalog> = {
  undernet_artifacts: gauge('Known artifacts, by whether this node published them.', ['publisher'], ({ catalogs }) => {
    const { own, known } = catalogs.count()
    return [
      [own, 'own'],
      [known - own, 'other'],
    ]
  }),
}

export function startArtifacts({ db, log }: Context, deps: ArtifactsDeps): Part {
  const { networks, content, catalog, nix, images } = deps
  const { catalogs, publications } = catalog
  const withdrawals = new PerNetwork<Withdrawals>()
  const routes = artifactRoutes({
    publishStorePath: (request, signal) => publish(request.network, deps, (pin) => nix.pack(request, pin, signal)),
    publishUpload: ({ type, name, description = '', network, sizeBytes = 0, executable = false }, bytes, signal) =>
      publish(network, deps, async (pin) => {
        const { blobs } = content
        // Adding up the pins is slow, and needless while there is room.
        if (blobs.excessBytes + sizeBytes > 0)
          checkRoom(name, sizeBytes, { ...blobs.stats, keptBytes: blobs.index.pinnedBytes() }, NO_ROOM)
        return { name, ...(await storeUpload({ type, name, description, executable }, bytes, blobs, pin, signal)) }
      }),
    async unpublish(ref, reference, { earlier = false }) {
      const { name, version } = splitVersion(ref)
      const network = networkToWithdraw(networks, reference, name, (one) => publications.of(one).has(name))
      if (version === undefined && !earlier)
        return viewOf(publications.of(network).withdraw(ref)[0] as Artifact, networks)
      if (version !== undefined && earlier) throw new AgentError('usage', 'name either one version or all earlier ones')
      const gone = publications.of(network).withdrawEarlier(name, version)
      await withdrawals.of(network).settled()
      return { ...viewOf(gone[0] as Artifact, networks), withdrawn: gone.map((one) => versionOf(one.body)) }
    },
    async search(words, limit, network, signal) {
      const { artifacts, truncated } = catalogs.search(words, limit, networks.idOf(network))
      const opened = await readInTurns(artifacts, (one) => catalogs.open(one), signal)
      const found = await images.list(words, limit, network, signal)
      const views = opened.map((one) => viewOf(one, networks))
      return { artifacts: views, truncated, images: found.images, imagesTruncated: found.truncated }
    },
    async artifact(ref, reference, signal) {
      const network = networks.idOf(reference)
      await askPublisher({ ref, network }, { catalogs, networks }, signal)
      const entry = catalogs.resolve(ref, network)
      const { body } = entry
      return {
        ...viewOf(entry, networks),
        ...(isByStranger(entry, networks) && { stranger: entry.peerId }),
        ...(!catalogs.isCredited(ref, entry) && { copied: true as const }),
        holders: await copiesOf(entry, deps, signal),
        ...(body.type === 'nix' && (await nix.trustIn({ ...entry, body }))),
      }
    },
    history(ref, network) {
      const id = networks.idOf(network)
      // `get --follow` polls this with a peer id.
      if (id === OPEN_NETWORK_ID) networks.get(id)?.follow(ref.split('/', 1)[0] ?? '')
      return { versions: versionsOf(catalogs.resolve(ref, id, 'publisher')).map((one) => viewOf(one, networks)) }
    },
    async resolve(ref, network, signal) {
      refuseUrl(ref)
      const wanted = { ref, network: networks.idOf(network) }
      // An update begins here, and must not take an old version for the latest while the announcement is on its way.
      await catchUpWith(await resolveName(wanted, deps, signal), networks, signal)
      const entry = await resolveName(wanted, deps, signal)
      return { ...viewOf(entry, networks), ...(!catalogs.isCredited(ref, entry) && { copied: true as const }) }
    },
    async fetch(ref, onProgress, signal, network, isLazy = false) {
      refuseUrl(ref)
      try {
        return resultOf(
          await fetchByRef({ ref, network: networks.idOf(network) }, deps, { onProgress, isLazy }, signal),
          networks,
        )
      } catch (error) {
        // The client gets the error too, but what peers did to this node belongs in its log.
        if (!signal.aborted) log.warn({ ref, reason: reasonOf(error) }, 'artifact.fetch_failed')
        throw error
      }
    },
    blob: (digest) => content.holdings.open(digest),
  })
  return {
    routes: [...routes, matchingFilesRoute(deps)],
    metrics: meter(METRICS, catalog),
    async join(network, stack) {
      const artifacts = catalog.artifacts.of(network)
      withdrawals.set(network, stack.use(new Withdrawals({ network, artifacts, content, earlier: catalog.earlier })))
      if ([db, network.db].some((one) => emptiedMsOf(one) !== undefined))
        await reclaim(network, artifacts, content.blobs, stack)
    },
  }
}

/** Call before anything is logged, since a URL may contain a secret. @throws {AgentError} `usage` */
function refuseUrl(ref: string): void {
  if (!/:\/\/|:[^@]*@(?!sha256:)/.test(ref)) return
  throw new AgentError('usage', 'a URL is not the name or CID of an artifact', {
    next: 'Download it with curl or wget. `agent search` finds artifacts.',
  })
}

/** Makes an artifact under a temporary pin, publishes it, and releases the pin whatever happens. */
async function publish(
  reference: string | undefined,
  { networks, content, catalog }: ArtifactsDeps,
  make: (pin: string) => Promise<Publication>,
): Promise<PublishResult> {
  const network = networkToPublish(networks, reference)
  const pin = `${TEMPORARY_PIN}${randomUUID()}`
  try {
    const entry = catalog.publications.of(network).publish(await make(pin))
    return { artifact: viewOf(entry, networks), announcedTo: network.connected().length }
  } finally {
    content.blobs.setPins(pin, [])
  }
}

function resultOf(
  { cid, network, entry, kept, stranger, isCredited, fetched: { type, root, parts, tree } }: FetchedArtifact,
  networks: RunningNetworks,
): FetchResult {
  // From the manifest: anybody can copy a record, and name a store path of their own in it.
  const closure = root !== undefined && { root, pathCount: parts.length }
  const doubts = { ...(stranger && { stranger }), ...(!isCredited && { copied: true as const }) }
  if (entry) return { artifact: { ...viewOf(entry, networks), ...closure, ...doubts }, parts }
  const sizeBytes = tree?.sizeBytes ?? parts.reduce((sum, part) => sum + part.sizeBytes, 0)
  const unnamed = {
    cid: cid.toString(),
    name: kept?.name ?? cid.toString(),
    network: networks.localName(network),
    type,
    description: '',
    sizeBytes,
  }
  return { artifact: { ...unnamed, ...closure, ...(stranger && { stranger }) }, parts }
}

export function viewOf(artifact: Artifact, networks: RunningNetworks): ArtifactView {
  const { name, network, body, peerId, isOwn, issued, expires } = artifact
  return {
    cid: body.cid.toString(),
    network: networks.localName(network),
    name,
    type: body.type,
    description: body.description,
    sizeBytes: body.sizeBytes,
    publisher: { peerId, name: networks.nameOf(peerId, network) },
    own: isOwn,
    issued: new Date(issued).toISOString(),
    expires: new Date(expires).toISOString(),
    ...('version' in body && { version: body.version }),
    ...(body.type === 'file' && body.executable === true && { executable: true }),
    ...(body.type === 'nix' && { root: body.root, pathCount: body.paths.byteLength / PATH_PREFIX_BYTES }),
  }
}
