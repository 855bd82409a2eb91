/**
 * Write endpoints of the registry: all forms of blob upload, mounts, manifests and deletions. routes.ts checks
 * authorization first.
 */
import type { FastifyReply, FastifyRequest } from 'fastify'
import { Slots } from '../../../base/slots.ts'
import { OciError } from '../errors.ts'
import { MANIFEST_BYTES_MAX, tooLarge } from '../manifests.ts'
import { type Algorithm, algorithmOf, type OciDigest, parsePath, parseTag, type Reference, type Tag } from '../names.ts'
import type { Places, Repositories, RepositoryName } from '../repositories/repositories.ts'
import type { Passes } from '../serve/passes.ts'
import { unknownBlob, unknownManifest } from '../serve/pull.ts'
import {
  type ChunkRange,
  digestOf,
  formatUploadRange,
  locationOf,
  type OciRequest,
  parseChunkRange,
} from '../serve/request.ts'
import type { Chunk, Uploads } from './uploads.ts'

/** Concurrent manifest uploads. Each may take 4 MiB, and as much again during parsing. */
const MANIFESTS_MAX = 32
/** Clients have the whole manifest before sending it, so none needs to hold a slot for long. */
const MANIFEST_IDLE_MS_MAX = 10_000
/** Per push. The specification requires at least 10. */
const TAGS_MAX = 100
/** A client that stalls this long within a body is considered gone. */
const BODY_IDLE_MS_MAX = 5 * 60_000

export type PushDeps = {
  repositories: Repositories
  uploads: Uploads
  places: Places
  passes?: Pick<Passes, 'redeem' | 'notePushed'>
}

const manifestSlots = new Slots(MANIFESTS_MAX)

/** POST: a mount, a blob in one request, or the beginning of an upload. */
export async function beginUpload(call: OciRequest, deps: PushDeps): Promise<FastifyReply> {
  const { reply, name, query, hangUp } = call
  const { uploads } = deps
  const mount = query.get('mount')
  if (mount !== null && (await mounted(call, digestOf(mount), deps))) return created(reply, name, digestOf(mount))
  const digest = mount === null ? query.get('digest') : null
  if (digest === null) return accepted(reply, name, uploads.begin(name, algorithmIn(query)), 0)
  const wanted = digestOf(digest)
  const id = uploads.begin(name, algorithmOf(wanted))
  try {
    await uploads.finish(name, id, wanted, chunkOf(call.request), hangUp)
  } catch (error) {
    // The client never received this id.
    uploads.discard(id)
    throw error
  }
  return created(reply, name, wanted)
}

async function mounted({ name, query, hangUp }: OciRequest, digest: OciDigest, deps: PushDeps): Promise<boolean> {
  const text = query.get('from')
  const path = text === null ? undefined : parsePath(text)
  const from = path && deps.places.locate(path, undefined)
  // With an unknown source the mount fails, and the client uploads the blob instead.
  if (text !== null && from === undefined) return false
  return await deps.repositories.mount(name, digest, from, hangUp)
}

/** GET. */
export async function answerUpload(
  { reply, name }: OciRequest,
  id: string,
  { uploads }: PushDeps,
): Promise<FastifyReply> {
  const sizeBytes = uploads.sizeOf(name, id)
  return await progress(reply, name, id, sizeBytes).code(204).send()
}

/** PATCH. */
export async function takeChunk(call: OciRequest, id: string, { uploads }: PushDeps): Promise<FastifyReply> {
  const { request, reply, name, hangUp } = call
  const sizeBytes = await uploads.append(name, id, chunkOf(request), hangUp)
  return accepted(reply, name, id, sizeBytes)
}

/** PUT. */
export async function endUpload(call: OciRequest, id: string, { uploads }: PushDeps): Promise<FastifyReply> {
  const { request, reply, name, query, hangUp } = call
  const digest = digestOf(query.get('digest') ?? '')
  await uploads.finish(name, id, digest, chunkOf(request), hangUp)
  return created(reply, name, digest)
}

/** DELETE. */
export async function cancelUpload(
  { reply, name }: OciRequest,
  id: string,
  { uploads }: PushDeps,
): Promise<FastifyReply> {
  uploads.cancel(name, id)
  return await reply.code(204).send()
}

export async function putManifest(
  { request, reply, name, query, hangUp }: OciRequest,
  reference: Reference | undefined,
  { repositories, passes }: PushDeps,
): Promise<FastifyReply> {
  if (reference === undefined) throw new OciError('MANIFEST_INVALID', 'invalid tag')
  const tags = reference.tag === undefined ? tagsIn(query) : [reference.tag]
  const free = await manifestSlots.take(hangUp)
  try {
    const bytes = await manifestBytes(request)
    const mediaType = mediaTypeOf(request.headers['content-type'])
    const expected = reference.digest === undefined ? {} : { digest: reference.digest }
    const { digest, subject } = await repositories.putManifest(name, { ...expected, tags, bytes, mediaType }, hangUp)
    passes?.notePushed(name, digest)
    if (subject !== undefined) reply.header('oci-subject', subject)
    if (reference.digest !== undefined && tags.length > 0) reply.header('oci-tag', tags.join(', '))
    const location = locationOf(name, 'manifests', reference.tag ?? digest)
    return await reply.code(201).header('location', location).header('docker-content-digest', digest).send()
  } finally {
    free()
  }
}

