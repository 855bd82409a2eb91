/** The local API for a node's overall status. */
import type { Caller } from '../../tools/api/caller.ts'
import { type Awaitable, type Route, route } from '../../tools/api/route.ts'
import { type ConfinedStatus, confinedStatus } from './schemas.ts'

export function statusRoutes(getStatus: (caller: Caller) => Awaitable<ConfinedStatus>): Route[] {
  return [
    route({
      method: 'GET',
      path: 'status',
      remote: 'read',
      confines: true,
      summary: 'Show the status of this node',
      reply: confinedStatus,
      handle: ({ caller }) => getStatus(caller),
    }),
  ]
}
