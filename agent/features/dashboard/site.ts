/**
 * The dashboard over HTTP: the page at `/`, which holds no data, and the API below `/dashboard` for requests that pass a guard.
 *
 * Browsers authenticate with a bearer token, not a cookie: cookies ignore ports, so any local user's web server would receive it. The page
 * and the API are loaded on first use.
 */
import type { IncomingMessage, ServerResponse } from 'node:http'
import type { FastifyInstance } from 'fastify'
import { AgentError } from '../../base/error.ts'
import type { Caller } from '../../tools/api/caller.ts'
import type { Route } from '../../tools/api/route.ts'
import { type ApiServerOptions, makeApp, Work } from '../../tools/api/server.ts'

export const API_PATH = '/dashboard'

export type SiteOptions = Required<Pick<ApiServerOptions, 'log' | 'explain'>> & {
  routes: () => readonly Route[]
  caller: Caller
  /** Why the request may not use the API. `token` is its bearer token, or empty. */
  refusal: (request: IncomingMessage, token: string) => Promise<AgentError | undefined> | AgentError | undefined
}

export class Site implements AsyncDisposable {
  readonly #options: SiteOptions
  readonly #work = new Work()
  readonly #answering = new Set<ServerResponse>()
  #api: FastifyInstance | undefined

  constructor(options: SiteOptions) {
    this.#options = options
  }

  /** Never rejects. */
  readonly serve = async (request: IncomingMessage, response: ServerResponse): Promise<void> => {
    try {
      await this.#serve(request, response)
    } catch (error) {
      this.#options.log.error({ err: error }, 'dashboard.request_failed')
      response.destroy()
    }
  }

  /** Ends the requests in flight, such as event streams. */
  cut(): void {
    for (const response of this.#answering) response.destroy()
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#work.stop()
    this.cut()
  }

  async #serve(request: IncomingMessage, response: ServerResponse): Promise<void> {
    const { url = '', method } = request
    response.setHeader('cache-control', 'no-store').setHeader('x-content-type-options', 'nosniff')
    if (url.split('?')[0] === '/' && (method === 'GET' || method === 'HEAD'))
      return (await import('./document.ts')).sendDocument(request, response)
    response.setHeader('content-security-policy', 'sandbox')
    if (!url.startsWith(`${API_PATH}/`)) return refuse(response, 404, new AgentError('not-found', 'no such page'))
    const { routes, caller, log, explain, refusal } = this.#options
    // From here on, cut() reaches the request, also while its guard is still deciding.
    this.#answering.add(response)
    response.once('close', () => this.#answering.delete(response))
    const refused = await refusal(request, bearerOf(request))
    if (refused !== undefined) return refuse(response, 401, refused)
    this.#api ??= makeApp(routes(), { log, explain, work: this.#work, callerOf: () => caller, described: routes() })
    await this.#api.ready()
    if (request.socket.destroyed) return
    request.url = url.slice(API_PATH.length)
    this.#api.routing(request, response)
  }
}

export function bearerOf({ headers }: IncomingMessage): string {
  return /^Bearer (\w{1,64})$/.exec(headers.authorization ?? '')?.[1] ?? ''
}

/** Closes the connection, because Node would otherwise read the rest of the body, however long it is. */
export function refuse(response: ServerResponse, status: number, { code, message, next }: AgentError): void {
  response.writeHead(status, { 'content-type': 'application/json', connection: 'close' })
  response.end(JSON.stringify({ error: { code, message, next } }))
}
