/**
 * The agent's own ports, including forwards and the addresses of names, must never back a service. Tunnelled connections come from the agent's own
 * user, so a member with a grant for such a service could push images or use other services with this node's identity.
 */
import { isIP, SocketAddress } from 'node:net'
import { networkInterfaces } from 'node:os'

export type Place = { host: string; port: number; proto?: string | undefined }

/** `ports` are the agent's listening ports. Host names other than `localhost` must be resolved first. */
export function isOwnPort({ host, port }: Place, ports: readonly (number | undefined)[]): boolean {
  return ports.includes(port) && isThisMachine(addressOf(host))
}

/** Whether a connection to `place` reaches a listener that is bound to `bound`. */
export function reaches(place: Place, bound: Place): boolean {
  if (bound.host === '0.0.0.0' || bound.host === '::') return isOwnPort(place, [bound.port])
  return place.port === bound.port && addressOf(place.host) === addressOf(bound.host)
}

/** The address that a connection to the host arrives at, in its shortest form and without a zone (`%eth0`). */
export function addressOf(host: string): string {
  const bare = host.toLowerCase().replace(/%.*/, '')
  const shortest = isIP(bare) === 6 ? new SocketAddress({ address: bare, family: 'ipv6' }).address : bare
  const plain = shortest.replace(/^::ffff:/, '')
  if (plain === '::') return '::1'
  return plain === 'localhost' || plain === '0.0.0.0' ? '127.0.0.1' : plain
}

export function ownPortReason({ host, port }: Place): string {
  return `${isIP(host) === 6 ? `[${host}]` : host}:${port} is a port of the agent itself, not of an application`
}

function isThisMachine(host: string): boolean {
  if (host === '::1' || host.startsWith('127.')) return true
  return Object.values(networkInterfaces()).some((all) => all?.some(({ address }) => address === host))
}
