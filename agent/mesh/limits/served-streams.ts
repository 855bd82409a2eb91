/**
 * Limits the inbound streams of one protocol across all peers. Members and strangers are counted separately, so strangers can never block a member. At
 * the limit, an idle stream is evicted (yielding.ts). If none is idle, the new stream is refused, unless another address range holds far more
 * or a stranger's range holds none.
 */
import type { Stream } from '@libp2p/interface'
import { type Holder, yielding } from './yielding.ts'

/** A stream is idle after this: longer than a peer waits for its turn when this node uploads to many. */
const QUIET_MS = 10_000
/** A range with more than this multiple of another's streams may lose active ones too. */
const UNFAIR_FACTOR = 2

export type HandleOptions = {
  /** Per connection, or per member in a network. Further streams are reset. */
  maxInboundStreams: number
  /** Total for members, and separately for strangers. Unlimited by default. */
  maxStreams?: number
}

/** How a peer is counted for quotas. */
export type Standing = { readonly isMember: boolean; readonly group: string }
type Served = Holder & Standing & { readonly stream: Stream; activeMs: number; isReported: boolean }

const servedOf = new WeakMap<Stream, Served>()

export class ServedStreams {
  readonly #max: number | undefined
  readonly #all = new Set<Served>()

  /** `max` applies to members and to strangers separately; undefined is unlimited. */
  constructor(max: number | undefined) {
    this.#max = max
  }

  /** Tries to reserve a slot until the stream closes. */
  admits(stream: Stream, { isMember, group }: Standing): boolean {
    if (this.#max === undefined) return true
    const alike = [...this.#all].filter((one) => one.isMember === isMember)
    if (alike.length >= this.#max) {
      const leaving = leavingFor({ isMember, group }, alike)
      if (leaving === undefined) return false
      this.#all.delete(leaving)
      leaving.stream.abort(new Error('stream evicted to make room for another'))
    }
    const served: Served = { stream, isMember, group, activeMs: performance.now(), isReported: false }
    servedOf.set(stream, served)
    const send = stream.send.bind(stream)
    stream.send = (data) => {
      if (!served.isReported) served.activeMs = performance.now()
      return send(data)
    }
    this.#all.add(served)
    stream.addEventListener('close', () => this.#all.delete(served), { once: true })
    return true
  }
}

/** Returns a function that marks the stream as active. On a stranger's stream, nothing else that is sent does so from now on. */
export function reportedActivity(stream: Stream): () => void {
  const served = servedOf.get(stream)
  if (served === undefined) return () => undefined
  served.isReported = !served.isMember
  return () => {
    served.activeMs = performance.now()
  }
}

function leavingFor({ isMember, group }: Standing, alike: readonly Served[]): Served | undefined {
  const now = performance.now()
  const quiet = yielding(
    alike.filter(({ activeMs }) => now - activeMs > QUIET_MS),
    group,
  )
  if (quiet !== undefined) return quiet
  const countOf = (one: string) => alike.filter((other) => other.group === one).length
  const busy = yielding(alike, group)
  if (!isMember && countOf(group) === 0) return busy
  return busy !== undefined && countOf(busy.group) > UNFAIR_FACTOR * (countOf(group) + 1) ? busy : undefined
}
