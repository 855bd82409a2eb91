/** Charges a peer for what its connection costs below the streams, and makes it wait for its turn (strangers-time.ts). */
import { type MultiaddrConnection, type Stream, StreamMessageEvent } from '@libp2p/interface'
import { PAUSED_BYTES_MAX } from '../../../../protocols/frame.ts'
import { PIECES_PROTOCOL } from '../../../../protocols/pieces/exchange.ts'
import type { TimeSlice } from '../../../base/slices.ts'
import { cpuMs } from '../../../base/slices.ts'
import type { QuicMuxer } from '../transports/quic-muxer.ts'
import { PIECE_BYTES } from './yamux-buffers.ts'

/** Time spent on reading before yielding: for one connection in its turn, and for all strangers together outside theirs. */
export const SLICE_MS_MAX = 5
/** Charged for each new stream, for what cannot be measured when it opens: its timers, its end and its garbage. */
const STREAM_MS = 0.5
/** Charged for each read of a socket: the system call and the buffer come before any measuring. Requested content pays for it. */
const READ_MS = 0.03
/** Charged for each read of a QUIC stream, however small: a round trip through a native thread. */
const QUIC_READ_MS = 0.1
/** This much downloaded content makes a millisecond free. It takes a tenth to half of that. */
const REQUESTED_BYTES_PER_MS = 64 * 1024
/** A read this small never waits, since it may be the last before the connection closes. */
const SMALL_READ_BYTES = 512
/** A member's frames are still handled up to this many after its slice has ended, for the same reason. Each KiB counts as a frame. */
const LATE_FRAMES_MAX = 32
/** After a read of this size, Node may go on reading in the same turn of the event loop. */
const LARGE_READ_BYTES = 32 * 1024
/** Of a stranger's input, decrypted at once. That is up to 200 Noise messages, which need not complete any frame. */
const STEP_BYTES = 4 * 1024
const NOTHING = new Uint8Array()

/** A connection's access to the strangers' time. */
export type Account = {
  isMember(): boolean
  /** Used instead of the rest while the peer is a member. */
  own: TimeSlice
  /** Whether strangers have used up their share, or their slice of this turn of the event loop. */
  isSpent(): boolean
  /** Charges `costMs` for work that has just taken `workedMs`. */
  spend(costMs: number, workedMs: number): void
  inTurn(work: () => void): void
}

/** Private in libp2p's types, but present in 3.x. */
export type Raw = MultiaddrConnection &
  Pick<Stream, 'readStatus'> & {
    readBuffer: { sublist(from: number, to: number): Uint8Array; consume(bytes: number): void }
    onData(data: Uint8Array): void
    onTransportClosed(error?: Error): void
    sendData(data: { byteLength: number }): { sentBytes: number; canSendMore: boolean }
    sendPause(): void
  }
/** Yamux. */
export type Framed = {
  /** The encrypted channel. */
  readonly maConn: Sending
  /** Buffers data that it has not decoded yet. */
  decoder: { buffer: { append(data: Uint8Array): void }; emitFrames(data: Uint8Array): Iterable<Frame> }
  readonly streams: readonly (Stream & Sending & { streamId: number })[]
  _newStream(...args: unknown[]): Sending
  addEventListener(type: 'stream', listener: (event: { detail: Stream }) => void): void
  onData(data: Uint8Array): void
  handleFrame(frame: Frame): void
  abort(error: Error): void
}
type Sending = { processSendQueue(): boolean }
type Frame = { header: { streamID: number }; data?: { byteLength: number } }

