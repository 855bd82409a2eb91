/** The local API for reading a snapshot's files. Names and paths are bytes, written as latin1; a path is relative, and empty for the root. */
import { z } from 'zod'
import { isName, isPath, READ_BYTES_MAX } from '../../../../protocols/volume-files/files.ts'
import { type Route, route } from '../../../tools/api/route.ts'
import { count } from '../../../tools/api/schemas.ts'
import type { FileReader } from './file-reader.ts'
import { type Listing, listing, opened } from './schemas.ts'

const place = opened.extend({ path: z.string().refine(isPath, 'is not a path in a volume') })

export function fileRoutes(readerOf: (network: string) => Pick<FileReader, 'ask'>): Route[] {
  const listed = async (network: string, ...asked: Parameters<FileReader['ask']>): Promise<Listing> => {
    const { entries, more } = await readerOf(network).ask(...asked)
    return { entries, more }
  }
  return [
    route({
      method: 'POST',
      path: 'volume-files/keep',
      summary: 'Have the holders keep a snapshot for ten minutes',
      input: opened,
      reply: z.object({}),
      async handle({ input: { network, ...rest }, signal }) {
        await readerOf(network).ask({ op: 'keep', ...rest }, signal)
        return {}
      },
    }),
    route({
      method: 'POST',
      path: 'volume-files/stat',
      summary: 'Look up a path in a snapshot; no entry means that it does not exist',
      input: place,
      reply: listing,
      handle: ({ input: { network, ...rest }, signal }) => listed(network, { op: 'stat', ...rest }, signal),
    }),
    route({
      method: 'POST',
      path: 'volume-files/list',
      summary: 'List a directory of a snapshot, a page at a time',
      input: place.extend({ after: z.string().refine(isName, 'is not a file name').optional() }),
      reply: listing,
      handle: ({ input: { network, ...rest }, signal }) => listed(network, { op: 'list', ...rest }, signal),
    }),
    route({
      method: 'POST',
      path: 'volume-files/read',
      summary: 'Read part of a file in a snapshot',
      input: place.extend({ offset: count, length: count.max(READ_BYTES_MAX) }),
      answers: 'bytes',
      async handle({ input: { network, ...rest }, signal }) {
        const { bytes } = await readerOf(network).ask({ op: 'read', ...rest }, signal)
        return {
          sizeBytes: bytes.byteLength,
          async *read(offset, length) {
            yield bytes.subarray(offset, offset + length)
          },
        }
      },
    }),
  ]
}
