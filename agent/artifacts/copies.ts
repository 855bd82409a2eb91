/**
 * Who has an artifact right now. Records only say who published it, so the connected peers are asked, about a sample of its blobs if it
 * has many. Their answers are shown, and nothing relies on them.
 */
import { blobOf, type Digest, MANIFEST_BYTES_MAX } from '../../protocols/artifact/artifact.ts'
import { withTimeout } from '../abort.ts'
import { BLOBS_MAX, type Holders } from '../content/holders.ts'
import { OPEN_NETWORK_ID } from '../content/publication-key.ts'
import { AgentError } from '../error.ts'
import type { ArtifactDetail } from './api.ts'
import type { Artifact } from './artifacts.ts'
import { type FetchByRefDeps, isHere, partsOf, readManifest } from './fetch.ts'

/** A user is waiting, and the publishers can be listed without the manifest. */
const MANIFEST_MS_MAX = 2_000

type CopiesDeps = Omit<FetchByRefDeps, 'nix'> & { content: { holders: Pick<Holders, 'of'> } }

/** Every publisher, and every other node that has at least a part. */
export async function copiesOf(
  artifact: Artifact,
  deps: CopiesDeps,
  signal: AbortSignal,
): Promise<ArtifactDetail['holders']> {
  const { catalog, content, networks } = deps
  const { cid, network } = artifact
  const running = networks.find(network)
  const { self } = running
  const connected = new Set(running.connected())
  const publishers = new Set(catalog.catalogs.holders(cid, network))
  const nodes = [...new Set([self, ...publishers, ...connected])]
  const blobs = await sampleOf(artifact, deps, signal)
  const held = await content.holders.of(
    blobs,
    { network, peers: nodes.filter((peerId) => connected.has(peerId)) },
    signal,
  )
  const here = await Promise.all(blobs.map((digest) => isHere(content.holdings, digest)))
  return nodes.flatMap((peerId) => {
    const [own, publishes] = [peerId === self, publishers.has(peerId)]
    const count = blobs.filter((digest, nth) => (own ? here[nth] : held.get(digest)?.includes(peerId))).length
    if (count === 0 && !publishes) return []
    const copy = count === 0 ? 'unconfirmed' : count === blobs.length ? 'complete' : 'partial'
    return [
      { peerId, name: networks.nameOf(peerId, network), connected: own || connected.has(peerId), own, publishes, copy },
    ]
  })
}

/** The largest blobs, which arrive last; none without the manifest. Merely looking at a stranger's artifact fetches nothing. */
async function sampleOf(
  { body: { cid }, network }: Artifact,
  { catalog, content }: CopiesDeps,
  signal: AbortSignal,
): Promise<Digest[]> {
  const { digest, isManifest } = blobOf(cid)
  if (!isManifest) return [digest]
  try {
    if (network !== OPEN_NETWORK_ID && !(await isHere(content.holdings, digest))) {
      const limited = withTimeout(MANIFEST_MS_MAX, signal)
      const sources = catalog.sources(cid, network, limited)
      await content.fetcher.fetch(digest, { sizeBytesMax: MANIFEST_BYTES_MAX, network, sources, signal: limited })
    }
    const parts = partsOf(await readManifest(content.holdings, digest, signal))
    const largest = parts.toSorted((a, b) => b.sizeBytes - a.sizeBytes).map((part) => part.digest)
    return largest.length === 0 ? [digest] : [...new Set(largest)].slice(0, BLOBS_MAX)
  } catch (error) {
    if (error instanceof AgentError) return []
    throw error
  }
}
