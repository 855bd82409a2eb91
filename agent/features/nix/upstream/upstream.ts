/**
 * HTTP client for one upstream binary cache: narinfos with a short timeout, NARs as resumable streams. upstreams.ts
 * verifies the responses.
 *
 * A circuit breaker suspends a cache after several consecutive failures (down, slow or returning errors) and fails all
 * pending requests, so a hung cache costs one timeout rather than one per path. The cache is later probed in the
 * background.
 */

import { performance } from 'node:perf_hooks'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { backoffMs } from '../../../base/loop.ts'
import { parseUrl } from '../../../base/parse-url.ts'
import { seemsToHaveToken } from '../../../tools/config/url-token.ts'
import { type DownloadRequest, type Retries, resumed, StatusError, sendFrom } from '../../../tools/http/download.ts'
import type { OutboundResponse } from '../../../tools/http/outbound.ts'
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
const REST = { firstMs: 15_000, longestMs: 10 * 60_000 }
/** How long other caches are preferred after a download has failed. */
const UNRELIABLE_MS = 60_000
/** The attempts at a NAR and the first pause are as in Nix. The longest pause is short, because Nix is waiting. */
const RETRIES = { attemptsMax: 5, firstMs: 250, longestMs: 10_000 }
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
  readonly #retries: Retries
  readonly #stopping = new AbortController()
  /** Aborts all pending narinfo requests when the cache is suspended. */
  #waiting = new AbortController()
  #failures = 0
  /** Suspensions in a row. */
  #rests = 0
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
    this.#retries = { ...RETRIES, firstMs: pauseMs ?? RETRIES.firstMs }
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
    const stopping = this.#stopping.signal
    const request = {
      quietMs: this.#quietMs,
      isCompressed: compression !== 'none',
      signal: AbortSignal.any([signal, stopping]),
    }
    try {
      yield* resumed((from) => this.#part(target, { ...request, from }, withLogin), {
        retries: this.#retries,
        isFinal: (error) => isAbsent(error) || stopping.aborted,
        signal,
      })
    } catch (error) {
      signal.throwIfAborted()
      if (isAbsent(error)) throw error
      // This does not suspend the cache: any local user can ask for a NAR that it fails to serve.
      this.#unreliableUntil = this.#now() + UNRELIABLE_MS
      throw new AgentError('failed', `${this.host} failed to serve the NAR: ${reasonOf(error)}`, { cause: error })
    }
  }

  [Symbol.dispose](): void {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
  }

  async *#part(target: URL, request: DownloadRequest, withLogin: boolean): AsyncGenerator<Uint8Array> {
    const response = await this.#send(target, request, withLogin)
    if (!response.ok) response.discard()
    if (ABSENT_STATUSES.has(response.status)) throw new AgentError('not-found', `${this.host} no longer has the NAR`)
    if (!response.ok) throw new StatusError(response)
    yield* response.body(request.from)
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
  async #send(url: URL, request: DownloadRequest, withLogin: boolean): Promise<OutboundResponse> {
    const authorization = withLogin ? await this.#netrc?.authorization(url.hostname) : undefined
    return await sendFrom(url, { ...request, headers: authorization ? { authorization } : {} })
  }

  /** Probes the cache in the background. */
  #tryAgain(): void {
    if (this.#isTrying || this.#now() < this.#restsUntil || this.#stopping.signal.aborted) return
    this.#isTrying = true
    this.#ask('nix-cache-info', this.#stopping.signal, true)
      .catch(() => undefined)
      .finally(() => {
        this.#isTrying = false
        if (this.state === 'resting') this.#rest()
      })
  }

  #succeeded(): void {
    this.#failures = 0
    this.#rests = 0
  }

  #rest(): void {
    this.#restsUntil = this.#now() + backoffMs(REST, ++this.#rests)
  }

  #failed(reason: string): void {
    this.#reason = reason
    if (++this.#failures !== FAILURES_MAX) return
    this.#rest()
    this.#waiting.abort(new AgentError('failed', reason))
    this.#waiting = new AbortController()
  }
}

function isAbsent(error: unknown): boolean {
  return error instanceof AgentError && error.code === 'not-found'
}
