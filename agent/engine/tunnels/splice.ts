/** Splices an application's connection and a tunnel until both close, preserving backpressure, half-closes and resets. */

import { Socket } from 'node:net'
import type { Duplex } from 'node:stream'
import { limitWrites, mergeIn } from '../../base/chunks.ts'
import { every } from '../../base/loop.ts'

/** Time for a refused client to finish sending, or it might not read the response. */
export const PARTING_MS_MAX = 5_000

/** The silence before a TCP keepalive probe, as in Go's net package. */
const KEEP_ALIVE_MS = 15_000
/** An end that ignores probes for half a minute is gone. */
const PROBE_EVERY_MS = 5_000
const PROBES_MAX = 6
/** An end that has stopped sending has usually closed altogether, which only a probe reveals once its kernel forgets it after a minute. */
const HALF_CLOSED_MS = 2_000
/** What was read may still be on its way, and a reset would discard it. So a failed probe waits as long as a slow tunnel would take. */
const SLOW_BYTES_PER_MS = 2
const DELIVERY_MS_MAX = 20 * 60_000
const NOTHING = new Uint8Array(0)

/**
 * Resolves when both are closed, and never rejects. For a local service, the tunnel is a socket too. `readInto` replaces the plain pipe from the
 * socket to the tunnel, and `resetTunnel` the immediate reset when the socket fails.
 */
export function splice(
  socket: Socket,
  tunnel: Duplex,
  readInto: (tunnel: Duplex) => void = (to) => void socket.pipe(to),
  resetTunnel: (error: Error) => void = (error) => void tunnel.destroy(error),
): Promise<void> {
  socket.setNoDelay(true)
  for (const end of [socket, tunnel]) limitWrites(end)
  for (const end of tunnel instanceof Socket ? [socket, tunnel] : [socket]) {
    keepAlive(end)
    mergeIn(end)
  }
  const { promise, resolve } = Promise.withResolvers<void>()
  let open = 2
  const closed = () => {
    if (--open === 0) resolve()
  }
  socket.once('error', resetTunnel)
  tunnel.once('error', () => reset(socket))
  // A side that closes without an error before both directions have ended was destroyed, so reset the other.
  socket.once('close', () => {
    if (!tunnel.destroyed && !socket.errored && !(socket.readableEnded && socket.writableFinished))
      tunnel.destroy(goneError())
    closed()
  })
  tunnel.once('close', () => {
    if (!socket.destroyed && !(tunnel.readableEnded && tunnel.writableFinished)) reset(socket)
    closed()
  })
  if (socket.destroyed) tunnel.destroy(goneError())
  if (tunnel.destroyed) reset(socket)
  tunnel.pipe(socket)
  readInto(tunnel)
  return promise
}

/** Makes the socket fail when its other end vanishes. An application's own probes reach only the nearest agent. */
export function keepAlive(socket: Socket): void {
  if (socket.destroyed) return
  socket.setKeepAlive(true, KEEP_ALIVE_MS, PROBE_EVERY_MS, PROBES_MAX)
  socket.once('end', () => socket.setKeepAlive(true, HALF_CLOSED_MS, PROBE_EVERY_MS, PROBES_MAX))
  // Node does not watch a socket that it is not reading. An empty write sends nothing, but reports a failed probe.
  let [readBytes, deliveryMs] = [0, 0]
  const probing = every(PROBE_EVERY_MS, () => {
    const addedMs = (socket.bytesRead - readBytes) / SLOW_BYTES_PER_MS
    deliveryMs = Math.min(Math.max(0, deliveryMs + addedMs - PROBE_EVERY_MS), DELIVERY_MS_MAX)
    readBytes = socket.bytesRead
    if (deliveryMs > 0) return
    const isUnwatched = socket.readableEnded || socket.isPaused()
    if (isUnwatched && socket.writable && socket.writableLength === 0) socket.write(NOTHING)
  })
  socket.once('close', () => probing[Symbol.dispose]())
}

/** Use this instead of `resetAndDestroy`, which leaks the descriptor if the socket's shutdown is under way. */
export function reset(end: Socket | Duplex): void {
  if (end.destroyed) return
  if (!('resetAndDestroy' in end)) end.destroy(goneError())
  else if (end.writableEnded && !end.writableFinished && end.writableLength === 0) end.destroy()
  else end.resetAndDestroy()
}

/** Sends a last response and closes. The input is discarded meanwhile: if unread, it would hide the client's close, or make ours a reset. */
export function endWith(socket: Duplex, response: string | Uint8Array): void {
  socket.resume().end(response)
  const late = setTimeout(() => socket.destroy(), PARTING_MS_MAX).unref()
  socket.once('close', () => clearTimeout(late))
}

function goneError(): Error {
  return Object.assign(new Error('the connection was reset'), { code: 'ECONNRESET' })
}
