/** Sending datagrams to an address that somebody else chose. */
import { createSocket, type Socket } from 'node:dgram'
import { once } from 'node:events'
import { isIPv6 } from 'node:net'

/** A new socket that is connected to an IP address. @throws the system's error, for example if there is no route. */
export async function connectUdp(address: string, port: number): Promise<Socket> {
  const socket = createSocket(isIPv6(address) ? 'udp6' : 'udp4')
  try {
    // With a callback, Node would pass the error to it instead of emitting it.
    socket.connect(port, address)
    await once(socket, 'connect')
    return socket
  } catch (error) {
    socket.close()
    throw error
  }
}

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
