/** The local API for container images, and for configuring container runtimes to pull through this agent. */
import { z } from 'zod'
import { type Route, route } from '../../tools/api/route.ts'
import { ref } from '../../tools/api/schemas.ts'
import type { Images } from './images.ts'
import {
  imageDetail,
  imageForgotten,
  imageHistory,
  imageList,
  imageMadePublic,
  imageRemoved,
  network,
  ociConf,
} from './schemas.ts'

const WORDS_LENGTH_MAX = 500
const LIMIT_MAX = 1_000
const LIMIT_DEFAULT = 50
const limit = z.coerce.number().int().min(1).max(LIMIT_MAX).default(LIMIT_DEFAULT)
const after = z
  .string()
  .regex(/^\d{1,9}(?:\.\d{1,9})*$/, 'not the `next` of a page')
  .exactOptional()
const refRequest = z.strictObject({ ref })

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
