/**
 * The read-only dashboard, for the tablet on the wall: a second listener on loopback, offered to the members of one network as a service. It
 * serves only `read` endpoints, confined to that network, and only with the key from the link, so it can ignore who connects.
 *
 * The main listener cannot do this job, since it must never be offered as a service.
 */

import type { IncomingMessage } from 'node:http'
import { setTimeout as delay } from 'node:timers/promises'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { SHARED_SERVICE } from '../../base/reserved-names.ts'
import { Turns } from '../../base/turns.ts'
import type { AdmissionControl } from '../../engine/networks/admission-control.ts'
import { endWith } from '../../engine/tunnels/splice.ts'
import type { Call, Route } from '../../tools/api/route.ts'
import { ConnectionLimit } from '../../tools/http/connection-limit.ts'
import { handOverTo } from '../../tools/http/handover.ts'
import { listen } from '../../tools/http/listener.ts'
import { queueRequests } from '../../tools/http/request-queue.ts'
import { answerOf, hostRefusal, pageRefusal } from '../services/browser/web-pages.ts'
import { serviceName } from '../services/internal-names.ts'
import type { Router } from '../services/router.ts'
import { isLocalRead } from './changes.ts'
import type { Ended, Share } from './schemas.ts'
import type { Sessions } from './sessions.ts'
import { bearerOf, Site, type SiteOptions } from './site.ts'

/** A browser keeps up to six. */
export const CONNECTIONS_MAX = 64
/** No request here has a body. The last value is how often Node enforces the others. */
const TIMEOUTS_MS = { headersTimeout: 10_000, requestTimeout: 10_000, connectionsCheckingInterval: 2_000 }
/** For the last line of the event streams to pass through their tunnels, before those are reset. */
const FAREWELL_MS = 500
const NEW_LINK = { next: 'Run `agent dashboard --share` on that machine to get its current link.' }
const OTHER_NAME = 'This port refuses web pages and other host names. To allow one, use `agent forward` with --host.'

type Deps = Pick<SiteOptions, 'routes' | 'log' | 'explain'> & {
  sessions: Sessions
  router: Pick<Router, 'get' | 'services' | 'forwarded'>
  admission: Pick<AdmissionControl, 'audit' | 'networks'>
}

export class Wall {
  readonly #deps: Deps
  readonly #turns = new Turns()
  #running: AsyncDisposable | undefined
  /** Ends the event stream of an open page. */
  readonly #streams = new Set<AbortController>()
  /** While it listens. No other offer may lead there. */
  port: number | undefined

  constructor(deps: Deps) {
    this.#deps = deps
  }

