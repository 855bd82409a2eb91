/** The local API for container images, and for configuring container runtimes to pull through this agent. */
import { z } from 'zod'
import { type Route, route } from '../../tools/api/route.ts'
import { count, networkRef, node, ref, time } from '../../tools/api/schemas.ts'
import type { Images } from './images.ts'

const WORDS_LENGTH_MAX = 500
const LIMIT_MAX = 1_000
const LIMIT_DEFAULT = 50

const network = networkRef.exactOptional()
const publisher = z.object(node)
const limit = z.coerce.number().int().min(1).max(LIMIT_MAX).default(LIMIT_DEFAULT)
const after = z
  .string()
  .regex(/^\d{1,9}(?:\.\d{1,9})*$/, 'not the `next` of a page')
  .exactOptional()
const refRequest = z.strictObject({ ref })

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

const imageList = z.object({
  images: z.array(image),
  truncated: z.boolean(),
  /** Pass it as `after` to get the next page. */
  next: z.string().exactOptional(),
})
export type ImageList = z.infer<typeof imageList>

const imageDetail = z.intersection(
  image,
  z.object({
    /** Its repository needs `image:private`. */
    private: z.boolean(),
    heldBy: z.array(z.object({ ...node, connected: z.boolean() })),
  }),
)
export type ImageDetail = z.infer<typeof imageDetail>

const imageHistory = z.object({
  name: z.string(),
  /** Newest first. A null `digest` is a deletion. `counts`: the current policy lets the publisher push there. */
  moves: z.array(z.object({ moved: time, digest: z.string().nullable(), publisher, counts: z.boolean() })),
})
export type ImageHistory = z.infer<typeof imageHistory>

const imageRemoved = z.object({ name: z.string(), digest: z.string() })
export type ImageRemoved = z.infer<typeof imageRemoved>

const imageForgotten = z.object({ name: z.string() })
export type ImageForgotten = z.infer<typeof imageForgotten>

const imageMadePublic = z.object({
  name: z.string(),
  /** The members whose records keep it private. */
  privateAt: z.array(publisher),
})
export type ImageMadePublic = z.infer<typeof imageMadePublic>

const ociConf = z.object({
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

export type ImageApi = Pick<Images, 'list' | 'show' | 'history' | 'remove' | 'forget' | 'makePublic' | 'conf'>

export function imageRoutes(api: ImageApi): Route[] {
  return [
    route({
      method: 'GET',
      path: 'images',
      remote: 'admin',
      summary: 'Search images; an empty query lists all, most recently updated first',
      input: z.strictObject({ q: z.string().max(WORDS_LENGTH_MAX).default(''), limit, network, after }),
      reply: imageList,
      handle: ({ input, signal }) => api.list(input.q, input.limit, input.network, signal, input.after),
    }),
    route({
      method: 'GET',
      path: 'images/:ref',
      remote: 'admin',
      summary: 'Show an image by network/repository:tag (percent-encoded)',
      input: refRequest,
      reply: imageDetail,
      handle: ({ input, signal }) => api.show(input.ref, signal),
    }),
    route({
      method: 'GET',
      path: 'images/:ref/history',
      remote: 'read',
      summary: 'Show what a tag has pointed to, and who moved it',
      input: z.strictObject({ ref, limit }),
      reply: imageHistory,
      handle: ({ input }) => api.history(input.ref, input.limit),
    }),
    route({
      method: 'DELETE',
      path: 'images/:ref',
      remote: 'admin',
      summary: 'Delete a tag throughout its network',
      input: refRequest,
      reply: imageRemoved,
      handle: ({ input, signal }) => api.remove(input.ref, signal),
    }),
    route({
      method: 'DELETE',
      path: 'images/:ref/name',
      remote: 'admin',
      summary: 'Forget a network/repository that has no tags, so that its short name means Docker Hub again',
      input: refRequest,
      reply: imageForgotten,
      handle: ({ input }) => api.forget(input.ref),
    }),
    route({
      method: 'DELETE',
      path: 'images/:ref/privacy',
      summary: 'Stop treating a repository as private on this node',
      input: refRequest,
      reply: imageMadePublic,
      handle: ({ input }) => api.makePublic(input.ref),
    }),
    route({
      method: 'GET',
      path: 'oci-conf/:program',
      summary: 'Show the files that make containerd, podman or docker pull through this agent',
      input: z.strictObject({ program: z.enum(['containerd', 'podman', 'docker']) }),
      reply: ociConf,
      handle: ({ input }) => api.conf(input.program),
    }),
  ]
}
