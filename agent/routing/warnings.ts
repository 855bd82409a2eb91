/** Warnings about services and forwards that cannot work as configured. */

import type { Warning } from '../api/schemas.ts'
import type { Offer } from './offers.ts'

/** Configured forwards that failed to start. */
export function forwardWarnings(failed: readonly { text: string; reason: string }[]): Warning[] {
  return failed.map(({ text, reason }) => ({
    code: 'forward.failed',
    message: `the forward ${text} failed to start: ${reason}`,
    next: 'Correct it in the configuration.',
  }))
}

/** Configured services whose network is ambiguous, or is one that this node is not in. */
export function noNetworkWarnings(services: readonly string[], networkCount: number): Warning[] {
  return services.map((text) => ({
    code: 'service.no-network',
    message: `the configured service ${text} is not offered in any network: this node is in ${networkCount} closed networks`,
    next: 'Choose the network with ?network=NAME.',
  }))
}

/** Services that would expose the agent's own ports to members. */
export function ownPortWarnings(services: readonly (readonly [name: string, reason: string])[]): Warning[] {
  return services.map(([name, reason]) => ({
    code: 'service.own-port',
    message: `the service ${name} is unusable: ${reason}`,
    next: 'Give it the port of its application, in the configuration or with `agent service add`.',
  }))
}

/** This node's services that fail their health check. Drained ones are expected to. */
export function unhealthyWarnings(network: string, offers: readonly Offer[]): Warning[] {
  return offers
    .filter(({ state }) => state === 'ill')
    .map(({ name, why, isDeclared }) => ({
      code: 'service.unhealthy',
      message: `the service ${name} is unhealthy: ${why}`,
      next: isDeclared
        ? 'Check its application, or remove the service from the configuration.'
        : `Check its application, or run \`agent service rm ${name} --network ${network}\`.`,
    }))
}
