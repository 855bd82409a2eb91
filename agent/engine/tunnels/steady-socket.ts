/**
 * A connection to an application that reuses its read buffer. By default Node allocates a buffer per 64 KiB, and the remainder after a full mesh message
 * is copied into the next. Here one read holds up to four full messages, which are encrypted straight from it. bench/tricks.ts measures the gain.
 */
import { connect, type OnReadOpts, type Socket } from 'node:net'
import type { Writable } from 'node:stream'
import { addressesOf, dialBy } from '../../base/lookups.ts'
import { MESSAGE_BYTES } from './tunnel-stream.ts'

/** For quiet connections, which most are. */
const SMALL_BYTES = 4 * 1024
/** For a connection that has filled the small buffer. */
const LARGE_BYTES = 4 * MESSAGE_BYTES
/** Large buffers kept for reuse. */
const SPARE_MAX = 8

const spare: Uint8Array[] = []

/** A socket that reads nothing until it has a destination. */
export type SteadySocket = {
  socket: Socket
  /** Pipes the socket into a tunnel. Call once. If a write completes synchronously, the tunnel must not keep its bytes. */
  readInto: (tunnel: Writable) => void
}

/** The size of the next buffer after a read of `count` bytes. */
function bufferBytes(count: number): number {
  return count < SMALL_BYTES ? SMALL_BYTES : LARGE_BYTES
}

function bufferAfter(count: number): Uint8Array {
  const bytes = bufferBytes(count)
  return (bytes === LARGE_BYTES ? spare.pop() : undefined) ?? Buffer.allocUnsafeSlow(bytes)
}

/** Begins to connect. */
export function steadySocket({ host, port }: { host: string; port: number }): SteadySocket {
  let buffer: Uint8Array = Buffer.allocUnsafeSlow(SMALL_BYTES)
  let target: Writable | undefined
  let isWaiting = false
  const onread: OnReadOpts = {
    buffer: () => buffer,
    callback: (count) => {
      if (target === undefined || target.destroyed) return false
      target.write(buffer.subarray(0, count), () => {
        if (!isWaiting) return
        isWaiting = false
        socket.resume()
      })
      isWaiting = target.writableLength > 0
      // The bytes are queued in the mesh, which never reports when it is done with them, so this buffer cannot be reused.
      if (isWaiting) buffer = bufferAfter(count)
      else if (buffer.byteLength !== bufferBytes(count)) {
        if (buffer.byteLength === LARGE_BYTES && spare.length < SPARE_MAX) spare.push(buffer)
        buffer = bufferAfter(count)
      }
      return !isWaiting
    },
  }
  const socket = connect({ host, port, ...dialBy(addressesOf), allowHalfOpen: true, noDelay: true, onread })
  // Otherwise reading would start on connect.
  socket.pause()
  return {
    socket,
    readInto: (tunnel) => {
      target = tunnel
      socket.once('end', () => tunnel.end())
      socket.resume()
    },
  }
}
