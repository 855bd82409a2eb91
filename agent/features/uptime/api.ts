/** The local API for the last day: when each service was up, and how much traffic there was. */
import type { Caller } from '../../tools/api/caller.ts'
import { type Route, route } from '../../tools/api/route.ts'
import { type Uptime, uptime } from './schemas.ts'

export function uptimeRoutes(view: (caller: Caller) => Uptime): Route[] {
  return [
    route({
      method: 'GET',
      path: 'uptime',
      remote: 'read',
      confines: true,
      summary: 'Show the availability of services, and the traffic, over the last day',
      reply: uptime,
      handle: ({ caller }) => view(caller),
    }),
  ]
}
