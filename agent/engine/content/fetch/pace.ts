/**
 * The request window for one source: slightly more than its measured bandwidth-delay product. A smaller window leaves
 * the link idle; a larger one withholds pieces from faster sources. Pure.
 */
import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'

/** One request, until there are measurements. */
const WINDOW_PIECES_START = 4
/** For bulk connections: a blob of a few megabytes should take a single round trip. */
const WIDE_WINDOW_PIECES_START = 16
/** One piece being read while the next is sent. */
const WINDOW_PIECES_MIN = 2
/** 8 MiB, which fills a 600 Mbit/s link with a 100 ms round trip. */
const WINDOW_PIECES_MAX = 32
/** 32 MiB for bulk connections, where data in flight costs us no memory and links may exceed a gigabit. */
const WIDE_WINDOW_PIECES_MAX = 128
/** Added to the round trip, for scheduling delays on a busy machine. */
const SLACK_MS = 100
/** With bulk connections, threads on both sides add scheduling delays, which must not make a source look slow. */
const WIDE_SLACK_MS = 400
/** Shorter samples are too noisy. */
const SAMPLE_MS_MIN = 50
/** Weight of a new sample: a slowdown shows after a few. */
const SAMPLE_WEIGHT = 0.4

export class Pace {
  readonly #now: () => number
  /** Requests in flight, oldest first. */
  readonly #asked: { atMs: number; pieces: number }[] = []
  #pieces = 0
  #delayMs = Number.POSITIVE_INFINITY
  #bytesPerMs = 0
  #piecesMax = WINDOW_PIECES_MAX
  #slackMs = SLACK_MS
  #piecesStart = WINDOW_PIECES_START
  #sampleBytes = 0
  #sampleMs = 0
  /** When the source last became busy or delivered a piece. */
  #busyMs = 0

  constructor(now: () => number = () => performance.now()) {
    this.#now = now
  }

  /** How many more pieces may be requested now. */
  get room(): number {
    return Math.max(0, this.#window - this.#pieces)
  }

  /** 0 until data has arrived. */
  get bytesPerSecond(): number {
    return this.#bytesPerMs * 1_000
  }

  /** Sets whether the source uses bulk connections. */
  widen(isWide: boolean): void {
    this.#piecesMax = isWide ? WIDE_WINDOW_PIECES_MAX : WINDOW_PIECES_MAX
    this.#slackMs = isWide ? WIDE_SLACK_MS : SLACK_MS
    this.#piecesStart = isWide ? WIDE_WINDOW_PIECES_START : WINDOW_PIECES_START
  }

  asked(pieces: number): void {
    if (this.#pieces === 0) this.#busyMs = this.#now()
    this.#asked.push({ atMs: this.#now(), pieces })
    this.#pieces += pieces
  }

  /** The answer to the oldest request begins. */
  answered(): void {
    const [oldest] = this.#asked
    if (oldest) this.#delayMs = Math.min(this.#delayMs, this.#now() - oldest.atMs)
  }

  /** A piece of the oldest request arrived. `idleMs` is how long the source waited for us. */
  arrived(bytes: number, idleMs = 0): void {
    const now = this.#now()
    this.#sampleBytes += bytes
    this.#sampleMs += Math.max(0, now - this.#busyMs - idleMs)
    this.#busyMs = now
    if (this.#sampleMs >= SAMPLE_MS_MIN || this.#bytesPerMs === 0) {
      const rate = this.#sampleBytes / Math.max(this.#sampleMs, 1)
      this.#bytesPerMs += (rate - this.#bytesPerMs) * (this.#bytesPerMs === 0 ? 1 : SAMPLE_WEIGHT)
      this.#sampleBytes = 0
      this.#sampleMs = 0
    }
    this.#done(1)
  }

  /** The source refused the rest of the oldest request. */
  refused(): void {
    this.#done(this.#asked[0]?.pieces ?? 0)
  }

  /** This many pieces in flight will not arrive. */
  lost(pieces: number): void {
    for (let piece = 0; piece < pieces; piece++) this.#done(1)
  }

  get #window(): number {
    if (this.#bytesPerMs === 0) return this.#piecesStart
    const delayMs = Number.isFinite(this.#delayMs) ? this.#delayMs : 0
    const pieces = Math.ceil((this.#bytesPerMs * (delayMs + this.#slackMs)) / PIECE_BYTES)
    return Math.min(this.#piecesMax, Math.max(WINDOW_PIECES_MIN, pieces))
  }

  #done(pieces: number): void {
    this.#pieces -= pieces
    const [oldest] = this.#asked
    if (!oldest) return
    oldest.pieces -= pieces
    if (oldest.pieces <= 0) this.#asked.shift()
  }
}
