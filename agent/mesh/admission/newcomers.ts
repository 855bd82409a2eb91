/**
 * Limits inbound connections until they have authenticated. Anyone who reaches the port can open them, so none may lock out another:
 *
 * - A silent connection costs only a socket. When there are too many, one is evicted (limits/yielding.ts).
 * - Handshakes cost CPU and are rate-limited and charged to the strangers' time; those that prove membership are not counted. Next in line is the newest connection from the address
 *   range with the fewest under way: an honest peer speaks at once, and must not queue behind one that holds many sockets.
 *
 * libp2p's own limits are off (stack.ts), because they use one global count and refuse the latest arrival.
 */
import type { ConnectionGater, MultiaddrConnection, StreamMessageEvent } from '@libp2p/interface'
import { multiaddr } from '@multiformats/multiaddr'
import { hostIn, rangeOf } from '../addresses.ts'
import { type Holder, yielding } from '../limits/yielding.ts'
import { relayIn } from '../relay/relay-transport.ts'
import { isQuic } from '../transports/quic.ts'
import type { Gate } from './gate.ts'

/** About 15 KB per socket. The kernel hands over up to 511 at once, so a lower limit could evict an honest peer before its data is read. */
const UNPROVEN_MAX = 1_024
/** Handshakes that may begin within HANDSHAKE_MS: at HANDSHAKE_CPU_MS each, a sixth of a core. */
const HANDSHAKES_MAX = 64
const HANDSHAKE_MS = 1_000
const HANDSHAKE_CPU_MS = 2.5
/** For one address range that no member has used: a burst, as when many nodes start, and then a rate that even a slow machine hardly notices. */
const RANGE = { burst: 128, everyMs: 100 }
/** A dialler sends about 100 bytes and then waits for the reply. */
const WAITING_BYTES_MAX = 64 * 1024
/** How many recent address ranges of members are remembered. */
const FAMILIAR_MAX = 1_024

type Newcomer = Holder & {
  readonly raw: MultiaddrConnection
  activeMs: number
  /** Starts its handshake. */
  readonly begin: () => void
}

type Upgraded = Required<Pick<ConnectionGater, 'denyInboundUpgradedConnection'>>

export class Newcomers {
  readonly #gate: Pick<Gate, 'isMember'>
  readonly #all = new Map<MultiaddrConnection, Newcomer>()
  /** Connections that have sent data and await their handshake, newest last. */
  readonly #waiting = new Set<Newcomer>()
  /** Handshakes started within HANDSHAKE_MS, except those of members. */
  readonly #handshakes = new Set<Newcomer>()
  /** Those of them that are older than HANDSHAKE_MS, oldest first. */
  readonly #expired = new Set<Newcomer>()
  readonly #familiar = new Set<string>()
  readonly #charge: (cpuMs: number) => void
  /** When each range's handshakes will have been paid for. Ranges that owe nothing are dropped. */
  readonly #paidMs = new Map<string, number>()
  #isReleasing = false
  #retry: NodeJS.Timeout | undefined

