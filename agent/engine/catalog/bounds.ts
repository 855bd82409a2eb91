/**
 * Size limits of the record store: per publisher (set by protocols/records/spec.md) and in total (set by this node, and counted by cost.ts).
 *
 * In a closed network a publisher's member record is always accepted and its other records share the remaining space. Otherwise
 * publishing too much would cost a node its membership, and with it all its records. Listings have separate, much larger limits,
 * so they never displace presence or services. While a shelf is full, small publishers still get room: the largest loses its oldest records.
 *
 * In the open network anyone can generate keys and fill the store. Every publisher's share then shrinks, and publishers are
 * evicted in the order of a hash of their key that only this node can compute, regardless of arrival time. No key can rank well
 * on every node, and evicted publishers stay out, so each sync does not bring them back. Favoured publishers, which are members, are connected
 * or whose content this node has fetched, are never evicted. Known ones may also keep more (publisher-limits.ts). A record that was just issued gets in once whatever its
 * rank, and the latest such publishers are not evicted, so a flood does not keep out those that come after it. Eviction is decided at once, and carried out row by row (`nextEvicted`).
 */

import { createHash, randomBytes } from 'node:crypto'
import { BoundedMap } from '../../../protocols/bounded-map.ts'
import { hexOf } from '../../../protocols/hex.ts'
import { MEMBER_KIND, MEMBER_NAME } from '../../../protocols/records/member.ts'
import { PRESENCE_KIND, PRESENCE_NAME } from '../../../protocols/records/presence.ts'
import {
  compareRank,
  LISTINGS_MAX,
  LISTINGS_SIZE_BYTES_MAX,
  PUBLISHER_RECORDS_MAX,
  PUBLISHER_SIZE_BYTES_MAX,
  type SignedRecord,
} from '../../../protocols/records/record.ts'
import { peerIdOf } from '../credentials/keys/peer-id.ts'
import { costOf, ROW_COST } from './cost.ts'
import { Evicted, type Version } from './evicted.ts'
import { PublisherLimits } from './publisher-limits.ts'
import type { Load, RecordTables, Row, Shelf, Total } from './record-tables.ts'
import type { RoomShare } from './shared-room.ts'

const MIB = 1024 * 1024
/** Limits for the whole store. */
export const PUBLISHERS_MAX = 10_000
const TOTAL_COST_MAX = { general: 256 * 1024 * 1024, listings: 4 * 1024 * 1024 * 1024 }
/** Limits per publisher. `live` excludes deletions and applies to this node only: the gap lets a deletion free room at once. */
const LIMITS = {
  general: { count: PUBLISHER_RECORDS_MAX, live: PUBLISHER_RECORDS_MAX, bytes: PUBLISHER_SIZE_BYTES_MAX },
  listings: { count: LISTINGS_MAX, live: LISTINGS_MAX / 2, bytes: LISTINGS_SIZE_BYTES_MAX },
}
/** For this node's live records on a closed network's general shelf. Without room for deletions, each new name would have most of them reissued (old-deletions.ts). */
const OWN_LIMITS = {
  count: PUBLISHER_RECORDS_MAX,
  live: (7 / 8) * PUBLISHER_RECORDS_MAX,
  bytes: (7 / 8) * PUBLISHER_SIZE_BYTES_MAX,
}
/** Publishers are evicted in batches, because choosing them takes a full scan. */
const DISMISSED = 625
/** How many of the publishers that were active most recently are kept regardless of rank. */
export const ACTIVE_MAX = PUBLISHERS_MAX / 4
/** A record shows activity for this long after it was issued. It allows for slow clocks and for gossip. */
const ACTIVE_MS = 10 * 60_000
/** Reserved for this node's member record (a 2 KiB chain) and its presence (up to 4 KiB of addresses). */
const RESERVED_BYTES = 10 * 1024
/** No record is smaller than its signature, publisher and network. */
const RECORD_BYTES_MIN = 128
/** The part of this node's room that optional records may take. */
const OPTIONAL_SHARE = 1 / 8
/** From here on, the user is warned and no optional records are added. */
export const NEARLY_FULL = 0.8

