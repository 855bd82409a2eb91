/** The local API for a planned stop of this machine. A drain goes on if its client disconnects. */
import { z } from 'zod'
import { type Route, route } from '../../tools/api/route.ts'

/** `keep` leaves running: `jobs`, which would otherwise lose their work, or all `apps`, so that only volumes are saved. */
const drainRequest = z.strictObject({ keep: z.enum(['jobs', 'apps']).optional() })
/** One for each app and each volume. */
const outcome = z.object({ type: z.enum(['succeeded', 'failed']), text: z.string() })
const drainEvent = z.union([outcome, z.object({ type: z.literal('done') })])

export type DrainRequest = z.infer<typeof drainRequest>
export type Outcome = z.infer<typeof outcome>
export type DrainEvent = z.infer<typeof drainEvent>

type Drains = { begin(request: DrainRequest, emit: (outcome: Outcome) => void): Promise<void>; end(): Promise<void> }

export function drainRoutes(drains: Drains): Route[] {
  return [
    route({
      method: 'POST',
      path: 'drain',
      remote: 'admin',
      summary: 'Stop this node’s apps, save its volumes, and hand apps with failover over',
      input: drainRequest,
      answers: 'events',
      reply: drainEvent,
      async handle({ input, emit }) {
        await drains.begin(input, emit)
        emit({ type: 'done' })
      },
    }),
    route({
      method: 'DELETE',
      path: 'drain',
      remote: 'admin',
      summary: 'Start the apps that a drain has stopped',
      reply: z.object({}),
      handle: () => drains.end().then(() => ({})),
    }),
  ]
}
