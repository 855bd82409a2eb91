/**
 * Shares this node's outgoing tunnels among local users, whichever front-end they use. When there is no room, a user with more tunnels than the caller
 * loses the one that has been idle for longest. If there is no such user, the caller's most used service loses its newest, since a web page can open any
 * number as that user. If that is the wanted service, the caller is refused.
 *
 * Clients that the kernel cannot identify count as one user: senders of datagrams, other machines, and programs that have closed their socket.
 */

import type { Socket } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import { TUNNELS_PER_PEER_MAX } from '../../../../protocols/tunnel/tunnel.ts'
import { AgentError } from '../../../base/error.ts'
import { largestGroup } from '../../../base/largest-group.ts'
import { SlotsByPeer } from '../../../base/slots.ts'
import { canAskAboutClients } from '../../../linux/sockets/socket-owner.ts'
import { accountOf } from '../../../tools/http/accounts.ts'
import { connectedUsers, endsOf } from '../../../tools/http/caller.ts'
import { READ_EVERY_MS } from '../../../tools/http/connection-limit.ts'
import { accountBehind, takeTurn } from '../../../tools/http/user-turns.ts'
import { FLOWS_MAX, type Flow } from './flows.ts'

/** The member also counts pooled streams, and those whose end it has not seen yet. */
const PER_MEMBER_MAX = TUNNELS_PER_PEER_MAX - 32
/** Tunnels that one user may be opening to one member. Others' requests queue behind these, here and at that member. */
export const OPENING_MAX = 32
/** A slower one no longer counts, so that a service that hangs does not hold up the member's others. */
const OPENING_MS_MAX = 250
/** The same for one service, however slow they are. Otherwise the backlog at a busy member would keep growing. */
const PENDING_MAX = 2 * OPENING_MAX

/** The socket table. Any user can make it slow, so it is read only if the kernel cannot be asked about one socket. */
type Users = Map<string, number> | undefined
type Stream = Pick<Flow['stream'], 'activeMs' | 'destroyed' | 'destroy' | 'once'>
export type Share = {
  readonly peerId: string | undefined
  readonly service?: string
  readonly client: Socket | undefined
}
type Slot = Share & {
  readonly evicted: AbortController
  ends?: string
  readonly account: number
  /** Missing while the tunnel opens. */
  stream?: Stream
}

export class TunnelShares {
  readonly #limits: { perMember: number; total: number }
  readonly #slots = new Set<Slot>()
  readonly #counts = new Map<string | undefined, number>()
  readonly #opening = new SlotsByPeer(OPENING_MAX, Number.POSITIVE_INFINITY)
  readonly #pending = new SlotsByPeer(PENDING_MAX, Number.POSITIVE_INFINITY)
  #reading: Promise<Users> | undefined
  #readMs = Number.NEGATIVE_INFINITY

  constructor(limits = { perMember: PER_MEMBER_MAX, total: FLOWS_MAX }) {
    this.#limits = limits
  }

