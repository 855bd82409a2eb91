/** Closes an address range's excess TCP connections before libp2p sees them. Each would cost a millisecond, and a flood would fill the kernel's queue for everybody. */

import type { Server, Socket } from 'node:net'
import type { Transport } from '@libp2p/interface'
import { setLatest } from '../../../protocols/latest.ts'
import { rangeOf, siteOf } from '../addresses.ts'

/** For each site (/24, /48). Far more than it can get handshakes for. */
export const ACCEPTS = { burst: 2_048, everyMs: 4 }
/** Sites that are remembered. When there are more, the one that was let in longest ago is forgotten. */
const SITES_MAX = 4_096
/** Connections that the kernel queues. Linux caps it at net.core.somaxconn, which is this by default. */
export const BACKLOG = 4_096

/** `isExempt` tells the ranges that members have used: they must not be refused because of a neighbour. */
export function withAcceptLimit<Components>(
  factory: (components: Components) => Transport,
  isExempt: (range: string) => boolean,
): (components: Components) => Transport {
  const mayAccept = acceptLimit(isExempt)
  return (components) => {
    const transport = factory(components)
    const create = transport.createListener.bind(transport)
    transport.createListener = (options) => {
      const listener = create(options)
      // Private in the library's types (11.x).
      const { server } = listener as unknown as { server: Server }
      const handlers = server.listeners('connection') as ((socket: Socket) => void)[]
      server.removeAllListeners('connection').on('connection', (socket) => {
        const host = socket.remoteAddress
        if (host === undefined || !mayAccept(rangeOf(host))) socket.destroy()
        else for (const handler of handlers) handler(socket)
      })
      return listener
    }
    return transport
  }
}

export function acceptLimit(isExempt: (range: string) => boolean): (range: string) => boolean {
  /** When each site's connections will have been paid for. */
  const paidMs = new Map<string, number>()
  return (range) => {
    if (isExempt(range)) return true
    const [site, nowMs] = [siteOf(range), performance.now()]
    const dueMs = Math.max(paidMs.get(site) ?? 0, nowMs) + ACCEPTS.everyMs
    if (dueMs - nowMs > ACCEPTS.burst * ACCEPTS.everyMs) return false
    setLatest(paidMs, site, dueMs, SITES_MAX)
    return true
  }
}
