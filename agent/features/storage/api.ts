/** The local API for disk usage: what this node stores, why, and how to free it. */
import { z } from 'zod'
import { type Route, route } from '../../tools/api/route.ts'
import { ref } from '../../tools/api/schemas.ts'
import { contentList, contentRequest, gcRequest, gcResult, network, pin, pinEvent, pins } from './schemas.ts'
import type { Storage } from './storage.ts'

const pinRequest = z.strictObject({ ref, network })

export type StorageApi = Pick<Storage, 'pins' | 'pin' | 'pinned' | 'unpin' | 'content' | 'gc'>

export function storageRoutes(api: StorageApi): Route[] {
  return [
    route({
      method: 'GET',
      path: 'pins',
      remote: 'read',
      summary: 'List the artifacts that are kept regardless of the quota',
      reply: pins,
      handle: () => api.pins(),
    }),
    route({
      method: 'POST',
      path: 'pins',
      remote: 'admin',
      summary: 'Pin an artifact, fetching it if needed; streams JSON lines that end with `done` or `error`',
      input: pinRequest,
      answers: 'events',
      reply: pinEvent,
      handle: async ({ input, emit, progress, signal }) => {
        emit({ type: 'done', result: await api.pin(input.ref, progress, signal, input.network) })
      },
    }),
    route({
      method: 'GET',
      path: 'pins/:ref',
      remote: 'read',
      summary: 'Show a pinned artifact',
      input: pinRequest,
      reply: pin,
      handle: ({ input }) => api.pinned(input.ref, input.network),
    }),
    route({
      method: 'DELETE',
      path: 'pins/:ref',
      remote: 'admin',
      summary: 'Unpin an artifact, so that it can be evicted when space is needed',
      input: pinRequest,
      reply: pin,
      handle: ({ input }) => api.unpin(input.ref, input.network),
    }),
    route({
      method: 'GET',
      path: 'content',
      remote: 'admin',
      summary: 'List stored blobs, or those of one artifact, with why each is kept and how often it was served',
      input: contentRequest,
      reply: contentList,
      handle: ({ input, signal }) => api.content(input, signal),
    }),
    route({
      method: 'POST',
      path: 'gc',
      remote: 'admin',
      summary: 'Free unneeded blobs; with `all`, everything that is not published, pinned or in use',
      input: gcRequest,
      reply: gcResult,
      handle: ({ input, signal }) => api.gc(input, signal),
    }),
  ]
}
