/**
 * Limits inbound connections until they have authenticated. Anyone who reaches the port can open them, so none may lock
 * out another:
 *
 * - A silent connection costs only a socket. When there are too many, one is evicted (limits/yielding.ts).
 * - Handshakes cost CPU and are rate-limited, the more so the more they cost. Their measured time, with the hello, is
 *   charged to the strangers' time, in both directions; those that prove membership are not counted. A connection
 *   queues for one only when its first Noise message is complete.
 * - Next in line is the site (addresses.ts) with the fewest under way, then a range that members have used, then other
 *   machines before local users, then the site and range that have asked least of late, then a member's own address,
 *   then the address with the fewest recent handshakes, then the newest connection. An honest peer asks once and speaks
 *   at once, and must not queue behind a flood.
 *
 * libp2p's own limits are off (stack.ts), because they use one global count and refuse the latest arrival.
 */

import type {
  ConnectionEncrypter,
  ConnectionGater,
  MessageStream,
  MultiaddrConnection,
  SecureConnectionOptions,
  StreamMessageEvent,
} from '@libp2p/interface'
import { multiaddr } from '@multiformats/multiaddr'
import { WireError } from '../../../../protocols/error.ts'
import { untilAborted } from '../../../base/abort.ts'
import { TokenBucket } from '../../../base/token-bucket.ts'
import { hostIn, isLocalRange, rangeOf, siteOf } from '../addresses.ts'
import { CpuBudget } from '../limits/cpu-budget.ts'
import { SetupTime } from '../limits/setup-time.ts'
import { type Holder, yielding } from '../limits/yielding.ts'
import { relayIn } from '../relay/relay-transport.ts'
import { isQuic } from '../transports/quic.ts'
import type { Gate } from './gate.ts'
import { MemberAddresses } from './member-addresses.ts'

/**
 * About 15 KB per socket. The kernel hands over up to 511 at once, so a lower limit could evict an honest peer before
 * its data is read.
 */
const UNPROVEN_MAX = 1_024
/** Of those, this many from members' ranges are never evicted. There is a limit, since a flood may come from one. */
const SPARED_MAX = UNPROVEN_MAX / 4
/** Handshakes that may begin within HANDSHAKE_MS. */
const HANDSHAKES_MAX = 64
const HANDSHAKE_MS = 1_000
/** Of the event loop's time. Beyond it, slots are freed more slowly ... */
const HANDSHAKES_SHARE = 1 / 4
/** ... but at least this often, since a member may be waiting for the next. */
const RELEASE_MS_MAX = 250
/** Charged on top of the measured time, for the socket, its timers and its garbage. */
const UNMEASURED_MS = 2
/**
 * For one site, apart from its ranges that members have used: a burst, as when many nodes start, and then a rate that
 * even a slow machine hardly notices.
 */
const RANGE = { burst: 128, everyMs: 100 }
/** A dialler sends about 100 bytes and then waits for the reply. */
const WAITING_BYTES_MAX = 64 * 1024
/**
 * Requests for a handshake are remembered for one or two periods. A period ends early when it has seen this many keys:
 * about 1 MB.
 */
const ASKED = { periodMs: 60_000, max: 16_384 }
/**
 * Once members' ranges hold this many handshakes that prove nothing, only those with at most `askedMax` recent requests
 * still go first.
 */
const MEMBER_RANGES = { handshakesMax: HANDSHAKES_MAX / 2, askedMax: 4 }
/**
 * A member's own address goes before its neighbours until it has had this many recent handshakes, since a flood may
 * come from behind the same NAT.
 */
const MEMBER_HOST_HANDSHAKES_MAX = 16
/** `/multistream/1.0.0` as a frame. A dialler may wait for our answer before it sends more. */
const HEADER_BYTES = 20
/** The first Noise message is an ephemeral key, after a length of two bytes. */
const KEY_BYTES = 32

type Newcomer = Holder & {
  readonly raw: MultiaddrConnection
  /** A range that members have used is a site of its own. */
  readonly site: string
  readonly isMemberRange: boolean
  /** Whether a member has used this very address. */
  readonly isMemberHost: boolean
  activeMs: number
  /** True when its handshake may start, false if it closed before. */
  readonly turn: PromiseWithResolvers<boolean>
}

