/**
 * A pool of streams opened in advance to members whose services are in use. Negotiating a stream costs a round trip and several turns of the event
 * loop, which the pool saves each new connection.
 *
 * Only recently dialled members have pooled streams. A stream that is taken is replaced, and an unused one is closed before the peer times it out.
 */

import type { Stream } from '@libp2p/interface'
import { withTimeout } from '../../../base/abort.ts'
import { Loop } from '../../../base/loop.ts'
import { TunnelStream } from '../../../engine/tunnels/tunnel-stream.ts'

/** Per member and network: about as many as a browser opens at once. */
const IDLE_STREAMS_MAX = 4
/** Further members get no pooled streams. */
const MEMBERS_MAX = 64
/** Shorter than the peer's deadline for a request. */
const IDLE_MS_MAX = 20_000
const OPEN_MS_MAX = 5_000
const CHECK_MS = 5_000
/** Refilling is delayed so that it does not compete for CPU with the connection that took the stream. */
const REFILL_MS = 15

/** Opens a stream that is ready for a tunnel request. */
type Opens = (signal: AbortSignal) => Promise<Stream>
type Pooled = { stream: TunnelStream; openedMs: number }
type Member = { idle: Pooled[]; opening: number; refill: NodeJS.Timeout | undefined }

export class StreamPool implements Disposable {
  readonly #members = new Map<string, Member>()
  readonly #stopping = new AbortController()
  readonly #sweeping = new Loop(() => this.#sweep())

  /** Returns a pooled stream if there is one, and schedules a refill. */
  take(key: string, open: Opens): TunnelStream | undefined {
    const member = this.#members.get(key)
    let pooled = member?.idle.shift()
    while (pooled !== undefined && !isFresh(pooled)) {
      pooled.stream.destroy()
      pooled = member?.idle.shift()
    }
    this.#fill(key, open)
    return pooled?.stream
  }

  [Symbol.dispose](): void {
    this.#stopping.abort(new Error('the agent is stopping'))
    this.#sweeping[Symbol.dispose]()
    for (const { idle } of this.#members.values()) for (const { stream } of idle) stream.destroy()
    this.#members.clear()
  }

  #fill(key: string, open: Opens): void {
    if (this.#stopping.signal.aborted) return
    if (!this.#members.has(key) && this.#members.size >= MEMBERS_MAX) return
    const member = this.#members.get(key) ?? { idle: [], opening: 0, refill: undefined }
    this.#members.set(key, member)
    this.#sweeping.wake(CHECK_MS)
    member.refill ??= setTimeout(() => {
      member.refill = undefined
      while (!this.#stopping.signal.aborted && member.idle.length + member.opening < IDLE_STREAMS_MAX)
        void this.#open(member, open)
    }, REFILL_MS).unref()
  }

  /** Never rejects. */
  async #open(member: Member, open: Opens): Promise<void> {
    member.opening++
    try {
      const { signal } = this.#stopping
      const stream = new TunnelStream(await open(withTimeout(OPEN_MS_MAX, signal)))
      if (signal.aborted) stream.destroy()
      else member.idle.push({ stream, openedMs: performance.now() })
    } catch {
      // The next dial opens its own stream and reports the error.
    } finally {
      member.opening--
    }
  }

  #sweep(): void {
    for (const [key, member] of this.#members) {
      const bad = member.idle.filter((pooled) => !isFresh(pooled))
      for (const { stream } of bad) stream.destroy()
      member.idle = member.idle.filter((pooled) => !bad.includes(pooled))
      const isUsed = member.idle.length > 0 || member.opening > 0 || member.refill !== undefined
      if (!isUsed) this.#members.delete(key)
    }
    if (this.#members.size > 0) this.#sweeping.wake(CHECK_MS)
  }
}

function isFresh({ stream, openedMs }: Pooled): boolean {
  return stream.isOpen && performance.now() - openedMs < IDLE_MS_MAX
}
