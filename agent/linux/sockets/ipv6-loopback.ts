/**
 * Makes a server on 127.0.0.1 or 0.0.0.0 answer on ::1 too. Most clients try ::1 first for `localhost`, so another user who listened there would get
 * their requests, and could pose as the server.
 */
import { once } from 'node:events'
import { type AddressInfo, createServer, type Server, type ServerOpts } from 'node:net'
import type { Log } from '../../base/log.ts'
import { holderOf, readTable } from './bound-sockets.ts'

/** Whether a server on this address needs the port on ::1 as well. */
export function isOnIpv6Too(address: string): boolean {
  return address === '127.0.0.1' || address === '0.0.0.0'
}

/**
 * Where this is true, a port that the agent does not hold on ::1 is not safe. No table shows whether it is free: a socket that is bound but does not
 * listen yet appears in none.
 */
export function hasIpv6Loopback(): boolean {
  return /^0{31}1 /m.test(readTable('if_inet6'))
}

/**
 * Passes connections on to `server`, which must be listening. `fd` is a socket that systemd has bound. Returns the second listener, for the caller
 * to close; undefined if the server has another address, the machine has no IPv6, or the port is taken there, which is logged (and reported by daemon/warnings.ts).
 */
export async function listenOnIpv6Too(
  server: Server,
  { fd, ...options }: ServerOpts & { fd?: number | undefined },
  log: Log,
): Promise<Server | undefined> {
  const { address, port } = server.address() as AddressInfo
  if (!isOnIpv6Too(address)) return undefined
  const place = { host: '::1', port }
  const second = createServer({ allowHalfOpen: true, noDelay: true, ...options })
  second.on('connection', (socket) => server.emit('connection', socket))
  try {
    await once(second.listen({ ...place, fd }), 'listening')
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === 'EADDRINUSE')
      log.warn({ ...place, holder: holderOf('tcp', place) }, 'localhost.port_taken')
    return undefined
  }
  return second.on('error', (error) => log.warn({ ...place, reason: error.message }, 'localhost.accept_failed'))
}
