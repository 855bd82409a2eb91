/**
 * A pool of streams for the pieces protocol. Idle streams are kept for a few seconds, because a closure has many small
 * blobs and a new stream for each would cost an extra round trip.
 */

import type { Stream } from '@libp2p/interface'
import { WireError } from '../../../../protocols/error.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import { type BlobUse, PIECES_PROTOCOL, PieceAsker } from '../../../../protocols/pieces/exchange.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Streams } from '../../mesh/streams.ts'
import type { BulkSource } from '../bulk/connections.ts'
import { OPEN_NETWORK_ID } from '../publication-key.ts'
import { Deadline, type Grace } from './deadline.ts'
import type { Deliveries } from './deliveries.ts'

/** Well below the server's idle timeout. */
const IDLE_MS_MAX = 5_000
/** Per peer, network and repository. */
const IDLE_MAX = 4
/** Per peer. It allows 24 streams, whether or not they are idle. */
const IDLE_PER_PEER_MAX = 6
/** A stream reset before any response is not the peer's fault: its connection may be being replaced, or a limit was briefly hit. */
const OPEN_TRIES_MAX = 2
/** A peer that does not end its side when we ended ours is reset. */
const CLOSE_MS_MAX = 2_000

export type OpenStreams = Pick<Streams, 'openStream'>

export type PieceSession = {
  readonly peerId: string
  /** The network in which requests are made. */
  readonly network: string
  /** The image repository that requests are for; empty for other content. Undefined when only looking for holders. */
  readonly repository?: string | undefined
  /** As in FetchOptions. */
  readonly isPrivate?: boolean | undefined
  readonly requester: PieceAsker
  readonly frames: Frames
  /** Bulk connections for large blobs, if enabled. */
  readonly bulk: BulkSource | undefined
  /** Kept from an earlier blob: the peer may have closed it meanwhile. */
  readonly isUsed: boolean
}

/** The outcome of a session: whether all requests were answered, and any peer failure. */
export type Done = { isOrderly: boolean; failure?: WireError }

/** The peer to ask, and the hex id of the network. */
export type Asked = Pick<PieceSession, 'peerId' | 'network' | 'repository' | 'isPrivate'>
type OpenTerms = { openMs: number; signal: AbortSignal; grace?: Grace }
type Idle = PieceSession & { readonly stream: Stream; readonly timer: NodeJS.Timeout }

export class PieceSessions implements AsyncDisposable {
  readonly #streams: OpenStreams
  readonly #bulk: BulkSource | undefined
  readonly #deliveries: Deliveries | undefined
  readonly #idle = new Map<string, Idle[]>()
  readonly #streamOf = new WeakMap<PieceSession, Stream>()
  readonly #closing = new Set<Promise<void>>()

  constructor(streams: OpenStreams, bulk?: BulkSource, deliveries?: Deliveries) {
    this.#streams = streams
    this.#bulk = bulk
    this.#deliveries = deliveries
  }

