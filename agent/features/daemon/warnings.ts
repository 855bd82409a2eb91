/** Warnings about the agent's ports and configuration. */

import type { HttpAddress } from '../../base/loopback-names.ts'
import { readSettings } from '../../linux/files/read-settings.ts'
import {
  connectingToLoopback,
  holderOf,
  interception,
  isListenedOn,
  listensAt,
  socketsOf,
} from '../../linux/sockets/bound-sockets.ts'
import { hasIpv6Loopback } from '../../linux/sockets/ipv6-loopback.ts'
import { marksIn, staleWarning } from '../../system/systemd/client-marks.ts'
import type { Check, Warning } from '../../tools/api/schemas.ts'
import { HOLD_FIRST_PORT, HOLD_PORTS } from '../../tools/config/paths.ts'

/** Loopback ports that systemd does not hold, because the socket unit is missing or lists other ports. */
export function portWarnings(unreserved: readonly string[], lacksFirst = false): Warning[] {
  if (unreserved.length === 0) return []
  return [
    {
      code: 'ports.not-reserved',
      message: `systemd does not hold ${unreserved.join(', ')}: while the agent restarts, any local user can listen there and impersonate it`,
      next: `Run \`${lacksFirst ? HOLD_FIRST_PORT : HOLD_PORTS}\`, then \`agent status\` again.`,
    },
  ]
}

export function guardWarnings(unguarded: readonly string[]): Warning[] {
  if (unguarded.length === 0) return []
  return [
    {
      code: 'ports.not-guarded',
      message: `no undernet-guard socket is active for ${unguarded.join(', ')}: on most kernels, any local user can intercept connections there`,
      next: `Run \`sudo systemctl restart undernet.socket\`. If this warning stays, \`sudo ss -tanp\` shows what has the same port at another address.`,
    },
  ]
}

/** Finds what guards cannot prevent: sockets that were bound before them, or at a forward's port. Too slow for every status. */
export function interceptionChecks(): Check[] {
  const others = connectingToLoopback().filter(({ uid }) => uid !== process.getuid?.())
  if (others.length === 0) return []
  const byPort = Map.groupBy(others, ({ port }) => port)
  const rivals = socketsOf('self', 'tcp').flatMap(
    (listener) => byPort.get(listener.port)?.find((one) => listensAt(listener, one)) ?? [],
  )
  return [...new Set(rivals)].map((one) => ({
    id: 'ports.intercepted',
    name: 'ports',
    state: 'failed',
    ...interception(one),
  }))
}

/** Former addresses of the service that `agent install` gave to other programs. */
export function staleWarnings(http: HttpAddress | undefined, root = '/'): Warning[] {
  return marksIn(root, readSettings).flatMap((mark) => staleWarning(mark, http) ?? [])
}

/** Ports that another program has on ::1 (see ipv6-loopback.ts). Call once the agent listens: it does not try again until it restarts. */
export function localhostWarnings(places: readonly (HttpAddress | undefined)[]): Warning[] {
  const own = socketsOf('self', 'tcp')
  return places.flatMap((place) => {
    if (place?.host !== '127.0.0.1' && place?.host !== 'localhost') return []
    const ipv6 = { host: '::1', port: place.port }
    if (!isListenedOn(place, own) || isListenedOn(ipv6, own) || !hasIpv6Loopback()) return []
    return {
      code: 'ports.localhost-taken',
      message: `${holderOf('tcp', ipv6)} had [::1]:${place.port} when the agent started: it can impersonate the agent to clients of localhost:${place.port}`,
      next: `Find it with \`sudo ss -ltnp 'sport = :${place.port}'\`, stop it, and restart the agent.`,
    }
  })
}

export function configWarning({ message }: Error): Warning {
  return {
    code: 'config.invalid',
    message: `the configuration has an error, so the agent will not start next time: ${message.split('\n')[0]}`,
    next: 'Correct it, then run `agent config reload`.',
  }
}

/** `systemctl reload` prints nothing, so a setting such as `open = false` would seem to apply. */
export function restartWarnings(keys: readonly string[], isService: boolean): Warning[] {
  if (keys.length === 0) return []
  return [
    {
      code: 'config.needs_restart',
      message: `the change to ${keys.join(', ')} in the configuration does not apply until the agent restarts`,
      next: isService ? 'Run `sudo systemctl restart undernet`.' : 'Restart the agent.',
    },
  ]
}
