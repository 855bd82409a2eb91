/**
 * Ends transfers from members that are too slow, if an upstream can deliver the same content. Any member could otherwise hold up a download for
 * hours, by claiming to have it and then sending a trickle.
 *
 * The rate is that of all watched transfers together, since they share this node's link.
 */

import { createHash } from 'node:crypto'
import { AgentError } from '../../../base/error.ts'
import { Loop } from '../../../base/loop.ts'
import type { BlobSource } from '../content.ts'
import { isCancelledByUser } from '../downloads.ts'

/** 2 Mbit/s. On a slower link, members may each download the same content from upstream. */
const RATE_BYTES_MIN = 256 * 1024
/** The most credit that a transfer starts with or can earn. */
const GRACE_MS = 10_000
/** A holder may have to read the whole blob before it can send any. */
const GRACE_MS_PER_GIB = 10_000
const CHECKS_PER_GRACE = 10
/** Of a read, this much is hashed in case it has to go on elsewhere. A slow member shows long before. */
const CONTINUED_BYTES_MAX = 16 * 1024 * 1024

export type Watch = Disposable & {
  /** Fires with `not-found` when the transfer is to end. */
  readonly signal: AbortSignal
  received(bytes: number): void
}

export class MinimumRate {
  readonly #graceMs: number
  /** Until when the bytes so far suffice, by `performance.now()`. */
  #paidMs = 0

  constructor(graceMs = GRACE_MS) {
    this.#graceMs = graceMs
  }

  /** Calls `hasUpstream` at most once, and ends the transfer if that resolves with true. While `isResting`, nothing is expected of the members. */
  watch(sizeBytes: number, hasUpstream: (signal: AbortSignal) => Promise<boolean>, isResting = () => false): Watch {
    const slow = new AbortController()
    const checkMs = this.#graceMs / CHECKS_PER_GRACE
    const graceMs = this.#graceMs + (sizeBytes / 2 ** 30) * GRACE_MS_PER_GIB
    let sinceMs = performance.now()
    const checks = new Loop(async (signal) => {
      const nowMs = performance.now()
      if (isResting()) sinceMs = nowMs
      if (nowMs < Math.max(this.#paidMs, sinceMs + graceMs)) checks.wake(checkMs)
      else if (await hasUpstream(signal).catch(() => false))
        slow.abort(new AgentError('not-found', 'the members that have it are too slow'))
    })
    checks.wake(checkMs)
    return {
      signal: slow.signal,
      received: (bytes) => {
        const nowMs = performance.now()
        const paidMs = Math.max(this.#paidMs, nowMs) + (bytes * 1_000) / RATE_BYTES_MIN
        this.#paidMs = Math.min(paidMs, nowMs + this.#graceMs)
      },
      [Symbol.dispose]: () => checks[Symbol.dispose](),
    }
  }
}

/**
 * Calls `hasUpstream` when a read from members fails, too: the client's retry would otherwise go to the same ones. With `openUpstream`, an early
 * failure does not end the read, provided that the bytes so far were right.
 */
export function leavingOnFailure(
  source: BlobSource,
  hasUpstream: (signal: AbortSignal) => Promise<boolean>,
  openUpstream?: () => Promise<BlobSource>,
): BlobSource {
  return {
    sizeBytes: source.sizeBytes,
    close: async () => await source.close?.(),
    async *read(offset, length, signal) {
      const given = createHash('sha256')
      let givenBytes = 0
      try {
        for await (const chunk of source.read(offset, length, signal)) {
          givenBytes += chunk.byteLength
          if (openUpstream && givenBytes <= CONTINUED_BYTES_MAX) given.update(chunk)
          yield chunk
        }
      } catch (error) {
        if (signal.aborted || isCancelledByUser(error) || !(await hasUpstream(signal).catch(() => false))) throw error
        if (openUpstream === undefined || givenBytes > CONTINUED_BYTES_MAX) throw error
        await source.close?.()
        const upstream = await openUpstream()
        try {
          const right = createHash('sha256')
          for await (const chunk of upstream.read(offset, givenBytes, signal)) right.update(chunk)
          if (!right.digest().equals(given.digest())) throw error
          yield* upstream.read(offset + givenBytes, length - givenBytes, signal)
        } finally {
          await upstream.close?.()
        }
      }
    },
  }
}
