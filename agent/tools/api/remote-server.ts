/**
 * Serves the API on connections from other machines, which are handed to it together with a guard. It listens nowhere itself. No body is parsed
 * and no handler runs before the guard has agreed, and routes that are not marked `remote` are refused whatever the guard says.
 */

import type { IncomingMessage } from 'node:http'
import { type Duplex, Readable } from 'node:stream'
import type { FastifyInstance, FastifyRequest } from 'fastify'
import { AgentError } from '../../base/error.ts'
import { queueRequests } from '../http/request-queue.ts'
import type { Access, Caller, Right } from './caller.ts'
import type { Awaitable, Route } from './route.ts'
import { type ApiServerOptions, makeApp, Work } from './server.ts'

/** The OpenAPI document, and the reply that an endpoint does not exist. */
const UNROUTED: Access = { remote: 'read', confines: true }

export type Presented = {
  request: Pick<IncomingMessage, 'headers'> & { method: string; url: string }
  /** Reads the whole body, up to the route's limit. Undefined for an upload, which is never buffered. */
  body: (() => Promise<Buffer>) | undefined
}
/** `action` is the method and the path, without the query. `route` is the same with placeholders, so the caller cannot vary it. */
export type Need = { right: Right; confines: boolean; action: string; route: string }
/** Authenticates a request, which its result then authorises. Both refuse by throwing an AgentError. */
export type Guard = (presented: Presented) => Awaitable<Authority>
type Authority = {
  authorize(need: Need): Caller
  /** For a request that no right covers. */
  noteRefusal(why: string, route: string): void
}

/** Shown of each parameter in a path: more than any id. */
const PARAMETER_LENGTH_MAX = 96

export class RemoteServer implements AsyncDisposable {
  readonly #app: FastifyInstance
  readonly #work = new Work()
  readonly #guards = new Map<Duplex, Guard>()
  readonly #callers = new WeakMap<FastifyRequest, Caller>()

  private constructor({ routes, log, explain = (error) => error }: Omit<ApiServerOptions, 'socket' | 'mode'>) {
    const callerOf = (request: FastifyRequest) => this.#callers.get(request) as Caller
    const described = routes.filter(({ remote }) => remote !== undefined)
    this.#app = makeApp(routes, { log, explain, work: this.#work, callerOf, described })
    this.#app.addHook('preParsing', async (request, reply, payload) => {
      const { method, url } = request.routeOptions
      const route = routes.find((one) => one.method === method && one.path === url)
      try {
        return await this.#admit(request, route, payload)
      } catch (error) {
        // Otherwise Node would read the rest of the body, however long it is.
        reply.header('connection', 'close')
        throw error
      }
    })
  }

  static async start(options: Omit<ApiServerOptions, 'socket' | 'mode'>): Promise<RemoteServer> {
    const remote = new RemoteServer(options)
    await remote.#app.ready()
    queueRequests(remote.#app.server)
    // Node starts to enforce its timeout for headers on this event.
    remote.#app.server.emit('listening')
    return remote
  }

  /** Serves HTTP on the connection until it closes. Destroying it aborts its request. */
  serve(connection: Duplex, guard: Guard): void {
    if (connection.destroyed) return
    this.#guards.set(connection, guard)
    connection.once('close', () => this.#guards.delete(connection))
    this.#app.server.emit('connection', connection)
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#work.stop()
    for (const connection of this.#guards.keys()) connection.destroy()
    this.#app.server.close()
  }

  /** Returns the body for the parser. */
  async #admit(request: FastifyRequest, route: Route | undefined, payload: Readable): Promise<Readable> {
    const guard = this.#guards.get(request.raw.socket)
    if (guard === undefined) throw new AgentError('cancelled', 'the client disconnected')
    let body = payload
    const buffer = async () => {
      const bytes = await readBody(payload, request.routeOptions.bodyLimit)
      body = Readable.from([bytes], { objectMode: false })
      return bytes
    }
    const authority = await guard({ request, body: route?.takes === 'query and bytes' ? undefined : buffer })
    const action = `${request.method} ${route === undefined ? request.url.split('?')[0] : pathOf(route, request)}`
    const pattern = route === undefined ? 'no such route' : `${route.method} ${route.path}`
    const { remote, confines = false } = route ?? UNROUTED
    if (remote === undefined) {
      const why = `${action} is not available from another machine`
      authority.noteRefusal(why, pattern)
      throw new AgentError('not-allowed', why, { next: 'Run the command on that machine itself.' })
    }
    this.#callers.set(request, authority.authorize({ right: remote, confines, action, route: pattern }))
    return body
  }
}

/** From what the router matched. The request's own target can be padded until the audit log cuts off the rest. */
function pathOf({ path }: Route, { params }: FastifyRequest): string {
  const values = params as Record<string, string>
  return path.replace(/:(\w+)/g, (_, name: string) => values[name]?.slice(0, PARAMETER_LENGTH_MAX) ?? '')
}

async function readBody(payload: Readable, bytesMax: number): Promise<Buffer> {
  const chunks: Buffer[] = []
  let sizeBytes = 0
  try {
    for await (const chunk of payload.iterator({ destroyOnReturn: false }) as AsyncIterable<Buffer>) {
      sizeBytes += chunk.byteLength
      if (sizeBytes > bytesMax) break
      chunks.push(chunk)
    }
  } catch (cause) {
    throw new AgentError('cancelled', 'the client disconnected', { cause })
  }
  if (sizeBytes > bytesMax) throw new AgentError('usage', `the body of this request may have at most ${bytesMax} bytes`)
  return Buffer.concat(chunks)
}
