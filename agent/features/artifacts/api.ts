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
import { count, networkRef, node, progressEvents, REF_LENGTH_MAX, ref, time } from '../../tools/api/schemas.ts'
import { image } from '../oci/api.ts'

/** The limits of a record in protocols/artifact. */
const NAME_LENGTH_MAX = 128
const DESCRIPTION_LENGTH_MAX = 1_000
const WORDS_LENGTH_MAX = 256
/** Bounds the size of a reply. */
const SEARCH_RESULTS_MAX = 500
const SEARCH_RESULTS_DEFAULT = 50

const name = z.string().min(1).max(NAME_LENGTH_MAX)
const network = networkRef.exactOptional()
const description = z.string().max(DESCRIPTION_LENGTH_MAX)
/** SHA-256. */
export const digest = z.string().regex(/^[0-9a-f]{64}$/, 'must be 64 hexadecimal digits')
const artifactType = z.enum(['file', 'folder', 'nix', 'app'])

const publishRequest = z.strictObject({
  storePath: z.string().startsWith('/').max(REF_LENGTH_MAX),
  name: name.exactOptional(),
  description: description.exactOptional(),
  network,
})
export type PublishRequest = z.infer<typeof publishRequest>

export const naming = { name, description: description.exactOptional(), network }

/** With `sizeBytes`, an upload that cannot fit is rejected before it is read. */
const uploadRequest = z.strictObject({
  type: z.enum(['file', 'folder']),
  ...naming,
  sizeBytes: z.coerce.number().int().min(0).exactOptional(),
  /** For a file. */
  executable: z.stringbool().exactOptional(),
})
export type UploadRequest = z.infer<typeof uploadRequest>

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

const artifactFields = {
  cid: z.string(),
  network: z.string(),
  name: z.string(),
  type: artifactType,
  description: z.string(),
  sizeBytes: count,
  publisher: z.object(node),
  /** Published by this node. */
  own: z.boolean(),
  issued: time,
  expires: time,
  /** Counts from 1. Missing if the name has only ever had this content. */
  version: count.exactOptional(),
  executable: z.boolean().exactOptional(),
  /** For a Nix artifact: its store path, and the number of paths in its closure. */
  root: z.string().exactOptional(),
  pathCount: count.exactOptional(),
}
const artifact = z.object(artifactFields)
export type ArtifactView = z.infer<typeof artifact>

/** `withdrawn` lists the versions that went, if the name stays. */
const unpublished = artifact.extend({ withdrawn: z.array(count).exactOptional() })
export type Unpublished = z.infer<typeof unpublished>

/** Newest first. */
const history = z.object({ versions: z.array(artifact) })
export type History = z.infer<typeof history>

/** Others list the same content under this reference, so the publisher may have copied it. */
const copied = z.literal(true).exactOptional()

const artifactDetail = z.object({
  ...artifactFields,
  copied,
  /** The publisher's peer id, if it shares no closed network with this node. Checking a Nix artifact then fetches its lists from strangers. */
  stranger: z.string().exactOptional(),
  /** Nodes that publish the same content, and connected nodes that have some of it. */
  holders: z.array(
    z.object({
      ...node,
      connected: z.boolean(),
      own: z.boolean(),
      publishes: z.boolean(),
      copy: z.enum(['complete', 'partial', 'unconfirmed']),
    }),
  ),
  /** For a Nix artifact: the cache key that the publisher claims, and whether this agent or a policy trusts it. */
  signer: z.string().exactOptional(),
  signerTrusted: z.boolean().exactOptional(),
  /** The configured key or the member whose signature on the store path was verified. Absent for this node's own. */
  signedBy: z.string().exactOptional(),
  /** Why it is withheld from the local Nix: which keys signed it, and which are required. */
  refused: z.string().exactOptional(),
  /** How to let the local Nix install this member's builds, if it does not. */
  nixAdvice: z.string().exactOptional(),
})
export type ArtifactDetail = z.infer<typeof artifactDetail>

/** Best match first. The limit applies to artifacts and images separately. */
const searchResult = z.object({
  artifacts: z.array(artifact),
  truncated: z.boolean(),
  /** Missing in replies from older agents. */
  images: z.array(image).exactOptional(),
  imagesTruncated: z.boolean().exactOptional(),
})
export type SearchResult = z.infer<typeof searchResult>

/** `announcedTo` counts the peers that were notified immediately. */
export const publishResult = z.object({ artifact, announcedTo: count })
export type PublishResult = z.infer<typeof publishResult>

const resolved = z.object({ ...artifactFields, copied })
export type Resolved = z.infer<typeof resolved>

const fetchResult = z.object({
  /** An artifact that was requested by CID may have no record, or only a stranger's. It then lacks the optional fields, and its name is its CID. */
  artifact: z.object({
    ...artifactFields,
    publisher: artifactFields.publisher.exactOptional(),
    /** The publisher's peer id, if it shares no closed network with this node. `unknown` for a CID that no member lists in the open network. */
    stranger: z.string().exactOptional(),
    copied,
    own: artifactFields.own.exactOptional(),
    issued: artifactFields.issued.exactOptional(),
    expires: artifactFields.expires.exactOptional(),
    network: artifactFields.network.exactOptional(),
  }),
  /** Blobs to read from `blobs/:digest`. The parts of a Nix artifact have a store `path`. A `tree` is a folder's manifest. */
  parts: z.array(
    z.object({ digest, sizeBytes: count, kind: z.enum(['file', 'nar', 'tree']), path: z.string().exactOptional() }),
  ),
})
export type FetchResult = z.infer<typeof fetchResult>
export type FetchedArtifact = FetchResult['artifact']
export type ArtifactPart = FetchResult['parts'][number]

const fetchEvent = progressEvents(fetchResult)
export type FetchEvent = z.infer<typeof fetchEvent>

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
