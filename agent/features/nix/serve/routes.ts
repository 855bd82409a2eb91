/**
 * The binary cache on loopback HTTP, under /nix: nix-cache-info, narinfos, listings, NARs with ranges, logs and realisations.
 *
 * Internal errors yield a 404, so that Nix tries the next substituter; a 5xx would fail the user's whole command. If a NAR response has already started, the connection
 * is closed instead, and Nix requests the rest.
 */

import type { OutgoingHttpHeaders, ServerResponse } from 'node:http'
import type { Socket } from 'node:net'
import { Readable } from 'node:stream'
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify'
import { onAbort } from '../../../base/abort.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { printable } from '../../../base/printable.ts'
import { Slots } from '../../../base/slots.ts'
import type { BlobSource } from '../../../engine/content/content.ts'
import { markWithoutRights } from '../../../engine/content/store/holds.ts'
import { giveBack } from '../../../linux/memory.ts'
import { rangeOf } from '../../../tools/http/ranges.ts'
import { hangUpOf, refuseBrowsers } from '../../../tools/http/server.ts'
import { hashPartOf } from '../closures.ts'
import { listNar } from '../formats/listing.ts'
import { digestOfNarFile, formatCacheInfo, formatNarinfo, type Narinfo } from '../formats/narinfo.ts'
import { HASH_PART_PATTERN } from '../formats/nix32.ts'
import type { Caller } from './nar-access.ts'
import { SIDE_DIRECTORIES, type SideFiles } from './side-files.ts'
import type { Substituter } from './substituter.ts'

const TEXT = 'text/plain; charset=utf-8'
const METHODS = ['GET', 'HEAD']
/** Listings that are made at a time, since each is held whole in memory. */
const LISTINGS_MAX = 2

type Deps = {
  substituter: Pick<Substituter, 'narinfo' | 'narSize' | 'openNar'>
  sideFiles: Pick<SideFiles, 'open'>
  /** The reason why this client may not push, if any. */
  refusal: (socket: Socket) => Promise<string | undefined>
  storeDirectory: string
  log: Log
}

export function registerNixRoutes(
  server: FastifyInstance,
  { substituter, sideFiles, refusal, storeDirectory, log }: Deps,
): void {
  const listings = new Slots(LISTINGS_MAX)
  refuseBrowsers(server, '/nix/')
  server.route({
    method: METHODS,
    url: '/nix/nix-cache-info',
    handler: (_request, reply) => reply.type('text/x-nix-cache-info').send(formatCacheInfo(storeDirectory)),
  })

  server.route<{ Params: { file: string } }>({
    method: METHODS,
    url: '/nix/:file',
    handler: async ({ params: { file } }, reply) => {
      const [, hashPart = '', kind] = /^(.*)\.(narinfo|ls)$/.exec(file) ?? []
      if (!HASH_PART_PATTERN.test(hashPart)) return absent(reply, [])
      const hangUp = hangUpOf(reply)
      try {
        const caller = await callerOf(reply, refusal, hangUp)
        const { narinfo, refusals } = await substituter.narinfo(hashPart, caller)
        if (narinfo && kind === 'ls') return await answerListing(reply, narinfo, substituter, caller, listings)
        if (narinfo) return await reply.type('text/x-nix-narinfo').send(formatNarinfo(narinfo))
        return absent(reply, refusals)
      } catch (error) {
        if (!hangUp.aborted) log.error({ hashPart, reason: reasonOf(error) }, 'nix.narinfo_failed')
        return absent(reply, [])
      }
    },
  })

  server.route<{ Params: { file: string }; Querystring: { of?: unknown } }>({
    method: METHODS,
    url: '/nix/nar/:file',
    handler: (request, reply) => answerNar(request, reply, { substituter, refusal, log }),
  })
  for (const kind of SIDE_DIRECTORIES) registerSideFiles(server, kind, { sideFiles, refusal, log })
}

async function callerOf(
  { request, raw }: FastifyReply,
  refusal: Deps['refusal'],
  signal: AbortSignal,
): Promise<Caller> {
  const mayPush = (await refusal(request.raw.socket)) === undefined
  if (!mayPush) markWithoutRights(signal, () => raw.destroy())
  return { mayPush, signal }
}

/** Fetches the NAR if it is missing; the client's next requests would need it anyway. */
async function answerListing(
  reply: FastifyReply,
  { path, narHash }: Narinfo,
  substituter: Deps['substituter'],
  caller: Caller,
  listings: Slots,
): Promise<FastifyReply> {
  const hangUp = caller.signal
  const source = await substituter.openNar(narHash, hashPartOf(path), caller)
  if (!source) return absent(reply, [])
  try {
    const free = await listings.take(hangUp)
    const listing = await listNar(source.read(0, source.sizeBytes, hangUp)).finally(free)
    return await reply.type('application/json').send(listing)
  } finally {
    await source.close?.()
  }
}

