/**
 * HTTP client for one upstream binary cache: narinfos with a short timeout, NARs as resumable streams. upstreams.ts
 * verifies the responses.
 *
 * A circuit breaker suspends a cache after several consecutive failures (down, slow or returning errors) and fails all
 * pending requests, so a hung cache costs one timeout rather than one per path. The cache is later probed in the
 * background.
 */

import { performance } from 'node:perf_hooks'
import { setTimeout as delay } from 'node:timers/promises'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { parseUrl } from '../../../base/parse-url.ts'
import { seemsToHaveToken } from '../../../tools/config/url-token.ts'
import { type OutboundRequest, type OutboundResponse, PROGRESS_BYTES_MIN, send } from '../../../tools/http/outbound.ts'
import { type ForeignNarinfo, NARINFO_BYTES_MAX } from '../formats/narinfo.ts'
import { AnswerClock } from './answer-clock.ts'
import type { Netrc } from './netrc.ts'

/** Together with CONNECT_MS_MAX and the preceding peer lookup, this must stay below Nix's timeout. */
const NARINFO_MS_MAX = 1_500
/** How much of a request's wait for new connections does not count toward its limits. DNS, TCP and TLS take up to four round trips. */
const CONNECT_MS_MAX = 2_000
/** A slower response is used but counts as a failure, since a closure needs thousands. */
const SLOW_MS = 1_000
/** Above this event loop utilization, slowness is the agent's fault rather than the cache's. */
const OWN_SHARE_MAX = 0.7
/** Failures in a row. */
const FAILURES_MAX = 3
/** The suspension doubles with each failed probe, up to the maximum. */
const REST_MS = 15_000
const REST_MS_MAX = 10 * 60_000
/** How long other caches are preferred after a download has failed. */
const UNRELIABLE_MS = 60_000
/** Attempts at a NAR without progress, and the first pause between them, which doubles. Both as in Nix. */
const ATTEMPTS_MAX = 5
const PAUSE_MS = 250
/** A longer Retry-After is shortened, because Nix is waiting. */
const PAUSE_MS_MAX = 10_000
/** As in Nix. Some object stores return 403 for missing objects. */
const ABSENT_STATUSES = new Set([403, 404, 410])
const LOGIN_REFUSED = 'it needs valid credentials in `netrc_file` (HTTP 401)'

export type UpstreamOptions = {
  netrc?: Pick<Netrc, 'authorization'> | undefined
  now?: () => number
  narinfoMs?: number
  slowMs?: number
  connectMs?: number
  quietMs?: number
  pauseMs?: number
}
export type UpstreamState = 'well' | 'resting'

export class Upstream implements Disposable {
  /** As configured, without its parameters; ends with a slash. */
  readonly url: string
  /** Shown in place of the URL, whose path may contain a secret. */
  readonly host: string
  /** Name of the network in which its content is shared; defaults to the only closed network. */
  readonly network: string | undefined
  readonly #netrc: UpstreamOptions['netrc']
  readonly #now: () => number
  readonly #narinfoMs: number
  readonly #slowMs: number
  readonly #clock: AnswerClock
  readonly #quietMs: number | undefined
  readonly #pauseMs: number
  readonly #stopping = new AbortController()
  /** Aborts all pending narinfo requests when the cache is suspended. */
  #waiting = new AbortController()
  #failures = 0
  #restMs = REST_MS
  #restsUntil = 0
  #unreliableUntil = Number.NEGATIVE_INFINITY
  #isTrying = false
  #reason: string | undefined

  constructor(
    configured: string,
    { netrc, now, narinfoMs, slowMs, connectMs, quietMs, pauseMs }: UpstreamOptions = {},
  ) {
    const url = new URL(configured)
    this.network = url.searchParams.get('network') ?? undefined
    url.search = ''
    this.url = url.href.endsWith('/') ? url.href : `${url.href}/`
    this.host = url.host
    this.#netrc = netrc
    this.#now = now ?? (() => performance.now())
    this.#narinfoMs = narinfoMs ?? NARINFO_MS_MAX
    this.#slowMs = slowMs ?? SLOW_MS
    this.#clock = new AnswerClock(connectMs ?? CONNECT_MS_MAX)
    this.#quietMs = quietMs
    this.#pauseMs = pauseMs ?? PAUSE_MS
  }

