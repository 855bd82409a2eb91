/**
 * The local API for publishing, finding and fetching artifacts.
 *
 * Without `network`, lookups cover all networks, and publishing uses the node's only closed network. If there is none, or
 * several, publishing fails with a `usage` error: private content must never go out on a guess.
 */
import { z } from 'zod'
import { AgentError } from '../../base/error.ts'
import type { BlobReader } from '../../tools/api/blob-reader.ts'
import { type Awaitable, type OnProgress, type Route, route } from '../../tools/api/route.ts'
import { ref } from '../../tools/api/schemas.ts'
import {
  type ArtifactDetail,
  artifactDetail,
  digest,
  type FetchResult,
  fetchEvent,
  type History,
  history,
  network,
  type PublishRequest,
  type PublishResult,
  publishRequest,
  publishResult,
  type Resolved,
  resolved,
  type SearchResult,
  searchResult,
  type Unpublished,
  type UploadRequest,
  unpublished,
  uploadRequest,
} from './schemas.ts'

const WORDS_LENGTH_MAX = 256
/** Bounds the size of a reply. */
const SEARCH_RESULTS_MAX = 500
const SEARCH_RESULTS_DEFAULT = 50

const refRequest = z.strictObject({ ref, network })
/** `ref` may end in `@version`. With `earlier`, all versions but the current one are withdrawn. */
const unpublishRequest = z.strictObject({ ref, network, earlier: z.boolean().exactOptional() })
type UnpublishRequest = z.infer<typeof unpublishRequest>
/** With `lazy`, only the manifest of a tree is fetched: `folders/blobs` fetches the rest on demand. */
const fetchRequest = z.strictObject({ ref, network, lazy: z.boolean().default(false) })
const searchRequest = z.strictObject({
  q: z.string().max(WORDS_LENGTH_MAX).default(''),
  limit: z.coerce.number().int().min(1).max(SEARCH_RESULTS_MAX).default(SEARCH_RESULTS_DEFAULT),
  network,
})

export type ArtifactApi = {
  publishStorePath(request: PublishRequest, signal: AbortSignal): Promise<PublishResult>
  /** A folder arrives as a NAR. Reading `bytes` throws if the client disconnects. */
  publishUpload(request: UploadRequest, bytes: AsyncIterable<Uint8Array>, signal: AbortSignal): Promise<PublishResult>
  unpublish(ref: string, network: string | undefined, how: Pick<UnpublishRequest, 'earlier'>): Awaitable<Unpublished>
  search(words: string, limit: number, network: string | undefined, signal: AbortSignal): Awaitable<SearchResult>
  artifact(ref: string, network: string | undefined, signal: AbortSignal): Awaitable<ArtifactDetail>
  history(ref: string, network?: string): History
  resolve(ref: string, network: string | undefined, signal: AbortSignal): Promise<Resolved>
  fetch(
    ref: string,
    onProgress: OnProgress,
    signal: AbortSignal,
    network?: string,
    isLazy?: boolean,
  ): Promise<FetchResult>
  blob(digest: string): Promise<BlobReader | undefined>
}

export function artifactRoutes(api: ArtifactApi): Route[] {
  return [
    route({
      method: 'POST',
      path: 'publish',
      summary: 'Publish a Nix store path with its closure',
      input: publishRequest,
      reply: publishResult,
      handle: ({ input, signal }) => api.publishStorePath(input, signal),
    }),
    route({
      method: 'POST',
      path: 'upload',
      remote: 'admin',
      summary: 'Publish the request body: a file, or a folder as a NAR',
      takes: 'query and bytes',
      input: uploadRequest,
      reply: publishResult,
      handle: ({ input, upload, signal }) => api.publishUpload(input, upload, signal),
    }),
    route({
      method: 'POST',
      path: 'unpublish',
      remote: 'admin',
      summary: 'Withdraw an artifact that this node published, or earlier versions of it',
      input: unpublishRequest,
      reply: unpublished,
      handle: ({ input }) => api.unpublish(input.ref, input.network, input),
    }),
    route({
      method: 'GET',
      path: 'search',
      remote: 'admin',
      summary: 'Search artifacts and images; an empty query lists all, newest first',
      input: searchRequest,
      reply: searchResult,
      handle: ({ input, signal }) => api.search(input.q, input.limit, input.network, signal),
    }),
    route({
      method: 'GET',
      path: 'artifacts/:ref',
      remote: 'admin',
      summary: 'Show an artifact by CID, name or publisher/name (percent-encoded)',
      input: refRequest,
      reply: artifactDetail,
      handle: ({ input, signal }) => api.artifact(input.ref, input.network, signal),
    }),
    route({
      method: 'GET',
      path: 'history',
      remote: 'read',
      summary: 'List the versions of an artifact; `name@version` refers to one when fetching or pinning',
      input: refRequest,
      reply: history,
      handle: ({ input }) => api.history(input.ref, input.network),
    }),
    route({
      method: 'GET',
      path: 'resolve',
      remote: 'admin',
      summary: 'Show which artifact a name would fetch, without fetching anything',
      input: refRequest,
      reply: resolved,
      handle: ({ input, signal }) => api.resolve(input.ref, input.network, signal),
    }),
    route({
      method: 'POST',
      path: 'fetch',
      remote: 'admin',
      summary: 'Fetch an artifact to this node; streams JSON lines that end with `done` or `error`',
      input: fetchRequest,
      answers: 'events',
      reply: fetchEvent,
      handle: async ({ input, emit, progress, signal }) => {
        emit({ type: 'done', result: await api.fetch(input.ref, progress, signal, input.network, input.lazy) })
      },
    }),
    route({
      method: 'GET',
      path: 'blobs/:digest',
      remote: 'admin',
      summary: 'Download a blob stored on this node',
      input: z.strictObject({ digest }),
      answers: 'bytes',
      handle: async ({ input }) => {
        const blob = await api.blob(input.digest)
        if (blob === undefined) throw new AgentError('not-found', `this node does not hold the blob ${input.digest}`)
        return blob
      },
    }),
  ]
}
