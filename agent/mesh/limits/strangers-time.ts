/**
 * Limits strangers to half of the event loop's time, in short slices, round-robin by address range. Expensive input therefore slows only its sender: the
 * rest stays unread, and flow control stops the peer.
 *
 * This covers every protocol, because it hooks in below them, where inbound streams and muxer frames are read. Streams that this node opened are never
 * delayed, and neither are members.
 */

import { setImmediate as nextTurn } from 'node:timers/promises'
import { type Connection, type MultiaddrConnection, type Stream, StreamMessageEvent } from '@libp2p/interface'
import type { Gate } from '../admission/gate.ts'
import { groupOf } from '../connections.ts'
import { cpuMs } from './cpu-budget.ts'

/** Handed to a protocol at once: up to eighty requests. */
const PIECE_BYTES = 4 * 1024
/** Time spent on muxer frames (new streams, pings) before yielding. 64 KiB of data takes a tenth of this. */
const FRAMES_MS_MAX = 5
/** Burst allowance: honest strangers send a lot when a node starts, and little later. With 20 ms, thirty nodes took twice as long to converge. */
const BURST_MS = 1_000
const NOTHING = new Uint8Array()

type Work = () => void

export class StrangersTime {
  readonly #gate: Pick<Gate, 'isMember'>
  /** Queued work by address range; the first range is next. */
  readonly #waiting = new Map<string, Set<Work>>()
  #isRunning = false
  /** When strangers will have rested for as long as they worked. */
  #restedMs = 0

  constructor(gate: Pick<Gate, 'isMember'>) {
    this.#gate = gate
  }

  /** Resolves on this connection's turn. The caller's work is counted until it next waits. */
  async turn(connection: Connection | undefined): Promise<void> {
    if (connection === undefined || this.#isMember(connection)) await nextTurn()
    else await new Promise<void>((resolve) => this.#add(groupOf(connection), resolve))
  }

  /** Throttles unsolicited input on the connection for as long as the peer is a stranger. */
  watch(connection: Connection): void {
    const { muxer, maConn } = connection as unknown as Internals
    const range = groupOf(connection)
    const isMember = () => this.#isMember(connection)
    const inTurn = (work: Work) => this.#add(range, work)
    const cancel = (work: Work) => void this.#waiting.get(range)?.delete(work)
    const hold = (stream: Stream) => holdStream(stream as unknown as Held, isMember, inTurn, cancel)
    for (const stream of connection.streams) if (stream.direction === 'inbound') hold(stream)
    muxer?.addEventListener('stream', ({ detail }) => hold(detail))
    if (muxer?.decoder !== undefined) holdFrames(muxer as Framed, maConn, isMember, inTurn, (ms) => this.#charge(ms))
  }

  #isMember({ remotePeer }: Connection): boolean {
    return this.#gate.isMember(remotePeer.toString())
  }

  #add(range: string, work: Work): void {
    const waiting = this.#waiting.get(range)
    if (waiting === undefined) this.#waiting.set(range, new Set([work]))
    else waiting.add(work)
    if (this.#isRunning) return
    this.#isRunning = true
    this.#next()
  }

  #next(): void {
    const [first] = this.#waiting
    if (first === undefined) {
      this.#isRunning = false
      return
    }
    const [range, waiting] = first
    const [work] = waiting
    if (work !== undefined) waiting.delete(work)
    this.#waiting.delete(range)
    if (waiting.size > 0) this.#waiting.set(range, waiting)
    let startedMs = 0
    setImmediate(() => {
      startedMs = cpuMs()
      work?.()
    })
    // Runs after the work and its microtasks, which precede the next immediate.
    setImmediate(() => this.#rest(cpuMs() - startedMs))
  }

  #charge(workedMs: number): void {
    this.#restedMs = Math.max(this.#restedMs, performance.now() - workedMs) + 2 * workedMs
  }

  #rest(workedMs: number): void {
    this.#charge(workedMs)
    const restMs = this.#restedMs - performance.now() - BURST_MS
    if (restMs > 0) setTimeout(() => this.#next(), restMs)
    else this.#next()
  }
}

/** Private in libp2p's types, but present in 3.x. */
type Internals = { muxer?: Muxer; maConn: Raw }
type Raw = MultiaddrConnection & Pick<Stream, 'readStatus'> & { onData(data: Uint8Array): void }
type Muxer = Partial<Framed> & {
  addEventListener(type: 'stream', listener: (event: { detail: Stream }) => void): void
  abort(error: Error): void
}
/** Yamux. */
type Framed = {
  /** Buffers data that it has not decoded yet. */
  decoder: { buffer: { append(data: Uint8Array): void }; emitFrames(data: Uint8Array): Iterable<unknown> }
  onData(data: Uint8Array): void
  handleFrame(frame: unknown): void
  abort(error: Error): void
}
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

/** Pauses the connection until its next turn once frames have used up their time slice. */
function holdFrames(
  muxer: Framed,
  raw: Raw,
  isMember: () => boolean,
  inTurn: (work: Work) => void,
  charge: (workedMs: number) => void,
): void {
  const { decoder } = muxer
  let isHeld = false
  const take = (data: Uint8Array) => {
    const startedMs = cpuMs()
    for (const frame of decoder.emitFrames(data)) {
      muxer.handleFrame(frame)
      if (cpuMs() - startedMs < FRAMES_MS_MAX || isMember()) continue
      isHeld = true
      return
    }
  }
  const goOn = () => {
    isHeld = false
    if (raw.status !== 'open') return
    try {
      take(NOTHING)
      if (isHeld) inTurn(goOn)
      else raw.resume()
    } catch (error) {
      muxer.abort(error as Error)
      raw.abort(error as Error)
    }
  }
  muxer.onData = (data) => {
    if (isHeld) {
      decoder.buffer.append(data)
      return
    }
    take(data)
    if (!isHeld) return
    raw.pause()
    inTurn(goOn)
  }
  // One read may hold thousands of Noise messages, each too small to use up a slice.
  const read = raw.onData.bind(raw)
  raw.onData = (data) => {
    const startedMs = isMember() ? undefined : cpuMs()
    read(data)
    const workedMs = startedMs === undefined ? 0 : cpuMs() - startedMs
    if (workedMs < FRAMES_MS_MAX) return
    charge(workedMs)
    if (isHeld || raw.readStatus !== 'readable') return
    isHeld = true
    raw.pause()
    inTurn(goOn)
  }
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
    if (!isHeld) return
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
