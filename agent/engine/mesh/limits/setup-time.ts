/**
 * Limits and measures the event loop's time that a connection takes before it is open: for Noise, the hello and the
 * choice of a muxer.
 */
import type { MessageStream } from '@libp2p/interface'
import { WireError } from '../../../../protocols/error.ts'
import { cpuMs } from '../../../base/slices.ts'
import { interceptEvents, interceptReads } from '../patches/message-streams.ts'

/**
 * A setup takes about ten, and the longest message of the hello would add 66 in segments of 536 bytes. Slowness adds
 * none.
 */
const READS_MAX = 128
/**
 * Of those, before the handshake's turn, when nobody is charged yet. A dialler has sent three short messages by then.
 */
const EARLY_READS_MAX = 12
/** Charged for each read on top of the measured time, for the system call and the buffer. */
const READ_MS = 0.02

/** One callback may deliver the input of several connections. Its time is counted once, for the first. */
let isMeasuring = false

export class SetupTime {
  readonly #raw: MessageStream
  #done: ((workedMs: number) => void) | undefined
  #workedMs = 0
  #reads = 0
  #isOver = false

  /** Aborts the connection if it takes too many reads, including those that are only buffered while it waits. */
  constructor(raw: MessageStream) {
    this.#raw = raw
    interceptReads(raw, (data, read) => {
      const readsMax = this.#done === undefined ? EARLY_READS_MAX : READS_MAX
      if (this.#isOver || ++this.#reads <= readsMax) read(data)
      else raw.abort(new WireError('too-large', 'the handshake arrived in too many pieces'))
    })
  }

  /** Starts measuring. Calls `done` when the connection has closed or `end` was called, unless it was waived. */
  begin(done: (workedMs: number) => void): void {
    const raw = this.#raw
    this.#done = done
    interceptEvents(raw, (event, dispatch) => {
      this.#measure()
      return dispatch(event)
    })
    raw.addEventListener('close', () => this.end(), { once: true })
    this.#measure()
  }

  end(): void {
    if (this.#isOver) return
    this.#isOver = true
    afterMicrotasks(() => this.#done?.(this.#workedMs + this.#reads * READ_MS))
  }

  waive(): void {
    this.#isOver = true
  }

  /** From now until the work that this event starts has to wait. */
  #measure(): void {
    if (this.#isOver || isMeasuring) return
    isMeasuring = true
    const startedMs = cpuMs()
    afterMicrotasks(() => {
      isMeasuring = false
      this.#workedMs += cpuMs() - startedMs
    })
  }
}

/** Node runs a tick that a microtask has queued only when no microtask is left. */
function afterMicrotasks(work: () => void): void {
  queueMicrotask(() => process.nextTick(work))
}
