/** Reads one page of a tree in version 1, which has a map for each entry, blocks of a fixed size, and no packs. */
import { z } from 'zod'
import { decodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import { hexOf } from '../hex.ts'
import { HASH_BYTES } from '../pieces/tree.ts'
import { TIME_MS_MAX } from './artifact.ts'
import { chunkingOf } from './blocks.ts'
import type { Entry } from './entry.ts'

const ENTRIES_MAX = 512
/** An entry is a map of up to six fields. */
const VALUES_MAX = 13 * ENTRIES_MAX + 1

const bytes = z.instanceof(Uint8Array)
const byteText = bytes
  .refine((value) => !value.includes(0), 'not a path')
  .transform((value) => Buffer.from(value).toString('latin1'))
const common = { path: byteText, mtimeMs: z.int().min(-TIME_MS_MAX).max(TIME_MS_MAX) }
const mode = z.int().min(0).max(0o777)
const entry = z.discriminatedUnion('type', [
  z.strictObject({ type: z.literal('directory'), ...common, mode }),
  z.strictObject({ type: z.literal('link'), ...common, target: byteText }),
  z.strictObject({
    type: z.literal('file'),
    ...common,
    mode,
    sizeBytes: z.int().min(0),
    blocks: bytes.transform((value) => hexOf(value)),
  }),
])
const page = z.array(entry).min(1).max(ENTRIES_MAX)

/** Checks the form of each entry, but not its path. @throws {WireError} `malformed`, `too-large` */
export function decodePageV1(encoded: Uint8Array): Entry[] {
  return decodeCbor(encoded, page, VALUES_MAX).map((one) => {
    if (one.type !== 'file') return one
    const step = chunkingOf(one.sizeBytes, 1).maxBytes
    const length = Math.ceil(one.sizeBytes / step)
    if (one.blocks.length !== 2 * HASH_BYTES * length)
      throw new WireError('malformed', 'a file has the wrong number of blocks')
    if (length <= 1) return one
    return { ...one, lengths: Array.from({ length }, (_, at) => Math.min(step, one.sizeBytes - at * step)) }
  })
}