  /** @throws {WireError} `closed` when the peer cannot be reached. */
  async take(of: Asked, signal: AbortSignal, { fresh = false } = {}): Promise<PieceSession> {
    const { peerId, network, repository, isPrivate } = of
    for (let idle = fresh ? undefined : this.#pop(of); idle; idle = this.#pop(of)) {
      clearTimeout(idle.timer)
      if (idle.stream.status === 'open') return idle
    }
    const stream = await this.#openStream(peerId, signal)
    const frames = new Frames(stream)
    stream.addEventListener('message', ({ data }) => this.#deliveries?.received({ peerId, network }, data.byteLength))
    const requester = new PieceAsker(frames, network === OPEN_NETWORK_ID ? undefined : fromHex(network), useOf(of))
    const session = { peerId, network, repository, isPrivate, frames, requester, bulk: this.#bulk, isUsed: false }
    this.#streamOf.set(session, stream)
    return session
  }

  /**
   * Runs `work` on a session, and pools the session if all requests were answered. Retries once if the stream turns out
   * to be closed, which happens to pooled streams and when a simultaneous dial replaces the connection.
   *
   * @throws {WireError} `closed` if the peer is not reached within `openMs`, or the failure that `work` throws or
   *   returns.
   */
  async use(of: Asked, terms: OpenTerms, work: (session: PieceSession) => Promise<Done>): Promise<void> {
    for (const fresh of [false, true]) {
      const session = await this.open(of, { ...terms, fresh })
      let done: Done | undefined
      try {
        done = await work(session)
      } catch (error) {
        if (fresh || terms.signal.aborted || !(error instanceof WireError) || error.code !== 'closed') throw error
        continue
      } finally {
        if (done?.isOrderly) this.give(session)
        else session.frames.abort(new WireError('closed', 'no longer needed'))
      }
      if (done.failure) throw done.failure
      return
    }
  }

  /** Like `take`, with a timeout. */
  async open(
    of: Asked,
    { openMs, signal, grace, fresh = false }: OpenTerms & { fresh?: boolean },
  ): Promise<PieceSession> {
    using deadline = new Deadline(openMs, signal, grace)
    try {
      return await this.take(of, deadline.signal, { fresh })
    } catch (error) {
      // Not reported as a timeout, because waiting longer would not help.
      if (error instanceof WireError && error.code === 'timeout') throw new WireError('closed', 'it cannot be reached')
      throw error
    }
  }

  /** Returns a session with no outstanding requests to the pool. For a failed one, abort its frames instead. */
  give(session: PieceSession): void {
    const stream = this.#streamOf.get(session)
    if (!stream) return
    const list = this.#idle.get(keyOf(session)) ?? []
    if (list.length >= IDLE_MAX || stream.status !== 'open') {
      this.#close(session.frames)
      return
    }
    const timer = setTimeout(() => this.#end(idle), IDLE_MS_MAX)
    const idle = { ...session, isUsed: true, stream, timer }
    this.#streamOf.set(idle, stream)
    this.#idle.set(keyOf(session), [...list, idle])
    const [oldest, ...others] = [...this.#idle.values()].flat().filter(({ peerId }) => peerId === session.peerId)
    if (oldest !== undefined && others.length >= IDLE_PER_PEER_MAX) this.#end(oldest)
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const idle of [...this.#idle.values()].flat()) this.#end(idle)
    await Promise.all(this.#closing)
  }

  async #openStream(peerId: string, signal: AbortSignal): Promise<Stream> {
    for (let tries = 1; ; tries++) {
      try {
        return await this.#streams.openStream(peerId, PIECES_PROTOCOL, signal)
      } catch (cause) {
        if (signal.aborted) throw signal.reason as Error
        const wasReset = cause instanceof Error && cause.name === 'StreamResetError'
        if (wasReset && tries < OPEN_TRIES_MAX) continue
        throw new WireError('closed', `it cannot be reached (${reasonOf(cause)})`, { cause })
      }
    }
  }

  #pop(of: Asked): Idle | undefined {
    const idle = this.#idle.get(keyOf(of))?.at(-1)
    if (idle) this.#remove(idle)
    return idle
  }

  #end(idle: Idle): void {
    clearTimeout(idle.timer)
    this.#remove(idle)
    this.#close(idle.frames)
  }

  #remove(idle: Idle): void {
    const rest = (this.#idle.get(keyOf(idle)) ?? []).filter((one) => one !== idle)
    if (rest.length > 0) this.#idle.set(keyOf(idle), rest)
    else this.#idle.delete(keyOf(idle))
  }

  #close(frames: Frames): void {
    const closing = close(frames).finally(() => this.#closing.delete(closing))
    this.#closing.add(closing)
  }
}

/** Requests with the same key can share a stream. */
export function keyOf({ peerId, network, repository, isPrivate = false }: Asked): string {
  return JSON.stringify([peerId, network, repository, isPrivate])
}

/** What a request says about the use of its blob. */
export function useOf({ repository, isPrivate }: Pick<Asked, 'repository' | 'isPrivate'>): BlobUse {
  return { ...(repository !== undefined && { repository }), ...(isPrivate && { private: true }) }
}

/** Ends our side and waits for the peer's end. */
async function close(frames: Frames): Promise<void> {
  const signal = AbortSignal.timeout(CLOSE_MS_MAX)
  try {
    await frames.close(signal)
    if ((await frames.read(signal, 0)) !== undefined) throw new WireError('malformed', 'unsolicited response')
  } catch (error) {
    frames.abort(error instanceof Error ? error : new Error(reasonOf(error)))
  }
}
