/** The local API for the agent's health checks. */
import { type Awaitable, type Route, route } from '../../tools/api/route.ts'
import { type DoctorResult, doctorResult } from './schemas.ts'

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
