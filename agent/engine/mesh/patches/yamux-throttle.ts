/**
 * Charges a peer for reading its TCP or relayed connection, and pauses the connection until its turn when its time is
 * spent (limits/strangers-time.ts).
 *
 * Noise and yamux handle all of a read without yielding. A read can hold thousands of messages or new streams, and
 * through a relay a whole window of them, so this takes over yamux's loop over the frames.
 */
import type { MessageStream, Stream, StreamMuxer } from '@libp2p/interface'
import { PAUSED_BYTES_MAX } from '../../../../protocols/frame.ts'
import { privateMembers } from '../../../base/private-members.ts'
import { cpuMs } from '../../../base/slices.ts'
import { type Account, isDownload, REQUESTED_BYTES_PER_MS, SLICE_MS_MAX, STREAM_MS } from '../limits/read-costs.ts'
import { deliverBuffered, interceptEnd, interceptReads, interceptWrites, readStatusOf } from './message-streams.ts'

/** Charged for each read of a socket, since the system call and the buffer come before any measuring. */
const READ_MS = 0.03
/** A read this small never waits, since it may be the last before the connection closes. */
const SMALL_READ_BYTES = 512
/** For the same reason, this many of a member's frames are handled after its slice. Each KiB counts as a frame. */
const LATE_FRAMES_MAX = 32
/** After a read of this size, Node may go on reading in the same turn of the event loop. */
const LARGE_READ_BYTES = 32 * 1024
/** Decrypted at once. A member's step is one read of a socket. A stranger's holds up to 200 Noise messages. */
const STEP_BYTES = { member: 64 * 1024, stranger: 4 * 1024 }
const NOTHING = new Uint8Array()

type Internals = {
  /** Buffers data that it has not decoded yet. */
  decoder: { buffer: { append(data: Uint8Array): void }; emitFrames(data: Uint8Array): Iterable<Frame> }
  onData(data: Uint8Array): void
  handleFrame(frame: Frame): void
}
type Frame = { header: { streamID: number }; data?: { byteLength: number } }
/** A stranger's read that is under way. */
type Metering = { startedMs: number; feesMs: number; freeMs: number }

export function checkYamuxThrottle(sample: StreamMuxer): void {
  privateMembers<Internals>('@chainsafe/libp2p-yamux', sample, {
    decoder: { buffer: { append: 'function' }, emitFrames: 'function' },
    onData: 'function',
    handleFrame: 'function',
  })
}

/** `transport` is the connection below the encryption. */
export function throttleYamux(muxer: StreamMuxer, transport: MessageStream, account: Account): void {
  new Throttle(muxer as StreamMuxer & Internals, transport, account).attach()
}

class Throttle {
  readonly #muxer: StreamMuxer & Internals
  readonly #transport: MessageStream
  readonly #account: Account
  #isPaused = false
  #lateFrames = 0
  #metering: Metering | undefined
  /** Set when the transport has ended while a member's input was waiting. */
  #end: (() => void) | undefined

  constructor(muxer: StreamMuxer & Internals, transport: MessageStream, account: Account) {
    this.#muxer = muxer
    this.#transport = transport
    this.#account = account
  }

