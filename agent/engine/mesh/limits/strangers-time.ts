/**
 * Limits strangers to half of the event loop's time, in short slices, of which address ranges get equal time, and so do the addresses within each.
 * Expensive input therefore slows only its sender: the rest stays unread, and flow control stops the peer.
 *
 * This covers every protocol, because it hooks in below them, where connections, muxer frames and inbound streams are read.
 * Each request and response is processed in a charged turn, which ends when its handler first waits: a handler that goes on must take another. Only the
 * bytes of requested content are free, so that downloads stay fast.
 *
 * Members are outside that half, except in `chargedTurn`. Each of their connections has its own slice of every turn of the event loop instead.
 *
 * A stranger's request stops waiting when its stream closes. Work that cannot stop there must be limited by its owner: see leftovers.ts and served-streams.ts.
 *
 * Known gap: accepting TCP connections and QUIC's native threads are outside that half, and a turn is never
 * interrupted.
 */

import { type Connection, type Stream, StreamMessageEvent } from '@libp2p/interface'
import { WireError } from '../../../../protocols/error.ts'
import { paceFrames } from '../../../../protocols/frame.ts'
import { setLatest } from '../../../../protocols/latest.ts'
import { cpuMs, TimeSlice } from '../../../base/slices.ts'
import { hostIn, siteOf, tenantOf } from '../addresses.ts'
import type { Gate } from '../admission/gate.ts'
import { groupOf } from '../connections.ts'
import { QuicMuxer } from '../transports/quic-muxer.ts'
import { closedSignal } from './closed-streams.ts'
import { type Account, type Framed, holdFrames, holdQuic, type Raw, SLICE_MS_MAX } from './held-connection.ts'

/** Handed to a protocol at once: up to eighty requests. */
const PIECE_BYTES = 4 * 1024
/** Burst allowance: honest strangers send a lot when a node starts, and little later. With 20 ms, thirty nodes took twice as long to converge. */
const BURST_MS = 1_000
/** The queue rests at most this many times as long as it has worked. Work outside it, such as on new connections, could otherwise stop all ranges. */
const RESTS_MAX = 8
/** Such work may add this much rest at most, so that it does not outlast a flood for long. */
const DEBT_MS_MAX = 2_000
/** In one piece. After a few seconds of silence, honest peers take the connection for dead. */
const REST_MS_MAX = 1_000
/** Charged for a TLS handshake, which native code performs later, where it cannot be measured. */
const HANDSHAKE_MS = 2
/** Charged for each turn: going round the event loop takes longer than tiny work, and is not measured with it. */
const TURN_MS = 0.03
/** A turn cannot be interrupted, and a command needs several. So what a turn takes beyond `freeMs` is charged this many more times, which keeps long turns rare. */
const LONG_TURN = { freeMs: 10, surcharge: 3 }
/** Peers that have disconnected share one range. Otherwise a stranger could leave its input behind for free. */
const GONE = 'gone'
/** Members take their charged turns as one range, so that none waits behind a stranger in its own. */
const MEMBERS = 'members'
/**
 * Connections that have proven nothing take their turns as one range for each port, in which the real ranges are the addresses. Each new range
 * goes first, so a flood from ever new ones would otherwise leave no turn to anybody else.
 */
const UNPROVEN = { endpoint: 'endpoint', bulk: 'bulk' }
/** Further turns of an address are refused. Honest peers wait for one per stream at most. */
export const WAITING_MAX = 1_024
/** Ranges whose use of time is remembered; the one served longest ago is forgotten. More than can be connected. */
const RANGES_KEPT_MAX = 4_096
/** The same for the addresses of each. */
const HOSTS_KEPT_MAX = 16

type Work = () => void
/** Whose turn it is. `host` is as `tenantOf` gives it, or the range for work without a connection. */
type Sender = { readonly range: string; readonly host?: string | undefined }
/** A range's work by address. Among those that have had equal time, the first is next. */
type Queues = Map<string | undefined, Set<Work>>

