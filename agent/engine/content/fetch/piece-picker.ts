/**
 * Decides which pieces to request from which source. Pure: the clock is injected and nothing is random.
 *
 * - A piece is requested from a second source only in the endgame (all missing pieces are in flight) or when long overdue.
 * - Leechers are asked for the rarest pieces first.
 * - Seeders are asked for pieces that no leecher has. Each stretch of the blob is assigned to one leecher
 *   (protocols/pieces/share.ts), so that they fetch different pieces. Other leechers' stretches are requested from seeders only
 *   if the caller finds leechers too slow.
 * - Otherwise pieces are fetched in order, for readers that stream the blob.
 */

import { nameHash, SHARE_PIECES, shareWeight } from '../../../../protocols/pieces/share.ts'

/** The rarest-first search covers this many missing pieces (2 GiB), to bound the work per request. */
const LOOK_PIECES_MAX = 8_192
/** In the endgame, a piece outstanding this long is also requested from a second source. */
const LATE_AT_END_MS = 300
/** Before the endgame, only once it is so late that it may never arrive. */
const LATE_MS = 3_000
/** Concurrent sources per piece. Seeders may join them after LATE_MS, or two stalling peers could keep a piece to themselves. */
const ASKED_OF_MAX = 2

export type Run = { from: number; count: number }
/** All, or a bitmap: bit 0x80 of byte 0 is piece 0. */
export type Offer = 'all' | Uint8Array

export type PiecePickerInit = {
  pieceCount: number
  /** Whether a piece is here, or on its way to the disk. */
  has: (index: number) => boolean
  /** This node's peer id, which identifies it to all other leechers. */
  self: string
  now?: () => number
}

type Asked = { of: string[]; sinceMs: number }

export class PiecePicker {
  readonly #init: PiecePickerInit
  readonly #now: () => number
  readonly #offers = new Map<string, Offer>()
  readonly #asked = new Map<number, Asked>()
  /** How many leechers have each piece. */
  readonly #spread: Uint16Array
  /** Per stretch: 1 if assigned to this node, 2 if to another leecher, 0 if not yet computed. */
  readonly #owner: Uint8Array
  #leechers: number[] = []
  readonly #self: number
  /** All pieces before this index are present. */
  #first = 0

  constructor(init: PiecePickerInit) {
    this.#init = init
    this.#now = init.now ?? (() => performance.now())
    this.#spread = new Uint16Array(init.pieceCount)
    this.#owner = new Uint8Array(Math.ceil(init.pieceCount / SHARE_PIECES))
    this.#self = nameHash(init.self)
  }

  /** Whether others fetch the blob, too. */
  get hasLeechers(): boolean {
    return this.#leechers.length > 0
  }

  /** Replaces the set of pieces a source has. @returns whether it gained any. */
  offer(source: string, offer: Offer): boolean {
    const before = this.#offers.get(source)
    this.#offers.set(source, offer)
    const hasMore = this.#count(before, offer)
    if ((before ?? 'all') === 'all' ? offer !== 'all' : offer === 'all') this.#reassign()
    return hasMore
  }

