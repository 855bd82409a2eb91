/** Read endpoints of the registry: manifests, blobs with ranges, and paginated repositories, tags and referrers. HEAD is GET without the body. */

import { once } from 'node:events'
import { Readable } from 'node:stream'
import type { FastifyReply } from 'fastify'
import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import { onAbort } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { BlobSource } from '../../../engine/content/content.ts'
import { rangeOf } from '../../../tools/http/ranges.ts'
import { sendBytes } from '../../../tools/http/sending.ts'
import { OciError } from '../errors.ts'
import { OCI_INDEX } from '../manifests.ts'
import { type OciDigest, parseDigest, parseTag, type Reference } from '../names.ts'
import type { Held, Repositories, RepositoryName } from '../repositories/repositories.ts'
import { type OciRequest, sendJson } from './request.ts'

/** Tags per page. Clients follow the Link header for more. */
const TAGS_MAX = 10_000
/** Repositories per page. Each is checked against the policy. */
const REPOSITORIES_MAX = 1_000
/** The specification allows 4096 bytes of warnings in all. */
const WARNING_LENGTH_MAX = 1_000

export type LapseOf = (name: RepositoryName, tag: string) => { why: string; next: string } | undefined

export async function answerManifest(
  { request, reply, name, hangUp }: OciRequest,
  reference: Reference | undefined,
  repositories: Repositories,
  lapseOf?: LapseOf,
): Promise<FastifyReply> {
  const found = reference && (await repositories.resolve(name, reference, hangUp))
  const lapse = found || reference?.tag === undefined ? undefined : lapseOf?.(name, reference.tag)
  if (lapse) throw new OciError('MANIFEST_UNKNOWN', `${lapse.why}. ${lapse.next}`)
  // A pushing client skips the layers of a manifest that HEAD confirms.
  const isMissing = request.method === 'HEAD' && (await found?.isAvailable?.(hangUp)) === false
  if (!found || isMissing) throw await unknownManifest(name, repositories, hangUp)
  const { digest, mediaType, sizeBytes, warning } = found
  if (warning !== undefined) warn(reply, warning)
  if (isKnown(request.headers['if-none-match'], digest)) return await named(reply, digest).code(304).send()
  named(reply, digest).type(mediaType).header('content-length', sizeBytes)
  if (request.method === 'HEAD') return await reply.send()
  const source = await found.open(hangUp)
  return await reply.send(await wholeOf(source, hangUp))
}

export async function answerBlob(
  { request, reply, name, hangUp }: OciRequest,
  digest: OciDigest,
  repositories: Repositories,
): Promise<FastifyReply> {
  const found = await repositories.blob(name, digest, hangUp)
  // A pushing client skips whatever HEAD confirms, so a manifest's word is not enough.
  const isMissing = request.method === 'HEAD' && (await found?.isAvailable?.(hangUp)) === false
  if (!found || isMissing) throw await unknownBlob(name, digest, repositories, hangUp)
  const { sizeBytes } = found
  if (isKnown(request.headers['if-none-match'], digest)) return await named(reply, digest).code(304).send()
  named(reply, digest).type('application/octet-stream').header('accept-ranges', 'bytes')
  if (request.method === 'HEAD') return await reply.header('content-length', sizeBytes).send()
  const range = rangeOf(request.headers.range, sizeBytes)
  if (range === 'unsatisfiable') {
    reply.header('content-range', `bytes */${sizeBytes}`)
    throw new OciError('SIZE_INVALID', `the blob has ${sizeBytes} bytes`, { status: 416 })
  }
  const { offset, length } = range ?? { offset: 0, length: sizeBytes }
  if (range) reply.code(206).header('content-range', `bytes ${offset}-${offset + length - 1}/${sizeBytes}`)
  // Opening drops a stored copy that has gone bad, and the next look-up turns to peers.
  const open = (signal: AbortSignal) =>
    found.open(signal).catch(async (error: unknown) => {
      const isLost = !found.isClaimed && error instanceof AgentError && error.code === 'not-found'
      const again = isLost ? await repositories.blob(name, digest, signal) : undefined
      if (again === undefined) throw error
      return await again.open(signal)
    })
  return await send(reply.header('content-length', length), { ...found, open }, { offset, length }, hangUp)
}

export async function answerTags(
  { reply, name, query, hangUp }: OciRequest,
  repositories: Repositories,
): Promise<FastifyReply> {
  const n = countOf(query.get('n'))
  const last = query.get('last') ?? undefined
  // `last` need not be an existing tag, but it must be well-formed.
  if (last !== undefined && last !== '' && parseTag(last) === undefined)
    throw new OciError('UNSUPPORTED', '`last` is not a valid tag', { status: 400 })
  const page = await repositories.tags(name, { n, last }, hangUp)
  if (page === undefined) throw new OciError('NAME_UNKNOWN', `there is no repository ${name.text}`)
  const next = page.tags.at(-1)
  if (page.hasMore && next !== undefined) link(reply, query, `n=${n}&last=${encodeURIComponent(next)}`)
  return await sendJson(reply, 'application/json', { name: name.text, tags: page.tags })
}

/** Docker's `/v2/_catalog`, which the specification leaves out but clients use. */
export async function answerCatalog(
  { reply, query }: Pick<OciRequest, 'reply' | 'query'>,
  names: IteratorObject<RepositoryName>,
): Promise<FastifyReply> {
  const n = Math.min(countOf(query.get('n')), REPOSITORIES_MAX)
  const found = [...names.take(n + 1)]
  const repositories = found.slice(0, n).map(({ text }) => text)
  const next = repositories.at(-1)
  if (found.length > n && next !== undefined) link(reply, query, `n=${n}&last=${encodeURIComponent(next)}`)
  return await sendJson(reply, 'application/json', { repositories })
}

