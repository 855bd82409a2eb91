/** Requests and replies of the local API for publishing, finding and fetching artifacts. */
import { z } from 'zod'
import { count, networkRef, node, progressEvents, REF_LENGTH_MAX, time } from '../../tools/api/schemas.ts'
import { image } from '../oci/schemas.ts'

/** The limits of a record in protocols/artifact. */
const NAME_LENGTH_MAX = 128
const DESCRIPTION_LENGTH_MAX = 1_000

const name = z.string().min(1).max(NAME_LENGTH_MAX)
export const network = networkRef.exactOptional()
const description = z.string().max(DESCRIPTION_LENGTH_MAX)
/** SHA-256. */
export const digest = z.string().regex(/^[0-9a-f]{64}$/, 'must be 64 hexadecimal digits')
const artifactType = z.enum(['file', 'folder', 'nix', 'app'])

export const publishRequest = z.strictObject({
  storePath: z.string().startsWith('/').max(REF_LENGTH_MAX),
  name: name.exactOptional(),
  description: description.exactOptional(),
  network,
})
export type PublishRequest = z.infer<typeof publishRequest>

export const naming = { name, description: description.exactOptional(), network }

/** With `sizeBytes`, an upload that cannot fit is rejected before it is read. */
export const uploadRequest = z.strictObject({
  type: z.enum(['file', 'folder']),
  ...naming,
  sizeBytes: z.coerce.number().int().min(0).exactOptional(),
  /** For a file. */
  executable: z.stringbool().exactOptional(),
})
export type UploadRequest = z.infer<typeof uploadRequest>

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
export const unpublished = artifact.extend({ withdrawn: z.array(count).exactOptional() })
export type Unpublished = z.infer<typeof unpublished>

/** Newest first. */
export const history = z.object({ versions: z.array(artifact) })
export type History = z.infer<typeof history>

/** Others list the same content under this reference, so the publisher may have copied it. */
const copied = z.literal(true).exactOptional()

export const artifactDetail = z.object({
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
export const searchResult = z.object({
  artifacts: z.array(artifact),
  truncated: z.boolean(),
  images: z.array(image),
  imagesTruncated: z.boolean(),
})
export type SearchResult = z.infer<typeof searchResult>

/** `announcedTo` counts the peers that were notified immediately. */
export const publishResult = z.object({ artifact, announcedTo: count })
export type PublishResult = z.infer<typeof publishResult>

export const resolved = z.object({ ...artifactFields, copied })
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

export const fetchEvent = progressEvents(fetchResult)
export type FetchEvent = z.infer<typeof fetchEvent>
