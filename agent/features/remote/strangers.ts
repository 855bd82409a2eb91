/**
 * Limits the endpoint's connections that have not yet made an authenticated request: how many there are, how long they last, and how many TLS
 * handshakes they cause. Limits are per address range, and shared fairly by the addresses in it, so a flood mostly shuts out its own sender.
 */
import { rangeOf } from '../../engine/mesh/addresses.ts'
import { siteBudget } from '../../engine/mesh/limits/site-budget.ts'
import { type Holder, yielding } from '../../engine/mesh/limits/yielding.ts'

/** For the handshake, the headers and the body together. */
const AUTHENTICATE_MS_MAX = 10_000
const CONNECTIONS_MAX = 256
const CONNECTIONS_PER_RANGE_MAX = 32
/** For all ranges together. A handshake costs about a millisecond of CPU. */
const HANDSHAKES = { burst: 256, everyMs: 8 }
/** Per second. */
const HANDSHAKES_PER_RANGE_MAX = 64
/** Once a range has used this many, the rest is kept for its addresses that have used none. */
const HANDSHAKES_SHARED_MAX = 32

type Connection = { destroy(): unknown; once(event: 'close', listener: () => void): unknown }
type Waiting = Holder & { host: string; connection: Connection; timer: NodeJS.Timeout }

export class Strangers {
  readonly #waiting = new Map<Connection, Waiting>()
  /** Handshakes in the current second that have not led to an authenticated request, by range and by address. */
  readonly #handshakes = new Map<string, number>()
  readonly #handshakesOfHosts = new Map<string, number>()
  /** The address that each token was last used from. It has a limit of its own, and its range is exempt from the total of handshakes. */
  readonly #known = new Map<string, string>()
  readonly #now: () => number
  readonly #isInBudget: (host: string) => boolean
  #second = 0

  constructor(now = () => performance.now()) {
    this.#now = now
    this.#isInBudget = siteBudget(HANDSHAKES, now)
  }

  /** Counts a new connection. If this returns false, the caller closes it before any handshake. */
  admits(connection: Connection, host: string): boolean {
    const group = rangeOf(host)
    if (!this.#mayShakeHands(group, host)) return false
    const leaving = this.#yieldingTo(group, host)
    if (leaving !== undefined) {
      this.#remove(leaving.connection)
      leaving.connection.destroy()
    }
    const timer = setTimeout(() => connection.destroy(), AUTHENTICATE_MS_MAX).unref()
    this.#waiting.set(connection, { connection, group, host, activeMs: this.#now(), timer })
    connection.once('close', () => this.#remove(connection))
    return true
  }

  /** The connection has made an authenticated request, and no longer counts. */
  release(connection: Connection, accessToken: string): void {
    const waiting = this.#waiting.get(connection)
    if (waiting === undefined) return
    this.#remove(connection)
    this.#known.set(accessToken, waiting.host)
    this.#count(waiting.group, waiting.host, -1)
  }

  /** Whether a token was last used from this address range. */
  isKnown(range: string): boolean {
    return this.#known.values().some((one) => rangeOf(one) === range)
  }

  forget(accessToken: string): void {
    this.#known.delete(accessToken)
  }

  /** If there is no room: the oldest connection of the busiest address, in the newcomer's range if that is full, or else in the fullest that is not known. */
  #yieldingTo(group: string, host: string): Waiting | undefined {
    const all = [...this.#waiting.values()]
    const busiestIn = (range: string | undefined) =>
      yielding(
        all.filter((one) => one.group === range).map((one) => ({ ...one, group: one.host })),
        host,
      )
    if (all.filter((one) => one.group === group).length >= CONNECTIONS_PER_RANGE_MAX) return busiestIn(group)
    if (all.length < CONNECTIONS_MAX) return undefined
    const known = new Set(this.#known.values().map(rangeOf))
    const unknown = all.filter((one) => !known.has(one.group))
    return busiestIn(yielding(unknown.length > 0 ? unknown : all, group)?.group)
  }

  #mayShakeHands(group: string, host: string): boolean {
    const second = Math.floor(this.#now() / 1_000)
    if (second !== this.#second) {
      this.#second = second
      this.#handshakes.clear()
      this.#handshakesOfHosts.clear()
    }
    const [ofRange, ofHost] = [this.#handshakes.get(group) ?? 0, this.#handshakesOfHosts.get(host) ?? 0]
    const known = [...this.#known.values()]
    const hasShare = known.includes(host)
      ? ofHost < HANDSHAKES_SHARED_MAX
      : ofRange < (ofHost === 0 ? HANDSHAKES_PER_RANGE_MAX : HANDSHAKES_SHARED_MAX)
    if (!hasShare || !(this.isKnown(group) || this.#isInBudget(host))) return false
    this.#count(group, host, 1)
    return true
  }

  #count(group: string, host: string, change: 1 | -1): void {
    this.#handshakes.set(group, Math.max(0, (this.#handshakes.get(group) ?? 0) + change))
    this.#handshakesOfHosts.set(host, Math.max(0, (this.#handshakesOfHosts.get(host) ?? 0) + change))
  }

  #remove(connection: Connection): void {
    clearTimeout(this.#waiting.get(connection)?.timer)
    this.#waiting.delete(connection)
  }
}
