/**
 * Who has an artifact right now. Records only say who published it, so the connected peers are asked, about a sample of its blobs if it
 * has many. Their answers are shown, and nothing relies on them.
 *
 * Known gap: those peers learn what the user looks at.
 */
import { blobOf, type Digest, MANIFEST_BYTES_MAX } from '../../../protocols/artifact/artifact.ts'
import type { Entry, FileEntry, SizedBlob } from '../../../protocols/artifact/entry.ts'
import { blockAt, blockCountOf, filesOf } from '../../../protocols/artifact/tree.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError } from '../../base/error.ts'
import { BLOBS_MAX, type Holders } from '../../engine/content/holders.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import { FOLDER_MARK } from '../../engine/content/store/blob-notes.ts'
import type { Artifact } from './artifacts.ts'
import { eachBySize, type FetchByRefDeps, isHere } from './fetch.ts'
import { partsOf } from './manifest-parts.ts'
import type { ArtifactDetail } from './schemas.ts'
import { readEntries, readManifest } from './stored-manifests.ts'

/** A user is waiting, and the publishers can be listed without the manifest. */
const MANIFEST_MS_MAX = 2_000
/** Few, because a folder that is served in place reads each block to confirm it. */
const BLOCKS_SAMPLED = 8
/** Sorting all files of a large folder would block the event loop. */
const FILES_SAMPLED = 4_096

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
  const isConnected = (peerId: string) => connected.has(peerId)
  const peers = running.ranked(nodes.filter(isConnected), [artifact.peerId].filter(isConnected))
  const held = await content.holders.of(blobs, { network, peers }, signal)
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

/** Blocks of a tree, or else the largest blobs, which arrive last; none without the manifest. Nothing is fetched from strangers for this. */
async function sampleOf(
  { body: { cid, type }, name, network }: Artifact,
  { catalog, content }: CopiesDeps,
  signal: AbortSignal,
): Promise<Digest[]> {
  const { digest, isManifest } = blobOf(cid)
  if (!isManifest || type === 'app') return [digest]
  const limited = withTimeout(MANIFEST_MS_MAX, signal)
  // Otherwise a record could name another network's manifest, and have its hashes sent to this network's peers.
  const files = {
    open: async (one: Digest) =>
      content.isFileIn(one, network) ? await content.holdings.open(one, undefined, network) : undefined,
  }
  const obtain = async ({ digest: wanted, ...size }: { digest: Digest; sizeBytes?: number }) => {
    if (network === OPEN_NETWORK_ID || (await isHere(files, wanted))) return
    const sources = catalog.sources(cid, network, limited)
    await content.fetcher.fetch(wanted, {
      ...size,
      sizeBytesMax: MANIFEST_BYTES_MAX,
      network,
      sources,
      signal: limited,
      evenIfHere: true,
    })
  }
  const obtainPage = async (page: SizedBlob) => {
    if (network === OPEN_NETWORK_ID) return
    await obtain(page)
    if (content.isFileIn(page.digest, network)) content.blobs.index.notes.name(page.digest, name + FOLDER_MARK)
  }
  try {
    await obtain({ digest })
    const manifest = await readManifest(files, digest, signal)
    if ((manifest.type === 'closure') !== (type === 'nix')) return []
    if (network !== OPEN_NETWORK_ID && content.blobs.index.notes.get(digest).what === undefined)
      content.blobs.index.notes.name(digest, manifest.type === 'tree' ? name + FOLDER_MARK : name)
    const parts =
      manifest.type === 'tree'
        ? spreadOf(await readEntries(files, manifest, signal, (pages) => eachBySize(pages, obtainPage)))
        : partsOf(manifest).toSorted((a, b) => b.sizeBytes - a.sizeBytes)
    return parts.length === 0 ? [digest] : [...new Set(parts.map((part) => part.digest))].slice(0, BLOBS_MAX)
  } catch (error) {
    if (error instanceof AgentError) return []
    throw error
  }
}

/** Evenly spaced blocks or their packs, from the first to arrive (and be evicted) to the last. */
export function spreadOf(entries: readonly Entry[]): SizedBlob[] {
  const files = thinned(filesOf(entries).filter(({ sizeBytes }) => sizeBytes > 0)).sort((a, b) => a.mtimeMs - b.mtimeMs)
  const count = files.reduce((sum, file) => sum + blockCountOf(file), 0)
  return Array.from({ length: BLOCKS_SAMPLED }, (_, nth) => {
    let at = Math.round((nth * (count - 1)) / (BLOCKS_SAMPLED - 1))
    for (const file of files) {
      if (at < blockCountOf(file)) return file.pack ?? blockAt(file, at)
      at -= blockCountOf(file)
    }
    return []
  }).flat()
}

/** Evenly spaced files, with the oldest and the newest. */
function thinned(files: FileEntry[]): FileEntry[] {
  if (files.length <= FILES_SAMPLED) return files
  const oldest = files.reduce((a, b) => (b.mtimeMs < a.mtimeMs ? b : a))
  const newest = files.reduce((a, b) => (b.mtimeMs < a.mtimeMs ? a : b))
  const step = Math.ceil(files.length / FILES_SAMPLED)
  return files.filter((file, at) => at % step === 0 || file === oldest || file === newest)
}
