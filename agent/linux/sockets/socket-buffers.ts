/**
 * Limits the buffers of this thread's TCP connections, in the kernel and in Node. They count against the service's
 * memory limit, and Linux lets each grow to megabytes, so a few hundred clients that stop reading would stall the
 * agent. Only a backlog counts: what a connection holds beyond what it has just moved.
 */

import { subscribe, unsubscribe } from 'node:diagnostics_channel'
import type { Socket } from 'node:net'
import { overflowOf } from '../../base/largest-group.ts'
import type { Log } from '../../base/log.ts'
import { every } from '../../base/loop.ts'
import { handleOf } from '../../base/node-internals.ts'
import { parserBytesOf } from '../../base/parser-bytes.ts'
import { discardOnClose, limitUnsent, queuedBytes } from './kernel-sockets.ts'

/** An eighth of the unit's MemoryHigh. */
const BACKLOG_BYTES_MAX = 256 * 1024 * 1024
/** Data in flight does not count. A remote link needs enough to stay busy while the event loop is: 4 ms at a gigabit. */
const UNSENT_BYTES_MAX = { loopback: 64 * 1024, remote: 512 * 1024 }
const CHECK_MS = 2_000
const LOOPBACK = /^(?:::1$|(?:::ffff:)?127\.)/

/**
 * Resets the connection if it closes with more than `bytesMax` queued. The kernel would keep that for minutes, where no limit counts it, and a peer can
 * reconnect at once. Only for protocols that repeat what was lost.
 */
export function limitLeftover(socket: Socket, bytesMax: number): void {
  const handle = handleOf(socket)
  if (!handle) return
  const close = handle.close.bind(handle)
  handle.close = (done) => {
    if (queuedBytes(handle.fd) > bytesMax) discardOnClose(handle.fd)
    close(done)
  }
}

export class SocketBuffers implements Disposable {
  readonly #log: Pick<Log, 'warn'>
  readonly #bytesMax: number
  /** The bytes that each socket had read and written at the last check. */
  readonly #movedBytes = new Map<Socket, number>()
  readonly #checking = every(CHECK_MS, () => this.#check())

  constructor(log: Pick<Log, 'warn'>, bytesMax = BACKLOG_BYTES_MAX) {
    this.#log = log
    this.#bytesMax = bytesMax
    subscribe('net.server.socket', this.#onAccepted)
    subscribe('net.client.socket', this.#onDialled)
  }

  [Symbol.dispose](): void {
    this.#checking[Symbol.dispose]()
    unsubscribe('net.server.socket', this.#onAccepted)
    unsubscribe('net.client.socket', this.#onDialled)
  }

  readonly #onAccepted = (message: unknown) => {
    const { socket } = message as { socket: Socket }
    this.#watch(socket)
  }

  readonly #onDialled = (message: unknown) => {
    const { socket } = message as { socket: Socket }
    socket.once('connect', () => this.#watch(socket))
  }

  #watch(socket: Socket): void {
    const [handle, address] = [handleOf(socket), socket.remoteAddress]
    if (!handle || address === undefined) return
    limitUnsent(handle.fd, UNSENT_BYTES_MAX[LOOPBACK.test(address) ? 'loopback' : 'remote'])
    this.#movedBytes.set(socket, 0)
    socket.once('close', () => this.#movedBytes.delete(socket))
  }

  /** Above the limit, resets the connections with the largest backlogs. */
  #check(): void {
    const backlogs = [...this.#movedBytes].flatMap(([socket, beforeBytes]) => {
      const handle = handleOf(socket)
      if (!handle) return []
      const movedBytes = handle.bytesRead + handle.bytesWritten
      this.#movedBytes.set(socket, movedBytes)
      const ownBytes = socket.readableLength + socket.writableLength + parserBytesOf(socket)
      const bytes = ownBytes + queuedBytes(handle.fd) - (movedBytes - beforeBytes)
      return bytes > 0 ? { socket, fd: handle.fd, bytes } : []
    })
    const evicted = overflowOf(backlogs, ({ bytes }) => bytes, this.#bytesMax)
    if (evicted.length === 0) return
    for (const { fd } of evicted) discardOnClose(fd)
    for (const { socket } of evicted) socket.destroy()
    const bytes = evicted.reduce((sum, one) => sum + one.bytes, 0)
    this.#log.warn({ connections: evicted.length, bytes }, 'socket.buffers_full')
  }
}
