/**
 * Fetches blobs smaller than a piece, which need no piece list. A closure is mostly small paths, so all requests to one
 * peer in one network are pipelined on a single stream and many blobs share a round trip.
 */

import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../../protocols/error.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import { isRefusal } from '../../../../protocols/pieces/exchange.ts'
import { onAbort } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { Deadline, type Grace } from './deadline.ts'
import { type Asked, keyOf, type PieceSession, type PieceSessions } from './piece-sessions.ts'

/** Limits on requests in flight: roughly what a link carries in a tenth of a second. */
const ASKED_MAX = 64
const ASKED_BYTES_MAX = 4 * 1024 * 1024
/** Retry once on a new stream: a pooled one may be closed, or its connection replaced. */
const TRIES_MAX = 2

export type SmallBlob = Asked & {
  digest: Digest
  sizeBytes: number
  /** How long the peer may be silent. */
  patienceMs: number
  grace: Grace
}

type Wanted = SmallBlob & {
  /** How many streams failed while it was first in the queue. */
  tries: number
  isLeft: boolean
  resolve: (bytes: Uint8Array) => void
  reject: (error: Error) => void
}

export class SmallBlobs implements AsyncDisposable {
  readonly #sessions: PieceSessions
  readonly #openMs: number
  readonly #lines = new Map<string, Line>()
  readonly #stopping = new AbortController()

  constructor(sessions: PieceSessions, openMs: number) {
    this.#sessions = sessions
    this.#openMs = openMs
  }

  /**
   * The bytes as the peer sent them; only their length is checked.
   *
   * @throws {WireError} on a peer failure.
   */
  async get(blob: SmallBlob, signal: AbortSignal): Promise<Uint8Array> {
    signal.throwIfAborted()
    const { promise, resolve, reject } = Promise.withResolvers<Uint8Array>()
    const wanted: Wanted = { ...blob, tries: 0, isLeft: false, resolve, reject }
    using _listening = onAbort(signal, () => {
      wanted.isLeft = true
      reject(signal.reason)
    })
    this.#lineOf(blob).want(wanted)
    return await promise
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    await Promise.all([...this.#lines.values()].map((line) => line.ended))
  }

  #lineOf(asked: Asked): Line {
    const key = keyOf(asked)
    const known = this.#lines.get(key)
    if (known) return known
    const line = new Line(asked, this.#sessions, this.#openMs, this.#stopping.signal, () => this.#lines.delete(key))
    this.#lines.set(key, line)
    return line
  }
}

/** The request queue for one peer in one network. It ends when empty. */
class Line {
  readonly #of: Asked
  readonly #sessions: PieceSessions
  readonly #openMs: number
  readonly #stopping: AbortSignal
  readonly #onEnd: () => void
  readonly #queue: Wanted[] = []
  readonly #asked: Wanted[] = []
  #askedBytes = 0
  #running: Promise<void> | undefined

  constructor(of: Asked, sessions: PieceSessions, openMs: number, stopping: AbortSignal, onEnd: () => void) {
    this.#of = of
    this.#sessions = sessions
    this.#openMs = openMs
    this.#stopping = stopping
    this.#onEnd = onEnd
  }

  get ended(): Promise<void> {
    return this.#running ?? Promise.resolve()
  }

  want(wanted: Wanted): void {
    this.#queue.push(wanted)
    this.#running ??= this.#run()
  }

  /** Every blob in the line is late, so each gets to look for another source. */
  readonly #grace: Grace = () =>
    [...this.#asked, ...this.#queue].reduce((ms, { isLeft, grace }) => (isLeft ? ms : Math.max(ms, grace())), 0)

  async #run(): Promise<void> {
    let isFresh = false
    while (this.#queue.length > 0) {
      let session: PieceSession | undefined
      try {
        const terms = { openMs: this.#openMs, signal: this.#stopping, grace: this.#grace, fresh: isFresh }
        session = await this.#sessions.open(this.#of, terms)
        await this.#work(session)
        this.#sessions.give(session)
        isFresh = false
      } catch (error) {
        const failure = error instanceof Error ? error : new Error(reasonOf(error))
        session?.frames.abort(failure)
        this.#fail(failure, session === undefined)
        isFresh = true
      }
    }
    this.#onEnd()
  }

  async #work(session: PieceSession): Promise<void> {
    using deadline = new Deadline(this.#queue[0]?.patienceMs ?? 0, this.#stopping, this.#grace)
    for (;;) {
      await this.#ask(session, deadline.signal)
      const [wanted] = this.#asked
      if (!wanted) return
      deadline.allow(wanted.patienceMs)
      let lengthBytes: number | Error
      try {
        lengthBytes = await session.requester.readGet(deadline.signal)
      } catch (error) {
        // The stream remains usable after a refusal.
        if (!isRefusal(error)) throw error
        lengthBytes = error
      }
      if (typeof lengthBytes !== 'number') {
        this.#done()
        wanted.reject(lengthBytes)
        continue
      }
      if (lengthBytes !== wanted.sizeBytes)
        throw new WireError('refused', `it has ${lengthBytes} bytes instead of ${wanted.sizeBytes}`)
      const bytes = new Uint8Array(lengthBytes)
      await session.requester.readInto(bytes, deadline.signal)
      this.#done()
      wanted.resolve(bytes)
    }
  }

  async #ask({ requester }: PieceSession, signal: AbortSignal): Promise<void> {
    while (this.#asked.length < ASKED_MAX && this.#askedBytes < ASKED_BYTES_MAX) {
      const wanted = this.#queue.shift()
      if (!wanted) return
      if (wanted.isLeft) continue
      this.#asked.push(wanted)
      this.#askedBytes += wanted.sizeBytes
      await requester.askGet(fromHex(wanted.digest), 0, 1, signal)
    }
  }

  /**
   * Handles a broken stream. The first request fails, or is retried once after the others, since it may not be the
   * cause. The rest are retried unless the peer timed out or is unreachable.
   */
  #fail(error: Error, isUnreachable: boolean): void {
    const isSilent = error instanceof WireError && error.code === 'timeout'
    const isCut = error instanceof WireError && error.code === 'closed'
    const isHopeless = isUnreachable || isSilent || this.#stopping.aborted
    const [first, ...others] = [...this.#asked.splice(0), ...this.#queue.splice(0)]
    this.#askedBytes = 0
    for (const wanted of others) {
      if (isHopeless) wanted.reject(error)
      else this.#queue.push(wanted)
    }
    if (first && isCut && !isHopeless && ++first.tries < TRIES_MAX) this.#queue.push(first)
    else first?.reject(error)
  }

  #done(): void {
    this.#askedBytes -= this.#asked.shift()?.sizeBytes ?? 0
  }
}