export class StrangersTime {
  readonly #gate: Pick<Gate, 'isMember'>
  /** Queued work by address range. Among those that have had equal time, the first is next. */
  readonly #waiting = new Map<string, Queues>()
  #ranges = new UsedTime<string>(RANGES_KEPT_MAX)
  /** By range. */
  readonly #hosts = new Map<string, UsedTime<string | undefined>>()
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
   * Resolves on this connection's turn. The caller's work is counted until it next waits, plus `laterMs` for what follows.
   *
   * @throws {WireError} `refused` if too much is waiting; the signal's reason
   */
  async turn(connection: Connection | undefined, laterMs = 0, signal?: AbortSignal): Promise<void> {
    if (connection !== undefined && this.#isMember(connection))
      return await new Promise((resolve) => this.#sliceOf(connection).later(resolve))
    await this.#wait(connection === undefined ? { range: GONE } : this.#senderOf(connection), signal)
    this.#spend(laterMs, 0)
  }

  /** Like `turn`, but members wait and are charged too. For work that strangers can cause through them. */
  chargedTurn(connection: Connection | undefined, signal?: AbortSignal): Promise<void> {
    if (connection === undefined || !this.#isMember(connection)) return this.turn(connection, 0, signal)
    return this.#wait({ range: MEMBERS }, signal)
  }

  /** Like `turn`, for input from an address range that has no connection to the mesh. One that `isKnown` waits behind no others of that kind. */
  rangeTurn(range: string, signal: AbortSignal, isKnown = false): Promise<void> {
    const site = siteOf(range)
    return this.#wait(
      isKnown ? { range: `known ${site}`, host: range } : { range: UNPROVEN.endpoint, host: site },
      signal,
    )
  }

  /** Starts a TLS handshake on the address range's turn. Returns a function that cancels it. */
  handshake(range: string, begin: Work): () => void {
    const work = () => {
      this.#spend(HANDSHAKE_MS, 0)
      begin()
    }
    const sender = { range: UNPROVEN.bulk, host: siteOf(range) }
    this.#add(sender, work)
    return () => this.#cancel(sender, work)
  }

  /** Charges for work that was not delayed. Callers must limit their own rate. */
  charge(costMs: number): void {
    this.#spend(costMs, 0)
  }

  /** Like `turn`, for work that cannot wait for strangers to rest. Callers go on one per turn of the event loop, and must limit their own rate. */
  urgentTurn(): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>()
    this.#urgent = this.#urgent.then(() => new Promise((done) => this.#run(resolve, done)))
    return promise
  }

  /** For a stream that is read with `Frames`: each frame waits for its turn, even if it was buffered while the reader was busy. */
  pace(stream: Stream, connection: Connection): void {
    // Responses are still wanted after a close, and so are a member's last frames, although the gate has forgotten it by then.
    const signal = stream.direction === 'inbound' && !this.#isMember(connection) ? closedSignal(stream) : undefined
    paceFrames(stream, () =>
      this.#isMember(connection) ? this.#sliceOf(connection).turn() : this.turn(connection, 0, signal),
    )
  }

  /** Holds all of a stranger's input on the stream until its turn. */
  hold(stream: Stream, connection: Connection): void {
    const sender = this.#senderOf(connection)
    holdStream(
      stream as unknown as Held,
      () => this.#isMember(connection),
      (work) => this.#add(sender, work),
      (work) => this.#cancel(sender, work),
    )
  }

  /** Throttles the connection's input. */
  watch(connection: Connection): void {
    const { muxer, maConn } = connection as unknown as Internals
    let sender = this.#senderOf(connection)
    muxer?.addEventListener('stream', ({ detail }) => {
      this.hold(detail, connection)
      this.#holdNegotiation(detail, connection)
    })
    const account: Account = {
      isMember: () => this.#isMember(connection),
      own: this.#sliceOf(connection),
      inTurn: (work) => {
        sender = this.#senderOf(connection)
        this.#add(sender, work)
      },
      isSpent: () => this.#restMs > 0 || (this.#unqueuedMs ?? 0) >= SLICE_MS_MAX,
      spend: (costMs, workedMs) => {
        if (this.#extraMs === undefined) this.#noteUse(sender, costMs)
        this.#spend(costMs, workedMs)
      },
    }
    if (muxer instanceof QuicMuxer) holdQuic(muxer, account)
    else if (muxer !== undefined) holdFrames(muxer, maConn, account)
  }

  /**
   * Negotiation waits until its reply is sent, and the handler starts right after. The peer chooses that moment by reading, and could release
   * thousands of streams at once.
   */
  #holdNegotiation(stream: Stream, connection: Connection): void {
    const dispatch = stream.dispatchEvent.bind(stream)
    // One at most for each stream, so it is never refused.
    let cancel: (() => void) | undefined
    stream.dispatchEvent = (event) => {
      if (event.type === 'close') cancel?.()
      if (event.type !== 'drain' || stream.protocol !== '' || this.#isMember(connection)) return dispatch(event)
      if (cancel !== undefined || !['open', 'closing'].includes(stream.status)) return true
      const sender = this.#senderOf(connection)
      const work = () => {
        cancel = undefined
        dispatch(event)
      }
      cancel = () => this.#cancel(sender, work)
      this.#add(sender, work)
      return true
    }
  }

  #senderOf(connection: Connection): Sender {
    const range = siteOf(groupOf(connection))
    const host = hostIn(connection.remoteAddr)
    return { range, host: host && tenantOf(host) }
  }

  #sliceOf(connection: Connection): TimeSlice {
    const slice = this.#slices.get(connection) ?? new TimeSlice()
    this.#slices.set(connection, slice)
    return slice
  }

