/** Sending datagrams to an address that somebody else chose. */
import { createSocket, type RemoteInfo, type Socket } from 'node:dgram'
import { once } from 'node:events'
import { isIPv6 } from 'node:net'

/** A new socket that is connected to an IP address. @throws the system's error, for example if there is no route. */
export async function connectUdp(address: string, port: number): Promise<Socket> {
  const socket = createSocket(isIPv6(address) ? 'udp6' : 'udp4')
  try {
    // With a callback, Node would pass the error to it instead of emitting it.
    socket.connect(port, address)
    await once(socket, 'connect')
    hearOnlyPeer(socket)
    return socket
  } catch (error) {
    socket.close()
    throw error
  }
}

/** Node binds a socket before it connects it, and whatever anyone sent in between is still queued. */
function hearOnlyPeer(socket: Socket): void {
  const { address, port } = socket.remoteAddress()
  const emit = socket.emit.bind(socket) as (event: string, ...values: unknown[]) => boolean
  const isPeer = (from: RemoteInfo) => from.address === address && from.port === port
  socket.emit = (event: string, ...values: unknown[]) =>
    (event !== 'message' || isPeer(values[1] as RemoteInfo)) && emit(event, ...values)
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
