/** Finds the ports of the stopped or running service that another user has taken, for `agent install --refresh`. */

import type { HttpAddress } from '../../base/loopback-names.ts'
import { userName } from '../../linux/account-files.ts'
import { socketsOn } from '../../linux/sockets/bound-sockets.ts'
import { isOnIpv6Too } from '../../linux/sockets/ipv6-loopback.ts'
import { numeric, PROTOCOLS, portRefusal } from '../../system/install/ports.ts'
import type { Root } from '../../system/install/root.ts'
import { serviceConfig } from '../../system/install/service-config.ts'
import { SERVICE_NAME } from '../../system/systemd/unit.ts'
import { ROUTING_KEYS } from './keys.ts'
import { NAMES_KEYS } from './names/keys.ts'
import { parseForward } from './service-values.ts'

/** Warns of each port of the service that a user other than root and the agent's own has. */
export async function takenPorts(root: Root): Promise<string[]> {
  const { http, proxy, dns, forwards } = serviceConfig(root, { ...NAMES_KEYS, ...ROUTING_KEYS })
  const forwarded = forwards.map(parseForward).filter(({ proto }) => proto !== 'udp')
  const streams = [http, proxy, ...forwarded].flatMap((place) => (place ? withLocalhost(numeric(place)) : []))
  const bound = [
    ...streams.map((place) => ['tcp', place] as const),
    ...(dns ? PROTOCOLS.map((protocol) => [protocol, numeric(dns)] as const) : []),
  ]
  const errors = bound.flatMap(([protocol, place]) => {
    const other = socketsOn(protocol, place).find(({ uid }) => uid !== 0 && userName(uid) !== SERVICE_NAME)
    return other ? portRefusal(place, other.uid) : []
  })
  return [...new Set(errors.map(({ message, next }) => `agent: ${message}\n       ${next}`))]
}

function withLocalhost(place: HttpAddress): HttpAddress[] {
  return isOnIpv6Too(place.host) ? [place, { ...place, host: '::1' }] : [place]
}
