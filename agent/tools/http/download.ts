/**
 * Fetching from an upstream server that may fail: retries with growing pauses, Retry-After (RFC 9110, section 10.2.3),
 * and downloads that resume with Range. Callers verify the content.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { AgentError } from '../../base/error.ts'
import { type Backoff, backoffMs } from '../../base/loop.ts'
import { type OutboundRequest, type OutboundResponse, PROGRESS_BYTES_MIN, send } from './outbound.ts'

/** What a load balancer answers during a restart or an overload. */
export const BUSY_STATUSES: ReadonlySet<number> = new Set([502, 503, 504])

/** `attemptsMax` includes the first attempt. */
export type Retries = Backoff & { readonly attemptsMax: number }

/** `from` is an offset in the decoded body. Pass it to the response's `body` too, since a server may ignore Range. */
export type DownloadRequest = OutboundRequest & { from?: number }

type ResumeOptions = {
  /** Only attempts without progress count. A longer Retry-After than `longestMs` is shortened. */
  retries: Retries
  /** If known. A source that ends earlier has failed, and one that sends more is corrupt. */
  sizeBytes?: number
  /** Whether another attempt would be useless. */
  isFinal: (error: unknown) => boolean
  onFailure?: (error: unknown, at: number) => void
  signal: AbortSignal
}

/** An error status. `resumed` honours its Retry-After. */
export class StatusError extends Error {
  readonly retryAfterMs: number | undefined

  constructor(response: OutboundResponse) {
    super(`HTTP ${response.status}`)
    this.retryAfterMs = retryAfterMsOf(response)
  }
}

/** Sends a request for the body from an offset, or for the whole body if the server cannot serve that range. */
export async function sendFrom(url: URL, { from = 0, ...request }: DownloadRequest): Promise<OutboundResponse> {
  if (from === 0) return await send(url, request)
  const response = await send(url, { ...request, headers: { ...request.headers, range: `bytes=${from}-` } })
  // A range counts encoded bytes, but `from` counts decoded ones.
  const isEncodedPart = response.status === 206 && response.headers['content-encoding'] !== undefined
  if (response.status !== 416 && !isEncodedPart) return response
  response.discard()
  return await send(url, request)
}

/** Repeats a request while the server is busy. A longer Retry-After than `longestMs` is left to the caller. */
export async function sendWithRetries(url: URL, request: DownloadRequest, retries: Retries): Promise<OutboundResponse> {
  for (let attempt = 1; ; attempt++) {
    const response = await sendFrom(url, request)
    if (!BUSY_STATUSES.has(response.status) || attempt >= retries.attemptsMax) return response
    const retryAfterMs = retryAfterMsOf(response) ?? 0
    if (retryAfterMs > retries.longestMs) return response
    response.discard()
    await pause(retries, attempt, retryAfterMs, request.signal)
  }
}

/**
 * Streams a download, and after a failure calls `read` again for the rest. `failures` counts the failures since the
 * last progress, so that `read` can choose another source.
 *
 * @throws the last error of `read`; {AgentError} `failed` or `corrupt` if the size is wrong
 */
export async function* resumed(
  read: (at: number, failures: number) => AsyncIterable<Uint8Array>,
  { retries, sizeBytes, isFinal, onFailure, signal }: ResumeOptions,
): AsyncGenerator<Uint8Array> {
  const bytesMax = sizeBytes ?? Number.POSITIVE_INFINITY
  let at = 0
  for (let failures = 0; at < bytesMax;) {
    const before = at
    try {
      for await (const chunk of read(at, failures)) {
        at += chunk.byteLength
        if (at > bytesMax) throw new AgentError('corrupt', `the blob exceeds the declared ${sizeBytes} bytes`)
        yield chunk
      }
      if (at < (sizeBytes ?? 0)) throw new AgentError('failed', 'it ended early')
      return
    } catch (error) {
      signal.throwIfAborted()
      if (at > bytesMax || isFinal(error)) throw error
      onFailure?.(error, at)
      const hasAdvanced = at - before >= PROGRESS_BYTES_MIN
      failures = hasAdvanced ? 1 : failures + 1
      if (failures >= retries.attemptsMax) throw error
      const retryAfterMs = error instanceof StatusError ? error.retryAfterMs : undefined
      if (!hasAdvanced) await pause(retries, failures, retryAfterMs ?? 0, signal)
    }
  }
}

/** Retry-After is a number of seconds or a date. */
export function retryAfterMsOf({ headers }: OutboundResponse): number | undefined {
  const text = headers['retry-after'] ?? ''
  const ms = /^\d{1,9}$/.test(text) ? 1_000 * Number(text) : Date.parse(text) - Date.now()
  return ms >= 0 ? ms : undefined
}

async function pause(backoff: Backoff, failures: number, retryAfterMs: number, signal: AbortSignal): Promise<void> {
  const ms = Math.min(Math.max(backoffMs(backoff, failures), retryAfterMs), backoff.longestMs)
  if (ms > 0) await delay(ms, undefined, { signal })
}
