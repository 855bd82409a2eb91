/**
 * Keeps a flood of TCP connections from libp2p, where each costs about 2 ms even if it says nothing. A few address ranges could otherwise fill the kernel's
 * queue for everybody. A socket is passed on only when its first bytes arrive, and only within a budget.
 */
import type { Server, Socket } from 'node:net'
import type { Transport } from '@libp2p/interface'
import { rangeOf } from '../addresses.ts'
import { siteBudget } from '../limits/site-budget.ts'

/** For all sites (/24, /48) together. More than can get handshakes. */
export const ACCEPTS = { burst: 2_048, everyMs: 10 }
/** The same for ranges that members have used. They need a limit too: a stranger can share one, or forward a member's connection from its own. */
export const FAMILIAR_ACCEPTS = { burst: 2_048, everyMs: 5 }
/** Sockets that have not spoken, and how long they may take. A dialler speaks at once, so the oldest goes. */
const SILENT = { max: 2_048, ms: 10_000 }
/** Connections that the kernel queues. Linux caps it at net.core.somaxconn, which is this by default. */
export const BACKLOG = 4_096

/** `isFamiliar` tells the ranges that members have used. They have their own room and budget. */
export function withAcceptLimit<Components>(
  factory: (components: Components) => Transport,
  isFamiliar: (range: string) => boolean,
): (components: Components) => Transport {
  const budgets = { familiar: siteBudget(FAMILIAR_ACCEPTS), other: siteBudget(ACCEPTS) }
  return (components) => {
    const transport = factory(components)
    const create = transport.createListener.bind(transport)
    transport.createListener = (options) => {
      const listener = create(options)
      // Private in the library's types (11.x).
      const { server } = listener as unknown as { server: Server }
      const handlers = server.listeners('connection') as ((socket: Socket) => void)[]
      const pass = (socket: Socket) => {
        for (const handler of handlers) handler(socket)
      }
      const silent = { familiar: new Set<Socket>(), other: new Set<Socket>() }
      server.removeAllListeners('connection').on('connection', (socket) => {
        if (socket.remoteAddress === undefined) return void socket.destroy()
        const range = rangeOf(socket.remoteAddress)
        const kind = isFamiliar(range) ? 'familiar' : 'other'
        whenSpoken(socket, silent[kind], () => (budgets[kind](range) ? pass(socket) : socket.destroy()))
      })
      const close = listener.close.bind(listener)
      listener.close = (...how) => {
        for (const socket of [...silent.familiar, ...silent.other]) socket.destroy()
        return close(...how)
      }
      return listener
    }
    return transport
  }
}

/** Calls back with the first bytes still unread. Until then the socket is in `silent`. */
function whenSpoken(socket: Socket, silent: Set<Socket>, spoken: () => void): void {
  const [oldest] = silent
  if (oldest !== undefined && silent.size >= SILENT.max) {
    silent.delete(oldest)
    oldest.destroy()
  }
  silent.add(socket)
  const late = setTimeout(() => socket.destroy(), SILENT.ms).unref()
  const leave = () => {
    clearTimeout(late)
    silent.delete(socket)
  }
  socket.on('error', leave).once('close', leave)
  socket.once('data', (bytes: Buffer) => {
    leave()
    socket.pause().unshift(bytes)
    spoken()
    socket.resume()
  })
}
