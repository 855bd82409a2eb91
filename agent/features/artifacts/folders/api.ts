/**
 * The local API for folders. No request names a path: the client reads and writes the files with its own permissions, and exchanges
 * blobs with the agent by their digests.
 *
 * To publish, a client opens a source (GET), answers its requests (POST), and then names the manifest in `folders`.
 * Blobs that it has just read can go to `folders/copy` first, so that it need not read them again.
 */
import { z } from 'zod'
import { totalBytesOf } from '../../../../protocols/artifact/tree.ts'
import { type OnProgress, type Route, route } from '../../../tools/api/route.ts'
import {
  type BatchRequest,
  batchRequest,
  type CheckRequest,
  type CheckResult,
  type CopyRequest,
  checkRequest,
  checkResult,
  copyRequest,
  type FetchedFolder,
  type FolderRequest,
  type FolderResult,
  fetchedFolder,
  folderEvent,
  folderRequest,
  type SourceLine,
  source,
  sourceLine,
} from './schemas.ts'

type FolderApi = {
  check(request: CheckRequest): CheckResult
  openSource(emit: (line: SourceLine) => void, signal: AbortSignal): Promise<void>
  answer(source: string, answers: AsyncIterable<Uint8Array>): Promise<void>
  copy(request: CopyRequest, blobs: AsyncIterable<Uint8Array>, signal: AbortSignal): Promise<void>
  publish(request: FolderRequest, onProgress: OnProgress, signal: AbortSignal): Promise<FolderResult>
}

type FetchingApi = {
  batch(request: BatchRequest, signal: AbortSignal): Promise<Uint8Array[]>
  refresh(folder: FetchedFolder, signal: AbortSignal): Promise<void>
}

export function folderRoutes(api: FolderApi, fetching: FetchingApi): Route[] {
  return [
    route({
      method: 'POST',
      path: 'folders/check',
      summary: 'Check the name, network and size of a folder before reading it',
      input: checkRequest,
      reply: checkResult,
      handle: ({ input }) => api.check(input),
    }),
    route({
      method: 'GET',
      path: 'folders/source',
      summary: 'Open a source of blobs; streams its id, then each digest that the agent requests',
      answers: 'events',
      reply: sourceLine,
      handle: ({ emit, signal }) => api.openSource(emit, signal),
    }),
    route({
      method: 'POST',
      path: 'folders/source',
      summary: 'Answer the requests to a source in order: a 32-bit big-endian length (0 if unavailable), then the blob',
      takes: 'query and bytes',
      input: z.strictObject({ source }),
      reply: z.object({}),
      handle: ({ input, upload }) => api.answer(input.source, upload).then(() => ({})),
    }),
    route({
      method: 'POST',
      path: 'folders/copy',
      summary: 'Store blobs of a source before they are requested: each is a 32-bit big-endian length, then the blob',
      takes: 'query and bytes',
      input: copyRequest,
      reply: z.object({}),
      handle: ({ input, upload, signal }) => api.copy(input, upload, signal).then(() => ({})),
    }),
    route({
      method: 'POST',
      path: 'folders',
      summary: 'Publish a folder from a source; streams JSON lines that end with `done` or `error`',
      input: folderRequest,
      answers: 'events',
      reply: folderEvent,
      handle: async ({ input, emit, progress, signal }) => {
        emit({ type: 'done', result: await api.publish(input, progress, signal) })
      },
    }),
    route({
      method: 'POST',
      path: 'folders/blobs',
      summary: 'Download pages, blocks or packs of a folder, concatenated; missing ones are fetched from peers',
      input: batchRequest,
      answers: 'bytes',
      handle: async ({ input, signal }) => {
        const chunks = await fetching.batch(input, signal)
        return {
          sizeBytes: totalBytesOf(input.blobs),
          async *read() {
            yield* chunks
          },
        }
      },
    }),
    route({
      method: 'POST',
      path: 'folders/refresh',
      summary: 'Cache the blobs of a folder that replace cached ones, so that this node can serve the new version too',
      input: fetchedFolder,
      reply: z.object({}),
      handle: ({ input, signal }) => fetching.refresh(input, signal).then(() => ({})),
    }),
  ]
}
