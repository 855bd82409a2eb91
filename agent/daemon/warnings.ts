/** Warnings about how the agent runs as a service. */

import type { Warning } from '../api/schemas.ts'

/** Loopback ports that systemd does not hold, because the socket unit is missing or lists other ports. */
export function portWarnings(unreserved: readonly string[]): Warning[] {
  if (unreserved.length === 0) return []
  return [
    {
      code: 'ports.not-reserved',
      message: `systemd does not hold ${unreserved.join(', ')}: while the agent restarts, any local user can listen there and impersonate it`,
      next: 'Run `sudo systemctl daemon-reload`, then `sudo systemctl restart undernet.socket`.',
    },
  ]
}

export function configWarning({ message }: Error): Warning {
  return {
    code: 'config.invalid',
    message: `the configuration has an error, so the agent will not start next time: ${message.split('\n')[0]}`,
    next: 'Correct it, then run `agent config reload`.',
  }
}
