/**
 * Limits the connections to a loopback server. Above the limit, the user with the most connections loses one, so no
 * user can lock others out with idle connections or endless requests.
 *
 * Connections are accepted first, because only then can the kernel identify their owner. Those that it cannot identify
 * count as one user's.
 */
import type { EventEmitter } from 'node:events'
import type { Socket } from 'node:net'
import { largestGroup } from '../../base/largest-group.ts'
import { ownerOfClient } from '../../linux/sockets/socket-owner.ts'
import { accountOf } from './accounts.ts'

/** A connection can have a dozen listeners. Above 10, Node prints a warning that bypasses the log's rate limit. */
const LISTENERS_MAX = 32

/** A connection, or a stream on one. */
type Member = EventEmitter & { destroy: () => unknown }
/** `work` counts the requests or tunnels in progress. `account` is missing until the kernel has been asked. */
type Slot = { work: number; account?: number }

export class ConnectionLimit<T extends Member = Socket> implements Iterable<T> {
  readonly #max: number
  /** Ordered by idle time, longest first. */
  readonly #slots = new Map<T, Slot>()

  constructor(max: number) {
    this.#max = max
  }

  /** Counts a connection until it closes. `socket` identifies its owner. */
  add(member: T, socket: Socket): void {
    member.setMaxListeners(LISTENERS_MAX)
    const slot: Slot = { work: 0 }
    this.#slots.set(member, slot)
    member.once('close', () => this.#slots.delete(member))
    void ownerOfClient(socket).then((uid) => {
      slot.account = accountOf(uid)
      if (this.#slots.size > this.#max) this.#closeOne()
    })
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

  /** Of the user with the most connections, closes the longest idle one, or the newest if all are busy. */
  #closeOne(): void {
    const most = largestGroup(Map.groupBy(this.#slots, ([, { account }]) => account))
    const [member] = most.find(([, { work }]) => work === 0) ?? most.at(-1) ?? []
    if (member === undefined) return
    this.#slots.delete(member)
    member.destroy()
  }
}
