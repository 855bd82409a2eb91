/**
 * HTTP client for one upstream registry: manifests, tags, referrers and resumable blob streams, with Bearer or Basic
 * authentication. Anonymous access is tried first, so public content is never fetched under a user's identity.
 *
 * Brief outages are bridged by retries, and rate limits are passed on to the client.
 * After several consecutive failures the registry is probed. If that fails too, it is suspended for a while, and requests fail immediately.
 */

import { z } from 'zod'
import { safeParseAs } from '../../../../protocols/schema.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { textMap } from '../../../base/json.ts'
import type { Log } from '../../../base/log.ts'
import { parseJson } from '../../../base/parse-json.ts'
import { parseUrl } from '../../../base/parse-url.ts'
import { isService } from '../../../tools/config/paths.ts'
import { seemsToHaveToken } from '../../../tools/config/url-token.ts'
import { BUSY_STATUSES, type Retries, retryAfterMsOf, sendWithRetries } from '../../../tools/http/download.ts'
import { type OutboundResponse, send } from '../../../tools/http/outbound.ts'
import { OciError } from '../errors.ts'
import { OCI_KEYS } from '../keys.ts'
import { MANIFEST_BYTES_MAX, VALUES_MAX } from '../manifests.ts'
import {
  canonicalRegistry,
  type OciDigest,
  parseDigest,
  parseTag,
  type Reference,
  type RepositoryPath,
  type Tag,
} from '../names.ts'
import type { Descriptor, TagPage } from '../repositories/repositories.ts'
import type { RegistryAuth } from './registry-auth.ts'

/** The waiting client has its own timeout of about half a minute. */
const ANSWER_MS_MAX = 15_000
/** Failures in a row. */
const FAILURES_MAX = 3
const REST_MS = 15_000
const PROBE_MS_MAX = 5_000
/** For one request. A longer Retry-After is left to the client. */
const RETRIES = { attemptsMax: 4, firstMs: 250, longestMs: 2_000 }
/** Tokens are renewed this long before they expire. */
const TOKEN_SPARE_MS = 10_000
/** The token specification's default lifetime. */
const TOKEN_SECONDS = 60
/** How long a password is used before auth.json is read again, so that logging out takes effect. */
const BASIC_MS = 10_000
const TOKEN_BYTES_MAX = 64 * 1024
const TOKENS_MAX = 1_000
/** Size limit of a page of tags or referrers, which is read into memory. Pages that add up to this much end the list. */
const LIST_BYTES_MAX = 4 * 1024 * 1024
const ACCEPT = [
  'application/vnd.oci.image.index.v1+json',
  'application/vnd.oci.image.manifest.v1+json',
  'application/vnd.docker.distribution.manifest.list.v2+json',
  'application/vnd.docker.distribution.manifest.v2+json',
].join(', ')
/** Pages of a list that are read for one request. */
const PAGES_MAX = 100
/** Amazon's registries refuse a request for more. */
const PAGE_TAGS_MAX = 1_000
/** Referrers of one manifest. */
const DESCRIPTORS_MAX = 1_000
const FOR_PUSHERS = 'The agent uses its credentials only for root and for users with access to its socket.'

const descriptor = z.object({
  mediaType: z.string().max(255),
  digest: z.string().refine((text) => parseDigest(text) !== undefined),
  size: z.int().min(0),
  artifactType: z.string().max(255).optional(),
  annotations: textMap.optional(),
})

export type RegistryInit = {
  /** Without its parameters. */
  url: string
  /** The name that this node and its clients use for the registry. */
  prefix: string
  /** Undefined for anonymous access only. */
  auth: Pick<RegistryAuth, 'find'> | undefined
  /** Told of each successful request that used credentials, before anything can read the response. */
  onPrivate?: (repository: RepositoryPath) => void
  log: Log
  now?: () => number
  pauseMs?: number
}

/** Manifest metadata from the response headers. `isPrivate`: credentials were required. */
export type RegistryManifest = {
  digest: OciDigest | undefined
  mediaType: string
  sizeBytes: number | undefined
  isPrivate: boolean
}

