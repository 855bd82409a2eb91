/** The local API for diagnosing connectivity. A check takes a few seconds: it queries members, the router and the resolver. */
import { type Route, route } from '../../tools/api/route.ts'
import { type NetcheckResult, netcheckResult } from './schemas.ts'

export function netcheckRoutes(runCheck: (signal: AbortSignal) => Promise<NetcheckResult>): Route[] {
  return [
    route({
      method: 'GET',
      path: 'netcheck',
      remote: 'admin',
      summary: 'Check connectivity: NAT, UDP, port mapping, relays, clock and DNS',
      reply: netcheckResult,
      handle: ({ signal }) => runCheck(signal),
    }),
  ]
}
