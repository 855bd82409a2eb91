/** Requests and replies of the local API for folders. */
import { z } from 'zod'
import { BLOCK_BYTES_MAX } from '../../../../protocols/artifact/blocks.ts'
import { totalBytesOf } from '../../../../protocols/artifact/tree.ts'
import { count, networkRef, progressEvents, ref } from '../../../tools/api/schemas.ts'
import { digest, naming, publishResult } from '../schemas.ts'

/** The agent holds a batch in memory until all of it has arrived, so that a failure can be reported properly. */
export const BATCH_BYTES_MAX = 8 * 1024 * 1024
export const BATCH_BLOBS_MAX = 32

export const source = z.uuid()

export const sourceLine = z.union([z.object({ source }), z.object({ digest })])
export type SourceLine = z.infer<typeof sourceLine>

export const checkRequest = z.strictObject({ ...naming, copyBytes: count })
export type CheckRequest = z.infer<typeof checkRequest>
/** `hasRoom`: the whole folder fits beside what is pinned, so its blobs may be sent before the agent requests them. */
export const checkResult = z.object({ network: z.string(), hasRoom: z.boolean() })
export type CheckResult = z.infer<typeof checkResult>

export const copyRequest = z.strictObject({ source, name: naming.name })
export type CopyRequest = z.infer<typeof copyRequest>

/** With `inPlace`, file contents are not stored but read from the source, for as long as it stays open. */
export const folderRequest = z.strictObject({ ...naming, source, manifest: digest, inPlace: z.boolean() })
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
export const folderEvent = progressEvents(folderResult)
export type FolderEvent = z.infer<typeof folderEvent>

export const fetchedFolder = z.strictObject({
  cid: ref,
  /** Labels the blobs in `content`. */
  name: naming.name,
  network: networkRef.exactOptional(),
  /** The peer to ask first. */
  publisher: ref.exactOptional(),
})
export type FetchedFolder = z.infer<typeof fetchedFolder>

export const batchRequest = fetchedFolder.extend({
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
