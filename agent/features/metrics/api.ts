/** The local API for metrics: the same text as `/metrics` on the loopback HTTP server, which may be disabled. */
import { z } from 'zod'
import { type Awaitable, type Route, route } from '../../tools/api/route.ts'

export function metricsRoutes(render: () => Awaitable<{ text: string }>): Route[] {
  return [
    route({
      method: 'GET',
      path: 'metrics',
      remote: 'read',
      summary: 'Show the metrics in the Prometheus text format',
      reply: z.object({ text: z.string() }),
      handle: () => render(),
    }),
  ]
}
