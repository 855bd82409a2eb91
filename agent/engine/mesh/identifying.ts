/**
 * Tracks which connections have completed identify and are therefore usable. libp2p tries once, for 5 s, and fails silently, so a peer that was busy at
 * that moment would stay connected but unknown forever. This retries, and aborts the connection if the peer never answers, since a new one may work.
 */
import type { AbortOptions, Connection } from '@libp2p/interface'
import { withTimeout } from '../../base/abort.ts'
import type { Log } from '../../base/log.ts'

/** Delay after opening or after a failed attempt: libp2p's own timeout plus a margin. */
const WAIT_MS = 7_000
/** Per attempt: a peer that missed the first 5 s may just be slow. */
const ASK_MS_MAX = 15_000
/** In addition to libp2p's own attempt. */
const TRIES_MAX = 3

type Init = {
  ask: (connection: Connection, options: AbortOptions) => Promise<unknown>
  log: Log
  waitMs?: number
}

export class Identifying implements Disposable {
  readonly #init: Init
  readonly #reported = new WeakSet<Connection>()
  readonly #timers = new Map<Connection, NodeJS.Timeout>()
  readonly #stopping = new AbortController()

  constructor(init: Init) {
    this.#init = init
  }

  has(connection: Connection): boolean {
    return this.#reported.has(connection)
  }

  /** Marks the connection as identified. */
  add(connection: Connection): void {
    this.#reported.add(connection)
    this.#forget(connection)
  }

  /** Call when a connection opens. */
  watch(connection: Connection, tries = 0): void {
    if (this.#stopping.signal.aborted || this.has(connection)) return
    const timer = setTimeout(() => void this.#ask(connection, tries), this.#init.waitMs ?? WAIT_MS).unref()
    this.#timers.set(connection, timer)
  }

  [Symbol.dispose](): void {
    this.#stopping.abort()
    for (const connection of this.#timers.keys()) this.#forget(connection)
  }

  async #ask(connection: Connection, tries: number): Promise<void> {
    this.#timers.delete(connection)
    if (connection.status !== 'open') return
    const peerId = connection.remotePeer.toString()
    if (tries >= TRIES_MAX) {
      this.#init.log.debug({ peerId }, 'peer.identify_failed')
      connection.abort(new Error('the peer did not complete identify'))
      return
    }
    const signal = withTimeout(ASK_MS_MAX, this.#stopping.signal)
    try {
      // Success is reported by the usual identify event.
      await this.#init.ask(connection, { signal })
    } catch {
      this.watch(connection, tries + 1)
    }
  }

  #forget(connection: Connection): void {
    clearTimeout(this.#timers.get(connection))
    this.#timers.delete(connection)
  }
}
