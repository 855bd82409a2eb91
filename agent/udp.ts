/** Sending a datagram to an address that somebody else chose. */
import type { Socket } from 'node:dgram'

/** Best effort; calls `done` either way. A connected socket takes no `to`. Node throws if the socket has been closed, or for port 0, which anybody can use as a source port. */
export function sendTo(
  socket: Socket,
  bytes: Uint8Array,
  to: { address: string; port: number } | undefined,
  done = () => {},
): void {
  try {
    if (to === undefined) socket.send(bytes, () => done())
    else socket.send(bytes, to.port, to.address, () => done())
  } catch {
    done()
  }
}
