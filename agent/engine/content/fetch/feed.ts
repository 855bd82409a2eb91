/**
 * Downloads pieces from one source for as long as it has wanted ones. Requests are pipelined to keep the link busy.
 * Each piece is verified on arrival and written while the next one arrives. A leecher is polled for new pieces.
 *
 * Large blobs use bulk connections whenever there are any, and the stream otherwise.
 */
import { WireError } from '../../../../protocols/error.ts'
import type { PieceAsker, PieceHashes } from '../../../../protocols/pieces/exchange.ts'
import { isPiece, isSameList, PIECE_BYTES, pieceBytes, rangeBytes } from '../../../../protocols/pieces/tree.ts'
import type { BulkSource } from '../bulk/connections.ts'
import { BULK_BYTES_MIN, BulkRuns } from '../bulk/runs.ts'
import { PieceWrites } from '../store/piece-writes.ts'
import type { Deadline } from './deadline.ts'
import type { Pace } from './pace.ts'
import type { Offer, Run } from './piece-picker.ts'
import type { Swarm } from './swarm.ts'

/** Polling interval for a leecher; it grows while there is nothing new. */
const POLL_MS_MIN = 200
const POLL_MS_MAX = 2_000
/** Rate limit that keeps bitmaps a small part of the traffic. */
const POLL_BYTES_PER_MS = 100
/** A leecher that had nothing for us for so long is as stuck as we are. */
const BARREN_MS_MAX = 20_000
/** Pieces per bulk request. A request costs both sides as much as a piece. */
const BULK_RUN_PIECES = 8
/** Consecutive times a leecher may fail to deliver advertised pieces. */
const BROKEN_OFFERS_MAX = 3

export type FeedInit = {
  peerId: string
  requester: PieceAsker
  digest: Uint8Array
  swarm: Swarm
  offer: Offer
  /** The first piece, if it came with the list. */
  first: Uint8Array | undefined
  deadline: Deadline
  /** Bulk connections for large blobs, if enabled. */
  bulk?: BulkSource | undefined
  /** The peer has started responding. */
  onAnswer: () => void
  onPiece: (bytes: number, isBulk: boolean) => void
  /** An update from a leecher, which may have the whole blob by now. */
  onStated: (stated: PieceHashes) => void
}

/** An outstanding request: a run of pieces, or a poll. */
type Asked = Run | 'pieces'

export class Feed {
  readonly #init: FeedInit
  readonly #pace: Pace
  readonly #writes: PieceWrites
  readonly #bulk: BulkRuns | undefined
  readonly #asked: Asked[] = []
  #isLeecher: boolean
  #pollMs = POLL_MS_MIN
  #pollDueMs: number
  #isPolling = false
  #usefulMs = performance.now()
  #brokenOffers = 0

  /**
   * Resolves when nothing more is wanted: true if all requests were answered, so that the stream is reusable.
   *
   * @throws {WireError} on a peer failure. Only `mismatch` and `malformed` count as lies.
   * @throws {AgentError} on a local failure.
   */
  static async run(init: FeedInit): Promise<boolean> {
    if (init.swarm.over.aborted) return true
    const feed = new Feed(init)
    try {
      return await feed.#run()
    } finally {
      await feed.#bulk?.end()
      await feed.#writes.settle()
      init.swarm.leave(init.peerId)
    }
  }

