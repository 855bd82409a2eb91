/**
 * Write endpoints of the binary cache, under /nix/in/NETWORK; /nix itself takes only logs and realisations. Clients send NARs, then narinfos
 * (http-binary-cache-store.cc). /nix/in/NETWORK serves only the narinfos that this node has for that network, so clients upload everything that is missing there.
 *
 * A rejection carries its reason in the response body, which Nix prints.
 */

import type { Socket } from 'node:net'
import { Readable } from 'node:stream'
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify'
import { compressionNamed, decompressed } from '../../../base/compression.ts'
import { AgentError, type AgentErrorCode, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { printable } from '../../../base/printable.ts'
import { takeRawBodies } from '../../../tools/http/raw-bodies.ts'
import { hangUpOf } from '../../../tools/http/server.ts'
import { formatCacheInfo, formatNarinfo, NARINFO_BYTES_MAX, type Narinfo } from '../formats/narinfo.ts'
import { HASH_PART_PATTERN } from '../formats/nix32.ts'
import { SIDE_DIRECTORIES, type SideFiles } from '../serve/side-files.ts'
import type { Pushes, PushPlace } from './pushes.ts'

const TEXT = 'text/plain; charset=utf-8'
const STATUS: Partial<Record<AgentErrorCode, number>> = {
  usage: 400,
  corrupt: 400,
  'not-allowed': 403,
  'not-found': 404,
  limit: 507,
}

export type PushDeps = {
  pushes: Pick<Pushes, 'place' | 'putNar' | 'putNarinfo' | 'sizeOfUpload' | 'waiting'>
  sideFiles: Pick<SideFiles, 'put'>
  /** Looks up a path of which this node keeps its own copy for the network with this id. */
  local: (hashPart: string, network: string) => Narinfo | undefined
  /** The size of a locally stored NAR. */
  sizeHere: (file: string) => Promise<number | undefined>
  /** The reason why this client may not push, if any. */
  refusal: (socket: Socket) => Promise<string | undefined>
  storeDirectory: string
  log: Log
}

type File = { Params: { file: string; network?: string } }

export function registerPushRoutes(server: FastifyInstance, deps: PushDeps): void {
  void server.register(async (scope) => {
    takeRawBodies(scope)
    registerWrites(scope, '/nix/in/:network', deps)
    for (const url of ['/nix/:file', '/nix/nar/:file'])
      scope.put(url, (request, reply) =>
        taking(request, reply, deps, (place) => Promise.reject(wrongUrl(request, place))),
      )
    for (const base of ['/nix', '/nix/in/:network']) registerSideWrites(scope, base, deps)
    registerNetworkReads(scope, deps)
  })
}

/**
 * Nix remembers the narinfo that it uploads for 30 days, by the cache's URL (NixOS/nix#16175). That narinfo lacks the agent's signature and names a
 * file that the agent does not keep.
 */
function wrongUrl({ host }: FastifyRequest, { name }: PushPlace): AgentError {
  return new AgentError('usage', 'after a push to this URL, Nix would be unable to fetch the same paths from it', {
    next: `Push to http://${host}/nix/in/${name} instead.`,
  })
}

function registerWrites(scope: FastifyInstance, base: string, deps: PushDeps): void {
  const { pushes } = deps
  scope.put<File>(`${base}/nar/:file`, (request, reply) =>
    taking(request, reply, deps, async (place, hangUp) =>
      pushes.putNar(place, request.params.file, bodyOf(request), hangUp),
    ),
  )
  scope.put<File>(`${base}/:file`, (request, reply) =>
    taking(request, reply, deps, async (place, hangUp) => {
      const { file } = request.params
      const [, hashPart = '', kind] = /^(.*)\.(narinfo|ls)$/.exec(file) ?? []
      if (!HASH_PART_PATTERN.test(hashPart))
        throw new AgentError('not-found', `${file.slice(0, 100)} is not a file that this cache stores`)
      const text = await textOf(request, kind === 'ls', hangUp)
      // Uploaded listings are discarded: they are generated from the NAR.
      if (kind === 'narinfo') await pushes.putNarinfo(place, hashPart, text, hangUp)
    }),
  )
}

function registerSideWrites(scope: FastifyInstance, base: string, deps: PushDeps): void {
  type SideFile = { Params: { '*': string; network?: string } }
  for (const kind of SIDE_DIRECTORIES)
    scope.put<SideFile>(`${base}/${kind}/*`, (request, reply) =>
      taking(request, reply, deps, async (_place, hangUp) => {
        const { '*': name } = request.params
        const encoding = request.headers['content-encoding']
        await deps.sideFiles.put(`${kind}/${name}`, encoding, bodyOf(request), hangUp)
      }),
    )
}

/** Clients check what exists before uploading, and expect to read their own writes. */
function registerNetworkReads(scope: FastifyInstance, deps: PushDeps): void {
  const { pushes, local, sizeHere, storeDirectory } = deps
  const asking = (work: (place: PushPlace, file: string, reply: FastifyReply) => unknown) => ({
    method: ['GET', 'HEAD'],
    handler: async (request: FastifyRequest, reply: FastifyReply) => {
      const { network, file = '' } = request.params as { network?: string; file?: string }
      try {
        return await work(pushes.place(network), file, reply)
      } catch (error) {
        return refuse(reply, error, deps)
      }
    },
  })
  scope.route({
    url: '/nix/in/:network/nix-cache-info',
    ...asking((_place, _file, reply) => reply.type('text/x-nix-cache-info').send(formatCacheInfo(storeDirectory))),
  })
  scope.route({
    url: '/nix/in/:network/:file',
    ...asking((place, file, reply) => {
      if (file.endsWith('.ls')) return toSubstituter(reply)
      const hashPart = file.endsWith('.narinfo') ? file.slice(0, -'.narinfo'.length) : ''
      const known = HASH_PART_PATTERN.test(hashPart)
        ? (pushes.waiting(place, hashPart) ?? local(hashPart, place.id))
        : undefined
      if (!known) return reply.code(404).type(TEXT).send('not found\n')
      return reply.type('text/x-nix-narinfo').send(formatNarinfo(known))
    }),
  })
  scope.route({
    url: '/nix/in/:network/nar/:file',
    ...asking(async (place, file, reply) => {
      // Only a HEAD for a name that the client chose asks whether to upload. The agent's own URLs have a query.
      if (reply.request.method === 'GET' || reply.request.url.includes('?')) return toSubstituter(reply)
      // Others must not learn which NARs are here: a private folder is one too.
      const mayPush = (await deps.refusal(reply.request.raw.socket)) === undefined
      const sizeBytes = mayPush ? (pushes.sizeOfUpload(place, file) ?? (await sizeHere(file))) : undefined
      if (sizeBytes === undefined) return reply.code(404).type(TEXT).send('not found\n')
      return reply.send()
    }),
  })
  for (const kind of SIDE_DIRECTORIES)
    scope.route({ url: `/nix/in/:network/${kind}/*`, ...asking((_place, _file, reply) => toSubstituter(reply)) })
}

/** Redirects to the same file under /nix. */
function toSubstituter(reply: FastifyReply): FastifyReply {
  return reply.redirect(reply.request.url.replace(/^\/nix\/in\/[^/]+/, '/nix'))
}

async function taking(
  request: FastifyRequest,
  reply: FastifyReply,
  deps: PushDeps,
  take: (place: PushPlace, hangUp: AbortSignal) => Promise<void>,
): Promise<FastifyReply> {
  const hangUp = hangUpOf(reply)
  try {
    const refusal = await deps.refusal(request.raw.socket)
    if (refusal !== undefined) throw new AgentError('not-allowed', refusal)
    if (!(request.body instanceof Readable))
      throw new AgentError('usage', 'the request has no body: send the file itself, as `nix copy` does')
    await take(deps.pushes.place((request.params as File['Params']).network), hangUp)
    return await reply.code(200).type(TEXT).send('')
  } catch (error) {
    return refuse(reply, error, deps)
  }
}

/** Closes the connection after responding, to avoid reading the rest of the body. */
function refuse(reply: FastifyReply, error: unknown, { log }: Pick<PushDeps, 'log'>): FastifyReply {
  const { code = 'failed', next } = error instanceof AgentError ? error : {}
  if (code !== 'cancelled') {
    const { method, url } = reply.request
    log.warn({ method, url, code, reason: reasonOf(error) }, 'push.refused')
  }
  return reply
    .code(STATUS[code] ?? 500)
    .header('connection', 'close')
    .type(TEXT)
    .send(`${[reasonOf(error), ...(next === undefined ? [] : [next])].map(printable).join('\n')}\n`)
}

function bodyOf(request: FastifyRequest): AsyncIterable<Uint8Array> {
  return request.body as AsyncIterable<Uint8Array>
}

/** Reads a small file, which newer clients may compress. An unwanted body is only drained. */
async function textOf(request: FastifyRequest, isUnwanted: boolean, signal: AbortSignal): Promise<string> {
  const encoding = request.headers['content-encoding'] ?? ''
  const compression = compressionNamed(encoding)
  if (compression === undefined) throw new AgentError('usage', `the content encoding ${encoding} is not supported`)
  const chunks: Uint8Array[] = []
  let bytes = 0
  for await (const chunk of decompressed(bodyOf(request), compression, signal)) {
    if (isUnwanted) continue
    bytes += chunk.byteLength
    if (bytes > NARINFO_BYTES_MAX) throw new AgentError('usage', `more than ${NARINFO_BYTES_MAX} bytes`)
    chunks.push(chunk)
  }
  return Buffer.concat(chunks).toString('utf8')
}
