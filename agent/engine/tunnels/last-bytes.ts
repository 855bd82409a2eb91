/**
 * Delivers what an application sent just before it reset its connection. A server that rejects an upload does this: it responds, then closes with the
 * rest unread. Over plain TCP, the client would still get the response.
 */

import type { Socket } from 'node:net'
import type { Duplex } from 'node:stream'
import { every } from '../../base/loop.ts'

/** How long a slow reader can delay the reset, at each of the two steps below. */
const DRAIN_MS_MAX = 5_000
/** A reset discards the data in flight, and tunnels have no acknowledgements, so the data gets this head start. */
const HEAD_START_MS = 500

type Done = (error?: Error | null) => void

/** Node closes a socket as soon as a write fails, dropping what the kernel has received. This holds the failure back until that has been read. */
export function readBeforeFailing(socket: Socket): void {
  const write = socket._write.bind(socket)
  const writev = socket._writev?.bind(socket)
  const held = (done: Done) => (error?: NodeJS.ErrnoException | null) => {
    if (!error || !socket.readable) return done(error)
    const fail = () => void socket.destroy(error)
    const timer = setTimeout(fail, DRAIN_MS_MAX).unref()
    socket.once('end', fail).once('close', () => {
      clearTimeout(timer)
      done(error)
    })
    // EPIPE means that the application ended its data first. Otherwise, the write has consumed the reset, and the end that follows is not real.
    if (error.code === 'EPIPE') return
    const push = socket.push.bind(socket)
    socket.push = (chunk: unknown) => {
      if (chunk !== null) return push(chunk)
      fail()
      return false
    }
  }
  socket._write = (chunk, encoding, done) => write(chunk, encoding, held(done))
  socket._writev = (chunks, done) => writev?.(chunks, held(done))
}

/** Resets a tunnel once its data has had time to arrive. Meanwhile it discards the caller's data, since some clients only read after writing. */
export function resetAfterDelivery(tunnel: Duplex & { readonly activeMs: number }, error: Error): void {
  if (tunnel.writableLength === 0 && performance.now() - tunnel.activeMs > HEAD_START_MS)
    return void tunnel.destroy(error)
  const deadlineMs = performance.now() + DRAIN_MS_MAX
  let isSent = tunnel.writableLength === 0
  const draining = every(HEAD_START_MS, () => {
    if (isSent || performance.now() > deadlineMs) {
      draining[Symbol.dispose]()
      tunnel.destroy(error)
    }
    isSent = tunnel.writableLength === 0
  })
  tunnel.unpipe().resume()
}