/** `isComplete` is false if the list was cut short, or if any of it was unreadable. */
export type ReferrerList = { descriptors: Descriptor[]; isComplete: boolean }

type Token = { header: string | undefined; isPrivate: boolean; untilMs: number }
type RegistryRequest = {
  path: string
  method?: 'GET' | 'HEAD'
  headers?: Record<string, string>
  from?: number
  signal: AbortSignal
}

export class UpstreamRegistry {
  readonly prefix: string
  readonly host: string
  readonly url: string
  /** For errors. A prefix alone would blame docker.io for what its mirror does. */
  readonly #described: string
  readonly #auth: RegistryInit['auth']
  readonly #onPrivate: RegistryInit['onPrivate']
  readonly #log: Log
  readonly #now: () => number
  readonly #retries: Retries
  /** By repository. */
  readonly #tokens = new Map<RepositoryPath, Token>()
  #failures = 0
  #restsUntil = 0
  #reason = ''
  /** The manifest that it last served. */
  #served: { repository: RepositoryPath; path: string } | undefined
  #probing: Promise<void> | undefined

  constructor({ url, prefix, auth, onPrivate, log, now = () => performance.now(), pauseMs }: RegistryInit) {
    const { host, href } = new URL(url)
    this.prefix = prefix
    this.host = host
    this.url = href.endsWith('/') ? href.slice(0, -1) : href
    this.#described = prefix === host ? host : `${prefix} (at ${host})`
    this.#auth = auth
    this.#onPrivate = onPrivate
    this.#log = log
    this.#now = now
    this.#retries = { ...RETRIES, firstMs: pauseMs ?? RETRIES.firstMs }
  }

  /** Why the registry is currently suspended, if it is. */
  get outage(): string | undefined {
    return this.#failures >= FAILURES_MAX && this.#restsUntil > this.#now() ? this.#reason : undefined
  }

  /**
   * A manifest's metadata; undefined if it does not exist. @throws {AgentError} `failed`, or `not-allowed` if access is
   * denied
   */
  async head(path: RepositoryPath, reference: Reference, signal: AbortSignal): Promise<RegistryManifest | undefined> {
    const request = {
      path: `manifests/${reference.tag ?? reference.digest}`,
      method: 'HEAD' as const,
      headers: { accept: ACCEPT },
    }
    const answer = await this.#ask(path, { ...request, signal })
    return answer && metadataOf(answer.response, answer.isPrivate)
  }

  /** A manifest's unverified bytes. @throws {AgentError} as head */
  async manifest(
    path: RepositoryPath,
    reference: Reference,
    signal: AbortSignal,
  ): Promise<(RegistryManifest & { bytes: Uint8Array }) | undefined> {
    const request = { path: `manifests/${reference.tag ?? reference.digest}`, headers: { accept: ACCEPT } }
    const answer = await this.#ask(path, { ...request, signal })
    if (answer === undefined) return undefined
    const bytes = await wholeOf(answer.response, MANIFEST_BYTES_MAX)
    return { ...metadataOf(answer.response, answer.isPrivate), sizeBytes: bytes.byteLength, bytes }
  }

