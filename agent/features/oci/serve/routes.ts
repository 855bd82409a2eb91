/**
 * The OCI registry on loopback HTTP, under `/v2/`. Implements all four categories of the distribution specification 1.1: pull,
 * push, content discovery and content management. request.ts parses requests; pull.ts and push.ts handle them.
 *
 * Any local user may read public content. Writes, and content fetched with credentials, require access to the agent's socket, or a
 * pass (passes.ts). Podman's user gets nothing without one.
 */

import type { Socket } from 'node:net'
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify'
import { onAbort } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { SlotsByPeer } from '../../../base/slots.ts'
import { markWithoutRights } from '../../../engine/content/store/holds.ts'
import { containerFault } from '../../../tools/http/caller.ts'
import { takeRawBodies } from '../../../tools/http/raw-bodies.ts'
import { hangUpOf, refuseBrowsers } from '../../../tools/http/server.ts'
import { answerOf, OciError } from '../errors.ts'
import type { RepositoryPath } from '../names.ts'
import {
  answerUpload,
  beginUpload,
  cancelUpload,
  deleteBlob,
  deleteManifest,
  endUpload,
  type PushDeps,
  putManifest,
  takeChunk,
} from '../push/push.ts'
import type { RepositoryName } from '../repositories/repositories.ts'
import { answerBlob, answerCatalog, answerManifest, answerReferrers, answerTags, type LapseOf, warn } from './pull.ts'
import { type Endpoint, type OciRequest, parseEndpoint, sendJson } from './request.ts'

const METHODS = ['GET', 'HEAD', 'POST', 'PUT', 'PATCH', 'DELETE']
/** How long to drain a rejected request's body, so that the client sees the response rather than a reset. */
const LINGER_MS_MAX = 5_000
/**
 * Manifests and lists at a time for users without rights, from each registry or network, so that a slow one delays no
 * other. Each is downloaded, parsed and held whole, and may have megabytes.
 */
const DOCUMENTS_MAX = 8
const JOINING = '. Until the join from join_file has finished, a mirror of Docker Hub needs docker.io/ before the name'
/** A host name, with a port. */
const NS_PATTERN = /^[A-Za-z0-9][A-Za-z0-9.-]{0,252}(?::\d{1,5})?$/

export type OciDeps = PushDeps & {
  /** The known repositories, in ASCII order after `last`. */
  catalog: (last: string) => IteratorObject<RepositoryName>
  /** Why a tag that once existed fails. */
  lapseOf?: LapseOf
  /** Why the client's user has no rights on this agent. */
  refusal: (socket: Socket) => Promise<string | undefined>
  /** Resolves once the members' images are known after a start or a join. */
  caughtUp?: (signal: AbortSignal) => Promise<void>
  log: Log
}

type Answer = (call: OciRequest) => Promise<FastifyReply>
type Answers = Partial<Record<string, Answer>>

export function registerOciRoutes(server: FastifyInstance, deps: OciDeps): void {
  const documents = new SlotsByPeer(DOCUMENTS_MAX)
  const handler = (request: FastifyRequest, reply: FastifyReply) => answer(request, reply, deps, documents)
  refuseBrowsers(server, '/v2/')
  void server.register(async (scope) => {
    takeRawBodies(scope)
    const config = { takesPasses: true }
    for (const url of ['/v2', '/v2/*']) scope.route({ method: METHODS, url, exposeHeadRoute: false, config, handler })
  })
}

async function answer(
  request: FastifyRequest,
  reply: FastifyReply,
  deps: OciDeps,
  documents: SlotsByPeer,
): Promise<FastifyReply> {
  const hangUp = hangUpOf(reply)
  reply.header('docker-distribution-api-version', 'registry/2.0')
  try {
    const [path = '', search = ''] = (request.raw.url ?? '').split(/\?(.*)/s, 2)
    const endpoint = parseEndpoint(path)
    const query = new URLSearchParams(search)
    const isRead = request.method === 'GET' || request.method === 'HEAD'
    if (endpoint.kind === 'version' && isRead) return await sendJson(reply, 'application/json', {})
    // Before any check, since what arrives meanwhile can make an image private.
    if (isRead) await deps.caughtUp?.(hangUp)
    const passed = 'path' in endpoint ? deps.passes?.redeem(endpoint.path, request.raw.socket, isRead) : undefined
    const barred = passed === undefined ? await containerFault(request.raw.socket) : undefined
    if (barred !== undefined) throw new OciError('DENIED', barred)
    if (endpoint.kind === 'catalog' && isRead)
      return await answerCatalog({ reply, query }, await listable(request, query, deps))
    const act = 'path' in endpoint ? handlersOf(endpoint, deps)[isRead ? 'GET' : request.method] : undefined
    if (!('path' in endpoint) || act === undefined)
      throw new OciError('UNSUPPORTED', `${request.method} is not supported on this endpoint`)
    if (!isRead && passed === undefined) await requireRights(request, deps)
    const located = passed ?? locate(endpoint.path, query, reply, deps)
    const name = isRead && passed === undefined ? await readable(located, request, deps) : located
    if (name.isForAnyone) {
      markWithoutRights(hangUp, () => reply.raw.destroy())
      if (endpoint.kind !== 'blob') onAbort(hangUp, await documents.take(name.space, hangUp))
    }
    const fault = isRead ? undefined : deps.places.writeFault(name)
    if (fault !== undefined) throw new OciError('DENIED', fault)
    return await act({ request, reply, name, query, hangUp })
  } catch (error) {
    return await refuse(request, reply, error, deps.log)
  }
}