/** A member's earlier addresses, and the range that it last came from. */
export type Seen = { readonly peerId: string; readonly addresses: readonly string[]; readonly range?: string }

type MakeEncrypter<Components> = (components: Components) => ConnectionEncrypter
type Upgraded = Required<Pick<ConnectionGater, 'denyInboundUpgradedConnection'>>

export class Newcomers {
  readonly #gate: Pick<Gate, 'isMember'>
  readonly #all = new Map<MessageStream, Newcomer>()
  /** Connections that await their handshake, newest last. */
  readonly #waiting = new Set<Newcomer>()
  /** Handshakes started within HANDSHAKE_MS, except those of members. */
  readonly #handshakes = new Set<Newcomer>()
  /** Those of them that are older than HANDSHAKE_MS, oldest first. */
  readonly #expired = new Set<Newcomer>()
  readonly #memberRanges: MemberAddresses
  readonly #memberHosts: MemberAddresses
  readonly #times = new WeakMap<MessageStream, SetupTime>()
  readonly #budget = new CpuBudget(HANDSHAKES_SHARE)
  readonly #charge: (cpuMs: number) => void
  readonly #siteRate = new TokenBucket(RANGE)
  /** Requests for a handshake, by site and by range. */
  readonly #asked = new RecentCounts()
  /**
   * Handshakes that have not proven a membership, by address. Counting requests would push a peer further back with
   * each retry.
   */
  readonly #begun = new RecentCounts()
  #isReleasing = false
  #retry: NodeJS.Timeout | undefined

  /** `seen` has the most recent first. */
  constructor(
    gate: Pick<Gate, 'isMember' | 'revocationTest'>,
    charge: (cpuMs: number) => void,
    seen: readonly Seen[] = [],
  ) {
    this.#charge = charge
    this.#gate = gate
    this.#memberRanges = new MemberAddresses(gate)
    this.#memberHosts = new MemberAddresses(gate)
    for (const { peerId, addresses, range = [] } of seen.toReversed()) {
      const announced = addresses.flatMap((address) => hostIn(multiaddr(address)) ?? [])
      for (const host of announced) this.#memberHosts.note(host, peerId)
      for (const one of announced.map(rangeOf).concat(range)) this.#memberRanges.note(one, peerId)
    }
  }

  /** The address ranges that members have used, the latest last. */
  memberRanges(): string[] {
    return this.#memberRanges.list().filter((group) => !group.startsWith('relay '))
  }

  isMemberRange(range: string): boolean {
    return this.#memberRanges.has(range)
  }

  isMemberHost(host: string): boolean {
    return this.#memberHosts.has(host)
  }