  /** `seen` lists earlier addresses of members. */
  constructor(gate: Pick<Gate, 'isMember'>, charge: (cpuMs: number) => void, seen: readonly string[] = []) {
    this.#charge = charge
    this.#gate = gate
    for (const address of seen) {
      const host = hostIn(multiaddr(address))
      if (host !== undefined && this.#familiar.size < FAMILIAR_MAX) this.#familiar.add(rangeOf(host))
    }
  }

  /** For libp2p's `connectionGater`. Connections that pass here are then checked by `others`. */
  gater(others: ConnectionGater & Upgraded): ConnectionGater {
    return {
      ...others,
      denyInboundConnection: async (raw) => !(await this.admits(raw)),
      denyInboundUpgradedConnection: (peer, raw) => {
        this.proven(raw, this.#gate.isMember(peer.toString()))
        return others.denyInboundUpgradedConnection(peer, raw)
      },
    }
  }

  /** Resolves when the handshake may start, or with false if the connection has closed. */
  async admits(raw: MultiaddrConnection): Promise<boolean> {
    const host = hostIn(raw.remoteAddr)
    const { promise, resolve } = Promise.withResolvers<boolean>()
    const { maxReadBufferLength } = raw
    raw.maxReadBufferLength = WAITING_BYTES_MAX
    const newcomer: Newcomer = {
      raw,
      // A relay can make up any number of peers, so they share one range.
      group: host === undefined ? `relay ${relayIn(raw.remoteAddr)}` : rangeOf(host),
      activeMs: performance.now(),
      begin: () => resolve(true),
    }
    this.#makeRoom(newcomer.group)
    this.#all.set(raw, newcomer)
    const onClose = () => {
      this.#all.delete(raw)
      this.#waiting.delete(newcomer)
      resolve(false)
    }
    raw.addEventListener('close', onClose, { once: true })
    // The completed QUIC handshake counts as the first data.
    if (isQuic(raw.remoteAddr)) this.#spoke(newcomer)
    else onFirstBytes(raw, () => this.#spoke(newcomer))
    const isThere = await promise
    raw.maxReadBufferLength = maxReadBufferLength
    return isThere
  }

  /** Marks the connection as authenticated. */
  proven(raw: MultiaddrConnection, isMember: boolean): void {
    const newcomer = this.#all.get(raw)
    if (newcomer === undefined) return
    this.#all.delete(raw)
    if (!isMember) return
    this.#familiar.delete(newcomer.group)
    this.#familiar.add(newcomer.group)
    const [oldest = ''] = this.#familiar
    if (this.#familiar.size > FAMILIAR_MAX) this.#familiar.delete(oldest)
    this.#end(newcomer)
  }

  #makeRoom(group: string): void {
    if (this.#all.size < UNPROVEN_MAX) return
    const idle = this.#all.values().filter((one) => !this.#handshakes.has(one))
    yielding(idle, group)?.raw.abort(new Error('silent connection evicted to make room for another'))
  }

  #spoke(newcomer: Newcomer): void {
    newcomer.activeMs = performance.now()
    this.#waiting.add(newcomer)
    this.#beginNext()
  }

  #beginNext(): void {
    while (this.#waiting.size > 0 && this.#handshakes.size < HANDSHAKES_MAX) {
      const next = this.#next()
      if (next === undefined) {
        clearTimeout(this.#retry)
        this.#retry = setTimeout(() => this.#beginNext(), RANGE.everyMs).unref()
        return
      }
      this.#bill(next.group)
      this.#waiting.delete(next)
      this.#handshakes.add(next)
      setTimeout(() => this.#expire(next), HANDSHAKE_MS).unref()
      next.begin()
    }
  }

  #next(): Newcomer | undefined {
    const underWay = new Map<string, number>()
    for (const { group } of this.#handshakes) underWay.set(group, (underWay.get(group) ?? 0) + 1)
    // Ties go to a range that members have used.
    const rankOf = ({ group }: Newcomer) => 2 * (underWay.get(group) ?? 0) + (this.#familiar.has(group) ? 0 : 1)
    let next: Newcomer | undefined
    const dueMs = performance.now() + RANGE.burst * RANGE.everyMs
    for (const one of this.#waiting) {
      const mayBegin = this.#familiar.has(one.group) || (this.#paidMs.get(one.group) ?? 0) < dueMs
      if (mayBegin && (next === undefined || rankOf(one) <= rankOf(next))) next = one
    }
    return next
  }

  #bill(group: string): void {
    const nowMs = performance.now()
    for (const [one, paidMs] of this.#paidMs) if (paidMs <= nowMs) this.#paidMs.delete(one)
    if (!this.#familiar.has(group)) this.#paidMs.set(group, (this.#paidMs.get(group) ?? nowMs) + RANGE.everyMs)
  }

  #expire(newcomer: Newcomer): void {
    if (!this.#handshakes.has(newcomer)) return
    this.#expired.add(newcomer)
    if (!this.#isReleasing) this.#release()
  }

  /** Frees slots at an even pace. Otherwise a flood's handshakes would come in bursts, each of which holds up the event loop. */
  #release(): void {
    const [oldest] = this.#expired
    this.#isReleasing = oldest !== undefined
    if (oldest === undefined) return
    setTimeout(() => this.#release(), HANDSHAKE_MS / HANDSHAKES_MAX).unref()
    this.#charge(HANDSHAKE_CPU_MS)
    this.#end(oldest)
  }

  #end(newcomer: Newcomer): void {
    this.#expired.delete(newcomer)
    if (this.#handshakes.delete(newcomer)) this.#beginNext()
  }
}

/** Calls back when data arrives, without consuming it. */
function onFirstBytes(raw: MultiaddrConnection, heard: () => void): void {
  const onMessage = ({ data }: StreamMessageEvent) => {
    raw.removeEventListener('message', onMessage)
    raw.unshift(data)
    heard()
  }
  raw.addEventListener('message', onMessage)
}
