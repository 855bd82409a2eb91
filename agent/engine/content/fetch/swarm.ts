/**
 * Coordinates the sources of a blob under one piece list: assigns pieces, tracks speeds and wakes idle feeds. Ends when
 * the blob is complete or the list is replaced.
 */

import { GET_PIECES_MAX } from '../../../../protocols/pieces/exchange.ts'
import { SHARE_PIECES } from '../../../../protocols/pieces/share.ts'
import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import type { PieceList } from '../content.ts'
import type { PartialBlob } from '../store/partial-blob.ts'
import { Pace } from './pace.ts'
import { type Offer, PiecePicker, type Run } from './piece-picker.ts'

/**
 * Leechers are judged by what they delivered within this time. They get it once to begin: joining again is free, so it
 * earns no more.
 */
const LEECHERS_MS = 2_000
/** Idle sources check for overdue pieces at least this often. */
const LOOK_MS_MAX = 200
/** And at most this often, since pieces arrive by the hundred. */
const LOOK_MS_MIN = 20

/** A source this many times slower than usual is replaced. */
const SLOW = 4

type Supplier = { pace: Pace; isLeecher: boolean; sinceMs: number; lastMs: number }

export class Swarm {
  readonly list: PieceList
  readonly partial: PartialBlob
  readonly #now: () => number
  readonly #picker: PiecePicker
  readonly #suppliers = new Map<string, Supplier>()
  readonly #over = new AbortController()
  /** When the recent pieces from leechers arrived, oldest first. */
  readonly #leechedMs: number[] = []
  /** When the first leecher appeared. */
  #leechersSinceMs: number | undefined
  #changed = Promise.withResolvers<void>()

  constructor(partial: PartialBlob, self: string, now: () => number = () => performance.now()) {
    this.partial = partial
    this.list = partial.list
    this.#now = now
    this.#picker = new PiecePicker({ pieceCount: partial.pieceCount, has: (index) => partial.has(index), self, now })
  }

  /** Fires when no more pieces are wanted under this list. */
  get over(): AbortSignal {
    return this.#over.signal
  }

  /** Reserves a reported leecher's share for it, until it proves useless as a source. */
  expect(peerId: string): void {
    if (this.#suppliers.has(peerId)) return
    this.#leechersSinceMs ??= this.#now()
    this.#picker.offer(peerId, new Uint8Array(Math.ceil(this.partial.pieceCount / 8)))
  }

  giveUp(peerId: string): void {
    if (!this.#suppliers.has(peerId)) this.#picker.leave(peerId)
  }

  /** Adds a source. */
  join(peerId: string, offer: Offer): Pace {
    const pace = new Pace(this.#now)
    this.#suppliers.set(peerId, { pace, isLeecher: false, sinceMs: this.#now(), lastMs: 0 })
    this.offer(peerId, offer)
    return pace
  }

  /** Updates the pieces a source has. @returns whether it gained any. */
  offer(peerId: string, offer: Offer): boolean {
    const supplier = this.#suppliers.get(peerId)
    if (supplier) supplier.isLeecher = offer !== 'all'
    if (offer !== 'all') this.#leechersSinceMs ??= this.#now()
    const hasMore = this.#picker.offer(peerId, offer)
    if (hasMore) this.tellChanged()
    return hasMore
  }

  leave(peerId: string): void {
    this.#suppliers.delete(peerId)
    this.#picker.leave(peerId)
    this.tellChanged()
  }

  /** Whether there is a single source and no other leecher. */
  get #isAlone(): boolean {
    return this.#suppliers.size === 1 && !this.#picker.hasLeechers
  }

  /** The next run to request: a few pieces, or up to `countMax` if there are no other leechers. */
  pick(peerId: string, countMax?: number): Run | undefined {
    const supplier = this.#suppliers.get(peerId)
    if (!supplier || this.partial.isFull) return undefined
    const { room } = supplier.pace
    // A request costs both sides about as much as a piece, so use small ones only when sharing.
    const most = countMax ?? (this.#isAlone ? GET_PIECES_MAX : SHARE_PIECES)
    return this.#picker.pick(peerId, Math.min(most, room), { alsoOthers: this.#areLeechersSlow(supplier) })
  }

  /** The slowest source among those active for `timeMs`; undefined if all are similarly fast. */
  slowest(timeMs: number): string | undefined {
    const now = this.#now()
    const rates = [...this.#suppliers].map(([peerId, { pace, sinceMs }]) => {
      const isNew = now - sinceMs < timeMs
      return { peerId, rate: isNew ? Number.POSITIVE_INFINITY : pace.bytesPerSecond }
    })
    const known = rates.filter(({ rate }) => Number.isFinite(rate)).sort((one, other) => one.rate - other.rate)
    const [slowest] = known
    const median = known[Math.floor(known.length / 2)]?.rate ?? 0
    return slowest && slowest.rate < median / SLOW ? slowest.peerId : undefined
  }

  /** Keeps a piece that came with the list from being requested while it is written. */
  markAsked(peerId: string, index: number): void {
    this.#picker.markAsked(peerId, index)
  }

  settle(peerId: string, run: Run): void {
    this.#picker.settle(peerId, run)
  }

  /** A piece of the source is on the disk. */
  wrote(peerId: string, index: number): void {
    const supplier = this.#suppliers.get(peerId)
    if (supplier) supplier.lastMs = this.#now()
    if (supplier?.isLeecher) this.#leechedMs.push(supplier.lastMs)
    this.#picker.settle(peerId, { from: index, count: 1 })
    this.tellChanged()
  }

  /** The file lost pieces. */
  rewind(): void {
    this.#picker.rewind()
    this.tellChanged()
  }

  end(): void {
    this.#over.abort(new Error('no longer needed'))
    this.tellChanged()
  }

  /** Resolves when no source is left. After `end`, nothing more is then written under this list. */
  async drained(): Promise<void> {
    while (this.#suppliers.size > 0) await this.#changed.promise
  }

  tellChanged(): void {
    this.#changed.resolve()
    this.#changed = Promise.withResolvers()
  }

  /** Resolves when there may be something new to do. */
  async change(msMax = LOOK_MS_MAX): Promise<void> {
    const look = Promise.withResolvers<void>()
    const timer = setTimeout(look.resolve, Math.max(LOOK_MS_MIN, Math.min(LOOK_MS_MAX, msMax)))
    const atLeast = new Promise((resolve) => setTimeout(resolve, LOOK_MS_MIN))
    try {
      await Promise.race([this.#changed.promise, look.promise])
      if (!this.#over.signal.aborted) await atLeast
    } finally {
      clearTimeout(timer)
    }
  }

  /**
   * Whether a seeder should also send the leechers' pieces: its rate is still unknown, or they deliver less than half
   * of it per leecher. Its full rate would be the wrong measure, because all leechers would turn to it at once and each
   * would need a copy.
   */
  #areLeechersSlow(whole: Supplier): boolean {
    const now = this.#now()
    while (now - (this.#leechedMs[0] ?? now) >= LEECHERS_MS) this.#leechedMs.shift()
    if (now - (this.#leechersSinceMs ?? now) < LEECHERS_MS) return false
    // Not their pace, which leaves out the time in which they offer nothing.
    const rate = (this.#leechedMs.length * PIECE_BYTES * 1_000) / LEECHERS_MS
    const wholeRate = whole.pace.bytesPerSecond
    const sharers = [...this.#suppliers.values()].filter(
      ({ isLeecher, lastMs }) => isLeecher && now - lastMs < LEECHERS_MS,
    )
    return wholeRate === 0 || rate * 2 < wholeRate / (sharers.length + 1)
  }
}