  #isMember({ remotePeer }: Connection): boolean {
    return this.#gate.isMember(remotePeer.toString())
  }

  #wait(sender: Sender, signal: AbortSignal | undefined): Promise<void> {
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted()
      if ((this.#waiting.get(sender.range)?.get(sender.host)?.size ?? 0) >= WAITING_MAX)
        throw new WireError('refused', 'too much work is waiting for its turn')
      const work = () => {
        signal?.removeEventListener('abort', cancel)
        resolve()
      }
      const cancel = () => {
        this.#cancel(sender, work)
        reject(signal?.reason as Error)
      }
      signal?.addEventListener('abort', cancel, { once: true })
      this.#add(sender, work)
    })
  }

  #add({ range, host }: Sender, work: Work): void {
    const queues: Queues = this.#waiting.get(range) ?? new Map()
    this.#waiting.set(range, queues.set(host, (queues.get(host) ?? new Set()).add(work)))
    if (this.#isRunning) return
    this.#isRunning = true
    this.#next()
  }

  /** An empty queue would still take a turn, and a flood from many ranges would leave thousands. */
  #cancel({ range, host }: Sender, work: Work): void {
    const queues = this.#waiting.get(range)
    const queue = queues?.get(host)
    queue?.delete(work)
    if (queue?.size === 0) queues?.delete(host)
    if (queues?.size === 0) this.#waiting.delete(range)
  }

  #next(): void {
    const next = this.#ranges.takeLeastServed(this.#waiting)
    if (next === undefined) {
      this.#isRunning = false
      this.#ranges = new UsedTime(RANGES_KEPT_MAX)
      this.#hosts.clear()
      return
    }
    const [range, waiting] = next
    const [host, queue] = this.#hostsOf(range).takeLeastServed(waiting) ?? [undefined, new Set<Work>()]
    const [work] = queue
    if (work !== undefined) queue.delete(work)
    if (queue.size > 0) waiting.set(host, queue)
    if (waiting.size > 0) this.#waiting.set(range, waiting)
    this.#run(work, (costMs) => {
      this.#noteUse({ range, host }, costMs)
      const restMs = Math.min(this.#restMs, RESTS_MAX * costMs, REST_MS_MAX)
      if (restMs > 0) setTimeout(() => this.#next(), restMs)
      else this.#next()
    })
  }

  #noteUse({ range, host }: Sender, costMs: number): void {
    // Unproven connections get as much as their ranges would alone, but no more than all others together.
    const rangeCount = Object.hasOwn(UNPROVEN, range) ? (this.#waiting.get(range)?.size ?? 0) : 1
    this.#ranges.add(range, costMs / Math.max(1, Math.min(rangeCount, this.#waiting.size - 1)))
    this.#hostsOf(range).add(host, costMs)
  }

  #hostsOf(range: string): UsedTime<string | undefined> {
    const hosts =
      this.#hosts.get(range) ?? new UsedTime(Object.hasOwn(UNPROVEN, range) ? RANGES_KEPT_MAX : HOSTS_KEPT_MAX)
    setLatest(this.#hosts, range, hosts, RANGES_KEPT_MAX)
    return hosts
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
      const workedMs = cpuMs() - startedMs
      const surchargeMs = LONG_TURN.surcharge * Math.max(0, workedMs - LONG_TURN.freeMs)
      const costMs = Math.max(0, workedMs + surchargeMs + (this.#extraMs ?? 0))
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

/** Start-time fair queuing: the time that each party has had. One that has had less than the party served last saves up nothing. */
class UsedTime<Key> {
  readonly #usedMs = new Map<Key, number>()
  readonly #keptMax: number
  /** What the party served last had before its turn. */
  #levelMs = 0

  constructor(keptMax: number) {
    this.#keptMax = keptMax
  }

  add(key: Key, costMs: number): void {
    setLatest(this.#usedMs, key, this.#of(key) + costMs, this.#keptMax)
  }

  /** Removes and returns the first entry among those that have had the least. */
  takeLeastServed<Value>(waiting: Map<Key, Value>): [Key, Value] | undefined {
    let least: [Key, Value] | undefined
    for (const entry of waiting) {
      if (least === undefined || this.#of(entry[0]) < this.#of(least[0])) least = entry
      if (this.#of(least[0]) === this.#levelMs) break
    }
    if (least === undefined) return undefined
    this.#levelMs = this.#of(least[0])
    waiting.delete(least[0])
    return least
  }

  #of(key: Key): number {
    return Math.max(this.#levelMs, this.#usedMs.get(key) ?? 0)
  }
}

/** Private in libp2p's types, but present in 3.x. */
type Internals = { muxer?: Framed; maConn: Raw }
type Held = Stream & {
  readBuffer: { byteLength: number; sublist(from: number, to: number): Uint8Array; consume(bytes: number): void }
  /** Delivers buffered data unless the reader has paused. */
  dispatchReadBuffer(): void
  /** Aborts the stream if its read buffer overflows. */
  checkReadBufferLength(): void
  onRemoteCloseWrite(): void
  /** Yamux only: lets the peer send more. */
  sendWindowUpdate?(): void
}

/**
 * Holds a stream's input until its turn, unless the sender is a member. Input is dropped once the stream has closed: it can no longer be answered, and
 * no limit counts it, so a peer could queue any amount by resetting its streams.
 */
function holdStream(
  stream: Held,
  isMember: () => boolean,
  inTurn: (work: Work) => void,
  cancel: (work: Work) => void,
): void {
  const dispatch = stream.dispatchReadBuffer.bind(stream)
  const end = stream.onRemoteCloseWrite.bind(stream)
  const update = stream.sendWindowUpdate?.bind(stream)
  const letSend = () => {
    try {
      if (stream.status === 'open') update?.()
    } catch {
      // The connection is closing.
    }
  }
  let isHeld = false
  let isEnding = false
  // The gate forgets a member when its connection closes.
  const wasMember = isMember()
  const isReady = () =>
    stream.readBuffer.byteLength > 0 && stream.readStatus === 'readable' && stream.listenerCount('message') > 0
  const dropIfClosed = () => {
    if (stream.status === 'open' || stream.status === 'closing' || wasMember) return
    stream.readBuffer.consume(stream.readBuffer.byteLength)
  }
  const handOn = () => {
    isHeld = false
    dropIfClosed()
    if (isReady()) {
      const piece = stream.readBuffer.sublist(0, Math.min(PIECE_BYTES, stream.readBuffer.byteLength))
      stream.readBuffer.consume(piece.byteLength)
      stream.dispatchEvent(new StreamMessageEvent(piece))
    }
    stream.dispatchReadBuffer()
    if (isHeld) return
    letSend()
    if (isEnding) end()
  }
  stream.dispatchReadBuffer = () => {
    if (isHeld) {
      stream.checkReadBufferLength()
      return
    }
    dropIfClosed()
    if (!isReady() || isMember()) {
      dispatch()
      return
    }
    isHeld = true
    inTurn(handOn)
  }
  stream.addEventListener('close', () => {
    if (!isHeld) return dropIfClosed()
    cancel(handOn)
    handOn()
  })
  // Readers act on the end of the stream immediately, and would miss held data.
  stream.onRemoteCloseWrite = () => {
    isEnding = isHeld
    if (!isHeld) end()
  }
  if (update !== undefined)
    stream.sendWindowUpdate = () => {
      if (!isHeld) update()
    }
}
