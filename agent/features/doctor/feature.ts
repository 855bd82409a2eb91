/** What `agent doctor` learns from a running agent: the checks and warnings of all parts. A warning's code is the id of its finding. */

import { type Part, warningsOf } from '../../feature.ts'
import type { Check } from '../../tools/api/schemas.ts'
import { FAILURES } from '../../tools/health/trouble.ts'
import { doctorRoutes } from './api.ts'

export function startDoctor(parts: readonly Part[]): Part {
  const runChecks = async (signal: AbortSignal) => {
    const probed = await Promise.all(parts.map(async (part) => (await part.probes?.(signal)) ?? []))
    return { checks: [...findingsOf(parts), ...probed.flat()] }
  }
  return { routes: doctorRoutes(runChecks) }
}

export function findingsOf(parts: readonly Part[]): Check[] {
  const warnings = warningsOf(parts).map(({ code, message, next }): Check => {
    return {
      id: code,
      name: code.split('.')[0] ?? code,
      state: FAILURES.has(code) ? 'failed' : 'warning',
      message,
      next,
    }
  })
  return [...parts.flatMap((part) => part.checks?.() ?? []), ...warnings]
}
