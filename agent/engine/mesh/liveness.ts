/**
 * Detects dead links: a silent connection is pinged, and aborted if nothing arrives. The timing depends on its use:
 *
 * - Data passed in either direction and nothing has arrived since: pinged once after a second, and dead 3 s later.
 * - In use (a tunnel, a transfer): pinged after two seconds.
 * - Idle: pinged after seven seconds, and dead 4 s later.
 *
 * Add up to one tick to each. This uses yamux's 12-byte ping, whereas libp2p's connection monitor opens a stream each
 * time (about 1 KB and ten times the CPU). Only one side pings, since a ping is itself a sign of life. The reply gives
 * the round-trip time that yamux needs to grow its windows, so its own keep-alive is off.
 *
 * On a saturated link, the sender's ping waits behind its own data. So a node that has only been receiving sends a
 * heartbeat every second or so.
 */

import { setTimeout as delay } from 'node:timers/promises'
import type { Connection } from '@libp2p/interface'
import type { Log } from '../../base/log.ts'
import { every } from '../../base/loop.ts'
import { muxerOf, transportOf } from './patches/connection.ts'
import { readStatusOf } from './patches/message-streams.ts'

/** Silence before a ping. An idle link costs about 600 bytes per half minute, including TCP headers. */
const SILENT_MS = 7_000
/** The same for a connection in use, and after data that may need a reply. */
const USED_SILENT_MS = 2_000
const OWED_SILENT_MS = 1_000
/** Long enough for a busy machine and a satellite. */
const ANSWER_MS = 4_000
/** The same when a caller is waiting: a machine that stalls this long is as good as dead. */
const QUICK_ANSWER_MS = 2_500
/** On slow or congested links, wait at least this many round trips. */
const ROUND_TRIPS_MIN = 4
/** Anyone on the path, such as a relay, can send bytes, but only the peer can answer a ping. */
const PING_MS_MAX = 10_000
/** The slowest link on which data counts as still queued, 64 kbit/s, and the longest that a queue is taken to last. */
const SLOW_BYTES_PER_MS = 8
export const BACKLOG_MS_MAX = 120_000
/**
 * Background traffic, or the one Noise message that anybody on the path can fill with stray bytes, stays below this.
 */
const BACKLOG_MS_MIN = 10_000
const TICK_MS = 500
const HEARTBEAT_MS = 1_000
/**
 * A yamux window update of zero bytes for a stream that does not exist, which peers ignore. Yamux allows only one
 * unanswered ping.
 */
const HEARTBEAT = { type: 1, flag: 0, streamID: 2 ** 31 - 1, length: 0 }
/** Size of an encrypted yamux ping or window update. These show that a peer is alive, but do not count as activity. */
const CONTROL_BYTES_MAX = 30
/**
 * How often the round trip is measured on a link that is never silent. The first one, during the handshakes, is too
 * long.
 */
const MEASURE_MS = 60_000
/**
 * After a wait that ran out: what arrived while our own event loop was stuck is read before anybody is declared dead.
 */
const CATCH_UP_MS = 100

type Link = {
  readonly connection: Connection
  heardMs: number
  /** When data other than control frames last passed in either direction. */
  activeMs: number
  /** When the first data arrived since this node last sent anything. */
  unansweredMs: number | undefined
  /** When a slow link would have delivered the data so far, in both directions. */
  drainedMs: number
  rttMs: number | undefined
  measuredMs: number
  asking: boolean
  /** When the unanswered ping was sent. Yamux would chain each further one to it, without limit. */
  pingedMs: number | undefined
  /** Called on the next bytes that arrive. */
  readonly waiting: Set<() => void>
}

export class Liveness implements Disposable {
  readonly #links = new Map<string, Link>()
  readonly #log: Log
  readonly #isUsed: (connection: Connection) => boolean
  readonly #dead = new WeakSet<Connection>()
  #ticks: Disposable | undefined

  constructor(log: Log, isUsed: (connection: Connection) => boolean) {
    this.#log = log
    this.#isUsed = isUsed
  }