  /** Undefined if the blob is missing. A compressing proxy reports no size. @throws {AgentError} as head */
  async headBlob(
    path: RepositoryPath,
    digest: OciDigest,
    signal: AbortSignal,
  ): Promise<{ sizeBytes: number | undefined } | undefined> {
    const request = { path: `blobs/${digest}`, signal }
    const answer = await this.#ask(path, { ...request, method: 'HEAD' }).catch(async (error: unknown) => {
      if (!(error instanceof AgentError) || error.code !== 'not-allowed') throw error
      // public.ecr.aws refuses every HEAD of a blob.
      const got = await this.#ask(path, request)
      got?.response.discard()
      return got
    })
    return answer && { sizeBytes: lengthOf(answer.response) }
  }

  /** From an offset to the end. @throws {AgentError} `not-found`, `failed`, `not-allowed` */
  async *blob(path: RepositoryPath, digest: OciDigest, from: number, signal: AbortSignal): AsyncGenerator<Uint8Array> {
    try {
      const answer = await this.#ask(path, { path: `blobs/${digest}`, from, signal })
      if (answer === undefined) throw new AgentError('not-found', `${this.#described} does not have the blob ${digest}`)
      yield* answer.response.body(from)
    } catch (error) {
      signal.throwIfAborted()
      throw error instanceof AgentError ? error : badGateway(`${this.#described}: ${reasonOf(error)}`, error)
    }
  }

  /** Up to `n` tags, from as many pages as that takes; undefined when it knows no such repository. @throws {AgentError} as head */
  async tags(
    path: RepositoryPath,
    { n, last }: { n: number; last: string | undefined },
    signal: AbortSignal,
  ): Promise<TagPage | undefined> {
    // The extra tag shows whether there are more, even if the registry sends no Link.
    const pageTags = Math.min(n + 1, PAGE_TAGS_MAX)
    const queryAfter = (tag: string | undefined) =>
      `?${new URLSearchParams({ n: String(pageTags), ...(tag !== undefined && { last: tag }) }).toString()}`
    const found = new Set<Tag>()
    const afterFullPage = (bytes: Uint8Array) => {
      const tags = tagsIn(bytes)
      const isCut = pageTags <= n && tags.length === pageTags && !found.has(tags.at(-1) as Tag)
      return isCut ? queryAfter(tags.at(-1)) : undefined
    }
    let hasMore: boolean | undefined
    for await (const { bytes, hasNext } of this.#pages(path, 'tags/list', queryAfter(last), signal, afterFullPage)) {
      for (const tag of tagsIn(bytes)) {
        // Some registries ignore `last` and start from the beginning.
        if (tag === last) found.clear()
        else found.add(tag)
      }
      hasMore = hasNext || found.size > n
      if (found.size >= n) break
    }
    return hasMore === undefined ? undefined : { tags: [...found].slice(0, n), hasMore }
  }

  /** A manifest's referrers; undefined if the registry lacks the referrers API. @throws {AgentError} as head */
  async referrers(path: RepositoryPath, digest: OciDigest, signal: AbortSignal): Promise<ReferrerList | undefined> {
    let found: ReferrerList | undefined
    let isIntact = true
    for await (const { bytes, hasNext } of this.#pages(path, `referrers/${digest}`, '', signal)) {
      const page = referrersIn(bytes)
      isIntact &&= page.isComplete
      found = { descriptors: [...(found?.descriptors ?? []), ...page.descriptors], isComplete: isIntact && !hasNext }
      if (found.descriptors.length >= DESCRIPTORS_MAX) break
    }
    return found
  }

  /** Follows a list's Link headers, or else `withoutLink`. Only their queries are used, so that a link cannot lead the token elsewhere. */
  async *#pages(
    repository: RepositoryPath,
    endpoint: string,
    firstQuery: string,
    signal: AbortSignal,
    withoutLink?: (page: Uint8Array) => string | undefined,
  ): AsyncGenerator<{ bytes: Uint8Array; hasNext: boolean }> {
    let query: string | undefined = firstQuery
    let sizeBytes = 0
    for (let pages = 0; query !== undefined && pages < PAGES_MAX && sizeBytes < LIST_BYTES_MAX; pages++) {
      const answer = await this.#ask(repository, { path: `${endpoint}${query}`, signal })
      if (answer === undefined) return
      const bytes = await wholeOf(answer.response, LIST_BYTES_MAX)
      query = nextQueryOf(answer.response, this.url) ?? withoutLink?.(bytes)
      sizeBytes += bytes.byteLength
      yield { bytes, hasNext: query !== undefined }
    }
  }

  async #ask(
    repository: RepositoryPath,
    request: RegistryRequest,
  ): Promise<{ response: OutboundResponse; isPrivate: boolean } | undefined> {
    if (this.#probing) await untilAborted(this.#probing, request.signal)
    if (this.outage !== undefined)
      throw new OciError('UNAVAILABLE', `${this.#described} is temporarily skipped because ${this.#reason}`, {
        retryAfterMs: this.#restsUntil - this.#now(),
      })
    const hasToken = seemsToHaveToken(this.url)
    if (hasToken && this.#auth === undefined)
      throw new AgentError('not-allowed', `the URL of ${this.prefix} seems to contain a token`, { next: FOR_PUSHERS })
    const signal = withTimeout(ANSWER_MS_MAX, request.signal)
    try {
      const { response, token } = await this.#sendWithToken(repository, request, signal)
      if (response.ok && request.path.startsWith('manifests/')) this.#served = { repository, path: request.path }
      const isPrivate = hasToken || (token?.isPrivate ?? false)
      if (response.ok && isPrivate) this.#onPrivate?.(repository)
      return this.#judge(response, isPrivate)
    } catch (error) {
      request.signal.throwIfAborted()
      if (error instanceof AgentError) throw error
      const reason = signal.aborted ? `it did not answer within ${ANSWER_MS_MAX} ms` : reasonOf(error)
      this.#failed(reason)
      throw badGateway(`${this.#described} does not answer: ${reason}`, error)
    }
  }

  /** Uses the cached token, and retries with a new one if challenged. */
  async #sendWithToken(repository: RepositoryPath, request: RegistryRequest, signal: AbortSignal) {
    let token = this.#tokenFor(repository)
    let response = await this.#send(repository, request, token, signal)
    // Try anonymously first, then with the credentials of the agent's user.
    for (const isPrivate of [false, true]) {
      if (response.status !== 401 && !(response.status === 403 && !token?.isPrivate)) break
      response.discard()
      const challenge = response.headers['www-authenticate']
      const fresh = await this.#token(repository, challenge, isPrivate, signal)
      if (fresh === undefined) continue
      token = fresh
      response = await this.#send(repository, request, token, signal)
    }
    if (response.status === 401) this.#tokens.delete(repository)
    return { response, token }
  }

  #judge(
    response: OutboundResponse,
    isPrivate: boolean,
  ): { response: OutboundResponse; isPrivate: boolean } | undefined {
    const { status, ok } = response
    if (ok) {
      this.#failures = 0
      return { response, isPrivate }
    }
    response.discard()
    if (status === 404) {
      this.#failures = 0
      return undefined
    }
    if (status === 401 || status === 403) {
      throw new AgentError('not-allowed', `${this.#described} denied access (HTTP ${status})`, {
        next: this.#auth === undefined ? FOR_PUSHERS : loginAdvice(canonicalRegistry(this.host)),
      })
    }
    throw this.#errorFor(response)
  }

  /** A rate limit does not suspend the registry: it often covers only one repository or one kind of request. */
  #errorFor(response: OutboundResponse): OciError {
    const { status } = response
    const reason = `it answers with HTTP ${status}`
    if (status >= 500) this.#failed(reason)
    return new OciError(status === 429 ? 'TOOMANYREQUESTS' : 'UNAVAILABLE', `${this.#described}: ${reason}`, {
      status: status === 429 || status === 503 ? status : 502,
      retryAfterMs: retryAfterMsOf(response),
    })
  }

  #send(
    repository: RepositoryPath,
    request: RegistryRequest,
    token: Token | undefined,
    signal: AbortSignal,
  ): Promise<OutboundResponse> {
    const { path, method = 'GET', headers = {}, from = 0 } = request
    // The response deadline must not apply to blob bodies, which have an idle timeout.
    const limited = method === 'GET' && path.startsWith('blobs/') ? request.signal : signal
    const url = new URL(`${this.url}/v2/${repository}/${path}`)
    const authorized = { ...headers, ...(token?.header !== undefined && { authorization: token.header }) }
    return sendWithRetries(url, { method, headers: authorized, from, signal: limited }, this.#retries)
  }

  #tokenFor(repository: RepositoryPath): Token | undefined {
    const token = this.#tokens.get(repository)
    if (token && token.untilMs > this.#now()) return token
    this.#tokens.delete(repository)
    return undefined
  }

  /** Undefined if no token can be obtained this way. */
  async #token(
    repository: RepositoryPath,
    challenge: string | undefined,
    isPrivate: boolean,
    signal: AbortSignal,
  ): Promise<Token | undefined> {
    // Never by prefix: a mirror must not get the login of the registry that it stands for.
    const credentials = isPrivate ? await this.#auth?.find(this.host, repository) : undefined
    if (isPrivate && credentials === undefined) return undefined
    const basic =
      credentials && `Basic ${Buffer.from(`${credentials.user}:${credentials.password}`).toString('base64')}`
    const { scheme, realm, service, scope } = parseChallenge(challenge ?? '')
    let token: Token | undefined
    if (scheme === 'basic')
      token = basic === undefined ? undefined : { header: basic, isPrivate, untilMs: this.#now() + BASIC_MS }
    else if (scheme === 'bearer' && realm !== undefined)
      token = await this.#bearer(
        { realm, service, scope: scope ?? `repository:${repository}:pull` },
        { basic, isPrivate },
        signal,
      )
    if (token === undefined) return undefined
    if (this.#tokens.size >= TOKENS_MAX) this.#tokens.clear()
    this.#tokens.set(repository, token)
    return token
  }

  async #bearer(
    { realm, service, scope }: { realm: string; service: string | undefined; scope: string },
    { basic, isPrivate }: { basic: string | undefined; isPrivate: boolean },
    signal: AbortSignal,
  ): Promise<Token | undefined> {
    const url = parseUrl(realm) ?? undefined
    const isSafe = url?.protocol === 'https:' || (url?.protocol === 'http:' && this.url.startsWith('http:'))
    if (url === undefined || !isSafe) throw new Error('its token endpoint is not secure')
    if (service !== undefined) url.searchParams.set('service', service)
    url.searchParams.set('scope', scope)
    const headers = basic === undefined ? {} : { authorization: basic }
    const response = await sendWithRetries(url, { signal, headers, namedBy: new URL(this.url) }, this.#retries)
    if (!response.ok) {
      response.discard()
      if (response.status === 429 || BUSY_STATUSES.has(response.status)) throw this.#errorFor(response)
      this.#log.debug({ registry: this.prefix, status: response.status }, 'registry.token_failed')
      return undefined
    }
    const body = jsonOf(await wholeOf(response, TOKEN_BYTES_MAX)) as Record<string, unknown>
    const text = body.token ?? body.access_token
    if (typeof text !== 'string' || !/^[!-~]+$/.test(text)) return undefined
    const seconds = typeof body.expires_in === 'number' ? body.expires_in : TOKEN_SECONDS
    return { header: `Bearer ${text}`, isPrivate, untilMs: this.#now() + seconds * 1_000 - TOKEN_SPARE_MS }
  }

  #failed(reason: string): void {
    this.#failures++
    this.#reason = reason
    if (this.#failures >= FAILURES_MAX && this.outage === undefined) this.#probing ??= this.#probe()
  }

  /** Failures alone prove nothing, since any local user can choose requests that fail, such as for a layer as a manifest. */
  async #probe(): Promise<void> {
    const status = await this.#sendProbe(AbortSignal.timeout(PROBE_MS_MAX)).then(
      (response) => {
        response.discard()
        return response.status
      },
      (error: unknown) => (error instanceof OciError ? error.status : undefined),
    )
    if (status !== undefined && status < 500) this.#failures = 0
    else this.#restsUntil = this.#now() + REST_MS
    this.#probing = undefined
  }

  /** A registry's root may answer while its storage or token service is down. */
  async #sendProbe(signal: AbortSignal): Promise<OutboundResponse> {
    if (this.#served === undefined) return await send(new URL(`${this.url}/v2/`), { signal })
    const { repository, path } = this.#served
    const request = { path, method: 'HEAD' as const, headers: { accept: ACCEPT }, signal }
    return (await this.#sendWithToken(repository, request, signal)).response
  }
}

