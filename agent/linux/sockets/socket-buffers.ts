/**
 * Limits the buffers of this thread's TCP connections, in the kernel and in Node. They count against the service's memory limit, and Linux lets each grow to megabytes,
 * so a few hundred clients that stop reading would stall the agent. Only a backlog counts: what a connection holds beyond what it has just moved.
 */
import { subscribe, unsubscribe } from 'node:diagnostics_channel'
import type { Socket } from 'node:net'
import { overflowOf, sumOf } from '../../base/largest-group.ts'
import type { Log } from '../../base/log.ts'
import { parserBytesOf } from '../../base/parser-bytes.ts'
import { rangeOf, siteOf } from '../../engine/mesh/addresses.ts'
import { waitingBytesOf } from '../../tools/http/pipelining.ts'
import { accountBehind } from '../../tools/http/user-turns.ts'
import { discardOnClose, limitUnsent, queuedBytes } from './kernel-sockets.ts'

/** An eighth of the unit's MemoryHigh. */
const BACKLOG_BYTES_MAX = 256 * 1024 * 1024
/** Data in flight does not count. A remote link needs enough to stay busy while the event loop is: 4 ms at a gigabit. */
const UNSENT_BYTES_MAX = { loopback: 64 * 1024, remote: 512 * 1024 }
const CHECK_MS = 2_000
const LOOPBACK = /^(?:::1$|(?:::ffff:)?127\.)/

/** Internal to Node. Unlike the socket's own counts, these include what TLS reads and writes. */
type Handle = { fd: number; bytesRead: number; bytesWritten: number; close(done?: () => void): void }
type Watched = { ownerOf: () => string | Promise<number>; movedBytes: number }

const payers = new WeakMap<Socket, string>()

/** Counts a connection to an application against the member that it serves. */
export function chargeBuffers(socket: Socket, peerId: string): void {
  payers.set(socket, peerId)
}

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
  readonly #sockets = new Map<Socket, Watched>()
  readonly #timer = setInterval(() => void this.#check(), CHECK_MS).unref()

  constructor(log: Pick<Log, 'warn'>, bytesMax = BACKLOG_BYTES_MAX) {
    this.#log = log
    this.#bytesMax = bytesMax
    subscribe('net.server.socket', this.#onAccepted)
    subscribe('net.client.socket', this.#onDialled)
  }

  [Symbol.dispose](): void {
    clearInterval(this.#timer)
    unsubscribe('net.server.socket', this.#onAccepted)
    unsubscribe('net.client.socket', this.#onDialled)
  }

  readonly #onAccepted = (message: unknown) => {
    const { socket } = message as { socket: Socket }
    this.#watch(socket, () => accountBehind(socket))
  }

  readonly #onDialled = (message: unknown) => {
    const { socket } = message as { socket: Socket }
    socket.once('connect', () => this.#watch(socket, () => `port ${socket.remotePort}`))
  }

  #watch(socket: Socket, ownerOnLoopback: Watched['ownerOf']): void {
    const [handle, address] = [handleOf(socket), socket.remoteAddress]
    if (!handle || address === undefined) return
    const isLoopback = LOOPBACK.test(address)
    limitUnsent(handle.fd, UNSENT_BYTES_MAX[isLoopback ? 'loopback' : 'remote'])
    this.#sockets.set(socket, { ownerOf: isLoopback ? ownerOnLoopback : () => siteOf(rangeOf(address)), movedBytes: 0 })
    socket.once('close', () => this.#sockets.delete(socket))
  }

  /** Above the limit, the user, member or site (/24, /48) with the largest backlog loses its fullest connection. */
  async #check(): Promise<void> {
    const backlogs = [...this.#sockets].flatMap(([socket, watched]) => {
      const handle = handleOf(socket)
      if (!handle) return []
      const before = watched.movedBytes
      watched.movedBytes = handle.bytesRead + handle.bytesWritten
      const ownBytes = socket.readableLength + socket.writableLength + waitingBytesOf(socket) + parserBytesOf(socket)
      const bytes = ownBytes + queuedBytes(handle.fd) - (watched.movedBytes - before)
      return bytes > 0 ? { socket, bytes, watched } : []
    })
    if (sumOf(backlogs) <= this.#bytesMax) return
    const owners = await Promise.all(
      backlogs.map(async ({ socket, watched }) => payers.get(socket) ?? watched.ownerOf()),
    )
    const groups = Map.groupBy(backlogs, (_, nth) => owners[nth]).values()
    const evicted = [...overflowOf(groups, ({ bytes }) => bytes, this.#bytesMax)]
    for (const { socket } of evicted) {
      const handle = handleOf(socket)
      if (handle) discardOnClose(handle.fd)
      socket.destroy()
    }
    this.#log.warn({ connections: evicted.length, bytes: sumOf(evicted) }, 'socket.buffers_full')
  }
}

function handleOf(socket: Socket): Handle | null {
  return (socket as unknown as { _handle: Handle | null })._handle
}
