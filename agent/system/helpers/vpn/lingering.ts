/**
 * Keeps a client from freezing the helper, which would leave an intruder's tunnel open.
 *
 * A client can pass descriptors, and the kernel closes them when the helper reads or closes the connection. Closing a TCP socket with SO_LINGER blocks
 * for as long as the client has chosen, or until a signal arrives. The helper can refuse descriptors only from Linux 6.16, and once it runs, so it also signals itself while it has clients.
 */

import type { Server, Socket } from 'node:net'
import { requireLibc } from '../../../linux/libc.ts'

/** What each such descriptor can cost. */
const BLOCKED_MICROSECONDS_MAX = 5_000
const ITIMER_REAL = 0

export function interruptLingering(server: Server): void {
  const setitimer = requireLibc().declare('int setitimer(int which, long *value, void *old)')
  // struct itimerval: the interval and the first delay, each in seconds and microseconds.
  const signalEvery = (microseconds: number) => void setitimer(ITIMER_REAL, [0, microseconds, 0, microseconds], null)
  process.on('SIGALRM', () => undefined)
  let clients = 0
  // First, since the other listeners may close a connection.
  server.prependListener('connection', (socket: Socket) => {
    if (++clients === 1) signalEvery(BLOCKED_MICROSECONDS_MAX)
    socket.once('close', () => --clients === 0 && signalEvery(0))
  })
}