  private constructor(init: FeedInit) {
    const { swarm, peerId, offer, onPiece } = init
    this.#init = init
    this.#isLeecher = offer !== 'all'
    this.#pollDueMs = performance.now() + POLL_MS_MIN
    this.#pace = swarm.join(peerId, offer)
    this.#writes = new PieceWrites(swarm.partial, (index, bytes) => {
      swarm.wrote(peerId, index)
      onPiece(bytes, false)
    })
    this.#bulk = init.bulk && this.#bulkRunsOf(init.bulk)
  }

  async #run(): Promise<boolean> {
    const { swarm, first, deadline, peerId } = this.#init
    if (first !== undefined && !swarm.partial.has(0)) {
      this.#take(0, first)
      swarm.markAsked(peerId, 0)
    }
    this.#bulk?.start()
    try {
      while (!swarm.over.aborted) {
        deadline.signal.throwIfAborted()
        await this.#ask()
        const next = this.#asked.shift()
        if (next === undefined) await this.#rest()
        else if (next === 'pieces') await this.#readPoll()
        else await this.#receive(next)
      }
    } catch (error) {
      if (!swarm.over.aborted || deadline.isLate) throw error
      return false
    }
    this.#writes.throwIfFailed()
    return this.#asked.length === 0
  }

  async #ask(): Promise<void> {
    const { requester, digest, swarm, peerId, deadline } = this.#init
    this.#askOverBulk()
    while (!this.#bulk?.isOpen) {
      const run = swarm.pick(peerId)
      if (!run) break
      this.#asked.push(run)
      this.#pace.asked(run.count)
      await requester.askGet(digest, run.from, run.count, deadline.signal)
    }
    if (!this.#isLeecher || this.#isPolling || performance.now() < this.#pollDueMs) return
    this.#isPolling = true
    this.#asked.push('pieces')
    await requester.askPieces(digest, deadline.signal)
  }

  #askOverBulk(): void {
    const { swarm, peerId } = this.#init
    const bulk = this.#bulk
    // Wait until a request can cover several pieces.
    if (!bulk?.isOpen || (bulk.isBusy && this.#pace.room < BULK_RUN_PIECES)) return
    while (bulk.isOpen) {
      const run = swarm.pick(peerId, BULK_RUN_PIECES)
      if (!run) return
      this.#pace.asked(run.count)
      bulk.get(run)
    }
  }

  #bulkRunsOf(source: BulkSource): BulkRuns | undefined {
    const { swarm, peerId, deadline, onAnswer, onPiece } = this.#init
    const { partial } = swarm
    if (partial.missing * PIECE_BYTES < BULK_BYTES_MIN || !partial.isDiskFree) return undefined
    return new BulkRuns({
      source,
      peerId,
      partial,
      scope: this.#init.requester.scope,
      list: swarm.list,
      isLeecher: () => this.#isLeecher,
      onOpen: () => {
        partial.hashBy(() => source.hasher(partial.fd))
        this.#pace.widen(true)
        this.#askOverBulk()
      },
      onPiece: (index, bytes) => {
        onAnswer()
        deadline.wind()
        this.#usefulMs = performance.now()
        this.#pace.answered()
        this.#pace.arrived(bytes)
        try {
          partial.arrived(index, swarm.list)
        } catch (error) {
          return this.#writes.fail(partial.faultOf(error))
        }
        swarm.wrote(peerId, index)
        onPiece(bytes, true)
        if (!swarm.over.aborted) this.#askOverBulk()
      },
      onMissing: (runs) => {
        this.#pace.widen(this.#bulk?.isOpen === true)
        for (const run of runs) {
          this.#pace.lost(run.count)
          swarm.settle(peerId, run)
        }
        swarm.tellChanged()
      },
      onFault: (error) => this.#writes.fail(partial.faultOf(error)),
    })
  }

  /** Waits for something to request, with the peer's timeout suspended. */
  async #rest(): Promise<void> {
    const { swarm, deadline } = this.#init
    this.#writes.throwIfFailed()
    if (this.#isLeecher && performance.now() - this.#usefulMs > BARREN_MS_MAX && !swarm.partial.isFull)
      throw new WireError('absent', 'the peer has no further pieces yet')
    await deadline.hold(swarm.change(this.#isLeecher ? this.#pollDueMs - performance.now() : undefined))
  }

  async #receive(run: Run): Promise<void> {
    const { requester, swarm, peerId, deadline, onAnswer } = this.#init
    const { sizeBytes } = swarm.list
    const expectedBytes = rangeBytes(sizeBytes, run.from, run.count)
    let announcedBytes: number
    try {
      announcedBytes = await requester.readGet(deadline.signal)
    } catch (error) {
      return this.#refused(run, error)
    }
    onAnswer()
    this.#pace.answered()
    if (announcedBytes !== expectedBytes)
      throw new WireError('malformed', `it has ${announcedBytes} bytes instead of ${expectedBytes}`)
    this.#brokenOffers = 0
    for (let index = run.from; index < run.from + run.count; index++) {
      const heldSinceMs = performance.now()
      const piece = await deadline.hold(this.#writes.buffer(pieceBytes(sizeBytes, index)))
      const heldMs = performance.now() - heldSinceMs
      await requester.readInto(piece, deadline.signal)
      deadline.wind()
      this.#pace.arrived(piece.byteLength, heldMs)
      if (swarm.over.aborted) return
      if (swarm.partial.has(index)) swarm.settle(peerId, { from: index, count: 1 })
      else this.#take(index, piece)
    }
    this.#usefulMs = performance.now()
  }

  #take(index: number, piece: Uint8Array): void {
    if (!isPiece(piece, this.#init.swarm.list.hashes, index))
      throw new WireError('mismatch', `piece ${index} does not match its advertised hash`)
    this.#writes.begin(index, piece)
  }

  /** A leecher may have lost pieces that it advertised, so poll it again. */
  #refused(run: Run, error: unknown): void {
    const { swarm, peerId, deadline } = this.#init
    const isAbsent = error instanceof WireError && error.code === 'absent'
    if (!isAbsent || !this.#isLeecher || ++this.#brokenOffers > BROKEN_OFFERS_MAX) throw error
    deadline.wind()
    this.#pace.refused()
    swarm.settle(peerId, run)
    swarm.offer(peerId, new Uint8Array(Math.ceil(swarm.partial.pieceCount / 8)))
    this.#pollDueMs = Math.min(this.#pollDueMs, performance.now() + POLL_MS_MIN)
  }

  /** Reads the response to a poll. */
  async #readPoll(): Promise<void> {
    const { requester, swarm, peerId, deadline, onStated } = this.#init
    const stated = await requester.readPieces(deadline.signal)
    deadline.wind()
    this.#isPolling = false
    if (!isSameList(stated, swarm.list)) throw new WireError('absent', 'the peer switched to a different piece list')
    onStated(stated)
    this.#isLeecher = stated.pieces !== undefined
    const hasMore = swarm.offer(peerId, stated.pieces ?? 'all')
    const least = Math.max(POLL_MS_MIN, (stated.pieces?.byteLength ?? 0) / POLL_BYTES_PER_MS)
    this.#pollMs = hasMore ? least : Math.min(Math.max(POLL_MS_MAX, least), this.#pollMs * 2)
    this.#pollDueMs = performance.now() + this.#pollMs
  }
}
