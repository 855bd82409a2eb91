/**
 * Remembers the services that disappeared because their node went offline, for `agent service ls`. Nothing is routed to them, and they are
 * forgotten when the agent restarts.
 */

const KEPT_MS_MAX = 7 * 24 * 60 * 60_000
/** Per network. The oldest are forgotten first. */
const ENTRIES_MAX = 1_000
/** A node that shuts down withdraws its offers just before it disconnects. If it stays connected for longer, the service was removed. */
const SHUTDOWN_MS_MAX = 10_000
/** The connection to an unplugged node can outlive its leases by this long. */
const DEAD_LINK_MS_MAX = 2 * 60_000

type Entry<T> = { instance: T; seenMs: number; isWithdrawn: boolean }

export class OfflineInstances<T> {
  readonly #entries = new Map<string, Entry<T>>()
  readonly #isConnected: (instance: T) => boolean

  constructor(isConnected: (instance: T) => boolean) {
    this.#isConnected = isConnected
  }

  add(key: string, entry: Entry<T>): void {
    // Without a connection to watch, a shutdown cannot be told from a removal.
    if (entry.isWithdrawn && !this.#isConnected(entry.instance)) return
    const [oldest] = this.#entries.keys()
    if (oldest !== undefined && this.#entries.size >= ENTRIES_MAX) this.#entries.delete(oldest)
    this.#entries.set(key, entry)
  }

  delete(key: string): void {
    this.#entries.delete(key)
  }

  list(): Entry<T>[] {
    return [...this.#entries.values()].filter(
      ({ instance, isWithdrawn }) => !(isWithdrawn && this.#isConnected(instance)),
    )
  }

  sweep(nowMs: number): void {
    for (const [key, { instance, seenMs, isWithdrawn }] of this.#entries) {
      const connectedMsMax = isWithdrawn ? SHUTDOWN_MS_MAX : DEAD_LINK_MS_MAX
      if (nowMs - seenMs > (this.#isConnected(instance) ? connectedMsMax : KEPT_MS_MAX)) this.#entries.delete(key)
    }
  }
}
