/** Folders: publishing them from a client that reads the files, and fetching their blocks for a client that writes them. */

import type { SizedBlob } from '../../../../protocols/artifact/entry.ts'
import { totalBytesOf } from '../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../base/error.ts'
import type { BlobSource, FetchOptions } from '../../../engine/content/content.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import type { Content } from '../../../engine/content/start.ts'
import { FOLDER_MARK } from '../../../engine/content/store/blob-notes.ts'
import type { Context } from '../../../engine/context.ts'
import type { Part } from '../../../feature.ts'
import { cidIn, eachBySize } from '../fetch.ts'
import { reusableIn } from '../local-copies.ts'
import { folderRoutes } from './api.ts'
import { Folders, type FoldersDeps } from './folders.ts'
import type { BatchRequest, FetchedFolder } from './schemas.ts'

export function startFolders({ db }: Context, deps: FoldersDeps): Part {
  const folders = new Folders(db, deps)
  return {
    routes: folderRoutes(folders, {
      batch: (request, signal) => fetchBatch(request, deps, signal),
      refresh: (folder, signal) => refresh(folder, deps, signal),
    }),
    warnings: () => folders.warnings(),
    forget: (network) => folders.forget(network),
  }
}

/** Nothing is pinned, so a folder may be larger than the quota. */
async function fetchBatch(request: BatchRequest, deps: FoldersDeps, signal: AbortSignal): Promise<Uint8Array[]> {
  const { networks, content, catalog } = deps
  const { cid, name, publisher, blobs, download } = request
  const network = networks.idOf(request.network) ?? OPEN_NETWORK_ID
  const moreBytes = request.moreBytes + totalBytesOf(blobs)
  const purpose = download && { key: download.id, name, totalBytes: download.totalBytes }
  // A publisher's record chose the CID, not the user.
  const isReusable = reusableIn(content, network, publisher === undefined ? cidIn(cid) : undefined)
  const baseOf = catalog.bases.of(cid, network)
  const read = async ({ digest, sizeBytes }: SizedBlob) => {
    const evenIfHere = !isReusable(digest)
    const sources = () => catalog.sources(cid, network, signal, publisher)
    const terms = { network, sizeBytes, moreBytes, purpose, signal, evenIfHere, base: baseOf({ digest, sizeBytes }) }
    const options = () => ({ ...terms, sources: sources() })
    const here = evenIfHere ? undefined : await content.holdings.open(digest)
    if (here && purpose) content.downloads.skip(purpose, network, sizeBytes)
    const source = here ?? (await fetchBlob(content, digest, name, options))
    try {
      if (source?.sizeBytes === sizeBytes) return await Array.fromAsync(source.read(0, sizeBytes, signal))
      throw new AgentError('corrupt', `the block ${digest} does not have the size that the folder lists`)
    } finally {
      await source?.close?.()
    }
  }
  return (await Promise.all(blobs.map(read))).flat()
}

/** Deleting or renaming a file changes its pack, although a mirror needs none of that. Such a pack comes as a small difference. */
async function refresh(folder: FetchedFolder, { networks, content, catalog }: FoldersDeps, signal: AbortSignal) {
  const network = networks.idOf(folder.network) ?? OPEN_NETWORK_ID
  const cid = cidIn(folder.cid)
  if (cid === undefined) throw new AgentError('usage', `${folder.cid} is not a CID`)
  const baseOf = catalog.bases.of(cid, network)
  await eachBySize(await catalog.bases.successors(cid, network), async (blob) => {
    const { digest, sizeBytes } = blob
    const sources = catalog.sources(cid, network, signal, folder.publisher)
    await content.fetcher.fetch(digest, { network, sizeBytes, sources, signal, evenIfHere: true, base: baseOf(blob) })
    content.blobs.index.notes.name(digest, folder.name + FOLDER_MARK)
  })
}

/** Caches the blob if there is room, which lets this node serve it too. */
async function fetchBlob(
  { blobs, fetcher, passThrough }: Content,
  digest: string,
  name: string,
  options: () => FetchOptions,
): Promise<BlobSource | undefined> {
  const release = blobs.hold(digest)
  try {
    await fetcher.fetch(digest, options())
    blobs.index.notes.name(digest, name + FOLDER_MARK)
    return await blobs.open(digest)
  } catch (error) {
    if (error instanceof AgentError && error.code === 'limit') return await passThrough.open(digest, options())
    throw error
  } finally {
    release()
  }
}