/** `Bearer realm="https://...",service="...",scope="..."`, with one challenge, as registries send it. */
export function parseChallenge(header: string): { scheme: string; realm?: string; service?: string; scope?: string } {
  const [, scheme = '', rest = ''] = /^\s*([A-Za-z]+)\s*(.*)$/s.exec(header.slice(0, 4_096)) ?? []
  const found = rest.matchAll(/\b([a-z]+)="([^"]*)"/gi)
  const { realm, service, scope } = Object.fromEntries(
    [...found].map(([, key = '', value = '']) => [key.toLowerCase(), value]),
  )
  return {
    scheme: scheme.toLowerCase(),
    ...(realm !== undefined && { realm }),
    ...(service !== undefined && { service }),
    ...(scope !== undefined && { scope }),
  }
}

/** The service sees no home directory, and systemd reads its credentials when it starts. */
function loginAdvice(host: string): string {
  if (!isService(process.env)) return `Log in: podman login ${host}`
  const file = `/etc/credstore/${OCI_KEYS.registry_auth.credential}`
  return `Log in: sudo podman login --authfile ${file} ${host} && sudo systemctl restart undernet`
}

function metadataOf(response: OutboundResponse, isPrivate: boolean): RegistryManifest {
  const digest = parseDigest(String(response.headers['docker-content-digest'] ?? ''))
  const [mediaType = ''] = (response.headers['content-type'] ?? '').split(';')
  return { digest, mediaType: mediaType.trim(), sizeBytes: lengthOf(response), isPrivate }
}

