/**
 * Lets QUIC dial through a punched socket. A NAT mapping belongs to one socket, but QUIC's native code picks its own. So QUIC dials a loopback port, and
 * this proxy forwards datagrams between that port and one remote endpoint. All other traffic is dropped.
 */
import { createSocket, type RemoteInfo, type Socket } from 'node:dgram'
import { once } from 'node:events'
import { setTimeout as delay } from 'node:timers/promises'
import type { Place } from '../../../../protocols/reflect/reflect.ts'
import { sendTo } from '../../../base/udp.ts'

const LOOPBACK = '127.0.0.1'
/** One QUIC window on a fast link; the system may grant less. */
const SOCKET_BYTES = 4 * 1024 * 1024
/** Send queue limit. Further datagrams are dropped, as by a router, and QUIC slows down. */
const WAITING_BYTES_MAX = 1024 * 1024
/** QUIC sends its close frame after the connection closes locally. Without it the peer would wait for IDLE_MS. */
const LINGER_MS = 300

export class PunchProxy implements AsyncDisposable {
  readonly #outer: Socket
  readonly #inner: Socket

  private constructor(outer: Socket, inner: Socket) {
    this.#outer = outer
    this.#inner = inner
  }

  /** Takes ownership of the socket. `quicPorts` are those that QUIC may dial from; if they are unknown, any local sender will do. */
  static async open(outer: Socket, place: Place, quicPorts: readonly number[]): Promise<PunchProxy> {
    // The kernel then drops datagrams from other sources.
    outer.connect(place.port, place.address)
    await once(outer, 'connect')
    const inner = createSocket('udp4')
    inner.on('error', () => undefined)
    inner.bind({ port: 0, address: LOOPBACK, exclusive: true })
    await once(inner, 'listening')
    for (const socket of [outer, inner]) enlarge(socket)
    let client: number | undefined
    inner.on('message', (bytes: Uint8Array, from: RemoteInfo) => {
      // Only the first sender is served, so another user must not come before QUIC.
      if (quicPorts.length === 0 || quicPorts.includes(from.port)) client ??= from.port
      if (from.port === client) send(outer, bytes)
    })
    // This also ends the socket's limit on datagrams, which is far too low for a connection.
    outer.removeAllListeners('message')
    outer.on('message', (bytes: Uint8Array, from: RemoteInfo) => {
      const isPeer = from.address === place.address && from.port === place.port
      if (isPeer && client !== undefined) send(inner, bytes, { address: LOOPBACK, port: client })
    })
    return new PunchProxy(outer, inner)
  }

  /** To be dialled on loopback. */
  get port(): number {
    return this.#inner.address().port
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await delay(LINGER_MS, undefined, { ref: false })
    this.#outer.close()
    this.#inner.close()
  }
}

/** Without `to`, the socket must be connected. */
function send(socket: Socket, bytes: Uint8Array, to?: Place): void {
  if (socket.getSendQueueSize() < WAITING_BYTES_MAX) sendTo(socket, bytes, to)
}

function enlarge(socket: Socket): void {
  try {
    socket.setRecvBufferSize(SOCKET_BYTES)
    socket.setSendBufferSize(SOCKET_BYTES)
  } catch {
    // Keep the system's default size.
  }
}
