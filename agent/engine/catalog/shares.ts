/**
 * How much each publisher may keep in the open network's store, once it has been full. Members of this node's closed networks, publishers that were of
 * use, and the address ranges of connected ones each divide a part of the store among themselves, so none of them can shrink another's share.
 * Another part is lent to those that have published most recently, so a newcomer's large artifact gets in however small the shares are.
 */
import { fromHex, hexOf } from '../../../protocols/hex.ts'
import { Recent } from '../../base/recent.ts'
import { ROW_COST } from './cost.ts'

/** More than one publisher's records can cost in the open network, so that only the protocol's limits apply. */
const SHARE_MAX = 128 * 1024 * 1024
/** Parts of the store. Strangers have the rest, and what these leave. */
const PARTS = { member: 1 / 4, used: 1 / 8, connected: 1 / 8 }
/** For one publisher, enough for the largest artifact, and for all. */
export const LOANS_MAX = { each: 512 * 1024, all: 32 * 1024 * 1024 }
/** Shares shrink until the store is this far below its limit, because choosing them takes a full scan. */
const SHRUNK = 15 / 16
/** Shrinking can nearly empty the store, if each publisher has one large record. Peers must not refill it at once. */
const SHRUNK_MS_MIN = 60 * 60_000

export type Standings = {
  isMember: (publisher: Uint8Array) => boolean
  wasOfUse: (publisher: Uint8Array) => boolean
  /** The address range of a connected publisher. Too slow to ask of every publisher. */
  rangeOf: (publisher: Uint8Array) => string | undefined
  connected: () => readonly Uint8Array[]
}

export type Holding = { readonly publisher: Uint8Array; readonly cost: number }

/** The publisher is in hexadecimal. */
type Loan = { readonly publisher: string; readonly cost: number }

export class Shares {
  readonly #standings: Standings
  /** Everybody may have this much. */
  least = SHARE_MAX
  #favoured = { member: SHARE_MAX, used: SHARE_MAX, range: SHARE_MAX }
  /** The share of each publisher, in the ranges that had any at the last shrinking. */
  #inRange = new Map<string, number>()
  #shrunkMs = 0
  /** One for each record, oldest first. None is renewed, so ending a loan costs as many bytes as it takes to use up all. */
  readonly #loans = new Recent<Loan, Loan>(LOANS_MAX.all, ({ cost }) => cost)
  /** Their sums, by publisher. */
  readonly #lent = new Map<string, number>()

  constructor(standings: Standings) {
    this.#standings = standings
  }

  get areUnlimited(): boolean {
    return this.least === SHARE_MAX
  }

  reset(): void {
    if (performance.now() - this.#shrunkMs >= SHRUNK_MS_MIN) this.least = SHARE_MAX
  }

  /** `mayBorrow`: including the most that it can be lent. */
  of(publisher: Uint8Array, mayBorrow = false): number {
    return Math.max(this.least, this.#reservedFor(publisher)) + (mayBorrow ? LOANS_MAX.each : this.#loanOf(publisher))
  }

  /** Lends room for a record of this cost. Returns the publishers that have lost a loan for it. */
  lend(publisher: Uint8Array, cost: number): Uint8Array[] {
    const ended: Uint8Array[] = []
    const loan = { publisher: hexOf(publisher), cost }
    this.#addLent(loan.publisher, cost)
    this.#loans.use(loan, loan, (oldest) => {
      this.#addLent(oldest.publisher, -oldest.cost)
      ended.push(fromHex(oldest.publisher))
    })
    return ended
  }

  /** Makes the holdings fit in `room`. Returns the publishers that now have too much. */
  shrink(holdings: readonly Holding[], room: number): Uint8Array[] {
    const { isMember, wasOfUse, rangeOf } = this.#standings
    this.#shrunkMs = performance.now()
    const connected = new Set(this.#standings.connected().map(hexOf))
    const tierOf = ({ publisher }: Holding) => {
      if (isMember(publisher)) return 'member'
      if (wasOfUse(publisher)) return 'used'
      return connected.has(hexOf(publisher)) ? 'connected' : 'stranger'
    }
    const { member = [], used = [], connected: near = [] } = Object.groupBy(holdings, tierOf)
    const costsOf = (some: readonly Holding[]) => some.map(({ cost }) => cost)
    const ranges = Map.groupBy(near, ({ publisher }) => rangeOf(publisher) ?? '')
    const rangeCosts = [...ranges.values()].map((some) => sum(costsOf(some)))
    const range = fairShare(rangeCosts, PARTS.connected * room)
    this.#favoured = {
      member: fairShare(costsOf(member), PARTS.member * room),
      used: fairShare(costsOf(used), PARTS.used * room),
      range,
    }
    this.#inRange = new Map(
      ranges.entries().map(([name, some]) => [name, Math.min(range, fairShare(costsOf(some), range))]),
    )
    const favoured = [...member, ...used, ...near]
    const reserved = new Map(favoured.map((one) => [one, this.#reservedFor(one.publisher)]))
    const loans = new Map(holdings.map((one) => [one, this.#loanOf(one.publisher)]))
    const shareOf = (one: Holding) => Math.max(this.least, reserved.get(one) ?? 0) + (loans.get(one) ?? 0)
    const kept = () => sum(holdings.map((one) => Math.min(one.cost, shareOf(one))))
    while (kept() > SHRUNK * room && this.least > ROW_COST) this.least /= 2
    return holdings.filter((one) => one.cost > shareOf(one)).map(({ publisher }) => publisher)
  }

  #loanOf(publisher: Uint8Array): number {
    return Math.min(this.#lent.get(hexOf(publisher)) ?? 0, LOANS_MAX.each)
  }

  #addLent(publisher: string, cost: number): void {
    const lent = (this.#lent.get(publisher) ?? 0) + cost
    if (lent === 0) this.#lent.delete(publisher)
    else this.#lent.set(publisher, lent)
  }

  #reservedFor(publisher: Uint8Array): number {
    const { isMember, wasOfUse, rangeOf } = this.#standings
    if (isMember(publisher)) return this.#favoured.member
    if (wasOfUse(publisher)) return this.#favoured.used
    const range = rangeOf(publisher)
    return range === undefined ? 0 : (this.#inRange.get(range) ?? this.#favoured.range)
  }
}

/** The highest limit at which the costs together stay within the total. */
function fairShare(costs: readonly number[], total: number): number {
  let left = total
  for (const [nth, cost] of costs.toSorted((a, b) => a - b).entries()) {
    const share = left / (costs.length - nth)
    if (cost > share) return share
    left -= cost
  }
  return SHARE_MAX
}

function sum(costs: readonly number[]): number {
  return costs.reduce((total, cost) => total + cost, 0)
}
