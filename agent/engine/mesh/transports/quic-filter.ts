/**
 * Has the kernel drop QUIC packets before the native code reads them, since that queues all it can read and offers no
 * way to refuse any.
 *
 * - A site (addresses.ts) that sends masses of tiny frames is blocked for a while. They count only after a handshake,
 *   and connections do not migrate, so the source is not forged.
 * - After many handshakes of strangers (quic-draining.ts), the ports are reserved for the sites of members. If that
 *   does not help, since anybody can forge a first packet, they take no new connections.
 * - All input is paused while the QUIC thread is stuck (quic-thread.ts).
 *
 * Known gap: a site is folded into 32 bits, so an attacker with millions of IPv6 /48s may find one that passes for a
 * member's.
 */
import { BoundedMap } from '../../../../protocols/bounded-map.ts'

import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { every } from '../../../base/loop.ts'
import {
  ACCEPT,
  DROP,
  type Instruction,
  IP_HEADER,
  ifAmong,
  JUMP,
  loadSetFilter,
  OP,
  UDP,
} from '../../../linux/sockets/socket-filter.ts'
import { rangeOf, siteOf } from '../addresses.ts'
import { CpuBudget } from '../limits/cpu-budget.ts'
import { quicSockets } from './quic-sockets.ts'

/** What reassembling a tiny frame can cost. */
const FRAME_CPU_MS = 0.007
/** Of a core, for one site: 7,000 packed frames a second, after a burst of 43,000. */
const SITE_SHARE = 0.05
const SITES_MAX = 4_096
export const BLOCK_MS = 10 * 60_000
/**
 * Of blocked sites, and of members' sites; the oldest go first. Such a program fits twice in the 20 KiB that older
 * kernels allow a socket.
 */
const LISTED_MAX = 128
/** The numbers of draining connections at which the ports are reserved, and closed to new connections. */
export const DRAINING = { reserved: 256, closed: 768 }
/** How often reserved ports learn of members' new sites. */
const RESERVED_LOOK_MS = 5_000

/** The bits of the first byte that mark an Initial packet (RFC 9000, 17.2.2). */
const INITIAL = { mask: 0xb0, value: 0x80 }
/** Spreads the last 16 bits of an IPv6 site over a word, so that one comparison suffices. */
const SPREAD = 0x9e37_79b1

/** Leaves `keyOf` the packet's source in the accumulator. */
const LOAD_KEY: Instruction[] = [
  [OP.loadByte, 0, 0, IP_HEADER],
  [JUMP.ifAtLeast, 3, 0, 0x60],
  [OP.loadWord, 0, 0, IP_HEADER + 12],
  [OP.and, 0, 0, 0xffff_ff00],
  [JUMP.always, 0, 0, 14],
  // A 6to4 address counts as the IPv4 address in it.
  [OP.loadHalf, 0, 0, IP_HEADER + 8],
  [JUMP.ifEqual, 0, 3, 0x2002],
  [OP.loadWord, 0, 0, IP_HEADER + 10],
  [OP.and, 0, 0, 0xffff_ff00],
  [JUMP.always, 0, 0, 9],
  [OP.loadWord, 0, 0, IP_HEADER + 8],
  // All of Teredo is one site.
  [JUMP.ifEqual, 7, 0, 0x2001_0000],
  [OP.toX, 0, 0, 0],
  [OP.loadHalf, 0, 0, IP_HEADER + 12],
  [OP.multiply, 0, 0, SPREAD],
  [OP.addX, 0, 0, 0],
  // A NAT64 address counts as the IPv4 address in it.
  [JUMP.ifEqual, 0, 2, 0x0064_ff9b],
  [OP.loadWord, 0, 0, IP_HEADER + 20],
  [OP.and, 0, 0, 0xffff_ff00],
]

export class QuicFilter implements Disposable {
  readonly #log: Log
  readonly #budgets = new BoundedMap<string, CpuBudget>(SITES_MAX)
  /** By site, oldest first, with the timer that ends the block. */
  readonly #blocked = new Map<string, NodeJS.Timeout>()
  readonly #ports: number[] = []
  readonly #memberRanges: () => string[]
  #state: 'open' | keyof typeof DRAINING = 'open'
  #refreshing: Disposable | undefined
  #pauses = 0
  #attach: ReturnType<typeof loadSetFilter> | undefined