type Standings = {
  isMember: (publisher: Uint8Array) => boolean
  wasOfUse: (publisher: Uint8Array) => boolean
  /** The address range of a connected publisher. */
  rangeOf: (publisher: Uint8Array) => string | undefined
}

/** How much of a limit is used, from 0 to 1, and the same in words. */
export type Fullness = { share: number; text: string }

export class Bounds {
  readonly isFavoured: (publisher: Uint8Array) => boolean
  readonly isNeighbour: (publisher: Uint8Array) => boolean
  readonly #tables: RecordTables
  readonly #own: Uint8Array
  readonly #isClosed: boolean
  readonly #room: RoomShare | undefined
  readonly #secret = randomBytes(32)
  /** Strangers whose keys rank below this are rejected. */
  #lowestRank = 0
  /** Evicted publishers that still have rows, by their keys in hexadecimal. */
  readonly #leaving = new Map<string, Uint8Array>()
  /** Publishers that may have more than their share. */
  readonly #overShare = new Map<string, Uint8Array>()
  readonly #limits: PublisherLimits
  readonly #active = new BoundedMap<string, true>(ACTIVE_MAX)
  readonly #evicted = new Evicted()

  constructor(
    tables: RecordTables,
    own: Uint8Array,
    { isClosed, standings, room }: { isClosed: boolean; standings: Standings; room?: RoomShare | undefined },
  ) {
    this.#tables = tables
    this.#own = own
    this.#isClosed = isClosed
    this.#room = room
    const { isMember, wasOfUse, rangeOf } = standings
    this.isFavoured = (publisher) => isMember(publisher) || wasOfUse(publisher) || rangeOf(publisher) !== undefined
    this.isNeighbour = (publisher) => tables.holds(publisher) && rangeOf(publisher) !== undefined
    this.#limits = new PublisherLimits((publisher) => isMember(publisher) || wasOfUse(publisher))
  }

