/**
 * The strangers' budget of time: half of the event loop, in short turns, of which address ranges (/24, /48) get equal
 * time. While the budget is spent, a stranger's input stays unread, and flow control stops the sender.
 *
 * Two things are charged: reading a connection, and each request or response. A turn ends when its handler first
 * waits, so a handler that goes on must take another. Requested content is free, so that downloads stay fast.
 *
 * Members are outside the budget. Each of their connections has a slice of every turn of the event loop instead.
 *
 * Known gap: accepting TCP connections, sending queued output and QUIC's native threads are outside the budget, and a
 * turn is never interrupted.
 */

import type { Connection, Stream } from '@libp2p/interface'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { WireError } from '../../../../protocols/error.ts'
import { paceFrames } from '../../../../protocols/frame.ts'
import { cpuMs, TimeSlice } from '../../../base/slices.ts'
import { siteOf } from '../addresses.ts'
import type { Gate } from '../admission/gate.ts'
import { groupOf } from '../connections.ts'
import { muxerOf, transportOf } from '../patches/connection.ts'
import { throttleYamux } from '../patches/yamux-throttle.ts'
import { QuicMuxer } from '../transports/quic-muxer.ts'
import { closedSignal, dropInputOnClose } from './closed-streams.ts'
import { type Account, SLICE_MS_MAX, throttleQuic } from './read-costs.ts'

/** Honest strangers send a lot when a node starts. With 20 ms, thirty nodes took twice as long to converge. */
const BURST_MS = 1_000
/** The queue rests at most this many times as long as it has worked, so that work outside the queue cannot stop it. */
const RESTS_MAX = 8
/** The most rest that work outside the queue can add, so that the rest does not outlast a flood for long. */
const DEBT_MS_MAX = 2_000
/** The longest single rest. After a few seconds of silence, honest peers take the connection for dead. */
const REST_MS_MAX = 1_000
/** Charged for a TLS handshake, which native code performs later, where it cannot be measured. */
const HANDSHAKE_MS = 2
/** Charged for each turn: going round the event loop takes longer than tiny work, and is not measured with it. */
const TURN_MS = 0.03
/** Further turns of a range are refused. Honest peers wait for one turn per stream at most. */
export const WAITING_MAX = 1_024
/** Ranges whose use of time is remembered: more than can be connected. The one served longest ago is forgotten. */
const RANGES_KEPT_MAX = 4_096
/** Parties that take their turns like one address range each. */
const SHARED = {
  /** Peers that have disconnected. A stranger could otherwise leave its input behind for free. */
  gone: 'gone',
  /** Members, in `chargedTurn`. */
  members: 'members',
  /** Clients that have proven nothing. A flood from ever new ranges would otherwise get every turn. */
  endpoint: 'endpoint',
  bulk: 'bulk',
}

type Work = () => void

export class StrangersTime {
  readonly #gate: Pick<Gate, 'isMember'>
  /** Queued work by address range. Among ranges that have had equal time, the first is next. */
  readonly #waiting = new Map<string, Set<Work>>()
  #used = new UsedTime()
  readonly #slices = new WeakMap<Connection, TimeSlice>()
  #isRunning = false
  /** When strangers will have rested for as long as they worked. */
  #restedMs = 0
  /** While queued work runs: what to charge on top of its measured time. */
  #extraMs: number | undefined
  /** Charged outside the queue in this turn of the event loop, if anything was. */
  #unqueuedMs: number | undefined
  #urgent: Promise<unknown> = Promise.resolve()

  constructor(gate: Pick<Gate, 'isMember'>) {
    this.#gate = gate
  }

