/** What to tell someone whose machine cannot reach the one that invited it. `own` are this node's addresses, with its peer id. */
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { hexOf } from '../../../protocols/hex.ts'
import { type Token, tokenId } from '../../../protocols/membership/token.ts'
import { hostIn, isNear, isPublicHost } from '../../engine/mesh/addresses.ts'
import { isRelayed } from '../../engine/mesh/relay/relay-transport.ts'

/** Lists the inviter's addresses that were tried. */
export function whereabouts({ addresses }: Token): string {
  const direct = addresses.filter((one) => !isRelayed(one))
  const asked = `Is it running, and can this machine reach it at ${direct.join(' or ') || 'any address'}?`
  return direct.length === addresses.length ? asked : `${asked} The relays in the token could not reach it either.`
}

/** Whether this node is on the Internet, and the token has only private addresses of some other LAN. */
export function isOutOfReach({ addresses }: Token, own: readonly string[]): boolean {
  const isElsewhere = (address: Multiaddr) => {
    const host = hostIn(address)
    return host !== undefined && !isPublicHost(host) && !isNear(host)
  }
  return own.some(isPublic) && addresses.every(isElsewhere)
}

/** A sentence, and then the command with which the inviter dials this node. */
export function dialAdvice({ secret }: Token, own: readonly string[]): string[] {
  // TCP over IPv4 gets out of the most networks.
  const rank = (address: string) =>
    4 * Number(isPublic(address)) + 2 * Number(address.startsWith('/ip4/')) + Number(address.includes('/tcp/'))
  const [best] = own.toSorted((a, b) => rank(b) - rank(a))
  const viaRelay =
    'If both machines are behind routers, first let one with a public address join, then make a new token.'
  if (best === undefined) return [viaRelay]
  const command = `agent invite dial ${hexOf(tokenId(secret))} ${best}`
  return isPublic(best)
    ? ['If it is behind a router, let it dial this machine instead. Run this there:', command]
    : [
        `${viaRelay} If this one has such an address, as a cloud server does, put it into this command, and run that there:`,
        command,
      ]
}

function isPublic(address: string): boolean {
  return isPublicHost(hostIn(multiaddr(address)) ?? '')
}
