/** Checks who has the service's loopback ports. Root's programs trust whatever answers there, so only systemd may. */

import { existsSync } from 'node:fs'
import { AgentError } from '../../base/error.ts'
import { type HttpAddress, pinnedHost } from '../../base/loopback-names.ts'
import { userName } from '../../linux/account-files.ts'
import {
  connectingToLoopback,
  interception,
  isBoundTo,
  listensAt,
  type Protocol,
  socketsOn,
} from '../../linux/sockets/bound-sockets.ts'
import { HOLD_FIRST_PORT, HOLD_PORTS, hasService } from '../../tools/config/paths.ts'
import { showHttp } from '../../tools/config/values.ts'
import { listsAddress, SOCKET_UNITS } from '../systemd/socket-unit.ts'
import { SERVICE_NAME } from '../systemd/unit.ts'
import type { Installation } from './installation.ts'
import { SOCKET_UNIT } from './layout.ts'
import { type Run, runCommand } from './machine.ts'
import { serviceConfig } from './service-config.ts'

export const PROTOCOLS: readonly Protocol[] = ['tcp', 'udp']

/** Why a client must not be pointed at the agent's HTTP address now. */
export async function unheldHttpPort({ root, options }: Installation): Promise<AgentError | undefined> {
  const { http } = serviceConfig(root, {})
  // A preview may come before the service exists.
  if (!http?.port || (options.dryRun && !hasService())) return undefined
  return await unheldPort(placesOf(http))
}

/** Why a client must not be pointed at these addresses now. Undefined if systemd holds all of them. */
export async function unheldPort(places: readonly HttpAddress[], run = runCommand): Promise<AgentError | undefined> {
  const units = await show(SOCKET_UNITS, run)
  for (const place of places)
    if (!isHeld(place, units)) {
      const hold = listsAddress(await show(SOCKET_UNIT, run), showHttp(place)) ? HOLD_FIRST_PORT : HOLD_PORTS
      return portRefusal(place, socketsOn('tcp', place)[0]?.uid, hold)
    }
  const listeners = places.flatMap((place) => socketsOn('tcp', place))
  const rival = places
    .flatMap(({ port }) => connectingToLoopback(port))
    .find((socket) => listeners.some((listener) => listensAt(listener, socket)))
  return rival && new AgentError('taken', interception(rival).message, interception(rival))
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

export function portRefusal(place: HttpAddress, uid: number | undefined, hold = HOLD_PORTS): AgentError {
  const fault = `systemd does not hold ${showHttp(place)} for the agent`
  if (uid === undefined || userName(uid) === SERVICE_NAME)
    return new AgentError('failed', `${fault}, so any user could answer there`, { next: `Run \`${hold}\`.` })
  return new AgentError('taken', `${fault}: a program of user ${userName(uid)} listens there`, {
    next: `Find it with \`sudo ss -ltunp 'sport = :${place.port}'\`, stop it, and run \`${hold}\`.`,
  })
}

export function numeric(place: HttpAddress): HttpAddress {
  return { ...place, host: pinnedHost(place.host) }
}