  get state(): UpstreamState {
    return this.#failures >= FAILURES_MAX ? 'resting' : 'well'
  }

  /** Whether no download has failed lately. */
  get isReliable(): boolean {
    return this.#now() >= this.#unreliableUntil
  }

  /** The last error, while the cache is suspended or refuses the login, which waiting does not cure. */
  get reason(): string | undefined {
    const isRefused = this.#failures > 0 && this.#reason === LOGIN_REFUSED
    return this.state === 'resting' || isRefused ? this.#reason : undefined
  }

  /** Whether there are credentials for it. Requests carry those from netrc only if their `withLogin` says so. */
  async hasLogin(): Promise<boolean> {
    return seemsToHaveToken(this.url) || (await this.#netrc?.authorization(new URL(this.url).hostname)) !== undefined
  }

  /**
   * The text of a narinfo; undefined if the cache does not have it.
   * @throws {AgentError} `failed` if the cache does not respond, and immediately while it is suspended
   */
  async narinfo(hashPart: string, signal: AbortSignal, withLogin = false): Promise<string | undefined> {
    if (this.state === 'resting') {
      this.#tryAgain()
      throw new AgentError('failed', `it is temporarily skipped because ${this.#reason}`)
    }
    return await this.#ask(`${hashPart}.narinfo`, signal, withLogin)
  }

  /**
   * Streams a NAR file without decompressing it, and resumes after interruptions.
   * @throws {AgentError} during reading: `not-found`, `failed`
   */
  async *nar(
    { url, compression }: Pick<ForeignNarinfo, 'url' | 'compression'>,
    signal: AbortSignal,
    withLogin = false,
  ): AsyncGenerator<Uint8Array> {
    const target = parseUrl(url, this.url)
    if (target?.origin !== new URL(this.url).origin)
      throw new AgentError('corrupt', `its NAR is on another host, ${target?.origin ?? 'which is not valid'}`)
    let at = 0
    for (let failures = 0; ;) {
      const before = at
      try {
        for await (const chunk of this.#part(target, at, compression !== 'none', signal, withLogin)) {
          at += chunk.byteLength
          yield chunk
        }
        return
      } catch (error) {
        signal.throwIfAborted()
        if (error instanceof AgentError && error.code === 'not-found') throw error
        const hasAdvanced = at - before >= PROGRESS_BYTES_MIN
        if (hasAdvanced) failures = 0
        if (++failures >= ATTEMPTS_MAX || this.#stopping.signal.aborted) {
          // This does not suspend the cache: any local user can ask for a NAR that it fails to serve.
          this.#unreliableUntil = this.#now() + UNRELIABLE_MS
          throw new AgentError('failed', `${this.host} failed to serve the NAR: ${reasonOf(error)}`, { cause: error })
        }
        if (hasAdvanced) continue
        const { retryAfterMs = 0 } = error as { retryAfterMs?: number }
        const pauseMs = Math.max(this.#pauseMs * 2 ** (failures - 1), retryAfterMs)
        await delay(Math.min(pauseMs, PAUSE_MS_MAX), undefined, { signal })
      }
    }
  }

  [Symbol.dispose](): void {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
  }

  async *#part(
    target: URL,
    at: number,
    isCompressed: boolean,
    signal: AbortSignal,
    withLogin: boolean,
  ): AsyncGenerator<Uint8Array> {
    const limited = AbortSignal.any([signal, this.#stopping.signal])
    const get = (headers: Record<string, string>) =>
      this.#send(target, { headers, quietMs: this.#quietMs, isCompressed, signal: limited }, withLogin)
    let response = await get(at > 0 ? { range: `bytes=${at}-` } : {})
    // A range counts encoded bytes, but `at` counts decoded ones.
    if (response.status === 416 || (response.status === 206 && response.headers['content-encoding'] !== undefined)) {
      response.discard()
      response = await get({})
    }
    if (!response.ok) response.discard()
    if (ABSENT_STATUSES.has(response.status)) throw new AgentError('not-found', `${this.host} no longer has the NAR`)
    if (!response.ok) {
      const retryAfterMs = 1_000 * (Number(response.headers['retry-after']) || 0)
      throw Object.assign(new Error(`HTTP ${response.status}`), { retryAfterMs })
    }
    yield* response.body(at)
    this.#succeeded()
  }

  async #ask(file: string, signal: AbortSignal, withLogin: boolean): Promise<string | undefined> {
    using timing = this.#clock.start(this.#narinfoMs)
    const { timeout, onConnecting } = timing
    const { signal: given } = this.#waiting
    const begun = performance.eventLoopUtilization()
    const isOurs = () => performance.eventLoopUtilization(begun).utilization > OWN_SHARE_MAX
    const answered = () => {
      const tookMs = timing.elapsedMs()
      if (tookMs > this.#slowMs && !isOurs()) this.#failed(`it takes ${Math.round(tookMs)} ms to answer`)
      else this.#succeeded()
    }
    try {
      const limited = AbortSignal.any([signal, timeout, given, this.#stopping.signal])
      const response = await this.#send(new URL(file, this.url), { signal: limited, onConnecting }, withLogin)
      if (!response.ok) response.discard()
      if (ABSENT_STATUSES.has(response.status)) {
        answered()
        return undefined
      }
      if (response.status === 401) throw new Error(LOGIN_REFUSED)
      if (!response.ok) throw new Error(`it answers with HTTP ${response.status}`)
      const text = (await response.whole(NARINFO_BYTES_MAX))?.toString('utf8')
      if (text === undefined) throw new Error(`its answer has more than ${NARINFO_BYTES_MAX} bytes`)
      answered()
      return text
    } catch (error) {
      signal.throwIfAborted()
      // A request aborted by the circuit breaker reports its reason and does not count as another failure.
      if (given.aborted) throw given.reason as Error
      const reason = timeout.aborted ? `it did not answer within ${this.#narinfoMs} ms` : reasonOf(error)
      if (!timeout.aborted || !isOurs()) this.#failed(reason)
      throw new AgentError('failed', reason, { cause: error })
    }
  }

  /** Sends credentials without waiting for a challenge, as Nix does. Callers ensure that the URL has the cache's origin. */
  async #send(url: URL, request: OutboundRequest, withLogin: boolean): Promise<OutboundResponse> {
    const authorization = withLogin ? await this.#netrc?.authorization(url.hostname) : undefined
    return await send(url, { ...request, headers: { ...request.headers, ...(authorization && { authorization }) } })
  }

  /** Probes the cache in the background. */
  #tryAgain(): void {
    if (this.#isTrying || this.#now() < this.#restsUntil || this.#stopping.signal.aborted) return
    this.#isTrying = true
    this.#ask('nix-cache-info', this.#stopping.signal, true)
      .catch(() => undefined)
      .finally(() => {
        this.#isTrying = false
        if (this.state === 'well') return
        this.#restMs = Math.min(2 * this.#restMs, REST_MS_MAX)
        this.#restsUntil = this.#now() + this.#restMs
      })
  }

  #succeeded(): void {
    this.#failures = 0
    this.#restMs = REST_MS
  }

  #failed(reason: string): void {
    this.#reason = reason
    if (++this.#failures !== FAILURES_MAX) return
    this.#restsUntil = this.#now() + this.#restMs
    this.#waiting.abort(new AgentError('failed', reason))
    this.#waiting = new AbortController()
  }
}