export async function deleteManifest(
  { reply, name, hangUp }: OciRequest,
  reference: Reference | undefined,
  { repositories }: PushDeps,
): Promise<FastifyReply> {
  const isDeleted =
    reference !== undefined &&
    (reference.tag === undefined
      ? await repositories.deleteManifest(name, reference.digest, hangUp)
      : await repositories.deleteTag(name, reference.tag, hangUp))
  if (!isDeleted) throw await unknownManifest(name, repositories, hangUp)
  return await reply.code(202).send()
}

export async function deleteBlob(
  { reply, name, hangUp }: OciRequest,
  digest: OciDigest,
  { repositories }: PushDeps,
): Promise<FastifyReply> {
  if (await repositories.deleteBlob(name, digest, hangUp)) return await reply.code(202).send()
  throw await unknownBlob(name, digest, repositories, hangUp)
}

function created(reply: FastifyReply, name: RepositoryName, digest: OciDigest): FastifyReply {
  const location = locationOf(name, 'blobs', digest)
  return reply.code(201).header('location', location).header('docker-content-digest', digest).send()
}

function accepted(reply: FastifyReply, name: RepositoryName, id: string, sizeBytes: number): FastifyReply {
  return progress(reply, name, id, sizeBytes).code(202).send()
}

function progress(reply: FastifyReply, { text }: RepositoryName, id: string, sizeBytes: number): FastifyReply {
  return reply
    .header('location', `/v2/${text}/blobs/uploads/${id}`)
    .header('range', formatUploadRange(sizeBytes))
    .header('docker-upload-uuid', id)
}

/** @throws {OciError} DIGEST_INVALID for an unsupported algorithm */
function algorithmIn(query: URLSearchParams): Algorithm {
  const text = query.get('digest-algorithm') ?? 'sha256'
  if (text === 'sha256' || text === 'sha512') return text
  throw new OciError('DIGEST_INVALID', 'the digest algorithm must be sha256 or sha512')
}

/** @throws {OciError} MANIFEST_INVALID, with status 414 for too many */
function tagsIn(query: URLSearchParams): Tag[] {
  const texts = query.getAll('tag')
  if (texts.length > TAGS_MAX) throw new OciError('MANIFEST_INVALID', `more than ${TAGS_MAX} tags`, { status: 414 })
  return texts.map((text) => {
    const tag = parseTag(text)
    if (tag !== undefined) return tag
    throw new OciError('MANIFEST_INVALID', 'invalid tag: use at most 128 letters, digits and . _ -')
  })
}

/** Parameters are ignored, as the specification requires. */
function mediaTypeOf(header: string | undefined): string | undefined {
  return header?.split(';')[0]?.trim() || undefined
}

/** @throws {OciError} BLOB_UPLOAD_INVALID for an invalid range */
function chunkOf(request: FastifyRequest): Chunk {
  return { bytes: bytesOf(request), range: rangeIn(request), lengthBytes: lengthOf(request) }
}

function rangeIn({ headers }: FastifyRequest): ChunkRange | undefined {
  const header = headers['content-range']
  // Go's clients send `0--1` with an empty body.
  if (header === undefined || headers['content-length'] === '0') return undefined
  const range = parseChunkRange(header)
  if (range !== undefined) return range
  throw new OciError('BLOB_UPLOAD_INVALID', 'invalid Content-Range: expected FIRST-LAST as zero-based byte offsets')
}

function lengthOf({ headers }: FastifyRequest): number | undefined {
  const header = headers['content-length']
  return header === undefined ? undefined : Number(header)
}

/** @throws {OciError} MANIFEST_INVALID with status 413 */
async function manifestBytes(request: FastifyRequest): Promise<Buffer> {
  if ((lengthOf(request) ?? 0) > MANIFEST_BYTES_MAX) throw tooLarge()
  const chunks: Uint8Array[] = []
  let bytes = 0
  for await (const chunk of bytesOf(request, MANIFEST_IDLE_MS_MAX)) {
    bytes += chunk.byteLength
    if (bytes > MANIFEST_BYTES_MAX) throw tooLarge()
    chunks.push(chunk)
  }
  return Buffer.concat(chunks)
}

/** Streams the body. The connection stays open if reading stops early, so a response can still be sent. */
async function* bytesOf({ raw }: FastifyRequest, idleMsMax = BODY_IDLE_MS_MAX): AsyncGenerator<Uint8Array> {
  const idle = setTimeout(() => raw.destroy(), idleMsMax)
  try {
    for await (const chunk of raw.iterator({ destroyOnReturn: false })) {
      idle.refresh()
      yield chunk as Uint8Array
    }
  } finally {
    clearTimeout(idle)
  }
}
