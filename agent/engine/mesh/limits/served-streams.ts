/**
 * Limits the inbound streams of one protocol across all peers. Members and strangers are counted separately, so
 * strangers can never block a member. At the limit, an idle stream is evicted (yielding.ts). If none is idle, the new
 * stream is refused, unless another member or address range holds far more, or a stranger's range holds none.
 *
 * A handler may outlive its stream. Such handlers are limited too, or a peer could start any number by resetting its
 * streams.
 */
import type { Stream } from '@libp2p/interface'
import { siteOf } from '../addresses.ts'
import { onClosed } from './closed-streams.ts'
import { type Holder, yielding } from './yielding.ts'

/** A stream is idle after this: longer than a peer waits for its turn when this node uploads to many. */
const QUIET_MS = 10_000
/** A range with more than this multiple of another's streams may lose active ones too. */
const UNFAIR_FACTOR = 2
/** A range or member may leave as many handlers behind as it may have streams, but at least this many. */
export const LEFT_HANDLERS_MIN = 16

export type HandleOptions = {
  /** Per connection, or per member in a network. Further streams are reset. */
  maxInboundStreams: number
  /** Total for members, and separately for strangers. Unlimited by default. */
  maxStreams?: number
}

/** How a peer is counted for quotas. */
export type Standing = Pick<Holder, 'group' | 'host'> & { readonly isMember: boolean }
type Served = Holder & Standing & { readonly stream: Stream; activeMs: number; isReported: boolean }

const servedOf = new WeakMap<Stream, Served>()
/** When each stream last delivered content. */
const deliveredMs = new WeakMap<Stream, number>()

export class ServedStreams {
  readonly #max: number | undefined
  readonly #leftMax: number
  readonly #all = new Set<Served>()
  /** Closed streams whose handlers are still running. */
  readonly #left = new Map<Stream, Standing>()

  constructor({ maxStreams, maxInboundStreams }: HandleOptions) {
    this.#max = maxStreams
    this.#leftMax = Math.max(LEFT_HANDLERS_MIN, maxInboundStreams)
  }

  /** Tries to reserve a slot until the stream closes. */
  admits(stream: Stream, standing: Standing): boolean {
    if (this.#hasLeftTooMany(standing)) return false
    if (this.#max === undefined) return true
    const alike = [...this.#all].filter((one) => one.isMember === standing.isMember)
    if (alike.length >= this.#max) {
      const leaving = leavingFor(standing, alike)
      if (leaving === undefined) return false
      this.#all.delete(leaving)
      leaving.stream.abort(new Error('stream evicted to make room for another'))
    }
    const served: Served = { ...standing, stream, activeMs: performance.now(), isReported: false }
    servedOf.set(stream, served)
    const send = stream.send.bind(stream)
    stream.send = (data) => {
      if (!served.isReported) served.activeMs = performance.now()
      return send(data)
    }
    this.#all.add(served)
    onClosed(stream, () => this.#all.delete(served))
    return true
  }

  /** Runs an admitted stream's handler. */
  async run(stream: Stream, standing: Standing, handler: () => void | Promise<void>): Promise<void> {
    const { protocol } = stream
    let isRunning = true
    onClosed(stream, () => {
      // A network renames the streams that it takes over, and counts them itself.
      if (isRunning && stream.protocol === protocol) this.#left.set(stream, standing)
    })
    try {
      await handler()
    } finally {
      isRunning = false
      this.#left.delete(stream)
    }
  }

  /** Once the total is reached, only ranges and members that have left nothing behind are served. */
  #hasLeftTooMany({ isMember, group }: Standing): boolean {
    const alike = [...this.#left.values()].filter((one) => one.isMember === isMember)
    const allowed = this.#max !== undefined && alike.length >= this.#max ? 1 : this.#leftMax
    return alike.filter((one) => siteOf(one.group) === siteOf(group)).length >= allowed
  }
}

/**
 * Returns a function that marks the stream as active. On a stranger's stream, nothing else that is sent does so from
 * now on.
 */
export function reportedActivity(stream: Stream): () => void {
  const served = servedOf.get(stream)
  if (served !== undefined) served.isReported = !served.isMember
  return () => {
    deliveredMs.set(stream, performance.now())
    if (served !== undefined) served.activeMs = performance.now()
  }
}

/** Whether activity was reported for the stream lately. */
export function isDelivering(stream: Stream): boolean {
  return (deliveredMs.get(stream) ?? Number.NEGATIVE_INFINITY) > performance.now() - QUIET_MS
}

/** The holder that gives up its slot for a newcomer, if any has to. `activeMs` is a reading of `performance.now()`. */
export function leavingFor<One extends Holder>(
  { isMember, group }: Standing,
  holders: readonly One[],
): One | undefined {
  const now = performance.now()
  const idle = holders.filter(({ activeMs }) => now - activeMs > QUIET_MS)
  if (idle.length > 0) return yielding(idle, group)
  const busy = yielding(holders, group)
  if (busy === undefined || (!isMember && !holders.some((one) => one.group === group))) return busy
  const heldBy = (range: string) => holders.filter((one) => siteOf(one.group) === siteOf(range)).length
  return heldBy(busy.group) > UNFAIR_FACTOR * (heldBy(group) + 1) ? busy : undefined
}
