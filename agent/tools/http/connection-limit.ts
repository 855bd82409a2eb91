/**
 * Limits the connections to a loopback server fairly among local users. Above the limit, the user with the most connections loses one, so no user can
 * lock others out with idle connections or endless requests.
 *
 * Connections are accepted first, because only then can the kernel identify their owner.
 */
import type { EventEmitter } from 'node:events'
import type { Socket } from 'node:net'
import { setTimeout as delay, setImmediate as nextTurn } from 'node:timers/promises'
import { largestGroup } from '../../base/largest-group.ts'
import { canAskAboutClients } from '../../linux/sockets/socket-owner.ts'
import { accountOf } from './accounts.ts'
import { connectedUsers, endsOf } from './caller.ts'
import { accountBehind, noteAccepted } from './user-turns.ts'

/** Reading a large socket table takes tens of milliseconds. */
export const READ_EVERY_MS = 100
/** The factor by which the limit may be exceeded until the table is read. Above it, each new connection evicts one that arrived since. Those whose user is not known yet count as one user's. */
const SURGE = 2
/** A connection can have a dozen without a leak. Above its default of 10, Node prints a warning for each, past the log's rate limit. */
const LISTENERS_MAX = 32

/** A connection, or a stream on one. */
type Member = EventEmitter & { destroy: () => unknown }
/** The endpoints are saved because a closed socket no longer has an address. */
type Slot = { readonly ends: string; work: number; account?: number }

export class ConnectionLimit<T extends Member = Socket> implements Iterable<T> {
  readonly #max: number
  /** Ordered by idle time, longest first. */
  readonly #slots = new Map<T, Slot>()
  /** Those that arrived above the limit and wait for the table to be read. The others never yield to an unknown user. */
  readonly #surplus = new Map<T, Slot>()
  #isClosing = false

  constructor(max: number) {
    this.#max = max
  }

  /** Counts a connection until it closes. `socket` identifies its owner. */
  add(member: T, socket: Socket): void {
    noteAccepted()
    member.setMaxListeners(LISTENERS_MAX)
    if (this.#slots.size >= this.#max * SURGE)
      this.#closeOne(largestGroup(Map.groupBy(this.#surplus, ([, { account }]) => account)))
    const slot: Slot = { ends: endsOf(socket), work: 0 }
    void accountBehind(socket).then((account) => Object.assign(slot, { account }))
    this.#slots.set(member, slot)
    if (this.#slots.size > this.#max) this.#surplus.set(member, slot)
    member.once('close', () => this.#forget(member))
    if (this.#slots.size > this.#max && !this.#isClosing) void this.#closeSurplus()
  }

  /** Marks a connection as busy until `work` closes. A user's idle connections are evicted first. */
  use(member: T, work: EventEmitter): void {
    const slot = this.#slots.get(member)
    if (slot === undefined) return
    slot.work += 1
    work.once('close', () => {
      slot.work -= 1
      if (this.#slots.delete(member)) this.#slots.set(member, slot)
    })
  }

  [Symbol.iterator](): Iterator<T> {
    return this.#slots.keys()
  }

  async #closeSurplus(): Promise<void> {
    this.#isClosing = true
    while (this.#slots.size > this.#max) {
      // Any user can make the table slow, and connections that arrive meanwhile are not in it.
      const users = (await canAskAboutClients()) ? await nextTurn(undefined) : await connectedUsers()
      const ownerOf = ({ ends, account }: Slot) => (users ? accountOf(users.get(ends)) : account)
      const byUser = Map.groupBy(this.#slots, ([, slot]) => ownerOf(slot))
      while (this.#slots.size > this.#max) this.#closeOne(largestGroup(byUser))
      this.#surplus.clear()
      await delay(READ_EVERY_MS, undefined, { ref: false })
    }
    this.#surplus.clear()
    this.#isClosing = false
  }

  /** Closes the longest idle connection, or the newest if all are busy, and removes it from the list. */
  #closeOne(list: [T, Slot][]): void {
    const idle = list.findIndex(([, { work }]) => work === 0)
    for (const [member] of list.splice(idle, 1)) {
      this.#forget(member)
      member.destroy()
    }
  }

  #forget(member: T): void {
    this.#slots.delete(member)
    this.#surplus.delete(member)
  }
}
