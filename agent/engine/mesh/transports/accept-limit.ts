/**
 * Keeps a flood of TCP connections from libp2p, where each costs about 2 ms even if it says nothing. A few address
 * ranges could otherwise fill the kernel's queue for everybody. A socket is passed on only when its first bytes arrive,
 * and only within a budget.
 */
import type { Socket } from 'node:net'
import { performance } from 'node:perf_hooks'
import type { Transport } from '@libp2p/interface'
import { rangeOf, siteOf } from '../addresses.ts'
import { siteBudget } from '../limits/site-budget.ts'
import { interceptAccepts } from '../patches/tcp.ts'

/** For all sites (/24, /48) together. More than can get handshakes. */
export const ACCEPTS = { burst: 2_048, everyMs: 10 }
/**
 * The same for ranges that members have used. They need a limit too: a stranger can share one, or forward a member's
 * connection from its own.
 */
export const MEMBER_RANGE_ACCEPTS = { burst: 2_048, everyMs: 5 }
/** On top of that, for the very addresses that members have used, so that their neighbours cannot use it up. */
const MEMBER_HOST_ACCEPTS = { burst: 256, everyMs: 50 }
/**
 * Node accepts one connection in each turn of the event loop, so while the loop is saturated the kernel's queue grows,
 * and members wait in it too. A stranger's connection then counts as several.
 */
export const SATURATED = { share: 0.9, lookMs: 100, weight: 16 }
/** Sockets that have not spoken, and how long they may take. A dialler speaks at once, unless a packet is lost. */
export const SILENT = { max: 2_048, ms: 10_000 }
/** Connections that the kernel queues. Linux caps it at net.core.somaxconn, which is this by default. */
export const BACKLOG = 4_096

/** The ranges and addresses that members have used. They have their own room and budgets. */
type Known = { isMemberRange(range: string): boolean; isMemberHost(host: string): boolean }

export function withAcceptLimit<Components>(
  factory: (components: Components) => Transport,
  known: Known,
): (components: Components) => Transport {
  const budgets = { member: siteBudget(MEMBER_RANGE_ACCEPTS), other: siteBudget(ACCEPTS) }
  const hostBudget = siteBudget(MEMBER_HOST_ACCEPTS)
  const isSaturated = saturation()
  return (components) => {
    const transport = factory(components)
    const create = transport.createListener.bind(transport)
    transport.createListener = (options) => {
      const listener = create(options)
      const silent = { member: new Silent(), other: new Silent() }
      interceptAccepts(listener, (socket, pass) => {
        const host = socket.remoteAddress
        if (host === undefined) return void socket.destroy()
        const range = rangeOf(host)
        const kind = known.isMemberRange(range) ? 'member' : 'other'
        silent[kind].whenSpoken(socket, siteOf(range), () => {
          const weight = kind === 'other' && isSaturated() ? SATURATED.weight : 1
          if ((known.isMemberHost(host) && hostBudget(host)) || budgets[kind](host, weight)) pass()
          else socket.destroy()
        })
      })
      const close = listener.close.bind(listener)
      listener.close = (...how) => {
        for (const one of Object.values(silent)) one.close()
        return close(...how)
      }
      return listener
    }
    return transport
  }
}

/** Returns a function that tells whether the event loop has hardly rested of late. */
function saturation(): () => boolean {
  let [last, isSaturated] = [performance.eventLoopUtilization(), false]
  return () => {
    const now = performance.eventLoopUtilization()
    const { idle, active, utilization } = performance.eventLoopUtilization(now, last)
    if (idle + active >= SATURATED.lookMs) [last, isSaturated] = [now, utilization >= SATURATED.share]
    return isSaturated
  }
}

/**
 * Sockets that have not spoken. `yielding` would be fairer, but it visits every holder, and here arrivals have no
 * budget yet.
 */
class Silent {
  /** Oldest first, each with the function that removes it. */
  readonly #all = new Map<Socket, () => void>()
  readonly #bySite = new Map<string, Set<Socket>>()

  /** Calls back with the first bytes still unread. */
  whenSpoken(socket: Socket, site: string, spoken: () => void): void {
    if (this.#all.size >= SILENT.max) this.#evictFor(site)
    const ofSite = this.#bySite.get(site) ?? new Set()
    const late = setTimeout(() => socket.destroy(), SILENT.ms).unref()
    const leave = () => {
      clearTimeout(late)
      this.#all.delete(socket)
      if (ofSite.delete(socket) && ofSite.size === 0) this.#bySite.delete(site)
    }
    this.#all.set(socket, leave)
    this.#bySite.set(site, ofSite.add(socket))
    socket.on('error', leave).once('close', leave)
    socket.once('data', (bytes: Buffer) => {
      leave()
      socket.pause().unshift(bytes)
      spoken()
      socket.resume()
    })
  }

  close(): void {
    for (const socket of this.#all.keys()) socket.destroy()
  }

  /** A site that holds half an equal share or more gives up its own oldest, so a flood evicts itself. */
  #evictFor(site: string): void {
    const own = this.#bySite.get(site)
    const [oldest] = own !== undefined && 2 * own.size * this.#bySite.size >= SILENT.max ? own : this.#all.keys()
    if (oldest === undefined) return
    this.#all.get(oldest)?.()
    oldest.destroy()
  }
}
