/**
 * Keeps a flood of TCP connections from libp2p, where each costs about 2 ms even if it says nothing. A few address ranges could otherwise fill the kernel's
 * queue for everybody. A socket is passed on only when its first bytes arrive, and only within a budget that all strangers share.
 */
import type { Server, Socket } from 'node:net'
import type { Transport } from '@libp2p/interface'
import { setLatest } from '../../../protocols/latest.ts'
import { rangeOf, siteOf } from '../addresses.ts'

/** For all sites (/24, /48) together. More than can get handshakes. */
export const ACCEPTS = { burst: 2_048, everyMs: 10 }
/** A site's earlier connections count half as much after this long. */
const HALF_LIFE_MS = 60_000
/** Sites that are remembered: about 2 MB. When there are more, the one that asked longest ago is forgotten. */
const SITES_MAX = 16_384
/** Sockets that have not spoken, and how long they may take. A dialler speaks at once, so the oldest goes. */
const SILENT = { max: 2_048, ms: 10_000 }
/** Connections that the kernel queues. Linux caps it at net.core.somaxconn, which is this by default. */
export const BACKLOG = 4_096

/** `isExempt` tells the ranges that members have used: they must not be refused because of a neighbour. */
export function withAcceptLimit<Components>(
  factory: (components: Components) => Transport,
  isExempt: (range: string) => boolean,
): (components: Components) => Transport {
  const mayAccept = acceptLimit()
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
      const silent = new Set<Socket>()
      server.removeAllListeners('connection').on('connection', (socket) => {
        if (socket.remoteAddress === undefined) return void socket.destroy()
        const range = rangeOf(socket.remoteAddress)
        if (isExempt(range)) pass(socket)
        else whenSpoken(socket, silent, () => (mayAccept(range) ? pass(socket) : socket.destroy()))
      })
      const close = listener.close.bind(listener)
      listener.close = (...how) => {
        for (const socket of silent) socket.destroy()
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

/** The more a site has asked of late, the more of the budget it must leave for others, up to half. So a flood never takes what a newcomer needs. */
export function acceptLimit(): (range: string) => boolean {
  const asked = new Map<string, { count: number; atMs: number }>()
  /** When the connections so far will have been paid for. */
  let paidMs = 0
  return (range) => {
    const [site, nowMs] = [siteOf(range), performance.now()]
    const last = asked.get(site)
    const count = last === undefined ? 0 : last.count / 2 ** ((nowMs - last.atMs) / HALF_LIFE_MS)
    setLatest(asked, site, { count: count + 1, atMs: nowMs }, SITES_MAX)
    const left = ACCEPTS.burst - Math.max(0, paidMs - nowMs) / ACCEPTS.everyMs
    if (left < 1 + Math.min(count, ACCEPTS.burst / 2)) return false
    paidMs = Math.max(paidMs, nowMs) + ACCEPTS.everyMs
    return true
  }
}
