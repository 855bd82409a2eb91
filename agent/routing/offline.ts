/**
 * Remembers the services that disappeared because their node went offline, for `agent service ls`. Nothing is routed to them, and they are
 * forgotten when the agent restarts.
 */

const KEPT_MS_MAX = 7 * 24 * 60 * 60_000
/** Per network. See `keyToForget`. */
const ENTRIES_MAX = 1_000
/** A node that shuts down withdraws its offers just before it disconnects. If it stays connected for longer, the service was removed. */
const SHUTDOWN_MS_MAX = 10_000
/** The connection to an unplugged node can outlive its leases by this long. */
const DEAD_LINK_MS_MAX = 2 * 60_000

type Entry<T> = { instance: T; seenMs: number; isWithdrawn: boolean }

export class OfflineInstances<T extends { peerId: string }> {
  readonly #entries = new Map<string, Entry<T>>()
  readonly #isConnected: (instance: T) => boolean

  constructor(isConnected: (instance: T) => boolean) {
    this.#isConnected = isConnected
  }

  add(key: string, entry: Entry<T>): void {
    // Without a connection to watch, a shutdown cannot be told from a removal.
    if (entry.isWithdrawn && !this.#isConnected(entry.instance)) return
    this.#entries.set(key, entry)
    if (this.#entries.size > ENTRIES_MAX) this.delete(keyToForget(this.#entries, ({ instance }) => instance.peerId))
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

/** The oldest entry of the publisher that has the most, so that a member that floods a list displaces only its own. */
export function keyToForget<T>(entries: ReadonlyMap<string, T>, publisherOf: (entry: T) => string): string {
  const shares = new Map<string, { oldest: string; count: number }>()
  let largest = { oldest: '', count: 0 }
  for (const [key, entry] of entries) {
    const share = shares.get(publisherOf(entry)) ?? { oldest: key, count: 0 }
    if (share.count++ === 0) shares.set(publisherOf(entry), share)
    if (share.count > largest.count) largest = share
  }
  return largest.oldest
}
