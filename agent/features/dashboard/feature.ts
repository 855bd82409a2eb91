/** The dashboard: a page on the loopback server for the agent's own users, and a read-only copy for whoever has its link. */
import type { IncomingMessage, ServerResponse } from 'node:http'
import type { FastifyReply, FastifyRequest } from 'fastify'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Context } from '../../engine/context.ts'
import type { AdmissionControl } from '../../engine/networks/admission-control.ts'
import { diskError } from '../../engine/state/disk.ts'
import type { Part } from '../../feature.ts'
import type { DaemonConfig } from '../../tools/config/common-keys.ts'
import type { Loopback } from '../../tools/http/loopback.ts'
import type { NameList } from '../services/names/schemas.ts'
import type { ServiceRequests } from '../services/requests.ts'
import type { Router } from '../services/router.ts'
import { dashboardRoutes } from './api.ts'
import { Changes } from './changes.ts'
import { Openings } from './openings.ts'
import { CODE_MS, Sessions } from './sessions.ts'
import { API_PATH, bearerOf, refuse, Site } from './site.ts'
import { Tasks } from './tasks.ts'
import { Wall } from './wall.ts'

/** For programs that ask for the front page. */
const GREETING = `This is the undernet agent. It serves a Nix cache (/nix), an image registry (/v2/) and metrics (/metrics).
To see your machines and services, run "agent dashboard" in a terminal.
`
const SIGN_IN = { next: 'Run `agent dashboard` in a terminal on this machine.' }

type Deps = {
  admission: Pick<AdmissionControl, 'audit' | 'networks'>
  loopback: Pick<Loopback, 'url' | 'refusal'>
  router: Pick<Router, 'get' | 'services' | 'forwarded'>
  forward: ServiceRequests['forward']
  names: () => NameList
  parts: readonly Part[]
}

export function startDashboard({ config, db, log, stack }: Context<DaemonConfig>, deps: Deps): Part {
  const { admission, loopback, router, parts } = deps
  const sessions = new Sessions(db)
  const routes = () => parts.flatMap((one) => one.routes ?? [])
  const common = { log, explain: (error: unknown) => diskError(error, config.state) }

  /** A token alone is not enough: other users can see a link in the arguments of the browser that opens it. */
  const userRefusal = async ({ socket }: IncomingMessage) => {
    const fault = await loopback.refusal(socket)
    return fault === undefined ? undefined : new AgentError('not-allowed', fault)
  }
  const tasks = new Tasks()
  const site = new Site({
    ...common,
    routes: () => routes().map(tasks.own),
    caller: { kind: 'local' },
    refusal: (request, token) =>
      sessions.isSession(token)
        ? userRefusal(request)
        : new AgentError('not-allowed', 'this browser is not signed in', SIGN_IN),
  })
  const signIn = async (request: IncomingMessage, response: ServerResponse) => {
    const refusal = await userRefusal(request)
    const token = refusal === undefined ? sessions.redeem(bearerOf(request)) : undefined
    if (token === undefined)
      return refuse(
        response,
        401,
        refusal ?? new AgentError('not-allowed', 'this link has expired, or was already used', SIGN_IN),
      )
    admission.audit.append({ event: 'dashboard.opened' })
    response.writeHead(200, { 'content-type': 'application/json' }).end(JSON.stringify({ token }))
  }

  const wall = new Wall({ ...common, routes, sessions, router, admission })
  const changes = new Changes(routes)
  const openings = stack.use(new Openings(deps))
  return {
    routes: dashboardRoutes({
      tasks: () => tasks.list(),
      changes: (paths, caller, signal) => changes.of(paths, caller, signal),
      link() {
        if (loopback.url !== undefined)
          return { url: loopback.url, code: sessions.newCode(), validSeconds: CODE_MS / 1_000 }
        throw new AgentError('failed', 'the dashboard needs the HTTP server, which is off (http = off)', {
          next: 'Set http = "127.0.0.1:7478" in the configuration and restart the agent, or use `agent top`.',
        })
      },
      signOut() {
        const ended = sessions.endAll()
        site.cut()
        return { ended }
      },
      share: (network) => wall.share(network),
      unshare: () => wall.unshare(),
      open: (address) => openings.open(address),
    }),
    http(app) {
      // In a hook, so that this server leaves the body alone.
      const handOver = (serve: typeof signIn) => ({
        onRequest: async ({ raw }: FastifyRequest, reply: FastifyReply) => {
          reply.hijack()
          await serve(raw, reply.raw).catch((error) => {
            log.error({ reason: reasonOf(error) }, 'dashboard.request_failed')
            reply.raw.destroy()
          })
        },
      })
      app.get('/', ({ headers, raw }, reply) =>
        headers.accept?.includes('text/html')
          ? site.serve(raw, reply.hijack().raw)
          : reply.type('text/plain').send(GREETING),
      )
      app.post(`${API_PATH}/session`, handOver(signIn), () => undefined)
      app.all(`${API_PATH}/*`, handOver(site.serve), () => undefined)
    },
    ports: () => [wall.port],
    join: (network, stack) => wall.join(network, stack),
    storedFor: () => [sessions.shared()?.network ?? []].flat(),
    forget(id) {
      if (sessions.shared()?.network === id) sessions.unshare()
    },
    open(stack) {
      stack.use(site)
      stack.use(tasks)
    },
  }
}