/** The handler for each method. HEAD uses that of GET. */
function handlersOf(endpoint: Exclude<Endpoint, { kind: 'version' | 'catalog' }>, deps: OciDeps): Answers {
  const { repositories } = deps
  switch (endpoint.kind) {
    case 'tags':
      return { GET: (call) => answerTags(call, repositories) }
    case 'referrers':
      return { GET: (call) => answerReferrers(call, endpoint.digest, repositories) }
    case 'blob':
      return {
        GET: (call) => answerBlob(call, endpoint.digest, repositories),
        DELETE: (call) => deleteBlob(call, endpoint.digest, deps),
      }
    case 'manifest':
      return {
        GET: (call) => answerManifest(call, endpoint.reference, repositories, deps.lapseOf),
        PUT: (call) => putManifest(call, endpoint.reference, deps),
        DELETE: (call) => deleteManifest(call, endpoint.reference, deps),
      }
    case 'uploads':
      return { POST: (call) => beginUpload(call, deps) }
    case 'upload':
      return {
        GET: (call) => answerUpload(call, endpoint.id, deps),
        PATCH: (call) => takeChunk(call, endpoint.id, deps),
        PUT: (call) => endUpload(call, endpoint.id, deps),
        DELETE: (call) => cancelUpload(call, endpoint.id, deps),
      }
  }
}

/** @throws {OciError} NAME_UNKNOWN */
function locate(
  path: RepositoryPath,
  query: URLSearchParams,
  reply: FastifyReply,
  { places }: Pick<OciDeps, 'places'>,
): RepositoryName {
  const ns = query.get('ns') ?? undefined
  if (ns !== undefined && !NS_PATTERN.test(ns)) throw new OciError('NAME_INVALID', '`ns` is not a valid registry host')
  const name = places.locate(path, ns)
  if (name === undefined) {
    const message =
      ns === undefined
        ? `no network or registry is called "${path.split('/')[0]}": name images ADDRESS/NETWORK/NAME:TAG, like 127.0.0.1:7478/home/app:1${places.isJoining() ? JOINING : ''}`
        : `this node does not mirror the registry ${ns}`
    throw new OciError('NAME_UNKNOWN', message)
  }
  if (ns !== undefined) reply.header('oci-namespace', ns)
  return name
}

/** Restricts the repository to what the client's user may read. @throws {OciError} DENIED */
async function readable(name: RepositoryName, { raw }: FastifyRequest, deps: OciDeps): Promise<RepositoryName> {
  const fault = await deps.refusal(raw.socket)
  if (fault === undefined) return name
  if (deps.places.isPrivate(name)) throw new OciError('DENIED', `${name.text} is a private image: ${fault}`)
  return { ...name, isForAnyone: true, isUnprivileged: true }
}

/** The repositories that the client's user may read. */
async function listable(
  { raw }: FastifyRequest,
  query: URLSearchParams,
  deps: OciDeps,
): Promise<IteratorObject<RepositoryName>> {
  const hasRights = (await deps.refusal(raw.socket)) === undefined
  return deps.catalog(query.get('last') ?? '').filter((name) => hasRights || !deps.places.isPrivate(name))
}

/** @throws {OciError} DENIED */
async function requireRights({ raw }: FastifyRequest, { refusal }: OciDeps): Promise<void> {
  const fault = await refusal(raw.socket)
  if (fault !== undefined) throw new OciError('DENIED', fault)
}

async function refuse(request: FastifyRequest, reply: FastifyReply, error: unknown, log: Log): Promise<FastifyReply> {
  // The response had already started, and its connection was closed.
  if (reply.sent) return reply
  const { status, body } = answerOf(error)
  const isGone = error instanceof AgentError && error.code === 'cancelled'
  const { method, raw } = request
  if (status >= 500 && !isGone && !raw.destroyed)
    log.warn({ method, url: raw.url ?? '', status, reason: reasonOf(error) }, 'oci.request_failed')
  if (error instanceof OciError && error.retryAfterMs !== undefined)
    reply.header('retry-after', Math.ceil(error.retryAfterMs / 1_000))
  if (!raw.complete) linger(request, reply)
  reply.code(status).removeHeader('content-length').removeHeader('etag')
  if (method === 'HEAD' && error instanceof OciError && error.headStatus !== status)
    warn(reply.code(error.headStatus), error.message)
  return await sendJson(reply, 'application/json', body)
}

/** Drains an unwanted body for a limited time; otherwise the client would not see the response. */
function linger({ raw }: FastifyRequest, reply: FastifyReply): void {
  reply.raw.once('finish', () => {
    if (raw.complete || raw.destroyed) return
    const late = setTimeout(() => raw.destroy(), LINGER_MS_MAX)
    raw.once('close', () => clearTimeout(late))
    raw.resume()
  })
}
