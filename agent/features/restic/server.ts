/** Answers restic's requests, from members and from this node's own clients, as far as the policy allows. Wire format: protocols/restic/spec.md. */

import type { IncomingMessage, ServerResponse } from 'node:http'
import { pipeline } from 'node:stream/promises'
import type { Stream } from '@libp2p/interface'
import {
  IDLE_MS_MAX,
  LISTING_TYPE,
  parseTarget,
  type StoredObject,
  type Target,
} from '../../../protocols/restic/restic.ts'
import { AgentError, type AgentErrorCode, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { every } from '../../base/loop.ts'
import type { Audit } from '../../engine/credentials/audit/audit.ts'
import { allowHint } from '../../engine/credentials/missing-right.ts'
import { waitWhile } from '../../engine/networks/catching-up.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { CreditStream } from '../../engine/tunnels/credit-stream.ts'
import { rangeOf } from '../../tools/http/ranges.ts'
import { queueRequests } from '../../tools/http/request-queue.ts'
import { connectionOn } from '../remote/member-connection.ts'
import type { Repositories } from './repositories.ts'

const { createServer } = process.getBuiltinModule('node:http')

/** How often an open stream is checked for its grant and for silence. */
const WATCH_EVERY_MS = 1_000
const REASON_LENGTH_MAX = 400
const READ_BYTES = 256 * 1024
/** Never 404, which tells restic that a repository or a list is empty. */
const STATUS: Partial<Record<AgentErrorCode, number>> = { usage: 400, corrupt: 400, 'not-allowed': 403, limit: 507 }

type Deps = { repositories: Repositories; quotaBytes: () => number | undefined; audit: Pick<Audit, 'append'>; log: Log }
/** `repository` is that of the latest request that was allowed. */
type Client = { network: ClosedNetwork; peerId: string; repository?: string }
/** `url` is the request's target without the front door's prefix. */
export type Exchange = { url: string; request: IncomingMessage; response: ServerResponse }

export class ResticServer {
  readonly #deps: Deps
  readonly #clients = new WeakMap<object, Client>()
  /** It never listens. */
  readonly #http = createServer((request, response) => {
    void this.answer(this.#clients.get(request.socket) as Client, { url: request.url ?? '', request, response })
  })

  constructor(deps: Deps) {
    this.#deps = deps
    queueRequests(this.#http)
  }

  accept(network: ClosedNetwork, stream: Stream, peerId: string): void {
    const client: Client = { network, peerId }
    const isAllowed = () => client.repository === undefined || !this.#refusal(client, client.repository)
    const connection = watchedConnection(stream, isAllowed)
    this.#clients.set(connection, client)
    this.#http.emit('connection', connection)
  }

  /** Never rejects. */
  async answer(client: Client, exchange: Exchange): Promise<void> {
    const { network, peerId } = client
    try {
      const target = parseTarget(exchange.url)
      if (target === undefined) throw new AgentError('usage', 'not a request of restic')
      // A newer policy may be on its way, and restic takes a refusal as final.
      await waitWhile(
        () =>
          network.catchingUp.isUnderWay &&
          !exchange.request.destroyed &&
          this.#refusal(client, target.repository) !== undefined,
      )
      const refusal = this.#refusal(client, target.repository)
      if (refusal !== undefined) {
        const name = network.nameOf(peerId)
        this.#deps.audit.append({ event: 'access.refused', network: network.name, peerId, name, why: refusal.message })
        throw refusal
      }
      client.repository = target.repository
      await this.#serve(network.id, target, exchange)
    } catch (error) {
      const { code, syscall } = error as NodeJS.ErrnoException
      if ((syscall !== undefined || code === 'limit') && !exchange.request.socket?.destroyed)
        this.#deps.log.warn({ peerId, reason: reasonOf(error) }, 'restic.request_failed')
      refuse(exchange, explained(error, code, network.membership.self.name))
    }
  }

  #refusal({ network, peerId }: Client, repository: string): AgentError | undefined {
    const { membership } = network
    const { self } = membership
    const member = peerId === network.self ? self : network.memberOf(peerId)
    const verb = `restic:use ${repository}`
    if (this.#deps.quotaBytes() === undefined)
      return new AgentError('not-allowed', `${self.name} keeps no backups`, {
        next: 'Set restic_quota in its configuration, and run `agent config reload` there.',
      })
    if (member !== undefined && membership.allows(member, verb)) return undefined
    const who = network.nameOf(peerId)
    return new AgentError('not-allowed', `${who} does not have ${verb} on ${self.name}`, {
      next: allowHint(who, verb, network.name),
    })
  }

  async #serve(network: string, target: Target, exchange: Exchange): Promise<void> {
    const { repositories, quotaBytes } = this.#deps
    const { request, response } = exchange
    const { method, headers } = request
    if (target.is === 'listing' && method === 'GET') {
      response.setHeader('content-type', LISTING_TYPE)
      return await pipeline(jsonList(repositories.list(network, target)), response)
    }
    const isObject = target.is === 'config' || target.is === 'object'
    if (isObject && (method === 'GET' || method === 'HEAD')) return await this.#send(network, target, exchange)
    if (isObject && method === 'DELETE') await repositories.delete(network, target)
    else if (isObject && method === 'POST') {
      // Node holds the body to this length.
      const sizeBytes = Number(headers['content-length'])
      if (!Number.isSafeInteger(sizeBytes)) throw new AgentError('usage', 'an upload needs a Content-Length')
      const body = request.iterator({ destroyOnReturn: false })
      await repositories.put(network, target, { sizeBytes, body, quotaBytes: quotaBytes() ?? 0 })
    } else if (target.is !== 'repository' || method !== 'POST') throw new AgentError('usage', 'not a request of restic')
    response.end()
  }

  async #send(network: string, object: StoredObject, { request, response }: Exchange): Promise<void> {
    await using file = await this.#deps.repositories.open(network, object)
    if (file === undefined) return void response.writeHead(404, { 'content-length': 0 }).end()
    const { size } = await file.stat()
    const range = rangeOf(request.headers.range, size)
    if (range === 'unsatisfiable')
      return void response.writeHead(416, { 'content-length': 0, 'content-range': `bytes */${size}` }).end()
    const { offset: start, length } = range ?? { offset: 0, length: size }
    const end = start + length - 1
    if (range !== undefined) response.setHeader('content-range', `bytes ${start}-${end}/${size}`)
    response.writeHead(range === undefined ? 200 : 206, { 'content-length': length })
    if (request.method === 'HEAD' || length === 0) return void response.end()
    await pipeline(file.createReadStream({ start, end, highWaterMark: READ_BYTES }), response)
  }
}