  /**
   * Opens a tunnel if there is room, and counts it until it closes. `peerId` is undefined for this node's own services.
   *
   * @throws {AgentError} `limit`; errors of `open` pass through
   */
  async open<T extends { stream: Stream }>(
    share: Share,
    signal: AbortSignal,
    open: (signal: AbortSignal, account: number) => Promise<T>,
  ): Promise<T> {
    const slot = await this.#take(share, signal)
    try {
      const opened = await this.#inTurn(slot, AbortSignal.any([signal, slot.evicted.signal]), open)
      // Not every step of opening heeds the signal.
      if (slot.evicted.signal.aborted) opened.stream.destroy(slot.evicted.signal.reason as Error)
      slot.evicted.signal.throwIfAborted()
      slot.stream = opened.stream
      opened.stream.once('close', () => this.#release(slot))
      if (opened.stream.destroyed) this.#release(slot)
      return opened
    } catch (error) {
      this.#release(slot)
      throw error
    }
  }

  /** Counts a connection like a tunnel while it waits for one. @throws {AgentError} `limit`; errors of `wait` pass through */
  async during<T>(share: Share, signal: AbortSignal, wait: (signal: AbortSignal) => Promise<T>): Promise<T> {
    const slot = await this.#take(share, signal)
    try {
      return await wait(AbortSignal.any([signal, slot.evicted.signal]))
    } finally {
      this.#release(slot)
    }
  }

  /** Opening takes milliseconds of work at both ends, and a client need not send a byte for it. */
  async #inTurn<T>(
    { peerId, service, client, account }: Slot,
    signal: AbortSignal,
    open: (signal: AbortSignal, account: number) => Promise<T>,
  ): Promise<T> {
    using stack = new DisposableStack()
    stack.defer(await this.#pending.take(`${account} ${peerId} ${service}`, signal))
    const free = await this.#opening.take(`${account} ${peerId}`, signal)
    stack.defer(free)
    if (client !== undefined) await takeTurn(client)
    signal.throwIfAborted()
    stack.adopt(setTimeout(free, OPENING_MS_MAX), clearTimeout)
    return await open(signal, account)
  }

  async #take(share: Share, signal: AbortSignal): Promise<Slot> {
    const { peerId, client } = share
    const account = client === undefined ? accountOf(undefined) : await accountBehind(client)
    const slot: Slot = { ...share, account, evicted: new AbortController() }
    if (this.#isFull(peerId)) {
      const users = await this.#users()
      signal.throwIfAborted()
      if (this.#isFull(peerId)) this.#makeRoom(slot, users)
    }
    this.#slots.add(slot)
    this.#counts.set(peerId, this.#countOf(peerId) + 1)
    return slot
  }

  #countOf(peerId: string | undefined): number {
    return this.#counts.get(peerId) ?? 0
  }

  #isMemberFull(peerId: string | undefined): boolean {
    return peerId !== undefined && this.#countOf(peerId) >= this.#limits.perMember
  }

  #isFull(peerId: string | undefined): boolean {
    return this.#isMemberFull(peerId) || this.#slots.size >= this.#limits.total
  }

  #makeRoom(wanted: Slot, users: Users): void {
    const isMemberFull = this.#isMemberFull(wanted.peerId)
    const rivals = this.#slots.values().filter(({ peerId }) => !isMemberFull || peerId === wanted.peerId)
    const byAccount = Map.groupBy(rivals, (slot) => ownerOf(slot, users))
    const own = byAccount.get(ownerOf(wanted, users)) ?? []
    const most = largestGroup(byAccount)
    const leaving = most.length > own.length + 1 ? idlestOf(most) : surplusOf(own, wanted)
    if (leaving === undefined)
      throw new AgentError('limit', `this node has too many tunnels open${isMemberFull ? ' to that member' : ''}`)
    const why = new AgentError('limit', 'this user has too many tunnels open, and another user or service needed one')
    this.#release(leaving)
    if (leaving.stream === undefined) leaving.evicted.abort(why)
    else leaving.stream.destroy(why)
  }

  #release(slot: Slot): void {
    if (!this.#slots.delete(slot)) return
    const count = this.#countOf(slot.peerId) - 1
    if (count === 0) this.#counts.delete(slot.peerId)
    else this.#counts.set(slot.peerId, count)
  }

  /** All callers share the next read of the socket table. */
  #users(): Promise<Users> {
    this.#reading ??= delay(Math.max(0, this.#readMs + READ_EVERY_MS - performance.now())).then(async () => {
      this.#reading = undefined
      this.#readMs = performance.now()
      return (await canAskAboutClients()) ? undefined : await connectedUsers()
    })
    return this.#reading
  }
}

function idlestOf(slots: readonly Slot[]): Slot {
  const activeMs = ({ stream }: Slot) => stream?.activeMs ?? Number.POSITIVE_INFINITY
  return slots.reduce((one, other) => (activeMs(other) < activeMs(one) ? other : one))
}

/** The newest of a user's tunnels to a service that has more than the wanted one. The idlest could be a session that a page's tunnels have joined. */
function surplusOf(own: readonly Slot[], wanted: Slot): Slot | undefined {
  const byService = Map.groupBy(own, ({ service }) => service)
  const most = largestGroup(byService)
  return most.length > (byService.get(wanted.service)?.length ?? 0) + 1 ? most.at(-1) : undefined
}

function ownerOf(slot: Slot, users: Users): number {
  if (users === undefined) return slot.account
  slot.ends ??= slot.client === undefined ? '' : endsOf(slot.client)
  return accountOf(users.get(slot.ends))
}
