/**
 * The local API for folders. No request names a path: the client reads and writes the files with its own permissions, and exchanges
 * blobs with the agent by their digests.
 *
 * To publish, a client opens a source (GET), answers its requests (POST), and then names the manifest in `folders`.
 */
import { z } from 'zod'
import { BLOCK_BYTES_MAX, totalBytesOf } from '../../../../protocols/artifact/tree.ts'
import { type OnProgress, type Route, route } from '../../../tools/api/route.ts'
import { count, networkRef, progressEvents, ref } from '../../../tools/api/schemas.ts'
import { digest, naming, publishResult } from '../api.ts'

/** The agent holds a batch in memory until all of it has arrived, so that a failure can be reported properly. */
export const BATCH_BYTES_MAX = 8 * 1024 * 1024
export const BATCH_BLOBS_MAX = 32

const source = z.uuid()

const sourceLine = z.union([z.object({ source }), z.object({ digest })])
export type SourceLine = z.infer<typeof sourceLine>

const checkRequest = z.strictObject({ ...naming, copyBytes: count })
export type CheckRequest = z.infer<typeof checkRequest>

/** With `inPlace`, file contents are not stored but read from the source, for as long as it stays open. */
const folderRequest = z.strictObject({ ...naming, source, manifest: digest, inPlace: z.boolean() })
export type FolderRequest = z.infer<typeof folderRequest>

const folderResult = publishResult.extend({
  files: count,
  copiedBytes: count,
  /** False if the record has no room for some file names, or has none. */
  allSearchable: z.boolean(),
  /** It has none, because it also reaches members that may not fetch the folder. */
  namesHidden: z.literal(true).exactOptional(),
  /** The files that the previous version had and this one lacks, with the first few paths. */
  removed: z.object({ count, paths: z.array(z.string()) }).exactOptional(),
})
export type FolderResult = z.infer<typeof folderResult>
const folderEvent = progressEvents(folderResult)
export type FolderEvent = z.infer<typeof folderEvent>

const batchRequest = z.strictObject({
  cid: ref,
  /** Labels the blobs in `content`. */
  name: naming.name,
  network: networkRef.exactOptional(),
  /** The peer to ask first. */
  publisher: ref.exactOptional(),
  blobs: z
    .array(z.strictObject({ digest, sizeBytes: z.int().min(1).max(BLOCK_BYTES_MAX) }))
    .max(BATCH_BLOBS_MAX)
    .refine((blobs) => totalBytesOf(blobs) <= BATCH_BYTES_MAX, `must not exceed ${BATCH_BYTES_MAX} bytes`),
  /** How much the client will request afterwards. */
  moreBytes: count,
  /** Batches with the same id are one entry in `transfers`. Without it, the batch is not listed there. */
  download: z.strictObject({ id: z.uuid(), totalBytes: count }).exactOptional(),
})
export type BatchRequest = z.infer<typeof batchRequest>

type FolderApi = {
  check(request: CheckRequest): { network: string }
  openSource(emit: (line: SourceLine) => void, signal: AbortSignal): Promise<void>
  answer(source: string, answers: AsyncIterable<Uint8Array>): Promise<void>
  publish(request: FolderRequest, onProgress: OnProgress, signal: AbortSignal): Promise<FolderResult>
}

export function folderRoutes(
  api: FolderApi,
  fetchBatch: (request: BatchRequest, signal: AbortSignal) => Promise<Uint8Array[]>,
): Route[] {
  return [
    route({
      method: 'POST',
      path: 'folders/check',
      summary: 'Check the name, network and size of a folder before reading it',
      input: checkRequest,
      reply: z.object({ network: z.string() }),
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
      summary: 'Download pages or blocks of a folder, concatenated; missing ones are fetched from peers',
      input: batchRequest,
      answers: 'bytes',
      handle: async ({ input, signal }) => {
        const chunks = await fetchBatch(input, signal)
        return {
          sizeBytes: totalBytesOf(input.blobs),
          async *read() {
            yield* chunks
          },
        }
      },
    }),
  ]
}