function registerSideFiles(
  server: FastifyInstance,
  kind: string,
  { sideFiles, refusal, log }: Pick<Deps, 'sideFiles' | 'refusal' | 'log'>,
): void {
  server.route<{ Params: { '*': string } }>({
    method: METHODS,
    url: `/nix/${kind}/*`,
    handler: async ({ params: { '*': name } }, reply) => {
      const hangUp = hangUpOf(reply)
      try {
        const { signal } = await callerOf(reply, refusal, hangUp)
        const file = await sideFiles.open(`${kind}/${name}`, signal)
        if (file === undefined) return absent(reply, [])
        closeWith(file, hangUp)
        if (file.encoding !== undefined) reply.header('content-encoding', file.encoding)
        return await reply
          .type(kind === 'log' ? TEXT : 'application/json')
          .send(Readable.from(file.bytes, { objectMode: false }))
      } catch (error) {
        if (!hangUp.aborted) log.error({ name, reason: reasonOf(error) }, 'nix.file_failed')
        return absent(reply, [])
      }
    },
  })
}

async function answerNar(
  request: FastifyRequest<{ Params: { file: string }; Querystring: { of?: unknown } }>,
  reply: FastifyReply,
  { substituter, refusal, log }: Pick<Deps, 'substituter' | 'refusal' | 'log'>,
): Promise<FastifyReply> {
  const digest = digestOfNarFile(request.params.file)
  if (digest === undefined) return absent(reply, [])
  const { of } = request.query
  const hashPart = typeof of === 'string' && HASH_PART_PATTERN.test(of) ? of : undefined
  const hangUp = hangUpOf(reply)
  try {
    const caller = await callerOf(reply, refusal, hangUp)
    if (request.method === 'HEAD') {
      const sizeBytes = await substituter.narSize(digest, hashPart, caller)
      if (sizeBytes === undefined) return absent(reply, [])
      return narHeaders(reply, digest).header('content-length', sizeBytes).send()
    }
    const source = await substituter.openNar(digest, hashPart, caller)
    if (!source) return absent(reply, [])
    closeWith(source, hangUp)
    const { sizeBytes } = source
    const range = rangeOf(request.headers.range, sizeBytes)
    if (range === 'unsatisfiable') {
      return reply.code(416).header('content-range', `bytes */${sizeBytes}`).type(TEXT).send('no such range\n')
    }
    const { offset, length } = range ?? { offset: 0, length: sizeBytes }
    if (range) reply.code(206).header('content-range', `bytes ${offset}-${offset + length - 1}/${sizeBytes}`)
    narHeaders(reply, digest).header('content-length', length).hijack()
    reply.raw.writeHead(reply.statusCode, reply.getHeaders() as OutgoingHttpHeaders)
    // Once the response has started, closing the connection is the only way to signal an error.
    await writeChunks(reply.raw, source.read(offset, length, hangUp)).catch((error: unknown) => {
      if (!hangUp.aborted) log.warn({ digest, reason: reasonOf(error) }, 'nix.nar_send_failed')
      reply.raw.destroy(error instanceof Error ? error : undefined)
    })
    return reply
  } catch (error) {
    if (!hangUp.aborted) log.error({ digest, reason: reasonOf(error) }, 'nix.nar_failed')
    return absent(reply, [])
  }
}

/** Smaller chunks are not worth freeing, and may be constants of the NAR format. */
const SHARED_BYTES_MAX = 4_096

/**
 * Writes each chunk while the next is read, then frees it. The garbage collector counts objects, and would leave 60 MB
 * uncollected with twenty clients.
 */
async function writeChunks(to: ServerResponse, chunks: AsyncIterable<Uint8Array>): Promise<void> {
  let written = Promise.resolve()
  for await (const chunk of chunks) {
    await written
    written = new Promise((resolve, reject) => {
      to.write(chunk, (error) => {
        if (error) return reject(error)
        if (chunk.byteLength > SHARED_BYTES_MAX) giveBack(chunk)
        resolve()
      })
    })
    written.catch(() => undefined)
  }
  await written
  to.end()
}

function narHeaders(reply: FastifyReply, digest: string): FastifyReply {
  return reply.type('application/x-nix-nar').header('accept-ranges', 'bytes').header('etag', `"${digest}"`)
}

/** The reasons help when debugging with curl; Nix does not show them. */
function absent(reply: FastifyReply, refusals: readonly string[]): FastifyReply {
  const lines = refusals.map((refusal) => `refused: ${printable(refusal)}`)
  return reply
    .code(404)
    .type(TEXT)
    .send(`${['not found', ...lines].join('\n')}\n`)
}

/** Closes the source when the response ends or the client disconnects, since its stream may never be started. */
function closeWith(source: Pick<BlobSource, 'close'>, hangUp: AbortSignal): void {
  onAbort(hangUp, () => void source.close?.().catch(() => {}))
}