function lengthOf(response: OutboundResponse): number | undefined {
  const text = response.headers['content-length'] ?? ''
  return /^\d{1,15}$/.test(text) ? Number(text) : undefined
}

function nextQueryOf({ headers }: OutboundResponse, base: string): string | undefined {
  const [, target] = /<([^<>]*)>[^<]*\brel="?next\b/i.exec(String(headers.link ?? '')) ?? []
  return target === undefined ? undefined : parseUrl(target, base)?.search
}

function tagsIn(bytes: Uint8Array): Tag[] {
  try {
    const { tags } = jsonOf(bytes) as { tags?: unknown }
    return (Array.isArray(tags) ? tags : []).flatMap((tag) => (typeof tag === 'string' ? (parseTag(tag) ?? []) : []))
  } catch (cause) {
    throw badGateway(`the registry's list of tags is invalid: ${reasonOf(cause)}`, cause)
  }
}

function badGateway(message: string, cause: unknown): OciError {
  return new OciError('UNAVAILABLE', message, { status: 502, cause })
}

async function wholeOf(response: OutboundResponse, bytesMax: number): Promise<Uint8Array> {
  const bytes = await response.whole(bytesMax).catch((cause: unknown) => {
    if (cause instanceof AgentError) throw cause
    throw badGateway(`the registry's response is incomplete: ${reasonOf(cause)}`, cause)
  })
  if (bytes === undefined) throw new AgentError('corrupt', `the response exceeds ${bytesMax} bytes`)
  return bytes
}

function jsonOf(bytes: Uint8Array): object {
  const value: unknown = parseJson(bytes, VALUES_MAX)
  return typeof value === 'object' && value !== null ? value : {}
}

/** The valid descriptors in an upstream referrers response. Empty if it is not an index. */
export function referrersIn(bytes: Uint8Array | undefined): ReferrerList {
  let all: unknown
  try {
    all = (parseJson(bytes ?? new Uint8Array(), VALUES_MAX) as { manifests?: unknown } | null)?.manifests
  } catch {
    return { descriptors: [], isComplete: false }
  }
  // Go encodes an empty list as null.
  if (!Array.isArray(all)) return { descriptors: [], isComplete: all === null }
  const descriptors = all.slice(0, DESCRIPTORS_MAX).flatMap((one): Descriptor[] => {
    const { data } = safeParseAs(descriptor, one)
    if (data === undefined) return []
    const { mediaType, digest, size, artifactType, annotations } = data
    return [
      {
        mediaType,
        digest: digest as OciDigest,
        size,
        ...(artifactType !== undefined && { artifactType }),
        ...(annotations !== undefined && { annotations }),
      },
    ]
  })
  return { descriptors, isComplete: descriptors.length === all.length }
}
