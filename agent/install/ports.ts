/** Checks who has the service's loopback ports. Root's programs trust whatever answers there, so only systemd may. */
import { existsSync } from 'node:fs'
import { isBoundTo, type Protocol, socketsOn, userName } from '../bound-sockets.ts'
import type { HttpAddress } from '../config/values.ts'
import { AgentError } from '../error.ts'
import { RESOLVER_PLACE } from '../loopback-names.ts'
import { IPV6_SOCKET_UNIT, SERVICE_NAME } from '../systemd/unit.ts'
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
  const isOnBoth = configured.host === 'localhost' && part !== 'dns' && existsSync('/proc/net/if_inet6')
  for (const place of [numeric(configured), ...(isOnBoth ? [{ ...configured, host: '::1' }] : [])])
    if (!(await isHeld(place, run))) return refusal(place, socketsOn('tcp', place)[0]?.uid)
  if (part !== 'dns') return undefined
  // The unit that holds this one comes with the part. Some machines let users bind low ports.
  const other = PROTOCOLS.flatMap((protocol) => socketsOn(protocol, RESOLVER_PLACE)).find(({ uid }) => uid !== 0)
  return other && refusal(RESOLVER_PLACE, other.uid)
}

/** Warns of each port of the service that a user other than root and the agent's own has. */
export async function takenPorts(root: Root): Promise<string[]> {
  const { http, proxy, dns } = await serviceConfig(root)
  const streams = [http, proxy].flatMap((place) => (place ? [numeric(place), { ...place, host: '::1' }] : []))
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

/** After a reload, a unit lists addresses that it has not bound yet, so the kernel must agree. */
async function isHeld(place: HttpAddress, run: Run): Promise<boolean> {
  const unit = place.host === '::1' ? IPV6_SOCKET_UNIT : SOCKET_UNIT
  const lines = (await run(['systemctl', 'show', '--property=ActiveState,Listen', unit])).output.split('\n')
  const isListed = lines.includes('ActiveState=active') && lines.includes(`Listen=${shown(place)} (Stream)`)
  return isListed && socketsOn('tcp', place).some((socket) => socket.uid === 0 && isBoundTo(socket, place))
}

function refusal(place: HttpAddress, uid: number | undefined): AgentError {
  const fault = `systemd does not hold ${shown(place)} for the agent`
  // Restarting the service starts the unit for ::1, without releasing the other ports.
  const unit = place.host === '::1' && uid !== undefined ? SERVICE_NAME : SOCKET_UNIT
  const hold = `sudo systemctl daemon-reload && sudo systemctl restart ${unit}`
  if (uid === undefined || userName(uid) === SERVICE_NAME)
    return new AgentError('failed', `${fault}, so any user could answer there`, { next: `Run \`${hold}\`.` })
  return new AgentError('taken', `${fault}: a program of user ${userName(uid)} listens there`, {
    next: `Find it with \`sudo ss -ltunp 'sport = :${place.port}'\`, stop it, and run \`${hold}\`.`,
  })
}

function numeric(place: HttpAddress): HttpAddress {
  return place.host === 'localhost' ? { ...place, host: '127.0.0.1' } : place
}

function shown({ host, port }: HttpAddress): string {
  return host === '::1' ? `[::1]:${port}` : `${host}:${port}`
}
