/**
 * Counts strangers' connections that are open or draining in the native code. Each takes 220 KB, and stays after its
 * end for three probe timeouts (RFC 9000, 10.2), even if its handshake failed. The peer chooses how long those are, and
 * the native code does not tell when it lets go.
 */

/**
 * Three times the longest acknowledgement delay (16 s) plus three round trips, each as long as a handshake and a hello
 * may take.
 */
export const DRAINING_MS = 120_000
/**
 * Three probe timeouts, in round trips. Each is one plus four times their variance, which a late acknowledgement can
 * raise to almost three.
 */
const DRAINING_ROUND_TRIPS = 40
/** The longest that a timer can run. */
const TIMER_MS_MAX = 2 ** 31 - 1
/** With this much left in closed connections, strangers must use TCP. */
const UNREAD_BYTES_MAX = 128 * 1024 * 1024
/** Less than this is covered by the number of draining connections. */
const UNREAD_BYTES_FREE = 32 * 1024
/** A connection this slow may outlast the count of its handshake, so it counts with all the output that it can hold. */
const LINGERING = { rttMs: 1_500, bytes: 10 * 1024 * 1024 }

export class DrainingConnections {
  /** Oldest first. */
  readonly #batches: { count: number }[] = []
  readonly #onChange: (count: number) => void
  #count = 0

  constructor(onChange: (count: number) => void = () => undefined) {
    this.#onChange = onChange
  }

  get count(): number {
    return this.#count
  }

  /** `rttMs` is the connection's last round-trip time, which its peer can inflate after the hello. */
  add(count: number, rttMs = 0): void {
    const batch = { count: 0 }
    this.#batches.push(batch)
    this.#change(batch, count)
    setTimeout(
      () => {
        this.#batches.splice(this.#batches.indexOf(batch), 1)
        this.#change(batch, -batch.count)
      },
      Math.min(DRAINING_MS + DRAINING_ROUND_TRIPS * rttMs, TIMER_MS_MAX),
    ).unref()
  }

  /** For a peer that has turned out to be a member. */
  takeBack(): void {
    const batch = this.#batches.findLast(({ count }) => count > 0)
    if (batch !== undefined) this.#change(batch, -1)
  }

  #change(batch: { count: number }, by: number): void {
    batch.count += by
    this.#count += by
    this.#onChange(this.#count)
  }
}

/** Counts the bytes that strangers' closed connections may still hold. */
export class DrainingInput extends DrainingConnections {
  /** From 1, strangers must use TCP. */
  get fullness(): number {
    return this.count / UNREAD_BYTES_MAX
  }

  leave(unreadBytes: number, rttMs: number): void {
    // Being slow costs a stranger nothing, so that alone must not close the ports to members as well.
    const bytes = unreadBytes + (rttMs > LINGERING.rttMs && this.fullness < 1 ? LINGERING.bytes : 0)
    if (bytes > UNREAD_BYTES_FREE) this.add(bytes, rttMs)
  }
}
