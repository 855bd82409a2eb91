/**
 * Registry requests under `/v2/`: parses endpoints, digests and ranges, and formats common response parts. Names contain slashes, so
 * paths are parsed from the end. Each segment must match a strict pattern, or is rejected with the specification's error code.
 */

import type { FastifyReply, FastifyRequest } from 'fastify'
import { OciError } from '../errors.ts'
import {
  type OciDigest,
  parseDigest,
  parsePath,
  parseReference,
  type Reference,
  type RepositoryPath,
} from '../names.ts'
import type { RepositoryName } from '../repositories/repositories.ts'

/** Longer than any valid path: a name, a keyword and a SHA-512, all percent-encoded. */
const PATH_LENGTH_MAX = 1_500
const UPLOAD_ID_PATTERN = /^[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}$/
/** Below 2^53, so that sums stay exact. */
const CHUNK_RANGE_PATTERN = /^(?:bytes[ =])?(\d{1,15})-(\d{1,15})(?:\/(?:\*|\d{1,15}))?$/

export type Endpoint =
  | { readonly kind: 'version' }
  | { readonly kind: 'catalog' }
  /** `reference` is undefined for an invalid tag, which no manifest can have. */
  | { readonly kind: 'manifest'; readonly path: RepositoryPath; readonly reference: Reference | undefined }
  | { readonly kind: 'blob'; readonly path: RepositoryPath; readonly digest: OciDigest }
  | { readonly kind: 'uploads'; readonly path: RepositoryPath }
  | { readonly kind: 'upload'; readonly path: RepositoryPath; readonly id: string }
  | { readonly kind: 'tags'; readonly path: RepositoryPath }
  | { readonly kind: 'referrers'; readonly path: RepositoryPath; readonly digest: OciDigest }

/** A parsed request, as passed to the handlers in pull.ts and push.ts. */
export type OciRequest = {
  readonly request: FastifyRequest
  readonly reply: FastifyReply
  readonly name: RepositoryName
  readonly query: URLSearchParams
  /** Fires when the client disconnects or the response is complete. */
  readonly hangUp: AbortSignal
}

export type ChunkRange = { readonly offset: number; readonly length: number }

/**
 * Parses a request path without its query.
 * @throws {OciError} NAME_INVALID, DIGEST_INVALID, BLOB_UPLOAD_UNKNOWN; UNSUPPORTED (404) for an unknown endpoint
 */
export function parseEndpoint(pathname: string): Endpoint {
  if (pathname.length > PATH_LENGTH_MAX) throw new OciError('NAME_INVALID', 'the path is too long')
  const segments = segmentsOf(pathname)
  const last = segments.at(-1) ?? ''
  const before = segments.at(-2)
  const name = (from: number) => repositoryPathOf(segments.slice(0, from))
  if (segments.length === 0 || (segments.length === 1 && last === '')) return { kind: 'version' }
  if (segments.length === 1 && last === '_catalog') return { kind: 'catalog' }
  if (last === 'list' && before === 'tags') return { kind: 'tags', path: name(-2) }
  if (before === 'manifests') return { kind: 'manifest', path: name(-2), reference: referenceOf(last) }
  if (before === 'referrers') return { kind: 'referrers', path: name(-2), digest: digestOf(last) }
  if (last === 'uploads' && before === 'blobs') return { kind: 'uploads', path: name(-2) }
  if (before === 'uploads' && segments.at(-3) === 'blobs') {
    const path = name(-3)
    if (last === '') return { kind: 'uploads', path }
    if (!UPLOAD_ID_PATTERN.test(last)) throw new OciError('BLOB_UPLOAD_UNKNOWN', 'invalid upload id')
    return { kind: 'upload', path, id: last }
  }
  if (before === 'blobs') return { kind: 'blob', path: name(-2), digest: digestOf(last) }
  throw new OciError('UNSUPPORTED', 'not an endpoint of the distribution specification', { status: 404 })
}

/** The percent-decoded segments after `/v2`. */
function segmentsOf(pathname: string): string[] {
  const [, version, ...segments] = pathname.split('/')
  if (version !== 'v2') throw new OciError('UNSUPPORTED', 'the path is not under /v2/', { status: 404 })
  try {
    return segments.map((segment) => (segment.includes('%') ? decodeURIComponent(segment) : segment))
  } catch {
    throw new OciError('NAME_INVALID', 'the path has invalid percent-encoding')
  }
}

function repositoryPathOf(segments: readonly string[]): RepositoryPath {
  const path = parsePath(segments.join('/'))
  // An encoded slash must not become a component separator.
  if (path !== undefined && !segments.some((segment) => segment.includes('/'))) return path
  throw new OciError('NAME_INVALID', 'invalid repository name: use lowercase letters, digits and . _ - between slashes')
}

function referenceOf(text: string): Reference | undefined {
  return text.includes(':') ? { digest: digestOf(text) } : parseReference(text)
}

/** @throws {OciError} DIGEST_INVALID */
export function digestOf(text: string): OciDigest {
  const digest = parseDigest(text)
  if (digest !== undefined) return digest
  throw new OciError('DIGEST_INVALID', 'invalid digest: expected sha256: with 64 hex digits, or sha512: with 128')
}

/** The pull URL of a blob or manifest. */
export function locationOf({ text }: RepositoryName, kind: 'blobs' | 'manifests', reference: string): string {
  return `/v2/${text}/${kind}/${reference}`
}

/** Sends bytes, because a string would add a charset to the media type, which clients compare exactly. */
export async function sendJson(reply: FastifyReply, mediaType: string, value: unknown): Promise<FastifyReply> {
  return await reply.type(mediaType).send(Buffer.from(JSON.stringify(value)))
}

/**
 * Parses a chunk's inclusive Content-Range: `0-1023` as in the distribution specification, or the RFC 9110 forms
 * `bytes=0-1023` and `bytes 0-1023/*` that some clients send. Undefined if it is malformed or reversed.
 */
export function parseChunkRange(text: string): ChunkRange | undefined {
  const match = CHUNK_RANGE_PATTERN.exec(text)
  if (!match) return undefined
  const offset = Number(match[1])
  const length = Number(match[2]) - offset + 1
  return length > 0 ? { offset, length } : undefined
}

/** An upload's Range header. As in other registries, an empty upload is reported as `0-0`. */
export function formatUploadRange(sizeBytes: number): string {
  return `0-${Math.max(0, sizeBytes - 1)}`
}
