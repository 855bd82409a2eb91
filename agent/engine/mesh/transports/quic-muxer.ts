/**
 * A libp2p muxer over one QUIC connection. The first stream carries the hello (protocols/hello/spec.md), and no other
 * is opened or accepted before that succeeds. A peer that sends too much before then is disconnected, and so is a
 * stranger that sends masses of tiny frames.
 */

import { setTimeout as delay } from 'node:timers/promises'
import {
  type AbortOptions,
  ConnectionClosedError,
  type CreateStreamOptions,
  StreamMessageEvent,
  type StreamMuxer,
  type StreamMuxerEvents,
  TypedEventEmitter,
} from '@libp2p/interface'
import { untilAborted } from '../../../base/abort.ts'
import { countBuffer } from '../limits/buffer-totals.ts'
import { hasRoomForStream } from '../limits/stream-counts.ts'
import type { QuicConnection } from './quic-connection.ts'
import { QuicInput } from './quic-input.ts'
import { type NativeStream, QuicStream, STREAM_WINDOW_BYTES } from './quic-stream.ts'

/**
 * For all streams of a connection, sized for sixteen stalled readers. Tunnels never stall here: see
 * tunnels/credit-stream.ts.
 */
export const CONNECTION_WINDOW_BYTES = 64 * 1024 * 1024
/**
 * What a stream costs without any data. One frame can open thousands, and they outlive a reset for as long as the peer
 * likes.
 */
const STREAM_BYTES = 32 * 1024
/** Input allowed before the hello completes: its messages of up to 35 KB each, plus what an honest peer pipelines. */
const UNPROVEN_BYTES_MAX = 256 * 1024
/** How often that limit is checked. */
const UNPROVEN_LOOK_MS = 50
/** How often a stranger's input is checked after the hello. A flood queues up in native memory for this long. */
const STRANGER_LOOK_MS = 250
/** How often a member is checked for having become a stranger. Keep-alives wake the agent as often. */
const MEMBER_LOOK_MS = 1_000
/** Poll interval while waiting for incoming packets. */
const HEARD_LOOK_MS = 50
/** The native code counts whole milliseconds. */
const RTT_LEAST_MS = 0.5
/** Time for the last data to arrive after the streams are closed, since QUIC's close discards it. */
const FAREWELL_MS_MAX = 500

const NOTHING = new Uint8Array()

type StrangerLimits = {
  /** Counts tiny frames, and returns false if there were too many. */
  charge(packedFrames: number): boolean
  /** Counts the input that the native code keeps after the connection's end (quic-draining.ts). */
  leave(unreadBytes: number): void
  /** Whether it keeps too much of that. */
  isFull(): boolean
}

export class QuicMuxer extends TypedEventEmitter<StreamMuxerEvents> implements StreamMuxer<QuicStream> {
  readonly protocol = '/quic-v1'
  streams: QuicStream[] = []
  status: 'open' | 'closing' | 'closed' = 'open'
  /** Resolves when the next inbound stream may be taken; undefined if it need not wait. */
  turn = (): Promise<void> | undefined => undefined
  /** Resolves when a stream that has just read may read again; undefined if it need not wait. */
  afterRead = (_sizeBytes: number, _stream: Pick<QuicStream, 'direction' | 'protocol'>): Promise<void> | undefined =>
    undefined
  /** Resolves when a stream may hand on what it has just read; undefined if it need not wait. */
  beforeDelivery = (): Promise<void> | undefined => undefined
  readonly #raw: QuicConnection
  readonly #over = new AbortController()
  readonly #isMember: () => boolean
  readonly #input = new QuicInput()
  readonly #limits: StrangerLimits
  #nextLook: NodeJS.Timeout
  /** Whether libp2p listens for streams. */
  #isAccepting = false
  /** New streams and reads that wait for their turn. */
  #waiting = 0
  /** Streams that have been taken, and for which the native code may hold input. */
  #holding = 0
  #unwrittenBytes = 0
  /** As of the last check. The gate forgets a member whose connection has closed. */
  #isTrusted = false
  /** The most of `#heldBytesMax` that is still unread. The streams end with the connection, but that frees nothing. */
  #leftBytes = 0