  /** Why a record would be refused even though it is the newest; `held` is the row it would replace. */
  refusalOf(record: SignedRecord, held: Row | undefined, now: number): 'full' | 'bounds' | undefined {
    const { publisher } = record
    const shelf = this.#tables.shelfOf(record.kind)
    const { count, bytes, cost } = this.#tables.total(publisher, shelf)
    if (!this.takes(publisher, this.#isFresh(record, now))) return 'full'
    if (this.#isSpared(record)) return undefined
    const growth = { bytes: record.bytes.byteLength - (held?.size ?? 0), cost: costOf(record) - (held?.cost ?? 0) }
    if (this.#isClosed && !this.#isOwn(publisher) && !this.#mayGrow(shelf, cost, growth.cost)) return 'full'
    // A publisher whose share has shrunk needs room only for this record, or each would cost reading its whole excess. The sweep evicts that.
    const limits = this.#limitsOf(publisher, shelf)
    const max = { ...limits, cost: Math.max(limits.cost, cost) }
    const left = { count: count + (held ? 0 : 1), bytes: bytes + growth.bytes, cost: cost + growth.cost }
    if (fits(left, max)) return undefined
    // Enough rows to make room, even if one of them is the one being replaced.
    const excess = [
      left.count - max.count,
      (left.bytes - max.bytes) / RECORD_BYTES_MIN,
      (left.cost - max.cost) / ROW_COST,
    ]
    const needed = 1 + Math.ceil(Math.max(...excess))
    for (const row of this.#lowest(publisher, shelf, needed)) {
      if (compareRank(row, record) > 0) break
      if (held && compareRank(row, held) === 0) continue
      left.count -= 1
      left.bytes -= row.size
      left.cost -= row.cost
      if (fits(left, max)) return undefined
    }
    return 'bounds'
  }

  /** Whether the store has room for this publisher at all. */
  takes(publisher: Uint8Array, isActive = false): boolean {
    const { publisherCount } = this.#tables
    // Room that expiry has freed, beyond that of an eviction, is open to all again.
    if (publisherCount < PUBLISHERS_MAX - 2 * DISMISSED) this.#lowestRank = 0
    if (this.isLeaving(publisher)) return this.isFavoured(publisher)
    if (this.#isOwn(publisher) || this.#tables.holds(publisher)) return true
    if (this.#isClosed) return publisherCount < PUBLISHERS_MAX
    return (
      isActive || this.#lowestRank === 0 || this.#rankOf(publisher) >= this.#lowestRank || this.isFavoured(publisher)
    )
  }

  /** The publisher's next row to evict; undefined if it is within its limits. */
  surplusOf(publisher: Uint8Array, shelf: Shelf): Row | undefined {
    if (fits(this.#tables.total(publisher, shelf), this.#limitsOf(publisher, shelf))) return undefined
    return this.#lowest(publisher, shelf, 1)[0]
  }

  /** Whether the publisher has been evicted, but still has rows. */
  isLeaving(publisher: Uint8Array): boolean {
    return this.#leaving.size > 0 && this.#leaving.has(hexOf(publisher))
  }

  /** Whether it turns publishers away by rank. */
  get isCrowded(): boolean {
    return this.#lowestRank !== 0
  }

  /** Whether the store exceeds its limits. It must then not grow. */
  get isOverfull(): boolean {
    return this.#tables.publisherCount > PUBLISHERS_MAX || SHELVES.some((shelf) => this.#isOverfull(shelf))
  }

  /** Call after storing a publisher's record. Returns the publishers that must now leave, because there are too many. */
  stored(record: Version & { issued: number }, now: number): Uint8Array[] {
    if (this.#isClosed) return []
    const { publisher } = record
    if (this.#isFresh(record, now)) this.#active.set(hexOf(publisher), true)
    this.#leaving.delete(hexOf(publisher))
    if (this.#tables.totalCost('general') < TOTAL_COST_MAX.general / 4) this.#limits.reset()
    if (this.#exceedsShare(publisher)) this.#overShare.set(hexOf(publisher), Uint8Array.from(publisher))
    if (this.#tables.publisherCount - this.#leaving.size <= PUBLISHERS_MAX) return []
    const staying = this.#tables.publishers().filter((one) => !this.isLeaving(one))
    const ranked = staying.map((one) => ({ one, rank: this.#rankOf(one) }))
    const out: Uint8Array[] = []
    for (const { one, rank } of ranked.sort((a, b) => a.rank - b.rank)) {
      if (out.length === DISMISSED) break
      if (this.#isOwn(one) || this.isFavoured(one) || this.#active.get(hexOf(one))) continue
      this.#lowestRank = Math.max(this.#lowestRank, rank + 1)
      this.#leaving.set(hexOf(one), one)
      out.push(one)
    }
    return out
  }

  /** Call after removing a publisher's row. */
  removed(publisher: Uint8Array): void {
    if (this.isLeaving(publisher) && !this.#tables.holds(publisher)) this.#leaving.delete(hexOf(publisher))
  }

  /** The next row to evict for the sake of the whole store. Shrinks the shares if there is none and the store is still too large. */
  nextEvicted(): Row | undefined {
    if (this.#isClosed) return this.#oldestOfLargest('general') ?? this.#oldestOfLargest('listings')
    const row = this.#nextOfStrangers()
    if (row !== undefined) this.#evicted.add(row)
    return row
  }

  /** Whether this node can publish the record without exceeding what other nodes keep. */
  hasRoomFor(record: SignedRecord, replaced: Row | undefined): boolean {
    const shelf = this.#tables.shelfOf(record.kind)
    const { count, bytes, deletions } = this.#ownUsage(shelf)
    const held = replaced?.deleted && this.#tables.forgetsDeletions(record.kind) ? undefined : replaced
    const growth = record.bytes.byteLength - (held?.size ?? 0)
    if (growth <= 0 || this.#isSpared(record)) return true
    // An earlier version may have filled more, and records that are held in memory are new at each start.
    const max = this.#tables.isLive(record) ? LIMITS[shelf] : this.#ownLimits(shelf)
    if ((!held || held.deleted) && count - deletions >= max.live) return false
    const reserved = shelf === 'general' && record.kind !== PRESENCE_KIND ? this.#reserved() : { count: 0, bytes: 0 }
    return count + (held ? 0 : 1 + reserved.count) <= max.count && bytes + growth + reserved.bytes <= max.bytes
  }

  /** Whether this node has room to spare for another optional record. */
  hasSpareRoom(shelf: Shelf): boolean {
    const { count, bytes } = this.#tables.total(this.#own, shelf).unrenewed
    const share = Math.max(count / LIMITS[shelf].live, bytes / LIMITS[shelf].bytes)
    return share < OPTIONAL_SHARE && this.ownFullness(shelf).share < NEARLY_FULL
  }

  /** Whether an optional record may be updated. Many small ones could otherwise grow to fill the room. */
  mayOptionalGrow(shelf: Shelf): boolean {
    return this.#tables.total(this.#own, shelf).unrenewed.bytes < 2 * OPTIONAL_SHARE * LIMITS[shelf].bytes
  }

  /** The limit that this node's own records are closest to. */
  ownFullness(shelf: Shelf): Fullness {
    const { count, bytes, deletions } = this.#ownUsage(shelf)
    const max = this.#ownLimits(shelf)
    return fullest([
      fullness(count - deletions, max.live, 'records'),
      fullness(count, max.count, `records, including ${deletions} deletions that expire within 30 days`),
      fullness(bytes / 1024, max.bytes / 1024, 'KiB of records'),
    ])
  }

  /** The same for all publishers together. If the shelf is nearly full, it says who has taken the room. */
  storeFullness(shelf: Shelf): Fullness {
    const [cost, max] = [this.#tables.totalCost(shelf), this.#costMax(shelf)]
    const { share, text } = fullness(cost / MIB, max / MIB, 'MiB of records and their indexes')
    if (share < NEARLY_FULL) return { share, text }
    const largest = this.#tables.largest(shelf, this.#own)
    const notes = [
      largest.cost > max / 3 && `${Math.round(largest.cost / MIB)} MiB of them by ${peerIdOf(largest.publisher)}`,
      max < NEARLY_FULL * TOTAL_COST_MAX[shelf] &&
        `while this machine’s other networks take the rest of ${TOTAL_COST_MAX[shelf] / MIB} MiB`,
    ]
    return { share, text: [text, ...notes].filter(Boolean).join(', ') }
  }

  #ownLimits(shelf: Shelf): Total & { live: number } {
    return this.#isClosed && shelf === 'general' ? OWN_LIMITS : LIMITS[shelf]
  }

  /** Leaves out the deletions that give way to new records (old-deletions.ts). */
  #ownUsage(shelf: Shelf): Total & { deletions: number } {
    const { count, bytes, deletions, deletedBytes } = this.#tables.total(this.#own, shelf)
    if (!this.#isClosed || shelf !== 'general') return { count, bytes, deletions }
    return { count: count - deletions, bytes: bytes - deletedBytes, deletions: 0 }
  }

  /** Listings stay on the disk, so only the general shelf shares its room with other networks. */
  #costMax(shelf: Shelf): number {
    return shelf === 'general' && this.#room ? this.#room.maxOf(TOTAL_COST_MAX.general) : TOTAL_COST_MAX[shelf]
  }

  #isOverfull(shelf: Shelf): boolean {
    return this.#tables.totalCost(shelf) > this.#costMax(shelf)
  }

  /**
   * Whether a member whose records have this cost may add to them. On a full shelf it may reach an equal share, or half of what the largest
   * has. The gap keeps two large members from displacing each other at every sync.
   */
  #mayGrow(shelf: Shelf, cost: number, growth: number): boolean {
    if (growth <= 0 || this.#tables.totalCost(shelf) + growth <= this.#costMax(shelf)) return true
    return cost + growth <= Math.max(this.#equalShare(shelf), this.#tables.largest(shelf, this.#own).cost / 2)
  }

  /** Nobody loses records within an equal share, even if this node's own keep the shelf over its limit. */
  #oldestOfLargest(shelf: Shelf): Row | undefined {
    if (!this.#isOverfull(shelf)) return undefined
    const { publisher, cost } = this.#tables.largest(shelf, this.#own)
    return cost > this.#equalShare(shelf) ? this.#lowest(publisher, shelf, 1)[0] : undefined
  }

  #equalShare(shelf: Shelf): number {
    return this.#costMax(shelf) / this.#tables.publisherCount
  }

  #nextOfStrangers(): Row | undefined {
    for (const [key, publisher] of this.#leaving) {
      const [row] = this.#lowest(publisher, 'general', 1)
      if (row) return row
      this.#leaving.delete(key)
    }
    const row = this.#nextOverShare()
    if (row !== undefined || !this.#isOverfull('general')) return row
    this.#shrinkShares()
    return this.#nextOverShare()
  }

  #nextOverShare(): Row | undefined {
    for (const [key, publisher] of this.#overShare) {
      const row = this.surplusOf(publisher, 'general')
      if (row) return row
      this.#overShare.delete(key)
    }
    return undefined
  }

  #shrinkShares(): void {
    const holdingOf = (publisher: Uint8Array) => ({ publisher, cost: this.#tables.total(publisher, 'general').cost })
    const others = this.#tables.publishers().filter((one) => !this.#isOwn(one))
    const room = TOTAL_COST_MAX.general - holdingOf(this.#own).cost
    for (const one of this.#limits.shrink(others.map(holdingOf), room)) this.#overShare.set(hexOf(one), one)
  }

  #exceedsShare(publisher: Uint8Array): boolean {
    return this.#tables.total(publisher, 'general').cost > this.#limits.of(publisher)
  }

  /** Room for the records that this node must always be able to publish. */
  #reserved(): Total {
    const keys = this.#isClosed ? [PRESENCE, MEMBER] : [PRESENCE]
    const missing = keys.filter((key) => {
      const held = this.#tables.at({ publisher: this.#own, ...key })
      return !held || (held.deleted && this.#isClosed)
    })
    return { count: missing.length, bytes: RESERVED_BYTES }
  }

  #isFresh(record: Version & { issued: number }, now: number): boolean {
    return now - record.issued < ACTIVE_MS && !this.#evicted.covers(record)
  }

  #limitsOf(publisher: Uint8Array, shelf: Shelf): Load {
    return { ...LIMITS[shelf], cost: this.#isOwn(publisher) ? Number.POSITIVE_INFINITY : this.#limits.of(publisher) }
  }

  /** 48 bits that no other node can predict. */
  #rankOf(publisher: Uint8Array): number {
    return createHash('sha256').update(this.#secret).update(publisher).digest().readUIntBE(0, 6)
  }

  #isOwn(publisher: Uint8Array): boolean {
    return Buffer.compare(publisher, this.#own) === 0
  }

  #isSpared({ kind, name }: { kind: string; name: string }): boolean {
    return this.#isClosed && kind === MEMBER.kind && name === MEMBER.name
  }

  /** The records that would be evicted first. */
  #lowest(publisher: Uint8Array, shelf: Shelf, limit: number): Row[] {
    return this.#tables.lowest(publisher, shelf, limit, this.#isClosed ? MEMBER : undefined)
  }
}

const SHELVES = ['general', 'listings'] as const
const MEMBER = { kind: MEMBER_KIND, name: MEMBER_NAME }
const PRESENCE = { kind: PRESENCE_KIND, name: PRESENCE_NAME }

function fits({ count, bytes, cost }: Load, max: Load): boolean {
  return count <= max.count && bytes <= max.bytes && cost <= max.cost
}

function fullness(used: number, max: number, unit: string): Fullness {
  return { share: used / max, text: `${Math.round(used)} of ${Math.round(max)} ${unit}` }
}

export function fullest<One extends Fullness>(all: One[]): One {
  return all.reduce((most, one) => (one.share > most.share ? one : most))
}
