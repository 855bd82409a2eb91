/** The local API for the agent's health checks. */
import { z } from 'zod'
import { type Awaitable, type Route, route } from '../../tools/api/route.ts'
import { check } from '../../tools/api/schemas.ts'

const doctorResult = z.object({ checks: z.array(check) })
export type DoctorResult = z.infer<typeof doctorResult>

export function doctorRoutes(runChecks: (signal: AbortSignal) => Awaitable<DoctorResult>): Route[] {
  return [
    route({
      method: 'GET',
      path: 'doctor',
      remote: 'admin',
      summary: 'Run the health checks',
      reply: doctorResult,
      handle: ({ signal }) => runChecks(signal),
    }),
  ]
}
