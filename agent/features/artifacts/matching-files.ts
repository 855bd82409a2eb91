/** Which files of a folder a search has found. Its record has only their words, so this reads the folder's list, if that is here. It fetches nothing. */
import { z } from 'zod'
import { blobOf, type Digest } from '../../../protocols/artifact/artifact.ts'
import { AgentError } from '../../base/error.ts'
import { eachInSlices } from '../../base/slices.ts'
import type { Content } from '../../engine/content/start.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { type Route, route } from '../../tools/api/route.ts'
import { count, networkRef, ref } from '../../tools/api/schemas.ts'
import type { Catalog } from './catalog.ts'
import { readEntries, readManifest } from './stored-manifests.ts'

const PATHS_MAX = 20
const WORDS_LENGTH_MAX = 256

/** The first paths that have the most of the words. `total` counts all such paths. */
const reply = z.object({ paths: z.array(z.string()), total: count })
export type MatchingFiles = z.infer<typeof reply>

type Deps = {
  catalog: Pick<Catalog, 'catalogs'>
  content: Pick<Content, 'isFileIn' | 'holdings'>
  networks: Pick<RunningNetworks, 'idOf'>
}

export function matchingFilesRoute(deps: Deps): Route {
  return route({
    method: 'GET',
    path: 'artifacts/:ref/files',
    remote: 'admin',
    summary: 'List the paths in a folder that match a search, if this node has the folder’s list of files',
    input: z.strictObject({ ref, network: networkRef.exactOptional(), q: z.string().max(WORDS_LENGTH_MAX) }),
    reply,
    handle: async ({ input, signal }) =>
      await bestOf(await pathsOf(input.ref, input.network, deps, signal), input.q, signal),
  })
}

async function pathsOf(ref: string, named: string | undefined, deps: Deps, signal: AbortSignal): Promise<string[]> {
  const { catalog, content, networks } = deps
  const { body, network } = catalog.catalogs.resolve(ref, networks.idOf(named))
  if (body.type !== 'folder') return []
  // Otherwise a record could name another network's manifest.
  const open = async (digest: Digest) =>
    content.isFileIn(digest, network) ? await content.holdings.open(digest, undefined, network) : undefined
  try {
    const manifest = await readManifest({ open }, blobOf(body.cid).digest, signal)
    return manifest.type === 'tree' ? (await readEntries({ open }, manifest, signal)).map(({ path }) => path) : []
  } catch (error) {
    if (error instanceof AgentError) return []
    throw error
  }
}

/** As in the search, a word matches the beginning of another, whatever their case and accents. `raw` paths have one character for each byte. */
async function bestOf(raw: readonly string[], query: string, signal: AbortSignal): Promise<MatchingFiles> {
  const wanted = wordsOf(query)
  let best = { score: 1, paths: [] as string[], total: 0 }
  const look = (bytes: string) => {
    const path = Buffer.from(bytes, 'latin1').toString()
    const words = wordsOf(path)
    const score = wanted.filter((one) => words.some((word) => word.startsWith(one))).length
    if (score > best.score) best = { score, paths: [], total: 0 }
    if (score === best.score && best.total++ < PATHS_MAX) best.paths.push(path)
  }
  await eachInSlices(raw, look, signal)
  return { paths: best.paths, total: best.total }
}

function wordsOf(text: string): string[] {
  const plain = text.normalize('NFD').replace(/\p{M}/gu, '').toLowerCase()
  return plain.match(/[\p{L}\p{N}]+/gu) ?? []
}