  /**
   * Resolves on the connection's turn. The caller's work is charged until it next waits, plus `laterMs`.
   *
   * @throws {WireError} `refused` if too much is waiting; the signal's reason
   */
  async turn(connection: Connection | undefined, laterMs = 0, signal?: AbortSignal): Promise<void> {
    if (connection !== undefined && this.#isMember(connection))
      return await new Promise((resolve) => this.#sliceOf(connection).later(resolve))
    await this.#wait(connection === undefined ? SHARED.gone : siteOf(groupOf(connection)), signal)
    this.#spend(laterMs, 0)
  }

  /** Like `turn`, but members wait and are charged too. For work that strangers can cause through members. */
  chargedTurn(connection: Connection | undefined, signal?: AbortSignal): Promise<void> {
    if (connection === undefined || !this.#isMember(connection)) return this.turn(connection, 0, signal)
    return this.#wait(SHARED.members, signal)
  }

  /** Like `turn`, for a client that is no peer. A range that `isKnown` does not wait behind unknown ones. */
  rangeTurn(range: string, signal: AbortSignal, isKnown = false): Promise<void> {
    return this.#wait(isKnown ? `known ${siteOf(range)}` : SHARED.endpoint, signal)
  }

  /** Starts the TLS handshake of a bulk connection in a turn. Returns a function that cancels it. */
  handshake(begin: Work): () => void {
    const work = () => {
      this.#spend(HANDSHAKE_MS, 0)
      begin()
    }
    this.#add(SHARED.bulk, work)
    return () => this.#cancel(SHARED.bulk, work)
  }

  /** Charges for work that was not delayed. Callers must limit their own rate. */
  charge(costMs: number): void {
    this.#spend(costMs, 0)
  }

  /**
   * Like `turn`, for work that cannot wait for strangers to rest. One caller goes on in each turn of the event loop.
   * Callers must limit their own rate.
   */
  urgentTurn(): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>()
    this.#urgent = this.#urgent.then(() => new Promise((done) => this.#run(resolve, done)))
    return promise
  }

  /** Makes each frame that `Frames` reads from the stream wait for a turn, even a frame that was buffered. */
  pace(stream: Stream, connection: Connection): void {
    // Responses are still wanted after a close, and so are a member's last frames.
    const signal = stream.direction === 'inbound' && !this.#isMember(connection) ? closedSignal(stream) : undefined
    paceFrames(stream, () =>
      this.#isMember(connection) ? this.#sliceOf(connection).turn() : this.turn(connection, 0, signal),
    )
  }

  /** Charges for reading the connection, and throttles its input. */
  watch(connection: Connection): void {
    const range = siteOf(groupOf(connection))
    const account: Account = {
      isMember: () => this.#isMember(connection),
      own: this.#sliceOf(connection),
      inTurn: (work) => this.#add(range, work),
      isSpent: () => this.#restMs > 0 || (this.#unqueuedMs ?? 0) >= SLICE_MS_MAX,
      spend: (costMs, workedMs) => {
        if (this.#extraMs === undefined) this.#used.add(range, costMs)
        this.#spend(costMs, workedMs)
      },
    }
    const muxer = muxerOf(connection)
    muxer.addEventListener('stream', ({ detail }) => this.#isMember(connection) || dropInputOnClose(detail))
    if (muxer instanceof QuicMuxer) throttleQuic(muxer, account)
    else throttleYamux(muxer, transportOf(connection), account)
  }

  #sliceOf(connection: Connection): TimeSlice {
    return this.#slices.getOrInsertComputed(connection, () => new TimeSlice())
  }

  #isMember({ remotePeer }: Connection): boolean {
    return this.#gate.isMember(remotePeer.toString())
  }

  #wait(range: string, signal: AbortSignal | undefined): Promise<void> {
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted()
      if ((this.#waiting.get(range)?.size ?? 0) >= WAITING_MAX)
        throw new WireError('refused', 'too much work is waiting for its turn')
      const work = () => {
        signal?.removeEventListener('abort', cancel)
        resolve()
      }
      const cancel = () => {
        this.#cancel(range, work)
        reject(signal?.reason as Error)
      }
      signal?.addEventListener('abort', cancel, { once: true })
      this.#add(range, work)
    })
  }

  #add(range: string, work: Work): void {
    this.#waiting.getOrInsertComputed(range, () => new Set()).add(work)
    if (this.#isRunning) return
    this.#isRunning = true
    this.#next()
  }

  /** An empty queue would still take a turn, and a flood from many ranges would leave thousands. */
  #cancel(range: string, work: Work): void {
    const queue = this.#waiting.get(range)
    queue?.delete(work)
    if (queue?.size === 0) this.#waiting.delete(range)
  }

  #next(): void {
    const next = this.#used.takeLeastServed(this.#waiting)
    if (next === undefined) {
      this.#isRunning = false
      this.#used = new UsedTime()
      return
    }
    const [range, queue] = next
    const [work] = queue
    if (work !== undefined) queue.delete(work)
    if (queue.size > 0) this.#waiting.set(range, queue)
    this.#run(work, (costMs) => {
      this.#used.add(range, costMs)
      const restMs = Math.min(this.#restMs, RESTS_MAX * costMs, REST_MS_MAX)
      if (restMs > 0) setTimeout(() => this.#next(), restMs)
      else this.#next()
    })
  }

  #run(work: Work | undefined, done: (costMs: number) => void): void {
    let startedMs = 0
    setImmediate(() => {
      startedMs = cpuMs()
      this.#extraMs = TURN_MS
      work?.()
    })
    // Runs after the work and its microtasks, which precede the next immediate.
    setImmediate(() => {
      const costMs = Math.max(0, cpuMs() - startedMs + (this.#extraMs ?? 0))
      this.#charge(costMs)
      this.#extraMs = undefined
      done(costMs)
    })
  }

  #spend(costMs: number, workedMs: number): void {
    if (this.#extraMs !== undefined) {
      this.#extraMs += costMs - workedMs
      return
    }
    if (costMs === 0) return
    if (this.#restMs < DEBT_MS_MAX) this.#charge(costMs)
    if (this.#unqueuedMs === undefined)
      setImmediate(() => {
        this.#unqueuedMs = undefined
      })
    this.#unqueuedMs = (this.#unqueuedMs ?? 0) + costMs
  }

  #charge(workedMs: number): void {
    this.#restedMs = Math.max(this.#restedMs, performance.now() - workedMs) + 2 * workedMs
  }

  get #restMs(): number {
    return this.#restedMs - performance.now() - BURST_MS
  }
}

/** Start-time fair queuing: the time that each range has had. An idle range saves up nothing. */
class UsedTime {
  readonly #usedMs = new BoundedMap<string, number>(RANGES_KEPT_MAX)
  /** What the range served last had before its turn. */
  #levelMs = 0

  add(range: string, costMs: number): void {
    this.#usedMs.set(range, this.#of(range) + costMs)
  }

  /** Removes and returns the first entry among the ranges that have had the least. */
  takeLeastServed<Value>(waiting: Map<string, Value>): [string, Value] | undefined {
    let least: [string, Value] | undefined
    for (const entry of waiting) {
      if (least === undefined || this.#of(entry[0]) < this.#of(least[0])) least = entry
      if (this.#of(least[0]) === this.#levelMs) break
    }
    if (least === undefined) return undefined
    this.#levelMs = this.#of(least[0])
    waiting.delete(least[0])
    return least
  }

  #of(range: string): number {
    return Math.max(this.#levelMs, this.#usedMs.get(range) ?? 0)
  }
}
