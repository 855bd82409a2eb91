/** Finds the default IPv4 gateway in /proc/net/route. On systems other than Linux, callers proceed without one. */
import { readFileSync } from 'node:fs'
import { connectUdp } from '../../../base/udp.ts'

const ROUTES = '/proc/self/net/route'
/** RTF_UP and RTF_GATEWAY, of linux/route.h. */
const FLAGS_OF_GATEWAY = 0x3
/** A machine with a full Internet routing table does not need port mapping. */
const ROUTES_CHARS_MAX = 1024 * 1024
/** Nothing is sent, so any port will do. */
const ANY_PORT = 9

export type Gateway = {
  /** IPv4 address of the router. */
  readonly address: string
  /** This machine's address on the route to it. */
  readonly localAddress: string
}

/** Undefined where there is no default route. */
export async function defaultGateway(routes = readRoutes()): Promise<Gateway | undefined> {
  const address = gatewayIn(routes)
  if (address === undefined) return undefined
  const localAddress = await localAddressTo(address)
  return localAddress === undefined ? undefined : { address, localAddress }
}

/** Of the default routes, the one with the smallest metric. */
export function gatewayIn(routes: string): string | undefined {
  const defaults = routes
    .split('\n')
    .slice(1)
    .map((line) => line.trim().split(/\s+/))
    .filter(
      ([, destination, gateway = '', flags = '', , , , mask]) =>
        destination === '00000000' &&
        mask === '00000000' &&
        /^[0-9A-F]{8}$/.test(gateway) &&
        (Number.parseInt(flags, 16) & FLAGS_OF_GATEWAY) === FLAGS_OF_GATEWAY,
    )
    .map(([, , gateway = '', , , , metric]) => ({ gateway, metric: Number(metric) }))
    .sort((a, b) => a.metric - b.metric)
  const [best] = defaults
  // Host byte order, which is little-endian on all supported platforms.
  return best && [...Buffer.from(best.gateway, 'hex')].reverse().join('.')
}

/** The source address that the kernel picks for this destination. */
async function localAddressTo(address: string): Promise<string | undefined> {
  try {
    await using socket = await connectUdp(address, ANY_PORT)
    return socket.address().address
  } catch {
    return undefined
  }
}

function readRoutes(): string {
  try {
    return readFileSync(ROUTES, 'utf8').slice(0, ROUTES_CHARS_MAX)
  } catch {
    return ''
  }
}