  /** `memberRanges` lists the address ranges of members, the latest last. */
  constructor(log: Log, memberRanges: () => string[]) {
    this.#log = log
    this.#memberRanges = memberRanges
  }

  /** Counts frames that shared a datagram. Returns false if the host's site is blocked. */
  charge(host: string, packedFrames: number): boolean {
    const site = siteOf(rangeOf(host))
    if (this.#blocked.has(site)) return false
    if (packedFrames === 0) return true
    const budget = this.#budgets.get(site) ?? new CpuBudget(SITE_SHARE)
    this.#budgets.delete(site)
    budget.charge(packedFrames * FRAME_CPU_MS)
    if (budget.waitMs === 0) {
      this.#budgets.set(site, budget)
      return true
    }
    this.#log.info({ host, forMs: BLOCK_MS }, 'quic.range_blocked')
    if (this.#blocked.size >= LISTED_MAX) this.#unblock(this.#blocked.keys().next().value ?? '')
    this.#blocked.set(site, setTimeout(() => this.#unblock(site), BLOCK_MS).unref())
    this.#apply()
    return false
  }

  /** Makes `restrict` apply to a listening port, until the result is disposed. */
  guard(port: number): Disposable {
    this.#ports.push(port)
    if (this.#state !== 'open' || this.#blocked.size > 0) this.#apply()
    return { [Symbol.dispose]: () => void this.#ports.splice(this.#ports.indexOf(port), 1) }
  }

  guards(port: number): boolean {
    return this.#ports.includes(port)
  }

  /** Takes the number of draining connections whenever it changes. */
  restrict(draining: number): void {
    const state = draining >= DRAINING.closed ? 'closed' : draining >= DRAINING.reserved ? 'reserved' : 'open'
    if (state === this.#state) return
    this.#state = state
    this.#log.info({ state }, 'quic.ports_restricted')
    this.#refreshing?.[Symbol.dispose]()
    if (state !== 'open') this.#refreshing = every(RESERVED_LOOK_MS, () => this.#apply())
    this.#apply()
  }

  /** Drops all packets until the result is disposed. */
  pause(): Disposable {
    if (++this.#pauses === 1) this.#apply()
    return {
      [Symbol.dispose]: () => {
        if (--this.#pauses === 0) this.#apply()
      },
    }
  }

  [Symbol.dispose](): void {
    this.restrict(0)
    for (const site of this.#blocked.keys()) this.#unblock(site)
  }

  #unblock(site: string): void {
    clearTimeout(this.#blocked.get(site))
    this.#blocked.delete(site)
    this.#apply()
  }

  #apply(): void {
    this.#attach ??= loadSetFilter()
    this.#attach
      .then((attach) => attach(quicSockets(), this.#program()))
      .catch((error: unknown) => this.#log.warn({ reason: reasonOf(error) }, 'quic.filter_failed'))
  }

  #program(): Instruction[] {
    if (this.#pauses > 0) return [DROP]
    if (this.#blocked.size === 0 && this.#state === 'open') return [ACCEPT]
    const memberRanges = [...new Set(this.#memberRanges().map(siteOf).reverse())].slice(0, LISTED_MAX)
    const dropAtPorts: Instruction[] = [[OP.loadHalf, 0, 0, UDP.destinationPort], ...ifAmong(this.#ports, DROP)]
    return [
      ...(this.#state === 'closed' ? ifInitial(dropAtPorts) : []),
      ...LOAD_KEY,
      ...ifAmong([...this.#blocked.keys()].map(keyOf), DROP),
      ...(this.#state === 'open' ? [] : [...ifAmong(memberRanges.map(keyOf), ACCEPT), ...dropAtPorts]),
      ACCEPT,
    ]
  }
}

/** Runs at most 255 instructions for packets that may start a connection. */
function ifInitial(then: Instruction[]): Instruction[] {
  return [
    [OP.loadByte, 0, 0, UDP.payload],
    [OP.and, 0, 0, INITIAL.mask],
    [JUMP.ifEqual, 0, then.length, INITIAL.value],
    ...then,
  ]
}

function keyOf(site: string): number {
  const isIpv6 = site.includes(':')
  const [a = 0, b = 0, c = 0] = site.split(/[.:]/).map((part) => Number.parseInt(part, isIpv6 ? 16 : 10))
  return isIpv6 ? ((a << 16) | b) + Math.imul(c, SPREAD) : (a << 24) | (b << 16) | (c << 8)
}