  /** For libp2p's `connectionGater`. Connections that pass here are then checked by `others`. */
  gater(others: ConnectionGater & Upgraded): ConnectionGater {
    return {
      ...others,
      denyInboundConnection: async (raw) => !(await this.admits(raw)),
      denyInboundUpgradedConnection: async (peer, raw) => {
        if (this.#gate.isMember(peer.toString())) this.proven(raw, peer.toString())
        // A stranger counts here until it is open.
        if (await others.denyInboundUpgradedConnection(peer, raw)) return true
        this.proven(raw, undefined)
        return false
      },
      denyOutboundConnection: (_peer, raw) => {
        const time = new SetupTime(raw)
        this.#times.set(raw, time)
        time.begin(this.#charge)
        return false
      },
      denyOutboundUpgradedConnection: async (peer, raw) => {
        const host = hostIn(raw.remoteAddr)
        if (this.#gate.isMember(peer.toString())) {
          this.#times.get(raw)?.waive()
          if (host !== undefined) this.#noteMember({ group: rangeOf(host), host }, peer.toString())
        }
        if (await others.denyOutboundUpgradedConnection?.(peer, raw)) return true
        this.#times.get(raw)?.end()
        return false
      },
    }
  }

  /** Wraps an encrypter, so that its inbound handshakes wait for their turn. */
  paced<Components>(make: MakeEncrypter<Components>): MakeEncrypter<Components> {
    return (components) => {
      const inner = make(components)
      return {
        ...inner,
        secureOutbound: (raw: MessageStream, options?: SecureConnectionOptions) => inner.secureOutbound(raw, options),
        secureInbound: async (raw: MessageStream, options?: SecureConnectionOptions) => {
          const turn = this.handshake(raw)
          if (!(await (options?.signal ? untilAborted(turn, options.signal) : turn)))
            throw new WireError('closed', 'the connection ended before its handshake')
          return await inner.secureInbound(raw, options)
        },
      }
    }
  }

  /** Resolves when libp2p may start to set the connection up, or with false if it has closed. */
  async admits(raw: MultiaddrConnection): Promise<boolean> {
    const host = hostIn(raw.remoteAddr)
    // A relay can make up any number of peers, so they share one range.
    const group = host === undefined ? `relay ${relayIn(raw.remoteAddr)}` : rangeOf(host)
    const isMemberRange = this.#memberRanges.has(group)
    const site = isMemberRange ? group : siteOf(group)
    const newcomer: Newcomer = {
      raw,
      group,
      host,
      site,
      isMemberRange,
      isMemberHost: host !== undefined && this.isMemberHost(host),
      activeMs: performance.now(),
      turn: Promise.withResolvers(),
    }
    const { maxReadBufferLength } = raw
    raw.maxReadBufferLength = WAITING_BYTES_MAX
    const turn = newcomer.turn.promise.finally(() => {
      raw.maxReadBufferLength = maxReadBufferLength
    })
    this.#makeRoom(group)
    this.#all.set(raw, newcomer)
    this.#times.set(raw, new SetupTime(raw))
    const onClose = () => {
      this.#all.delete(raw)
      this.#waiting.delete(newcomer)
      newcomer.turn.resolve(false)
    }
    raw.addEventListener('close', onClose, { once: true })
    // QUIC has completed its handshake, and has no other.
    if (isQuic(raw.remoteAddr)) {
      this.#enqueue(newcomer)
      return await turn
    }
    const spoke = Promise.withResolvers<boolean>()
    peek(raw, HEADER_BYTES, () => {
      newcomer.activeMs = performance.now()
      spoke.resolve(true)
    })
    return await Promise.race([spoke.promise, turn])
  }

  /**
   * Call once Noise has been negotiated. Resolves when the handshake may start, or with false if the connection has
   * closed.
   */
  async handshake(raw: MessageStream): Promise<boolean> {
    const newcomer = this.#all.get(raw)
    if (newcomer === undefined) return false
    peek(raw, 2 + KEY_BYTES, (bytes) => {
      if (bytes.readUint16BE() === KEY_BYTES) this.#enqueue(newcomer)
      else raw.abort(new WireError('malformed', 'the first Noise message is not a key'))
    })
    if ((await newcomer.turn.promise) && raw.status === 'open') return true
    // It has cost no handshake.
    this.#end(newcomer)
    return false
  }

  /** Marks the connection as authenticated. `member` is the peer id, unless it is a stranger's. */
  proven(raw: MultiaddrConnection, member: string | undefined): void {
    const newcomer = this.#all.get(raw)
    if (newcomer === undefined) return
    this.#all.delete(raw)
    if (member === undefined) {
      this.#times.get(raw)?.end()
      return
    }
    this.#times.get(raw)?.waive()
    this.#noteMember(newcomer, member)
    if (newcomer.host !== undefined) this.#begun.subtract(newcomer.host)
    this.#end(newcomer)
  }

  #noteMember({ group, host }: Pick<Holder, 'group' | 'host'>, peerId: string): void {
    this.#memberRanges.note(group, peerId)
    if (host !== undefined) this.#memberHosts.note(host, peerId)
  }

  #makeRoom(group: string): void {
    if (this.#all.size < UNPROVEN_MAX) return
    const waiting = [...this.#all.values()].filter((one) => !this.#handshakes.has(one))
    const others = waiting.filter(({ isMemberRange }) => !isMemberRange)
    const idle = waiting.length - others.length <= SPARED_MAX ? others : waiting
    yielding(idle, group)?.raw.abort(new Error('silent connection evicted to make room for another'))
  }

  #enqueue(newcomer: Newcomer): void {
    if (!this.#all.has(newcomer.raw)) return
    newcomer.activeMs = performance.now()
    for (const key of new Set([newcomer.site, newcomer.group])) this.#asked.add(key)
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
      if (!next.isMemberRange) this.#siteRate.take(1, next.site)
      if (next.host !== undefined) this.#begun.add(next.host)
      this.#waiting.delete(next)
      this.#handshakes.add(next)
      setTimeout(() => this.#expire(next), HANDSHAKE_MS).unref()
      this.#times.get(next.raw)?.begin(this.#pay)
      next.turn.resolve(true)
    }
  }

  #next(): Newcomer | undefined {
    const underWay = new Map<string, number>()
    for (const { site } of this.#handshakes) underWay.set(site, (underWay.get(site) ?? 0) + 1)
    const ranges = this.#asked
    const begunBy = ({ host = '' }: Newcomer) => this.#begun.of(host)
    const isMembers = (one: Newcomer) => one.isMemberHost && begunBy(one) < MEMBER_HOST_HANDSHAKES_MAX
    const isFlooded =
      [...this.#handshakes].filter(({ isMemberRange }) => isMemberRange).length >= MEMBER_RANGES.handshakesMax
    const goesFirst = (one: Newcomer) =>
      one.isMemberRange && (!isFlooded || ranges.of(one.group) <= MEMBER_RANGES.askedMax)
    const compare = (a: Newcomer, b: Newcomer) =>
      (underWay.get(a.site) ?? 0) - (underWay.get(b.site) ?? 0) ||
      Number(goesFirst(b)) - Number(goesFirst(a)) ||
      Number(isLocalRange(a.group)) - Number(isLocalRange(b.group)) ||
      ranges.of(a.site) - ranges.of(b.site) ||
      ranges.of(a.group) - ranges.of(b.group) ||
      Number(isMembers(b)) - Number(isMembers(a)) ||
      begunBy(a) - begunBy(b)
    let next: Newcomer | undefined
    for (const one of this.#waiting) {
      const mayBegin = one.isMemberRange || this.#siteRate.tokens(one.site) > 0
      if (mayBegin && (next === undefined || compare(one, next) <= 0)) next = one
    }
    return next
  }

  readonly #pay = (workedMs: number): void => {
    this.#budget.charge(workedMs + UNMEASURED_MS)
    this.#charge(workedMs + UNMEASURED_MS)
  }

  #expire(newcomer: Newcomer): void {
    if (!this.#handshakes.has(newcomer)) return
    this.#expired.add(newcomer)
    if (!this.#isReleasing) this.#release()
  }

  /**
   * Frees slots at an even pace. Otherwise a flood's handshakes would come in bursts, each of which holds up the event
   * loop.
   */
  #release(): void {
    const [oldest] = this.#expired
    this.#isReleasing = oldest !== undefined
    if (oldest === undefined) return
    const pauseMs = Math.max(HANDSHAKE_MS / HANDSHAKES_MAX, Math.min(this.#budget.waitMs, RELEASE_MS_MAX))
    setTimeout(() => this.#release(), pauseMs).unref()
    this.#end(oldest)
  }

  #end(newcomer: Newcomer): void {
    this.#expired.delete(newcomer)
    if (this.#handshakes.delete(newcomer)) this.#beginNext()
  }
}

/** How often each key was added, in this period and the last. */
class RecentCounts {
  #now = new Map<string, number>()
  #before = new Map<string, number>()
  #sinceMs = performance.now()

  add(key: string): void {
    if (performance.now() - this.#sinceMs > ASKED.periodMs || this.#now.size >= ASKED.max) {
      this.#before = this.#now
      this.#now = new Map()
      this.#sinceMs = performance.now()
    }
    this.#now.set(key, (this.#now.get(key) ?? 0) + 1)
  }

  subtract(key: string): void {
    const count = this.#now.get(key) ?? 0
    if (count > 0) this.#now.set(key, count - 1)
  }

  of(key: string): number {
    return (this.#now.get(key) ?? 0) + (this.#before.get(key) ?? 0)
  }
}

/** Calls back when at least `count` bytes have arrived, without consuming them. */
function peek(raw: MessageStream, count: number, heard: (bytes: Buffer) => void): void {
  let bytes = Buffer.alloc(0)
  const onMessage = ({ data }: StreamMessageEvent) => {
    bytes = Buffer.concat([bytes, data.subarray()])
    if (bytes.byteLength < count) return
    raw.removeEventListener('message', onMessage)
    raw.unshift(bytes)
    heard(bytes)
  }
  raw.addEventListener('message', onMessage)
}