  /** Watches a connection from now until it closes. */
  watch(connection: Connection): void {
    const link: Link = {
      connection,
      heardMs: performance.now(),
      activeMs: Number.NEGATIVE_INFINITY,
      unansweredMs: undefined,
      drainedMs: 0,
      rttMs: undefined,
      measuredMs: Number.NEGATIVE_INFINITY,
      asking: false,
      pingedMs: undefined,
      waiting: new Set(),
    }
    this.#links.set(connection.id, link)
    const transport = transportOf(connection)
    const note = (data: { byteLength: number }) => {
      if (data.byteLength <= CONTROL_BYTES_MAX) return
      link.activeMs = performance.now()
      const drainedMs = Math.max(link.drainedMs, link.activeMs) + data.byteLength / SLOW_BYTES_PER_MS
      link.drainedMs = Math.min(drainedMs, link.activeMs + BACKLOG_MS_MAX)
    }
    transport.addEventListener('message', ({ data }) => {
      link.heardMs = performance.now()
      if (data.byteLength > CONTROL_BYTES_MAX) link.unansweredMs ??= link.heardMs
      note(data)
      for (const heard of link.waiting) heard()
    })
    const send = transport.send.bind(transport)
    transport.send = (data) => {
      note(data)
      link.unansweredMs = undefined
      return send(data)
    }
    connection.addEventListener('close', () => this.#forget(connection.id), { once: true })
    this.#ticks ??= every(TICK_MS, () => this.#look())
    void this.#ask(link, ANSWER_MS)
    link.measuredMs = Number.NEGATIVE_INFINITY
  }

  /** Whether the connection was aborted for its silence. */
  isDead(connection: Connection): boolean {
    return this.#dead.has(connection)
  }

  rttMs(connection: Connection): number | undefined {
    return this.#links.get(connection.id)?.rttMs
  }

  /** Monotonic time of the last activity other than control frames; the earliest possible time if unknown. */
  activeMs(connection: Connection): number {
    return this.#links.get(connection.id)?.activeMs ?? Number.NEGATIVE_INFINITY
  }

  /** Whether so much data has passed lately that a reply may be waiting behind it. */
  mayBeCongested(connection: Connection): boolean {
    return (this.#links.get(connection.id)?.drainedMs ?? 0) - performance.now() > BACKLOG_MS_MIN
  }

  /**
   * Whether the peer gives a sign of life on this connection within `waitMs`, and has left no ping unanswered for long.
   * Never rejects, never closes anything.
   */
  async isAlive(connection: Connection, waitMs: number): Promise<boolean> {
    const link = this.#links.get(connection.id)
    if (link === undefined || connection.status !== 'open') return false
    const isHeard = await this.#hears(link, waitMs)
    const isOverdue = link.pingedMs !== undefined && performance.now() - link.pingedMs > PING_MS_MAX
    return isHeard && (!isOverdue || this.mayBeCongested(connection) || isThrottled(connection))
  }

  [Symbol.dispose](): void {
    this.#ticks?.[Symbol.dispose]()
    this.#links.clear()
  }

  #look(): void {
    const now = performance.now()
    for (const link of this.#links.values()) {
      if (link.heardMs - (link.unansweredMs ?? now) >= HEARTBEAT_MS) sendHeartbeat(link)
      const silentMs = now - link.heardMs
      if (silentMs >= SILENT_MS) void this.#ask(link, ANSWER_MS)
      else if (silentMs >= OWED_SILENT_MS && this.#isAwaited(link, silentMs)) {
        void this.#ask(
          link,
          Math.min(Math.max(QUICK_ANSWER_MS, ROUND_TRIPS_MIN * (link.rttMs ?? 0)), SILENT_MS + ANSWER_MS),
        )
      } else if (now - link.measuredMs >= MEASURE_MS) this.#ping(link)
    }
  }

  /** Whether a caller may be waiting for data on this link. */
  #isAwaited({ connection, heardMs, activeMs }: Link, silentMs: number): boolean {
    return heardMs <= activeMs || (silentMs >= USED_SILENT_MS && this.#isUsed(connection))
  }

  async #ask(link: Link, waitMs: number): Promise<void> {
    if (link.asking) return
    link.asking = true
    const alive = await this.#hears(link, waitMs)
    link.asking = false
    if (alive || !this.#links.has(link.connection.id)) return
    const silentMs = Math.round(performance.now() - link.heardMs)
    this.#log.info({ peerId: link.connection.remotePeer.toString(), silentMs }, 'link.dead')
    this.#dead.add(link.connection)
    link.connection.abort(new Error(`no response for ${silentMs} ms`))
    // A connection that was closed before it was watched sends no further event.
    this.#forget(link.connection.id)
  }

  /**
   * Pings and waits for any data. The ping is never cancelled: yamux treats an unexpected reply as a protocol error and
   * closes the connection.
   */
  async #hears(link: Link, waitMs: number): Promise<boolean> {
    const answered = new AbortController()
    const hear = () => answered.abort()
    link.waiting.add(hear)
    this.#ping(link)
    try {
      await delay(waitMs, undefined, { signal: answered.signal, ref: false })
      await delay(CATCH_UP_MS, undefined, { signal: answered.signal, ref: false })
      return isThrottled(link.connection)
    } catch {
      return true
    } finally {
      link.waiting.delete(hear)
    }
  }

  #ping(link: Link): void {
    const startMs = performance.now()
    if (link.pingedMs !== undefined) return
    link.measuredMs = startMs
    link.pingedMs = startMs
    void muxerOf(link.connection)
      .ping()
      .then(
        () => {
          link.rttMs = muxerOf(link.connection).rttMs ?? performance.now() - startMs
        },
        () => undefined,
      )
      .finally(() => {
        link.pingedMs = undefined
      })
  }

  #forget(id: string): void {
    this.#links.delete(id)
    if (this.#links.size > 0) return
    this.#ticks?.[Symbol.dispose]()
    this.#ticks = undefined
  }
}

/** Whether the peer closed the connection gracefully (yamux's go-away). */
export function closedGracefully(connection: Connection): boolean {
  return muxerOf(connection).remoteGoAway === 0
}

function sendHeartbeat(link: Link): void {
  link.unansweredMs = undefined
  try {
    muxerOf(link.connection).sendFrame?.(HEARTBEAT)
  } catch {
    // The connection is closing.
  }
}

/** While the agent throttles a peer, the peer's answers wait unread. */
function isThrottled(connection: Connection): boolean {
  return readStatusOf(transportOf(connection)) === 'paused'
}