  constructor(raw: QuicConnection, isMember: () => boolean, limits: StrangerLimits) {
    super()
    this.#raw = raw
    this.#isMember = isMember
    this.#limits = limits
    raw.addEventListener('close', () => this.abort(new ConnectionClosedError('the connection was closed')), {
      once: true,
    })
    void raw.ended.then(() => this.#isTrusted || isMember() || this.#settle())
    this.#nextLook = setTimeout(() => void this.#look(), UNPROVEN_LOOK_MS).unref()
    countBuffer(raw, () =>
      isMember() ? 0 : this.#unreadBytesMax + this.#unwrittenBytes + this.#holding * STREAM_BYTES,
    )
  }

  /** The hello's stream: the first one that the dialler opens. */
  async first(signal: AbortSignal): Promise<QuicStream> {
    const { direction } = this.#raw
    return this.#add(await this.#opened(direction, signal), direction)
  }

  async createStream(options?: CreateStreamOptions): Promise<QuicStream> {
    if (this.status !== 'open') throw new Error('the connection is closing')
    return this.#add(await this.#opened('outbound', options?.signal), 'outbound')
  }

  // biome-ignore lint/suspicious/noExplicitAny: as it is overloaded in the class
  override addEventListener(...args: [any, any, any?]): void {
    super.addEventListener(...args)
    if (args[0] !== 'stream' || this.#isAccepting || this.status === 'closed') return
    this.#isAccepting = true
    void this.#accept()
  }

  /** For Liveness: as QUIC measures it. */
  get rttMs(): number {
    return Math.max(RTT_LEAST_MS, this.#raw.stats.rttMs)
  }

  /** For Liveness: resolves with the round-trip time once a packet arrives, which QUIC's keep-alive ensures. */
  async ping(): Promise<number> {
    await this.#raw.refreshStats()
    const before = this.#raw.stats.udpRxDatagrams
    for (;;) {
      await delay(HEARD_LOOK_MS, undefined, { signal: this.#over.signal, ref: false })
      await this.#raw.refreshStats()
      if (this.#raw.stats.udpRxDatagrams === before) continue
      this.#heard()
      return this.rttMs
    }
  }

  /** For Liveness: 0 if the peer closed the connection gracefully. */
  get remoteGoAway(): 0 | undefined {
    return this.#raw.stats.frameRxConnectionClose > 0 ? 0 : undefined
  }

  async close(options?: AbortOptions): Promise<void> {
    if (this.status !== 'open') return
    this.status = 'closing'
    try {
      await Promise.all(this.streams.map((stream) => stream.close(options)))
      const farewellMs = Math.min(FAREWELL_MS_MAX, 20 + 2 * this.rttMs)
      await delay(farewellMs, undefined, { signal: AbortSignal.any([this.#over.signal, ...signalsOf(options)]) })
    } catch {
      // Streams that do not close in time are reset.
    }
    this.abort(new ConnectionClosedError('the connection was closed'))
  }

  abort(error: Error): void {
    if (this.status === 'closed') return
    this.status = 'closed'
    clearTimeout(this.#nextLook)
    this.#over.abort(error)
    for (const stream of this.streams.splice(0)) stream.abort(error)
  }

  async #accept(): Promise<void> {
    try {
      for (;;) {
        const native = await this.#opened('inbound')
        const turn = this.turn()
        if (turn !== undefined) {
          this.#heard()
          await this.#wait(turn)
          if (this.status === 'closed') return
        }
        const isTaken = hasRoomForStream(this.streams)
        const stream = this.#add(native, 'inbound')
        if (isTaken) this.safeDispatchEvent('stream', { detail: stream })
        else stream.abort(new Error('too many streams'))
      }
    } catch {
      // The connection is over, and its own close says why.
    }
  }

  async #wait(turn: Promise<void>): Promise<void> {
    this.#waiting++
    await turn
    this.#waiting--
  }

  #add(native: NativeStream, direction: 'inbound' | 'outbound'): QuicStream {
    const heard = (sizeBytes: number) => {
      this.#input.read(sizeBytes)
      this.#heard()
      const turn = this.afterRead(sizeBytes, stream)
      return turn && this.#wait(turn)
    }
    this.#holding++
    const emptied = () => this.#holding--
    const writing = (sizeBytes: number) => {
      this.#unwrittenBytes += sizeBytes
    }
    const beforeDelivery = () => this.beforeDelivery()
    const stream: QuicStream = new QuicStream({
      native,
      direction,
      log: this.#raw.log,
      heard,
      beforeDelivery,
      emptied,
      writing,
    })
    this.streams.push(stream)
    const forget = () => {
      this.streams = this.streams.filter((one) => one !== stream)
    }
    stream.addEventListener('close', forget, { once: true })
    return stream
  }

  /** Resets a stream that opens after the signal has fired or the connection has closed. */
  async #opened(direction: 'inbound' | 'outbound', signal?: AbortSignal | null): Promise<NativeStream> {
    const opening = this.#raw.openStream(direction)
    const ended = AbortSignal.any([this.#over.signal, ...(signal ? [signal] : [])])
    try {
      return await untilAborted(opening, ended)
    } catch (error) {
      opening.then(
        (late) => {
          late.reset()
          late.release()
        },
        () => undefined,
      )
      throw error
    }
  }

  /** Signals activity to the connection's listeners, as incoming bytes do on TCP. */
  #heard(): void {
    this.#raw.dispatchEvent(new StreamMessageEvent(NOTHING))
  }

  /** Whether the peer may have opened streams that only the native code knows. */
  get #mayHaveUntaken(): boolean {
    return !this.#isAccepting || this.#waiting > 0
  }

  /** The most input that the native code can hold. */
  get #heldBytesMax(): number {
    const windowsBytes = this.#mayHaveUntaken ? CONNECTION_WINDOW_BYTES : this.#holding * STREAM_WINDOW_BYTES
    return Math.min(this.#input.unreadBytes, windowsBytes, CONNECTION_WINDOW_BYTES)
  }

  /** Beyond what the streams count themselves. */
  get #unreadBytesMax(): number {
    const countedBytes = this.streams.reduce((sum, stream) => sum + stream.assumedBytes, 0)
    return Math.max(0, this.#heldBytesMax - countedBytes)
  }

  /** Counts what has arrived since the last check, which may have been none. */
  #settle(): void {
    const before = this.#input.unreadBytes
    this.#limits.charge(this.#input.update(this.#raw.stats) ?? 0)
    this.#limits.leave(Math.min(this.#leftBytes + this.#input.unreadBytes - before, CONNECTION_WINDOW_BYTES))
  }

  async #look(): Promise<void> {
    this.#isTrusted = this.#isAccepting && this.#isMember()
    if (!this.#isTrusted) {
      await this.#raw.refreshStats()
      if (this.status !== 'closed') this.#checkInput()
    }
    if (this.status === 'closed') return
    const provenMs = this.#isTrusted ? MEMBER_LOOK_MS : STRANGER_LOOK_MS
    this.#nextLook = setTimeout(() => void this.#look(), this.#isAccepting ? provenMs : UNPROVEN_LOOK_MS).unref()
  }

  #checkInput(): void {
    const { stats } = this.#raw
    const packedFrames = this.#input.update(stats)
    this.#leftBytes = Math.max(this.#heldBytesMax, Math.min(this.#leftBytes, this.#input.unreadBytes))
    if (!this.#limits.charge(packedFrames ?? 0)) this.#raw.abort(new Error('too many tiny frames'))
    else if (!this.#isAccepting && stats.udpRxBytes > UNPROVEN_BYTES_MAX)
      this.#raw.abort(new Error('too much was sent before the hello'))
    else if (this.#isAccepting && !this.#isMember() && this.#limits.isFull())
      this.#raw.abort(new Error('strangers have left too much unread input'))
    // Buffers are measured on input, and no stream reports input that is behind a gap.
    else if (this.#isAccepting && packedFrames !== undefined) this.#heard()
  }
}

function signalsOf(options: AbortOptions | undefined): AbortSignal[] {
  return options?.signal ? [options.signal] : []
}