  attach(): void {
    const [muxer, transport] = [this.#muxer, this.#transport]
    transport.maxReadBufferLength = PAUSED_BYTES_MAX
    muxer.addEventListener('stream', () => {
      if (this.#metering !== undefined) this.#metering.feesMs += STREAM_MS
    })
    muxer.onData = (data) =>
      this.#isPaused ? muxer.decoder.buffer.append(data) : this.#metered(() => this.#handleFrames(data))
    interceptReads(transport, (data, read) => {
      if (data.byteLength > STEP_BYTES.member) this.#pause()
      if (this.#account.isMember()) this.#readFromMember(data, read)
      else this.#readFromStranger(data, read)
    })
    // A paused socket still reports its end, which would discard a member's waiting input.
    interceptEnd(transport, (error, end) => {
      const mustWait = this.#isPaused && this.#account.isMember()
      if (error !== undefined || transport.status !== 'open' || !mustWait) return end(error)
      // A write would fail, and abort the connection.
      if (this.#end === undefined)
        interceptWrites(transport, ({ byteLength }) => ({ sentBytes: byteLength, canSendMore: true }))
      this.#end = end
    })
  }

  #readFromMember(data: Uint8Array, read: (data: Uint8Array) => void): void {
    const isLate = data.byteLength >= LARGE_READ_BYTES && this.#account.own.isSpent()
    read(data)
    if (isLate) this.#pause()
  }

  #readFromStranger(data: Uint8Array, read: (data: Uint8Array) => void): void {
    const mustWait = this.#account.isSpent()
    if (mustWait && data.byteLength > SMALL_READ_BYTES) this.#pause()
    this.#metered(() => {
      // Requested content pays for the read.
      if (this.#metering !== undefined) this.#metering.freeMs -= READ_MS
      let rest = data
      while (!this.#isPaused && rest.byteLength > STEP_BYTES.stranger) {
        read(rest.subarray(0, STEP_BYTES.stranger))
        if (this.#transport.status !== 'open') return
        rest = rest.subarray(STEP_BYTES.stranger)
        if (this.#isSliceOver()) this.#pause()
      }
      read(rest)
    })
    if (mustWait) this.#pause()
  }

  #handleFrames(data: Uint8Array): void {
    for (const frame of this.#muxer.decoder.emitFrames(data)) {
      if (this.#metering !== undefined)
        this.#metering.freeMs += requestedBytes(this.#muxer.streams, frame) / REQUESTED_BYTES_PER_MS
      this.#muxer.handleFrame(frame)
      if (!this.#isSliceOver()) this.#lateFrames = 0
      else if (this.#metering !== undefined || this.#countLate(frame) >= LATE_FRAMES_MAX) {
        this.#pause()
        return
      }
    }
  }

  #countLate({ data }: Frame): number {
    this.#lateFrames += 1 + (data?.byteLength ?? 0) / 1024
    return this.#lateFrames
  }

  #isSliceOver(): boolean {
    if (this.#metering === undefined) return this.#account.own.isSpent()
    return cpuMs() - this.#metering.startedMs + this.#metering.feesMs >= SLICE_MS_MAX
  }

  #pause(): void {
    // Also while the connection closes, which takes seconds if the peer does not read.
    if (readStatusOf(this.#transport) === 'readable') this.#transport.pause()
    if (this.#isPaused) return
    this.#isPaused = true
    if (this.#account.isMember()) this.#account.own.later(this.#resume)
    else this.#account.inTurn(this.#resume)
  }

  readonly #resume = (): void => {
    this.#isPaused = false
    this.#lateFrames = 0
    if (this.#transport.status !== 'open') return
    try {
      this.#metered(() => this.#catchUp())
      if (!this.#isPaused || !this.#account.isMember()) this.#end?.()
    } catch (error) {
      this.#muxer.abort(error as Error)
      this.#transport.abort(error as Error)
    }
  }

  /** Handles the input that has waited: first the decrypted frames, then the transport's buffer. */
  #catchUp(): void {
    const transport = this.#transport
    this.#handleFrames(NOTHING)
    if (this.#isPaused || readStatusOf(transport) !== 'paused') return
    const stepBytes = this.#metering === undefined ? STEP_BYTES.member : STEP_BYTES.stranger
    while (transport.readBufferLength > stepBytes) {
      deliverBuffered(transport, stepBytes)
      if (this.#isPaused || this.#isSliceOver()) {
        this.#pause()
        return
      }
    }
    transport.resume()
  }

  /** Charges a stranger for the work. Nested calls are charged once. */
  #metered(work: () => void): void {
    if (this.#metering !== undefined || this.#account.isMember()) {
      work()
      return
    }
    const metering = { startedMs: cpuMs(), feesMs: 0, freeMs: 0 }
    this.#metering = metering
    try {
      work()
    } finally {
      this.#metering = undefined
      const workedMs = cpuMs() - metering.startedMs
      this.#account.spend(Math.max(0, workedMs - metering.freeMs) + metering.feesMs, workedMs)
    }
  }
}

function requestedBytes(streams: readonly Stream[], { header, data }: Frame): number {
  if (data === undefined) return 0
  const id = String(header.streamID)
  return streams.some((stream) => stream.id === id && isDownload(stream)) ? data.byteLength : 0
}
