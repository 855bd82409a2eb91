/** The local API for the dashboard's links, and the event stream that keeps the page and scripts up to date. */
import { z } from 'zod'
import type { Caller } from '../../tools/api/caller.ts'
import { type Awaitable, type Route, route } from '../../tools/api/route.ts'
import { networkRef, ref } from '../../tools/api/schemas.ts'
import {
  type Change,
  change,
  type Ended,
  ended,
  type Link,
  link,
  type Opened,
  opened,
  type Share,
  share,
  type Task,
  taskList,
} from './schemas.ts'

/** The page watches about a dozen. */
const WATCHED_MAX = 24

const watched = z.union([ref.transform((one) => [one]), z.array(ref).max(WATCHED_MAX)], {
  error: `must name 1 to ${WATCHED_MAX} endpoints, as in ?watch=status&watch=transfers`,
})

type DashboardApi = {
  tasks(): Task[]
  changes(paths: string[], caller: Caller, signal: AbortSignal): AsyncIterable<Change>
  link(): Link
  signOut(): Ended
  share(network: string | undefined): Promise<Share>
  unshare(): Awaitable<Ended>
  open(address: string): Promise<Opened>
}

export function dashboardRoutes(api: DashboardApi): Route[] {
  return [
    route({
      method: 'GET',
      path: 'events',
      remote: 'read',
      confines: true,
      summary: 'Stream the replies of read-only endpoints whenever they change: `?watch=status&watch=transfers`',
      input: z.strictObject({ watch: watched }),
      answers: 'lines',
      reply: change,
      handle: ({ input, caller, signal }) => api.changes(input.watch, caller, signal),
    }),
    route({
      method: 'GET',
      path: 'dashboard/tasks',
      remote: 'read',
      summary: 'List the work that the dashboard has started, and how the last of it ended',
      reply: taskList,
      handle: () => ({ tasks: api.tasks() }),
    }),
    route({
      method: 'POST',
      path: 'dashboard/links',
      summary: 'Create a one-time link that signs a browser in to the dashboard',
      reply: link,
      handle: () => api.link(),
    }),
    route({
      method: 'DELETE',
      path: 'dashboard/links',
      summary: 'Sign all browsers out of the dashboard, and cancel unused links',
      reply: ended,
      handle: () => api.signOut(),
    }),
    route({
      method: 'POST',
      path: 'dashboard/share',
      summary: 'Offer a read-only dashboard as a service; the reply has its secret key',
      input: z.strictObject({ network: networkRef.optional() }),
      reply: share,
      handle: ({ input }) => api.share(input.network),
    }),
    route({
      method: 'DELETE',
      path: 'dashboard/share',
      summary: 'Stop offering the read-only dashboard, and invalidate its link',
      reply: ended,
      handle: () => api.unshare(),
    }),
    route({
      method: 'POST',
      path: 'dashboard/open',
      summary: 'Get a URL at which a browser on this machine reaches a service, forwarding a port if necessary',
      input: z.strictObject({ address: ref }),
      reply: opened,
      handle: ({ input }) => api.open(input.address),
    }),
  ]
}
