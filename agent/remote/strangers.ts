/**
 * Limits the endpoint's connections that have not yet made an authenticated request: how many there are, how long they last, and how many TLS
 * handshakes they cause. Limits are per address range, so a flood mostly shuts out its own sender.
 */
import { rangeOf } from '../mesh/addresses.ts'
import { type Holder, yielding } from '../mesh/limits/yielding.ts'

/** For the handshake, the headers and the body together. */
const AUTHENTICATE_MS_MAX = 10_000
const CONNECTIONS_MAX = 256
const CONNECTIONS_PER_RANGE_MAX = 32
/** Per second. A handshake costs about a millisecond of CPU. */
const HANDSHAKES_MAX = 128
const HANDSHAKES_PER_RANGE_MAX = 32

type Connection = { destroy(): unknown; once(event: 'close', listener: () => void): unknown }
type Waiting = Holder & { connection: Connection; timer: NodeJS.Timeout }

export class Strangers {
  readonly #waiting = new Map<Connection, Waiting>()
  /** Handshakes in the current second that have not led to an authenticated request, by range. */
  readonly #handshakes = new Map<string, number>()
  /** The range that each token was last used from. These are exempt from the total of handshakes. */
  readonly #known = new Map<string, string>()
  readonly #now: () => number
  #total = 0
  #second = 0

  constructor(now = () => performance.now()) {
    this.#now = now
  }

  /** Counts a new connection. If this returns false, the caller closes it before any handshake. */
  admits(connection: Connection, host: string): boolean {
    const group = rangeOf(host)
    const alike = this.#waiting.values().filter((one) => one.group === group)
    if (alike.toArray().length >= CONNECTIONS_PER_RANGE_MAX || !this.#mayShakeHands(group)) return false
    const leaving = this.#waiting.size >= CONNECTIONS_MAX ? yielding(this.#waiting.values(), group) : undefined
    if (leaving !== undefined) {
      this.#remove(leaving.connection)
      leaving.connection.destroy()
    }
    const timer = setTimeout(() => connection.destroy(), AUTHENTICATE_MS_MAX).unref()
    this.#waiting.set(connection, { connection, group, activeMs: this.#now(), timer })
    connection.once('close', () => this.#remove(connection))
    return true
  }

  /** The connection has made an authenticated request, and no longer counts. */
  release(connection: Connection, accessToken: string): void {
    const { group } = this.#waiting.get(connection) ?? {}
    if (group === undefined) return
    this.#remove(connection)
    this.#known.set(accessToken, group)
    this.#handshakes.set(group, Math.max(0, (this.#handshakes.get(group) ?? 0) - 1))
  }

  forget(accessToken: string): void {
    this.#known.delete(accessToken)
  }

  #mayShakeHands(group: string): boolean {
    const second = Math.floor(this.#now() / 1_000)
    if (second !== this.#second) {
      this.#second = second
      this.#total = 0
      this.#handshakes.clear()
    }
    const count = this.#handshakes.get(group) ?? 0
    const isKnown = this.#known.values().some((one) => one === group)
    if (count >= HANDSHAKES_PER_RANGE_MAX || (this.#total >= HANDSHAKES_MAX && !isKnown)) return false
    this.#handshakes.set(group, count + 1)
    this.#total++
    return true
  }

  #remove(connection: Connection): void {
    clearTimeout(this.#waiting.get(connection)?.timer)
    this.#waiting.delete(connection)
  }
}