  /** Removes a source and frees its pieces for others. */
  leave(source: string): void {
    const before = this.#offers.get(source)
    this.#offers.delete(source)
    if (before !== undefined && before !== 'all') {
      this.#count(before, new Uint8Array(before.byteLength))
      this.#reassign()
    }
    for (const index of this.#asked.keys()) this.#settle(source, index)
  }

  /** Marks a piece that the source has sent without a pick. */
  markAsked(source: string, index: number): void {
    this.#take(source, index, 1, () => true)
  }

  /** The source delivered or refused these pieces. */
  settle(source: string, { from, count }: Run): void {
    for (let index = from; index < from + count; index++) this.#settle(source, index)
  }

  /** Rescans from the start after the file lost pieces. */
  rewind(): void {
    this.#first = 0
  }

  /**
   * Picks up to `countMax` pieces for the source and marks them as requested. With `alsoOthers`, a seeder is also asked
   * for pieces that leechers have or will have.
   */
  pick(source: string, countMax: number, { alsoOthers = false } = {}): Run | undefined {
    const offer = this.#offers.get(source)
    if (offer === undefined || countMax < 1) return undefined
    const { has, pieceCount } = this.#init
    while (this.#first < pieceCount && has(this.#first)) this.#first++
    let best: number | undefined
    let bestRank = Number.POSITIVE_INFINITY
    let looked = 0
    let isEnd = true
    for (let index = this.#first; index < pieceCount && looked < LOOK_PIECES_MAX; index++) {
      if (has(index)) continue
      looked++
      if (this.#asked.has(index)) continue
      isEnd = false
      const rank = this.#rank(offer, index, alsoOthers)
      // Take other leechers' pieces from the end, since they start at the beginning.
      if (rank > bestRank || (rank === bestRank && !isTheirs(rank))) continue
      best = index
      bestRank = rank
      if (rank === 0) break
    }
    if (best !== undefined && Number.isFinite(bestRank)) {
      const isAsGood = (index: number) =>
        !has(index) && !this.#asked.has(index) && this.#rank(offer, index, alsoOthers) === bestRank
      return this.#take(source, best, countMax, isAsGood)
    }
    return this.#again(source, offer, isEnd ? LATE_AT_END_MS : LATE_MS)
  }

  #rank(offer: Offer, index: number, alsoOthers: boolean): number {
    if (!offers(offer, index)) return Number.POSITIVE_INFINITY
    if (this.#leechers.length === 0) return 0
    const spread = this.#spread[index] ?? 0
    const isOwn = this.#isOwn(index)
    if (offer !== 'all') return spread * 2 + (isOwn ? 0 : 1)
    if (spread === 0 && isOwn) return 0
    if (!alsoOthers) return Number.POSITIVE_INFINITY
    return spread === 0 ? THEIRS : HELD
  }

  /** Takes equally good pieces around `index`, within its stretch if there are other leechers. */
  #take(source: string, index: number, countMax: number, isAsGood: (index: number) => boolean): Run {
    const isShared = this.hasLeechers
    const start = isShared ? Math.floor(index / SHARE_PIECES) * SHARE_PIECES : index
    const end = Math.min(this.#init.pieceCount, isShared ? start + SHARE_PIECES : index + countMax)
    let from = index
    while (from > start && index - from + 1 < countMax && isAsGood(from - 1)) from--
    let count = index - from + 1
    while (count < countMax && from + count < end && isAsGood(from + count)) count++
    const sinceMs = this.#now()
    for (let at = from; at < from + count; at++) this.#asked.set(at, { of: [source], sinceMs })
    return { from, count }
  }

  /** The most overdue piece of another source, which this one may deliver sooner. */
  #again(source: string, offer: Offer, lateMs: number): Run | undefined {
    const now = this.#now()
    let late: { index: number; asked: Asked } | undefined
    for (const [index, asked] of this.#asked) {
      if (now - asked.sinceMs < lateMs || asked.of.includes(source)) continue
      if (asked.of.length >= ASKED_OF_MAX && (offer !== 'all' || now - asked.sinceMs < LATE_MS)) continue
      if (this.#init.has(index) || !offers(offer, index)) continue
      if (late === undefined || asked.sinceMs < late.asked.sinceMs) late = { index, asked }
    }
    if (late === undefined) return undefined
    late.asked.of.push(source)
    return { from: late.index, count: 1 }
  }

  #settle(source: string, index: number): void {
    const asked = this.#asked.get(index)
    if (!asked) return
    asked.of = asked.of.filter((one) => one !== source)
    if (asked.of.length === 0 || this.#init.has(index)) this.#asked.delete(index)
  }

  /** Updates the availability counts when an offer changes. */
  #count(before: Offer | undefined, after: Offer): boolean {
    const [was, is] = [before === 'all' ? undefined : before, after === 'all' ? undefined : after]
    let hasMore = before === undefined || (after === 'all' && before !== 'all')
    const bytes = Math.max(was?.byteLength ?? 0, is?.byteLength ?? 0)
    for (let byte = 0; byte < bytes; byte++) {
      const [old, now] = [was?.[byte] ?? 0, is?.[byte] ?? 0]
      if (old === now) continue
      for (let bit = 0; bit < 8; bit++) {
        const change = ((now << bit) & 0x80) - ((old << bit) & 0x80)
        if (change === 0) continue
        const index = byte * 8 + bit
        this.#spread[index] = (this.#spread[index] ?? 0) + Math.sign(change)
        if (change > 0) hasMore = true
      }
    }
    return hasMore
  }

  /** Reassigns stretches after the set of leechers changed. */
  #reassign(): void {
    this.#leechers = [...this.#offers].filter(([, offer]) => offer !== 'all').map(([source]) => nameHash(source))
    this.#owner.fill(0)
  }

  #isOwn(index: number): boolean {
    const stretch = Math.floor(index / SHARE_PIECES)
    const known = this.#owner[stretch]
    if (known) return known === 1
    const own = shareWeight(this.#self, stretch)
    const isOwn = this.#leechers.every((leecher) => shareWeight(leecher, stretch) <= own)
    this.#owner[stretch] = isOwn ? 1 : 2
    return isOwn
  }
}

/** Ranks of the pieces a seeder is asked for last: those assigned to another leecher, and those a leecher has. */
const THEIRS = 1e6
const HELD = 2e6

function isTheirs(rank: number): boolean {
  return rank >= THEIRS && Number.isFinite(rank)
}

export function offers(offer: Offer, index: number): boolean {
  return offer === 'all' || ((offer[index >> 3] ?? 0) & (0x80 >> (index & 7))) !== 0
}
