/** Requests and replies of the local API for container images, and for configuring container runtimes to pull through this agent. */
import { z } from 'zod'
import { count, networkRef, node, time } from '../../tools/api/schemas.ts'

export const network = networkRef.exactOptional()
const publisher = z.object(node)

/** A tag and the image it points to. */
export const image = z.object({
  /** As local clients write it, without the host: `home/team/app:1`. */
  name: z.string(),
  /** null for an image from an upstream registry that is not shared in any network. */
  network: z.string().nullable(),
  repository: z.string(),
  tag: z.string(),
  digest: z.string(),
  mediaType: z.string(),
  /** Set for other OCI artifacts, such as charts and signatures. */
  artifactType: z.string().exactOptional(),
  /** For example `linux/arm64/v8`. */
  platforms: z.array(z.string()),
  /** The total of all its blobs. */
  sizeBytes: count,
  labels: z.record(z.string(), z.string()),
  publisher,
  own: z.boolean(),
  /** When the tag last moved. */
  updated: time,
  /** Nodes known to have it, from announcements and queries. */
  holders: count,
  signatures: z.array(
    z.object({
      digest: z.string(),
      artifactType: z.string(),
      publisher: z.string(),
      /** null if no key is configured to verify it, or if a stranger's image is merely listed. */
      verified: z.boolean().nullable(),
      key: z.string().exactOptional(),
    }),
  ),
  /** How much of it is stored on this node. */
  here: z.enum(['all', 'part', 'none']),
  /** Set if the tag was resolved by an upstream registry. */
  upstream: z
    .object({ registry: z.string(), checked: time, fresh: z.boolean(), reason: z.string().exactOptional() })
    .exactOptional(),
})
export type ImageView = z.infer<typeof image>
export type ImageSignature = ImageView['signatures'][number]

export const imageList = z.object({
  images: z.array(image),
  truncated: z.boolean(),
  /** Pass it as `after` to get the next page. */
  next: z.string().exactOptional(),
})
export type ImageList = z.infer<typeof imageList>

export const imageDetail = z.intersection(
  image,
  z.object({
    /** Its repository needs `image:private`. */
    private: z.boolean(),
    heldBy: z.array(z.object({ ...node, connected: z.boolean() })),
  }),
)
export type ImageDetail = z.infer<typeof imageDetail>

export const imageHistory = z.object({
  name: z.string(),
  /** Newest first. A null `digest` is a deletion. `counts`: the current policy lets the publisher push there. */
  moves: z.array(z.object({ moved: time, digest: z.string().nullable(), publisher, counts: z.boolean() })),
})
export type ImageHistory = z.infer<typeof imageHistory>

export const imageRemoved = z.object({ name: z.string(), digest: z.string() })
export type ImageRemoved = z.infer<typeof imageRemoved>

export const imageForgotten = z.object({ name: z.string() })
export type ImageForgotten = z.infer<typeof imageForgotten>

export const imageMadePublic = z.object({
  name: z.string(),
  /** The members whose records keep it private. */
  privateAt: z.array(publisher),
})
export type ImageMadePublic = z.infer<typeof imageMadePublic>

export const ociConf = z.object({
  program: z.enum(['containerd', 'podman', 'docker']),
  /** This agent's registry. */
  url: z.string(),
  /** Mirrored upstream registries, each with the prefix of its image names. */
  registries: z.array(z.object({ prefix: z.string(), url: z.string() })),
  files: z.array(z.object({ path: z.string(), lines: z.array(z.string()) })),
  /** What to do after writing the files. */
  next: z.string(),
})
export type OciConf = z.infer<typeof ociConf>
export type MirroredRegistry = OciConf['registries'][number]
