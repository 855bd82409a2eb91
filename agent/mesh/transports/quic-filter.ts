/**
 * Has the kernel drop QUIC packets before the native code reads them, since that queues all it can read and offers no way to refuse any. A socket filter
 * (https://docs.kernel.org/networking/filter.html) needs no privileges.
 *
 * - A site (addresses.ts) that sends masses of tiny frames is blocked for a while. They count only after a handshake, so the source is not forged.
 * - All input is paused while the QUIC thread is stuck (quic-thread.ts).
 */
import { readdirSync } from 'node:fs'
import { reasonOf } from '../../error.ts'
import type { Log } from '../../log.ts'
import { rangeOf, siteOf } from '../addresses.ts'
import { CpuBudget } from '../limits/cpu-budget.ts'

/** What reassembling a tiny frame can cost. */
const FRAME_CPU_MS = 0.007
/** Of a core, for one site: 7,000 packed frames a second, after a burst of 43,000. */
const SITE_SHARE = 0.05
const SITES_MAX = 4_096
export const BLOCK_MS = 10 * 60_000
/** A program of this length fits twice in the 20 KiB that older kernels allow a socket. The oldest block ends first. */
const BLOCKED_MAX = 128

const SOL_SOCKET = 1
const SO_ATTACH_FILTER = 26
const SO_TYPE = 3
const SOCK_DGRAM = 2
/** Level and name of IP_MTU_DISCOVER and IPV6_MTU_DISCOVER. */
const MTU_OPTIONS = [
  [0, 10],
  [41, 23],
] as const
const PMTUDISC_PROBE = 3

/** Classic BPF: an opcode, the jumps if true and if false, and an operand. */
type Instruction = [code: number, ifTrue: number, ifFalse: number, operand: number]
const OP = { loadWord: 0x20, loadHalf: 0x28, loadByte: 0x30, and: 0x54, multiply: 0x24, addX: 0x0c, toX: 0x07 }
const JUMP = { always: 0x05, ifEqual: 0x15, ifAtLeast: 0x35 }
const DROP: Instruction = [0x06, 0, 0, 0]
const ACCEPT: Instruction = [0x06, 0, 0, 0xffff_ffff]
/** SKF_NET_OFF: offsets from here are in the IP header. */
const IP_HEADER = -0x10_0000
/** Spreads the last 16 bits of an IPv6 site over a word, so that one comparison suffices. */
const SPREAD = 0x9e37_79b1

/** Leaves `keyOf` the packet's source in the accumulator. */
const LOAD_KEY: Instruction[] = [
  [OP.loadByte, 0, 0, IP_HEADER],
  [JUMP.ifAtLeast, 3, 0, 0x60],
  [OP.loadWord, 0, 0, IP_HEADER + 12],
  [OP.and, 0, 0, 0xffff_ff00],
  [JUMP.always, 0, 0, 5],
  [OP.loadWord, 0, 0, IP_HEADER + 8],
  [OP.toX, 0, 0, 0],
  [OP.loadHalf, 0, 0, IP_HEADER + 12],
  [OP.multiply, 0, 0, SPREAD],
  [OP.addX, 0, 0, 0],
]

export class QuicFilter implements Disposable {
  readonly #log: Log
  readonly #budgets = new Map<string, CpuBudget>()
  /** By site, oldest first, with the timer that ends the block. */
  readonly #blocked = new Map<string, NodeJS.Timeout>()
  #pauses = 0
  #attach: Promise<(program: Instruction[]) => void> | undefined

  constructor(log: Log) {
    this.#log = log
  }

  /** Counts frames that shared a datagram. Returns false if the host's site is blocked. */
  charge(host: string, packedFrames: number): boolean {
    const site = siteOf(rangeOf(host))
    if (this.#blocked.has(site)) return false
    if (packedFrames === 0) return true
    const budget = this.#budgets.get(site) ?? new CpuBudget(SITE_SHARE)
    this.#budgets.delete(site)
    if (this.#budgets.size >= SITES_MAX) this.#budgets.delete(this.#budgets.keys().next().value ?? '')
    budget.charge(packedFrames * FRAME_CPU_MS)
    if (budget.waitMs === 0) {
      this.#budgets.set(site, budget)
      return true
    }
    this.#log.info({ host, forMs: BLOCK_MS }, 'quic.range_blocked')
    if (this.#blocked.size >= BLOCKED_MAX) this.#unblock(this.#blocked.keys().next().value ?? '')
    this.#blocked.set(site, setTimeout(() => this.#unblock(site), BLOCK_MS).unref())
    this.#apply()
    return false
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
    for (const site of this.#blocked.keys()) this.#unblock(site)
  }

  #unblock(site: string): void {
    clearTimeout(this.#blocked.get(site))
    this.#blocked.delete(site)
    this.#apply()
  }

  #apply(): void {
    this.#attach ??= loadAttach()
    this.#attach
      .then((attach) => attach(this.#pauses > 0 ? [DROP] : blocking([...this.#blocked.keys()])))
      .catch((error: unknown) => this.#log.warn({ reason: reasonOf(error) }, 'quic.filter_failed'))
  }
}

function blocking(sites: string[]): Instruction[] {
  if (sites.length === 0) return [ACCEPT]
  return [...LOAD_KEY, ...sites.flatMap((site): Instruction[] => [[JUMP.ifEqual, 0, 1, keyOf(site)], DROP]), ACCEPT]
}

function keyOf(site: string): number {
  const isIpv6 = site.includes(':')
  const [a = 0, b = 0, c = 0] = site.split(/[.:]/).map((part) => Number.parseInt(part, isIpv6 ? 16 : 10))
  return isIpv6 ? ((a << 16) | b) + Math.imul(c, SPREAD) : (a << 24) | (b << 16) | (c << 8)
}

/** Returns a function that sets the filter of all QUIC sockets. */
async function loadAttach(): Promise<(program: Instruction[]) => void> {
  const { default: koffi } = await import('koffi')
  const libc = koffi.load(null)
  const get = libc.func('int getsockopt(int fd, int level, int name, void *value, void *length)')
  const SockFprog = koffi.struct({ length: 'uint16_t', filter: 'void *' })
  const set = libc.func('setsockopt', 'int', ['int', 'int', 'int', koffi.pointer(SockFprog), 'uint32_t'])
  const option = (fd: number, level: number, name: number) => {
    const value = new Int32Array(1)
    return get(fd, level, name, value, Uint32Array.of(value.byteLength)) === 0 ? value[0] : undefined
  }
  // The native code does not reveal its sockets, but nothing else here probes the path's MTU.
  const isQuicSocket = (fd: number) =>
    option(fd, SOL_SOCKET, SO_TYPE) === SOCK_DGRAM &&
    MTU_OPTIONS.some(([level, name]) => option(fd, level, name) === PMTUDISC_PROBE)
  return (program) => {
    const words = program.flatMap(([code, ifTrue, ifFalse, operand]) => [
      code | (ifTrue << 16) | (ifFalse << 24),
      operand,
    ])
    const described = { length: program.length, filter: Uint32Array.from(words) }
    const sockets = readdirSync('/proc/self/fd').map(Number).filter(isQuicSocket)
    const failed = sockets.filter(
      (fd) => set(fd, SOL_SOCKET, SO_ATTACH_FILTER, described, koffi.sizeof(SockFprog)) !== 0,
    )
    if (failed.length > 0) throw new Error(`setsockopt: errno ${koffi.errno()}`)
  }
}
