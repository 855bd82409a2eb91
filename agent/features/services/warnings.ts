/** Warnings about services and forwards that cannot work as configured. */

import { isIP } from 'node:net'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Membership } from '../../engine/credentials/membership.ts'
import type { KnownMembers } from '../../engine/networks/known-members.ts'
import type { HeldSockets } from '../../system/systemd/held-sockets.ts'
import type { Warning } from '../../tools/api/schemas.ts'
import { takenNameRefusal, takesName } from './offers/member-names.ts'
import type { Offers } from './offers/offers.ts'
import { parseForward, type WrittenForward } from './service-values.ts'
import type { Forward } from './tunnels/forwards.ts'

/** Unlike a restart of undernet.socket, this releases no other port. */
const HOLD = '`sudo systemctl daemon-reload && sudo systemctl restart undernet`'

type Systemd = Pick<HeldSockets, 'hasIdle' | 'isService'>

/** A configured forward that failed to start, or in whose place another user can answer. */
export function forwardWarnings(text: string, forward: Forward | Error, systemd: Systemd): Warning[] {
  if (forward instanceof Error) {
    const message = `the forward ${text} failed to start: ${reasonOf(forward)}`
    return [{ code: 'forward.failed', message, next: afterFailure(parseForward(text), forward, systemd) }]
  }
  const { address, rival, isHeld } = forward
  const warnings: Warning[] = []
  if (rival !== undefined) {
    warnings.push({
      code: 'ports.localhost-taken',
      message: `${rival} has [::1]:${address.port}: it can impersonate the forward ${text} to clients of localhost:${address.port}`,
      next: `Find it with \`sudo ss -ltunp 'sport = :${address.port}'\`, stop it, and restart the agent.`,
    })
  }
  if (systemd.isService && address.proto === 'tcp' && !isHeld) {
    const { host, port } = parseForward(text)
    const isFixed = port !== 0 && (host === 'localhost' || isIP(host) !== 0)
    warnings.push({
      code: 'forward.not-reserved',
      message: `systemd does not hold the port of the forward ${text}: while the agent restarts, any local user can listen there and impersonate the service`,
      next: isFixed ? `Run ${HOLD}.` : `Give it an IP address and a fixed port in the configuration, then run ${HOLD}.`,
    })
  }
  return warnings
}

function afterFailure({ port, proto }: WrittenForward, error: Error, systemd: Systemd): string {
  const code = error instanceof AgentError ? error.code : undefined
  if (code === 'not-allowed' && systemd.isService && proto !== 'udp') return `To have systemd bind it, run ${HOLD}.`
  if (code !== 'taken') return 'Correct it in the configuration.'
  if (systemd.hasIdle(port))
    return `systemd still holds that port at another address. Run \`sudo systemctl stop 'undernet-tcp@*:${port}.socket'\`, then ${HOLD}.`
  const retry = systemd.isService ? HOLD : '`agent config reload`'
  return `Find it with \`sudo ss -ltunp 'sport = :${port}'\`, stop it, and run ${retry}. Or choose another port.`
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

/** Configured services whose network does not run here. The rest of their text may hold a secret. */
export function noNetworkWarnings(services: readonly { name: string }[]): Warning[] {
  return services.map(({ name }) => ({
    code: 'service.no-network',
    message: `the configured service ${name} is not offered: this node is not in its network, has left it once, or that network is not running`,
    next: 'Add ?network=NAME to it (&network=NAME after another option), with a name from `agent network ls`, and run `agent config reload`.',
  }))
}

export function strandedForwardWarnings(names: readonly string[]): Warning[] {
  return names.map((name) => ({
    code: 'forward.no-network',
    message: `the configured forward ${name} has no network: this node is in none, or has left the one that it was for`,
    next: 'Write it as SERVICE.NETWORK, with a name from `agent network ls`, and run `agent config reload`.',
  }))
}

/** Services that would expose the agent's own ports to members. */
export function ownPortWarnings(services: readonly (readonly [name: string, reason: string])[]): Warning[] {
  return services.map(([name, reason]) => ({
    code: 'service.own-port',
    message: `the service ${name} is unusable: ${reason}`,
    next: 'Give it the address and port of its application, in the configuration or with `agent service add`.',
  }))
}
