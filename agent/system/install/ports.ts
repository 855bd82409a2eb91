/** Checks who has the service's loopback ports. Root's programs trust whatever answers there, so only systemd may. */

import { existsSync } from 'node:fs'
import { AgentError } from '../../base/error.ts'
import { DNS_FILTER_PLACE, pinnedHost, RESOLVER_PLACE } from '../../base/loopback-names.ts'
import { parseForward } from '../../features/services/service-values.ts'
import { userName } from '../../linux/account-files.ts'
import {
  connectingToLoopback,
  interception,
  isBoundTo,
  listensAt,
  type Protocol,
  socketsOn,
} from '../../linux/sockets/bound-sockets.ts'
import { isOnIpv6Too } from '../../linux/sockets/ipv6-loopback.ts'
import { HOLD_FIRST_PORT, HOLD_PORTS } from '../../tools/config/paths.ts'
import { type HttpAddress, showHttp } from '../../tools/config/values.ts'
import { listsAddress, SOCKET_UNITS } from '../systemd/socket-unit.ts'
import { SERVICE_NAME } from '../systemd/unit.ts'
import { SOCKET_UNIT } from './layout.ts'
import type { Run } from './machine.ts'
import type { OtherPart } from './programs.ts'
import type { Root } from './root.ts'
import { serviceConfig } from './said.ts'

const PROTOCOLS: readonly Protocol[] = ['tcp', 'udp']

/** Why a client must not be pointed at the agent now. Undefined if systemd holds its address, or there is none to hold. */
export async function unheldPort(part: OtherPart, root: Root, run: Run): Promise<AgentError | undefined> {
  const { http, dns } = await serviceConfig(root)
  const configured = part === 'dns' ? dns : http
  if (configured === undefined || configured.port === 0) return undefined
  const places = part === 'dns' ? [numeric(configured)] : placesOf(configured)
  const units = await show(SOCKET_UNITS, run)
  for (const place of places)
    if (!isHeld(place, units)) {
      const hold = listsAddress(await show(SOCKET_UNIT, run), showHttp(place)) ? HOLD_FIRST_PORT : HOLD_PORTS
      return refusal(place, socketsOn('tcp', place)[0]?.uid, hold)
    }
  const listeners = places.flatMap((place) => socketsOn('tcp', place))
  const rival = connectingToLoopback(configured.port).find((socket) =>
    listeners.some((listener) => listensAt(listener, socket)),
  )
  if (rival !== undefined) return new AgentError('taken', interception(rival).message, interception(rival))
  if (part !== 'dns') return undefined
  // The units that hold these come with the part. Some machines let users bind low ports.
  for (const place of [RESOLVER_PLACE, DNS_FILTER_PLACE]) {
    const other = PROTOCOLS.flatMap((protocol) => socketsOn(protocol, place)).find(({ uid }) => uid !== 0)
    if (other !== undefined) return refusal(place, other.uid)
  }
  return undefined
}

/** Warns of each port of the service that a user other than root and the agent's own has. */
export async function takenPorts(root: Root): Promise<string[]> {
  const { http, proxy, dns, forwards } = await serviceConfig(root)
  const forwarded = forwards.map(parseForward).filter(({ proto }) => proto !== 'udp')
  const streams = [http, proxy, ...forwarded].flatMap((place) => (place ? withLocalhost(numeric(place)) : []))
  const bound = [
    ...streams.map((place) => ['tcp', place] as const),
    ...(dns ? PROTOCOLS.map((protocol) => [protocol, numeric(dns)] as const) : []),
  ]
  const errors = bound.flatMap(([protocol, place]) => {
    const other = socketsOn(protocol, place).find(({ uid }) => uid !== 0 && userName(uid) !== SERVICE_NAME)
    return other ? refusal(place, other.uid) : []
  })
  return [...new Set(errors.map(({ message, next }) => `agent: ${message}\n       ${next}`))]
}

/**
 * `units` is the output of `systemctl show`. The kernel must agree: a unit also lists addresses that it has not bound since a reload, and those
 * whose sockets the agent has shut down.
 */
export function isHeld(address: HttpAddress, units: string): boolean {
  const place = numeric(address)
  return (
    listsAddress(units, showHttp(place)) &&
    socketsOn('tcp', place).some((socket) => socket.uid === 0 && isBoundTo(socket, place))
  )
}

/** Where a client may connect if it is given this address. */
export function placesOf(address: HttpAddress): HttpAddress[] {
  const isOnBoth = address.host === 'localhost' && existsSync('/proc/self/net/if_inet6')
  return [numeric(address), ...(isOnBoth ? [{ ...address, host: '::1' }] : [])]
}

async function show(units: string, run: Run): Promise<string> {
  return (await run(['systemctl', 'show', '--property=ActiveState,Listen', units])).output
}

function refusal(place: HttpAddress, uid: number | undefined, hold = HOLD_PORTS): AgentError {
  const fault = `systemd does not hold ${showHttp(place)} for the agent`
  if (uid === undefined || userName(uid) === SERVICE_NAME)
    return new AgentError('failed', `${fault}, so any user could answer there`, { next: `Run \`${hold}\`.` })
  return new AgentError('taken', `${fault}: a program of user ${userName(uid)} listens there`, {
    next: `Find it with \`sudo ss -ltunp 'sport = :${place.port}'\`, stop it, and run \`${hold}\`.`,
  })
}

function numeric(place: HttpAddress): HttpAddress {
  return { ...place, host: pinnedHost(place.host) }
}

function withLocalhost(place: HttpAddress): HttpAddress[] {
  return isOnIpv6Too(place.host) ? [place, { ...place, host: '::1' }] : [place]
}
