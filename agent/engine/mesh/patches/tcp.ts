/**
 * Patches of @libp2p/tcp, which hides its server and its sockets. The wire format is unchanged.
 *
 * - Setting up a connection costs 2 ms even if the peer says nothing, so the agent must see a new socket first.
 * - The library stops writing whenever Node's small buffer is full, and wakes every stream after each write.
 * - A peer could keep the event loop reading for seconds, or keep a closed socket open for ever.
 */
import type { Server, Socket } from 'node:net'
import type { Listener, MessageStream } from '@libp2p/interface'
import { privateMembers } from '../../../base/private-members.ts'
import { interceptWrites, readStatusOf } from './message-streams.ts'

/** Senders wait once this much is queued on the socket. A few messages, so that the kernel never runs dry. */
const UNSENT_BYTES_MAX = 256 * 1024
/** A read that takes this long ends the socket's turn. 64 KiB of ordinary data takes a fiftieth of it. */
const READ_MS_MAX = 5
/** Once all sockets together have read for this long in one turn, each gets only one more read. */
const ALL_READS_MS_MAX = 50

type Internals = { socket: Socket }

/** Time spent on reads in this turn of the event loop, if there were any. */
let allReadsMs: number | undefined

export function checkTcpConnection(sample: MessageStream): void {
  privateMembers<Internals>('@libp2p/tcp', sample, { socket: 'object' })
}

/** Undefined for other transports. */
export function socketOf(transport: MessageStream): Socket | undefined {
  return (transport as Partial<Internals>).socket
}

/** `intercept` gets each accepted socket, and calls `pass` to hand the socket to libp2p. */
export function interceptAccepts(listener: Listener, intercept: (socket: Socket, pass: () => void) => void): void {
  const { server } = privateMembers<{ server: Server }>('@libp2p/tcp', listener, { server: 'object' })
  const handlers = server.listeners('connection') as ((socket: Socket) => void)[]
  server.removeAllListeners('connection').on('connection', (socket) =>
    intercept(socket, () => {
      for (const handler of handlers) handler(socket)
    }),
  )
}

/** Does nothing for other transports. */
export function patchTcpConnection(transport: MessageStream): void {
  const socket = socketOf(transport)
  if (socket === undefined) return
  writeAtOnce(transport, socket)
  readInTurns(transport, socket)
  // When the peer ends its side, libp2p forgets the connection. Node keeps the socket until the peer has read it all.
  transport.addEventListener('close', () => socket.destroy(), { once: true })
}

/** Writes each message in one system call, and wakes the streams only if they wait. */
function writeAtOnce(transport: MessageStream, socket: Socket): void {
  interceptWrites(transport, (data) => {
    socket.cork()
    for (const part of data) socket.write(part)
    socket.uncork()
    return { sentBytes: data.byteLength, canSendMore: socket.writableLength < UNSENT_BYTES_MAX }
  })
  socket.removeAllListeners('drain')
  socket.on('drain', () => {
    if (transport.writableNeedsDrain) transport.safeDispatchEvent('drain')
  })
}

/** Node reads up to 2 MiB from a socket in one turn, which takes seconds with tiny messages or a hundred sockets. */
function readInTurns(transport: MessageStream, socket: Socket): void {
  let startedMs = 0
  socket.prependListener('data', () => {
    startedMs = performance.now()
  })
  socket.on('data', () => {
    const readMs = performance.now() - startedMs
    if (allReadsMs === undefined)
      setImmediate(() => {
        allReadsMs = undefined
      })
    allReadsMs = (allReadsMs ?? 0) + readMs
    if (readMs < READ_MS_MAX && allReadsMs < ALL_READS_MS_MAX) return
    socket.pause()
    setImmediate(() => readStatusOf(transport) === 'paused' || socket.resume())
  })
}