  /** Returns the existing link, if there is one in that network. @throws {AgentError} `usage`, `not-found`, `taken`, `limit` */
  share(network: string | undefined): Promise<Share> {
    const { sessions, admission } = this.#deps
    return this.#turns.take(async () => {
      const { id, name, self } = admission.networks.meant(network)
      let shared = sessions.shared()
      if (shared !== undefined && shared.network !== id)
        throw new AgentError('taken', 'the dashboard is already shared in another network', {
          next: 'Run `agent dashboard --unshare` first. That link then stops working.',
        })
      this.#running ??= await this.#start({ id, name })
      if (shared === undefined) {
        shared = sessions.share(id)
        admission.audit.append({ event: 'dashboard.shared', network: name })
      }
      return { address: serviceName({ service: SHARED_SERVICE, node: self.name, network: name }), key: shared.key }
    })
  }

  unshare(): Promise<Ended> {
    const { sessions, admission } = this.#deps
    return this.#turns.take(async () => {
      const wasShared = sessions.shared() !== undefined
      sessions.unshare()
      const streams = [...this.#streams]
      for (const stream of streams) stream.abort()
      if (streams.length > 0) await delay(FAREWELL_MS)
      await this.#stop()
      if (wasShared) admission.audit.append({ event: 'dashboard.unshared' })
      return { ended: Number(wasShared) }
    })
  }

  /** Serves for as long as the network runs, if the dashboard is shared in it. */
  async join({ id, name }: { id: string; name: string }, stack: AsyncDisposableStack): Promise<void> {
    const { sessions, log } = this.#deps
    const ifShared = (work: () => Promise<void>) =>
      this.#turns.take(() => (sessions.shared()?.network === id ? work() : undefined))
    stack.defer(() => ifShared(() => this.#stop()))
    await ifShared(async () => {
      this.#running = await this.#start({ id, name })
    }).catch((error) => log.warn({ reason: reasonOf(error) }, 'dashboard.share_failed'))
  }

  /** A stream says that the page is no longer shared, so that the page can tell that from an outage, and hide what it shows. */
  #withFarewell(route: Route): Route {
    if (route.answers !== 'lines') return route
    const streams = this.#streams
    return {
      ...route,
      async *handle(call: Call<unknown>) {
        const unshared = new AbortController()
        streams.add(unshared)
        try {
          yield* route.handle({ ...call, signal: AbortSignal.any([call.signal, unshared.signal]) })
        } finally {
          streams.delete(unshared)
        }
        if (unshared.signal.aborted) throw new AgentError('not-allowed', 'this dashboard is no longer shared', NEW_LINK)
      },
    }
  }

  async #stop(): Promise<void> {
    await using _stopping = this.#running
    this.#running = undefined
    this.port = undefined
  }

  async #start(shared: { id: string; name: string }): Promise<AsyncDisposable> {
    const network = shared.name
    const { sessions, router, routes, log, explain } = this.#deps
    const routed = router.get(network)
    if (routed === undefined)
      throw new AgentError('failed', `the network ${network} is not running`, { next: '`agent status` shows why.' })
    await using stack = new AsyncDisposableStack()
    const site = new Site({
      log,
      explain,
      routes: () =>
        routes()
          .filter((one) => isLocalRead(one) && one.confines)
          .map((one) => this.#withFarewell(one)),
      caller: { kind: 'viewer', confinedTo: shared },
      refusal: (_request, key) =>
        sessions.isSharedKey(key) ? undefined : new AgentError('not-allowed', 'this link is not valid', NEW_LINK),
    })
    const { services, forwarded } = router
    const rules = { target: { network, service: SHARED_SERVICE }, services, forwarded, allowed: [], onRefused() {} }
    const serve: Site['serve'] = async (request, response) => {
      const { socket, method = '', url = '', headers } = request
      const head = { method, url, headers }
      // A tunnel's requests were checked where it began, by an agent that knows which names lead there.
      const refusal = routed.acceptor.isTunnel(socket)
        ? undefined
        : (hostRefusal(head, rules) ?? pageRefusal(head, rules))
      if (refusal === undefined) return await site.serve(request, response)
      // The usual advice names settings that do not apply to this port.
      const isAdvice = refusal.status >= 400 && refusal.text === undefined
      const answer = isAdvice ? answerOf(refusal.status, refusal.phrase, OTHER_NAME) : refusal
      response.writeHead(answer.status, answer.headers).end(answer.body)
    }
    stack.use(site)
    const { port } = stack.use(await serveWall({ serve }, (request) => sessions.isSharedKey(bearerOf(request)), log))
    stack.use(routed.offers.offerBuiltIn(SHARED_SERVICE, port, 'agent dashboard --unshare'))
    this.port = port
    return stack.move()
  }
}

/** Serves the site on a free port of 127.0.0.1 until disposed. */
export async function serveWall(
  site: Pick<Site, 'serve'>,
  hasKey: (request: IncomingMessage) => boolean,
  log: Log,
): Promise<Disposable & { port: number }> {
  const { createServer } = process.getBuiltinModule('node:http')
  const connections = new ConnectionLimit(CONNECTIONS_MAX)
  const server = createServer(TIMEOUTS_MS, (request, response) => {
    // All who come through a tunnel count as the agent's user, so those without the key must stay idle, and go first.
    if (hasKey(request)) connections.use(request.socket, response)
    site.serve(request, response).catch(() => response.destroy())
  })
  queueRequests(server)
  using stack = new DisposableStack()
  stack.defer(() => server.close())
  const listener = await listen({
    address: { host: '127.0.0.1', port: 0 },
    ownership: 'guarded',
    callers: 'users',
    connections,
    serve: handOverTo(server),
    refuse(socket, error) {
      endWith(socket, `HTTP/1.1 403 Forbidden\r\nConnection: close\r\n\r\n${reasonOf(error)}\n`)
    },
    onError: (error) => log.warn({ reason: error.message }, 'dashboard.accept_failed'),
    log,
  })
  stack.defer(() => {
    void listener.close()
    for (const socket of connections) socket.destroy()
  })
  return Object.assign(stack.move(), { port: listener.address.port })
}
