/** Tunnels from local clients to this node's own services: a socket presented as a flow, and an in-memory datagram pair. */
import type { Socket } from 'node:net'
import { parserBytesOf } from '../../../base/parser-bytes.ts'
import type { Instance } from '../services.ts'
import type { DatagramTunnel } from './dialer.ts'
import type { Flow } from './flows.ts'

/** Adapts a socket to the counters that Flows reads. */
export function localStream(socket: Socket): Flow['stream'] {
  let activeMs = performance.now()
  // A `data` listener would start the reading, and writes have no event.
  const noting =
    <A extends unknown[]>(move: (...args: A) => boolean) =>
    (...args: A) => {
      activeMs = performance.now()
      return move(...args)
    }
  socket.push = noting(socket.push.bind(socket))
  socket.write = noting(socket.write.bind(socket)) as Socket['write']
  return {
    get sentBytes() {
      return socket.bytesWritten
    },
    get receivedBytes() {
      return socket.bytesRead
    },
    get heldBytes() {
      return socket.readableLength + socket.writableLength + parserBytesOf(socket)
    },
    get activeMs() {
      return activeMs
    },
    get destroyed() {
      return socket.destroyed
    },
    destroy: (error) => socket.destroy(error),
    once: (event, listener) => socket.once(event, listener),
  }
}

type End = Pick<DatagramTunnel, 'send' | 'onDatagram' | 'onClose' | 'close'>

/** A connected pair: each end receives what the other sends. `stream` presents the near end as a flow. */
export function localDatagrams(instance: Instance): { near: DatagramTunnel; far: End; stream: Flow['stream'] } {
  const closed = new Set<() => void>()
  const close = () => {
    if (stream.destroyed) return
    stream.destroyed = true
    for (const listener of closed) listener()
  }
  const onClose = (listener: () => void): void => {
    if (stream.destroyed) listener()
    else closed.add(listener)
  }
  const stream = {
    sentBytes: 0,
    receivedBytes: 0,
    heldBytes: 0,
    activeMs: performance.now(),
    destroyed: false,
    destroy: close,
    once: (_event: 'close', listener: () => void) => onClose(listener),
  }
  const listeners: { near?: (bytes: Uint8Array) => void; far?: (bytes: Uint8Array) => void } = {}
  const end = (own: 'near' | 'far', other: 'near' | 'far'): End => ({
    send: (bytes) => {
      if (stream.destroyed) return
      stream[own === 'near' ? 'sentBytes' : 'receivedBytes'] += bytes.byteLength
      stream.activeMs = performance.now()
      listeners[other]?.(bytes)
    },
    onDatagram: (listener) => {
      listeners[own] = listener
    },
    onClose,
    close,
  })
  return { near: { instance, path: 'local', ...end('near', 'far') }, far: end('far', 'near'), stream }
}
