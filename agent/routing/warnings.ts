/** Warnings about services and forwards that cannot work as configured. */

import type { Warning } from '../api/schemas.ts'
import type { Membership } from '../identity/membership.ts'
import type { KnownMembers } from '../networks/known-members.ts'
import { takenNameRefusal, takesName } from './member-names.ts'
import type { Offer, Offers } from './offers.ts'

/** Configured forwards that failed to start. */
export function forwardWarnings(failed: readonly { text: string; reason: string }[]): Warning[] {
  return failed.map(({ text, reason }) => ({
    code: 'forward.failed',
    message: `the forward ${text} failed to start: ${reason}`,
    next: 'Correct it in the configuration.',
  }))
}

/** This node's services that are hidden because another member has their name. */
export function takenNameWarnings(network: { membership: Membership; known: KnownMembers; offers: Offers }): Warning[] {
  const { membership, offers } = network
  return offers
    .list()
    .filter(({ name }) => takesName(network, membership.self, name))
    .map(({ name }) => {
      const { why, next } = takenNameRefusal(membership.name, name)
      return { code: 'service.member-name', message: `no member sees the service ${name}: ${why}`, next }
    })
}

/** Configured services whose network is ambiguous, or is one that this node is not in. The rest of their text may hold a secret. */
export function noNetworkWarnings(services: readonly { name: string }[], networkCount: number): Warning[] {
  return services.map(({ name }) => ({
    code: 'service.no-network',
    message: `the configured service ${name} is not offered in any network: this node is in ${networkCount} closed networks`,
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