export async function answerReferrers(
  { reply, name, query, hangUp }: OciRequest,
  digest: OciDigest,
  repositories: Repositories,
): Promise<FastifyReply> {
  // Many clients forget to encode the plus sign in media types, which never contain spaces.
  const artifactType = query.get('artifactType')?.replaceAll(' ', '+')
  const last = parseDigest(query.get('last') ?? '')
  const page = await repositories.referrers(name, digest, { artifactType, last, withAllAnnotations: true }, hangUp)
  if (page.warning !== undefined) warn(reply, page.warning)
  const next = page.descriptors.at(-1)
  if (artifactType !== undefined) reply.header('oci-filters-applied', 'artifactType')
  if (page.hasMore && next !== undefined) {
    const filter = artifactType === undefined ? '' : `artifactType=${encodeURIComponent(artifactType)}&`
    link(reply, query, `${filter}last=${encodeURIComponent(next.digest)}`)
  }
  const index = { schemaVersion: 2, mediaType: OCI_INDEX, manifests: page.descriptors }
  return await sendJson(reply, OCI_INDEX, index)
}

export async function unknownManifest(
  name: RepositoryName,
  repositories: Repositories,
  signal: AbortSignal,
): Promise<OciError> {
  if (!(await repositories.exists(name, signal))) return unknownName(name)
  return new OciError('MANIFEST_UNKNOWN', `there is no such manifest in ${name.text}`)
}

export async function unknownBlob(
  name: RepositoryName,
  digest: OciDigest,
  repositories: Repositories,
  signal: AbortSignal,
): Promise<OciError> {
  // The better error may take an upstream's whole list of tags, and requests for blobs are not queued.
  if (!name.isForAnyone && !(await repositories.exists(name, signal))) return unknownName(name)
  return new OciError('BLOB_UNKNOWN', `there is no blob ${digest} in ${name.text}`)
}

function unknownName({ text }: RepositoryName): OciError {
  return new OciError('NAME_UNKNOWN', `there is no repository ${text}`)
}

/** Content is immutable, so its digest serves as the ETag. */
function named(reply: FastifyReply, digest: OciDigest): FastifyReply {
  return reply.header('docker-content-digest', digest).header('etag', `"${digest}"`)
}

function isKnown(ifNoneMatch: string | undefined, digest: OciDigest): boolean {
  return ifNoneMatch?.includes(`"${digest}"`) ?? false
}

/** Links to the next page of the same endpoint, in the same upstream registry if the client named one. */
function link(reply: FastifyReply, query: URLSearchParams, next: string): void {
  const [path] = reply.request.url.split('?')
  const ns = query.get('ns')
  reply.header('link', `<${path}?${next}${ns === null ? '' : `&ns=${encodeURIComponent(ns)}`}>; rel="next"`)
}

/** @throws {OciError} UNSUPPORTED (400) if it is not a number */
function countOf(text: string | null): number {
  if (text === null) return TAGS_MAX
  if (!/^\d{1,15}$/.test(text)) throw new OciError('UNSUPPORTED', '`n` is not a number', { status: 400 })
  return Math.min(Number(text), TAGS_MAX)
}

/** Adds a Warning header, which clients show to the user. */
export function warn(reply: FastifyReply, text: string): void {
  const safe = printable(text)
    .replace(/[^ -~]|["\\]/g, "'")
    .slice(0, WARNING_LENGTH_MAX)
  reply.header('warning', `299 - "${safe}"`)
}

/** Small blobs are sent as one buffer, which is cheaper than a stream. */
async function send(
  reply: FastifyReply,
  found: Held,
  { offset, length }: { offset: number; length: number },
  hangUp: AbortSignal,
): Promise<FastifyReply> {
  const source = await found.open(hangUp)
  // The response would end before the byte that is withheld until the blob is verified.
  if (source.sizeBytes !== found.sizeBytes) {
    await source.close?.()
    throw new OciError('SIZE_INVALID', `the blob has ${source.sizeBytes} bytes instead of ${found.sizeBytes}`, {
      status: 502,
    })
  }
  if (length <= PIECE_BYTES) return await reply.send(await wholeOf(source, hangUp, { offset, length }))
  if (source.readInto === undefined) {
    onAbort(hangUp, () => void source.close?.().catch(() => {}))
    const stream = Readable.from(source.read(offset, length, hangUp), { objectMode: false })
    // A failure before the first byte can still be reported in the registry's format.
    await once(stream, 'readable')
    return await reply.send(stream)
  }
  try {
    await sendBytes(reply, source as Required<BlobSource>, { offset, length }, hangUp)
  } finally {
    await source.close?.()
  }
  return reply
}

async function wholeOf(
  source: BlobSource,
  signal: AbortSignal,
  { offset, length } = { offset: 0, length: source.sizeBytes },
): Promise<Buffer> {
  try {
    const chunks: Uint8Array[] = []
    for await (const chunk of source.read(offset, length, signal)) chunks.push(chunk)
    const [only] = chunks
    return chunks.length === 1 && Buffer.isBuffer(only) ? only : Buffer.concat(chunks)
  } finally {
    await source.close?.()
  }
}
