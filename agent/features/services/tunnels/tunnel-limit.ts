/** Limits this node's outgoing tunnels, in all and to each member, and paces their opening. */
import { TUNNELS_PER_PEER_MAX } from '../../../../protocols/tunnel/tunnel.ts'
import { AgentError } from '../../../base/error.ts'
import { SlotsByPeer } from '../../../base/slots.ts'
import { FLOWS_MAX, type Flow } from './flows.ts'

/** The member also counts pooled streams, and those whose end it has not seen yet. */
const PER_MEMBER_MAX = TUNNELS_PER_PEER_MAX - 32
/** Tunnels that are opening to one instance. Further ones wait here, since a burst would time out at a busy member. */
export const OPENING_MAX = 64

/** `peerId` is undefined for this node's own services. */
export type Destination = { readonly peerId: string | undefined; readonly service?: string }
type Stream = Pick<Flow['stream'], 'destroyed' | 'once'>

export class TunnelLimit {
  readonly #max: { perMember: number; total: number }
  readonly #counts = new Map<string | undefined, number>()
  readonly #opening = new SlotsByPeer(OPENING_MAX)
  #total = 0

  constructor(max = { perMember: PER_MEMBER_MAX, total: FLOWS_MAX }) {
    this.#max = max
  }

  /**
   * Opens a tunnel if there is room, and counts it until it closes.
   *
   * @throws {AgentError} `limit`; errors of `open` pass through
   */
  async open<T extends { stream: Stream }>(to: Destination, signal: AbortSignal, open: () => Promise<T>): Promise<T> {
    using counted = this.reserve(to)
    const free = await this.#opening.take(`${to.peerId} ${to.service}`, signal)
    const opened = await open().finally(free)
    if (opened.stream.destroyed) return opened
    const kept = counted.move()
    opened.stream.once('close', () => kept.dispose())
    return opened
  }

  /** Counts one tunnel until disposed. @throws {AgentError} `limit` */
  reserve({ peerId }: Destination): DisposableStack {
    const isMemberFull = peerId !== undefined && (this.#counts.get(peerId) ?? 0) >= this.#max.perMember
    if (isMemberFull || this.#total >= this.#max.total)
      throw new AgentError('limit', `this node has too many tunnels open${isMemberFull ? ' to that member' : ''}`)
    this.#count(peerId, 1)
    const counted = new DisposableStack()
    counted.defer(() => this.#count(peerId, -1))
    return counted
  }

  #count(peerId: string | undefined, change: number): void {
    this.#total += change
    const count = (this.#counts.get(peerId) ?? 0) + change
    if (count === 0) this.#counts.delete(peerId)
    else this.#counts.set(peerId, count)
  }
}