/** Yamux: charges for every read and write, and pauses the connection until its turn once it has used up its slice, or strangers their time. */
export function holdFrames(muxer: Framed, raw: Raw, account: Account): void {
  let isHeld = false
  let lateFrames = 0
  const endIfDue = deferEnd(raw, () => isHeld && account.isMember())
  raw.maxReadBufferLength = PAUSED_BYTES_MAX
  /** The read or write that is under way. */
  let slice: { startedMs: number; feesMs: number; freeMs: number } | undefined
  const metered = <T>(work: () => T): T => {
    if (slice !== undefined || account.isMember()) return work()
    const own = { startedMs: cpuMs(), feesMs: 0, freeMs: 0 }
    slice = own
    try {
      return work()
    } finally {
      slice = undefined
      const workedMs = cpuMs() - own.startedMs
      account.spend(Math.max(0, workedMs - own.freeMs) + own.feesMs, workedMs)
    }
  }
  meterOutput(muxer, metered)
  const hold = () => {
    // Also while it closes, which takes seconds if the peer does not read.
    if (raw.readStatus === 'readable') raw.pause()
    if (isHeld) return
    isHeld = true
    if (account.isMember()) account.own.later(goOn)
    else account.inTurn(goOn)
  }
  const isMeteredOver = () => slice !== undefined && cpuMs() - slice.startedMs + slice.feesMs >= SLICE_MS_MAX
  const isSliceOver = ({ data }: Frame) => {
    if (slice !== undefined) return isMeteredOver()
    lateFrames = account.own.isSpent() ? lateFrames + 1 + (data?.byteLength ?? 0) / 1024 : 0
    return lateFrames >= LATE_FRAMES_MAX
  }
  const take = (data: Uint8Array) => {
    for (const frame of muxer.decoder.emitFrames(data)) {
      if (slice !== undefined) slice.freeMs += requestedBytes(muxer, frame) / REQUESTED_BYTES_PER_MS
      muxer.handleFrame(frame)
      if (isSliceOver(frame)) return hold()
    }
  }
  const goOn = () => {
    isHeld = false
    lateFrames = 0
    if (raw.status !== 'open') return
    try {
      metered(() => {
        take(NOTHING)
        if (isHeld || raw.readStatus !== 'paused') return
        const stepBytes = slice === undefined ? PIECE_BYTES : STEP_BYTES
        while (raw.readBufferLength > stepBytes) {
          decryptPiece(raw, stepBytes)
          if (isHeld || (slice === undefined ? account.own.isSpent() : isMeteredOver())) return hold()
        }
        raw.resume()
        // A pause from inside resume() is undone by its second half.
        if (isHeld) raw.sendPause()
      })
      endIfDue()
    } catch (error) {
      muxer.abort(error as Error)
      raw.abort(error as Error)
    }
  }
  muxer.addEventListener('stream', () => {
    if (slice !== undefined) slice.feesMs += STREAM_MS
  })
  muxer.onData = (data) => (isHeld ? muxer.decoder.buffer.append(data) : metered(() => take(data)))
  // One read may hold thousands of Noise messages, so it waits before it is decrypted.
  const read = raw.onData.bind(raw)
  raw.onData = (data) => {
    // Through a relay, it may be a whole window.
    if (data.byteLength > PIECE_BYTES) hold()
    if (account.isMember()) {
      const isLate = data.byteLength >= LARGE_READ_BYTES && account.own.isSpent()
      read(data)
      if (isLate) hold()
      return
    }
    const mustWait = account.isSpent()
    if (mustWait && data.byteLength > SMALL_READ_BYTES) hold()
    metered(() => {
      if (slice !== undefined) slice.freeMs -= READ_MS
      let rest = data
      while (!isHeld && rest.byteLength > STEP_BYTES) {
        read(rest.subarray(0, STEP_BYTES))
        if (raw.status !== 'open') return
        rest = rest.subarray(STEP_BYTES)
        if (isMeteredOver()) hold()
      }
      read(rest)
    })
    if (mustWait) hold()
  }
}

/** QUIC: takes one new stream per turn, and charges for every read. What waits stays in the native code, whose limits stop the peer. */
export function holdQuic(muxer: QuicMuxer, account: Account): void {
  muxer.beforeDelivery = () => (account.isMember() ? account.own.turn() : undefined)
  muxer.afterRead = (sizeBytes, stream) => {
    if (account.isMember()) return undefined
    const bytesMs = sizeBytes / REQUESTED_BYTES_PER_MS
    account.spend(isDownload(stream) ? Math.max(0, QUIC_READ_MS - bytesMs) : QUIC_READ_MS + bytesMs / 2, 0)
    return account.isSpent() ? new Promise((resolve) => account.inTurn(resolve)) : undefined
  }
  muxer.turn = () => {
    if (account.isMember()) return account.own.turn()
    return new Promise((resolve) =>
      account.inTurn(() => {
        account.spend(STREAM_MS, 0)
        resolve()
      }),
    )
  }
}

/** Output that had to wait is sent outside any read or turn, in portions that the peer chooses with its window updates. */
function meterOutput(muxer: Framed, metered: (send: () => boolean) => boolean): void {
  const meter = (sending: Sending) => {
    const send = sending.processSendQueue.bind(sending)
    sending.processSendQueue = () => metered(send)
    return sending
  }
  for (const one of [muxer.maConn, ...muxer.streams]) meter(one)
  const makeStream = muxer._newStream.bind(muxer)
  muxer._newStream = (...args) => meter(makeStream(...args))
}

function decryptPiece(raw: Raw, bytes: number): void {
  const piece = raw.readBuffer.sublist(0, bytes)
  raw.readBuffer.consume(bytes)
  raw.dispatchEvent(new StreamMessageEvent(piece))
}

/** A paused socket still reports its end, which would discard held input. Returns a function to call when some of that has been handled. */
function deferEnd(raw: Raw, mustWait: () => boolean): () => void {
  const end = raw.onTransportClosed.bind(raw)
  let isEnding = false
  raw.onTransportClosed = (error) => {
    if (error !== undefined || raw.status !== 'open' || !mustWait()) return end(error)
    isEnding = true
    // A write would fail, and abort the connection.
    raw.sendData = ({ byteLength }) => ({ sentBytes: byteLength, canSendMore: true })
  }
  return () => void (isEnding && raw.onTransportClosed())
}

function requestedBytes({ streams }: Framed, { header: { streamID }, data }: Frame): number {
  return data && streams.some((one) => one.streamId === streamID && isDownload(one)) ? data.byteLength : 0
}

/** A stranger can make this node open streams of other protocols, and then fill them with anything. */
function isDownload({ direction, protocol }: Pick<Stream, 'direction' | 'protocol'>): boolean {
  return direction === 'outbound' && protocol === PIECES_PROTOCOL
}