/** The HTTP connection on a stream, at either end. It is cut when it falls silent, or is no longer allowed. */
export function watchedConnection(stream: Stream, isAllowed = () => true): CreditStream {
  const connection = connectionOn(stream)
  const watch = every(WATCH_EVERY_MS, () => {
    if (connection.destroyed) watch[Symbol.dispose]()
    else if (performance.now() - connection.activeMs > IDLE_MS_MAX || !isAllowed()) connection.destroy()
  })
  connection.once('close', () => watch[Symbol.dispose]())
  return connection
}

/** Puts the reason in the status line, which is all that restic prints. The rest of an upload is dropped, so that restic gets to read it. */
export function refuse({ request, response }: Exchange, { code, message, next }: AgentError): void {
  if (response.headersSent) return void response.destroy()
  const text = reasonPhrase(next === undefined ? message : `${message}. ${next}`)
  request.resume()
  response.writeHead(STATUS[code] ?? 503, text, { 'content-type': 'text/plain', 'content-length': text.length + 1 })
  response.end(`${text}\n`)
}

export function reasonPhrase(text: string): string {
  return text.slice(0, REASON_LENGTH_MAX).replace(/[^ -~]/g, '?')
}

/** Names the machine, and keeps its paths from the client. */
function explained(error: unknown, code: string | undefined, self: string): AgentError {
  if (code === 'ENOSPC' || code === 'EDQUOT') return new AgentError('limit', `${self} has no room: its disk is full`)
  if (!(error instanceof AgentError)) return new AgentError('failed', `${self} cannot serve this request (${code})`)
  if (error.code !== 'limit') return error
  return new AgentError('limit', `${self} has no room: ${error.message}`, error.next ? { next: error.next } : {})
}

async function* jsonList(items: AsyncIterable<object>): AsyncGenerator<string> {
  let text = '['
  let separator = ''
  for await (const item of items) {
    text += separator + JSON.stringify(item)
    separator = ','
    if (text.length < READ_BYTES) continue
    yield text
    text = ''
  }
  yield `${text}]`
}
