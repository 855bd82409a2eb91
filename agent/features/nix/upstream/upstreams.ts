/**
 * Upstream binary caches, used when no member has a path. All are queried in parallel, and the first narinfo with a
 * trusted signature wins. NARs are decompressed, verified against the signed hash, and stored as blobs.
 *
 * Misses are cached for a while. So are NARs that did not match their narinfo, in which case the next cache is tried.
 * Concurrent requests share one download. If a closed network shares a cache's content, its members first agree on
 * which of them downloads it (see shared-fetches.ts), and ask each other for narinfos while the cache is down.
 *
 * A cache with a login is private. It is asked only for callers who may push, its NARs are shared only in a network that its URL names, and
 * its narinfos in none. Members hand such a NAR only to a node that will keep it private too: see `isPrivate`.
 *
 * Anyone who knows a hash can write an unsigned narinfo for it, so its NAR must come from the cache that has the narinfo.
 */

import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { untilAborted } from '../../../base/abort.ts'
import { decompressed, hasXzProgram } from '../../../base/compression.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { Slots } from '../../../base/slots.ts'
import type { BlobStore } from '../../../engine/content/content.ts'
import type { SharedFetches } from '../../../engine/content/fetch/shared-fetches.ts'
import { isWithoutRights } from '../../../engine/content/store/holds.ts'
import { UnattendedDownloads } from '../../../engine/content/unattended-downloads.ts'
import { seemsToHaveToken } from '../../../tools/config/url-token.ts'
import { hashPartOf } from '../closures.ts'
import { bytesOfPaths, type ForeignNarinfo, parseNarinfo } from '../formats/narinfo.ts'
import type { HeldPaths } from '../serve/held-paths.ts'
import { checkedSource, narChunks } from '../serve/nar-blobs.ts'
import type { PathInfo } from '../store/nix-store.ts'
import type { StorePaths } from '../store/store-paths.ts'
import type { TrustedKeys } from '../trust/trust.ts'
import { Upstream, type UpstreamOptions } from './upstream.ts'

/** How long a miss is cached. Nix retries missing paths, and a cache may gain them in the meantime. */
const ABSENT_MS = 5 * 60_000
const ABSENT_MAX = 100_000
/** Narinfos kept until their NAR is requested. Nix caches them for a month, so evicted ones are fetched again. */
const FOUND_BYTES_MAX = 64 * 1024 * 1024
/** What one takes without its references. */
const NARINFO_BYTES = 2_048
/** How long to avoid a NAR that did not match its signed hash. */
const SPOILT_MS = 10 * 60_000
/** How long to avoid a NAR that the cache failed to deliver: just long enough to try the other caches. */
const FAILED_MS = 10_000
const SPOILT_MAX = 1_000
/** Members asked for a path while its cache is down. Every miss costs that many queries. */
const MEMBERS_ASKED_MAX = 16
/** NARs that are remembered because members were too slow with them. */
const PREFERRED_MAX = 1_000
/**
 * Downloads for all users without rights and for prefetches. Each may run `xz`, and the service has 256 tasks. The
 * decoder of a large NAR takes up to 128 MiB, unless it is gzip.
 */
const DOWNLOADS_MAX = { small: 16, large: 3 }
const LARGE_BYTES_MIN = 8 * 1024 * 1024
/** How far a NAR may expand if nobody has signed its size. Source code shrinks to about a tenth. */
const UNSIGNED_EXPANSION = { ratio: 128, bytes: 8 * 1024 * 1024 }

export type UpstreamsInit = {
  urls: readonly string[]
  netrc?: UpstreamOptions['netrc']
  blobs: Pick<BlobStore, 'write' | 'has'>
  /** Held while a NAR is downloaded for a network. */
  guardFile?: (digest: Digest, network: string) => Disposable
  held: Pick<HeldPaths, 'putCached' | 'pushed' | 'accessTo'>
  trust: Pick<TrustedKeys, 'judge' | 'list'>
  storeDirectory: string
  /** Id of the network in which a cache's content is shared: the named one, or the only one. Undefined if it is not shared. */
  networkOf: (name: string | undefined) => string | undefined
  /** The connected members of a network; none in the open one. */
  membersOf: (network: string) => readonly string[]
  paths: Pick<StorePaths, 'ask' | 'isShunned'>
  shared: Pick<SharedFetches, 'once'>
  log: Log
  now?: () => number
  limits?: Omit<UpstreamOptions, 'now' | 'netrc'>
}

/** `narinfo` is missing if a member answered in place of the cache. */
type Found = { narinfo?: ForeignNarinfo; info: PathInfo; upstream: Upstream; isPrivate: boolean; isUnsigned: boolean }
type Miss = 'absent' | 'refused' | 'down'
type Job = {
  promise: Promise<void>
  stop: AbortController
  waiting: number
  withLogins: boolean
  slot?: Slot | undefined
}
type Slot = { kind: 'small' | 'large'; free: () => void }
type Query = { hashPart: string; withLogins: boolean; signal: AbortSignal }
export type UpstreamAnswer = { info?: PathInfo; isPrivate?: boolean; isUnsigned?: boolean; refusals: readonly string[] }

export class Upstreams implements AsyncDisposable {
  readonly #init: UpstreamsInit
  readonly #now: () => number
  #all: Upstream[]
  /** `withLogins hashPart` -> expiry of the cached miss. */
  readonly #absent = new BoundedMap<string, number>(ABSENT_MAX)
  /** By hash part. */
  readonly #found = new BoundedMap<string, Found>(
    FOUND_BYTES_MAX,
    ({ info }) => NARINFO_BYTES + bytesOfPaths(info.references),
  )
  /** `url digest` -> why the NAR is avoided, and until when. */
  readonly #spoilt = new BoundedMap<string, { reason: string; untilMs: number }>(SPOILT_MAX)
  /** The last narinfo of each cache that lacked a trusted signature, until the cache gives one that has it. */
  readonly #untrusted = new WeakMap<Upstream, ForeignNarinfo>()
  readonly #preferred = new BoundedMap<Digest, true>(PREFERRED_MAX)
  readonly #jobs = new Map<Digest, Job>()
  /** NARs that are being fetched with a login. They are served while they arrive, before `held` knows them. */
  readonly #arrivingPrivately = new Set<Digest>()
  readonly #unattended = new UnattendedDownloads()
  readonly #slots = {
    small: new Slots(DOWNLOADS_MAX.small),
    large: new Slots(DOWNLOADS_MAX.large),
  }
  #fetchedBytes = 0

  constructor(init: UpstreamsInit) {
    this.#init = init
    this.#now = init.now ?? (() => performance.now())
    this.#all = this.#made(init.urls)
  }

  /** Applies a reloaded configuration. */
  configure(urls: readonly string[]): void {
    for (const upstream of this.#all) upstream[Symbol.dispose]()
    this.#absent.clear()
    this.#found.clear()
    this.#all = this.#made(urls)
  }

  /** Decompressed NAR bytes fetched since startup. */
  get fetchedBytes(): number {
    return this.#fetchedBytes
  }

  /** Caches that are suspended or refuse the login, with the reason. */
  unavailable(): { host: string; reason: string }[] {
    return this.#all.flatMap(({ host, reason }) => (reason === undefined ? [] : [{ host, reason }]))
  }

  /** The hosts of caches whose key seems to be missing among the trusted ones. */
  untrusted(): string[] {
    return this.#all.flatMap((upstream) => {
      const narinfo = this.#untrusted.get(upstream)
      if (narinfo === undefined) return []
      const verdict = this.#init.trust.judge(narinfo, narinfo.signatures)
      // If all its signatures count, it only has fewer than `require_signatures` asks for.
      return verdict.ok || verdict.counted?.length === narinfo.signatures.length ? [] : upstream.host
    })
  }

  /** The caches whose paths are meant to be shared, and the network that each names. */
  async sharing(): Promise<{ name: string; network: string | undefined }[]> {
    const all = this.#all
    const logins = await Promise.all(all.map((upstream) => upstream.hasLogin()))
    return all.flatMap(({ host, network }, nth) =>
      logins[nth] && network === undefined ? [] : { name: host, network },
    )
  }

  /** Trusted metadata for a path, or the reasons why there is none. Rejects only when the signal fires. */
  async find(hashPart: string, signal: AbortSignal, mayPush = false): Promise<UpstreamAnswer> {
    const refusals: string[] = []
    const found = await this.#find({ hashPart, withLogins: this.#usesLogins(mayPush), signal }, refusals)
    if (!found) return { refusals }
    const { info, isPrivate, isUnsigned } = found
    return { info, isPrivate, isUnsigned, refusals: [] }
  }

  /** Whether it took a login to get this NAR. */
  isPrivate(digest: Digest): boolean {
    const access = this.#init.held.accessTo(digest)
    return access === 'private' || (access === 'unknown' && this.#arrivingPrivately.has(digest))
  }

  /** Members were too slow with this NAR or broke off, so the caches come first for it. */
  prefer(digest: Digest): void {
    this.#preferred.set(digest, true)
  }

  isPreferred(digest: Digest): boolean {
    return this.#preferred.has(digest)
  }

  /** Without any login, all callers share their misses and downloads. */
  #usesLogins(mayPush: boolean): boolean {
    return mayPush && (this.#init.netrc !== undefined || this.#all.some(({ url }) => seemsToHaveToken(url)))
  }

  /** A key may have been removed since the cache answered. */
  #isStillTrusted({ info, isUnsigned }: Found): boolean {
    const verdict = this.#init.trust.judge(info, info.signatures)
    return verdict.ok && (isUnsigned || verdict.by === 'signature')
  }

  async #find(query: Query, refusals: string[]): Promise<Found | undefined> {
    const { hashPart, withLogins, signal } = query
    if (this.#all.length === 0) return undefined
    const known = this.#found.get(hashPart)
    const isUsable = known?.narinfo && (withLogins || !known.isPrivate) && this.#isStillTrusted(known)
    if (isUsable && this.#whySpoilt(known.upstream, known.info.narHash) === undefined) return known
    const key = `${withLogins} ${hashPart}`
    if ((this.#absent.get(key) ?? 0) > this.#now()) return undefined
    const asked = this.#all
    const answers = asked.map((upstream) => this.#askOne(upstream, query, refusals))
    const standIn = async (upstream: Upstream, nth: number) =>
      (await answers[nth]) === 'down' ? await this.#askMembers(upstream, hashPart, signal) : 'refused'
    const signed = answers.map(ifSigned)
    const preferred = signed.filter((_, nth) => asked[nth]?.isReliable)
    const found =
      (await firstFound(preferred)) ??
      (await firstFound(signed)) ??
      (await firstFound(answers)) ??
      (await firstFound(asked.map(standIn)))
    signal.throwIfAborted()
    if (found) {
      this.#remember(found)
      return found
    }
    // Cache a miss only if every cache confirmed it: one that is down may have the path.
    if ((await Promise.all(answers)).every((answer) => answer === 'absent')) this.#noteAbsent(key)
    return undefined
  }

  /**
   * Downloads a NAR located by `find` into the blob store. The download outlasts the signal for a while, for the next caller.
   * A copy that is here already counts only if it is public, or the caller may push and the narinfo is signed.
   * @throws {AgentError} `not-found`, `corrupt`, `failed`, `limit`; `cancelled` when the signal fires
   */
  async fetch(
    digest: Digest,
    hashPart: string,
    signal: AbortSignal,
    mayPush = false,
    isUnsigned = false,
  ): Promise<void> {
    const { blobs, held } = this.#init
    const withLogins = this.#usesLogins(mayPush)
    const isMissing = () => !blobs.has(digest) || ((!mayPush || isUnsigned) && held.accessTo(digest) !== 'public')
    while (isMissing()) {
      signal.throwIfAborted()
      let job = this.#running(digest)
      if (job === undefined) {
        // There is no job yet while it waits, so no caller with rights waits behind this one.
        const slot = await this.#takeSlot(hashPart, signal)
        const free = () => slot?.free()
        if (!isMissing() || this.#running(digest)) {
          free()
          continue
        }
        job = this.#begin(digest, hashPart, withLogins)
        job.slot = slot
        job.promise.then(free, free)
      }
      if (job.withLogins === withLogins) return await this.#attend(digest, job, signal)
      // That job uses other caches than this caller would, so its outcome may not apply.
      await this.#attend(digest, job, signal).catch(() => undefined)
    }
  }

  /**
   * Returns a function that streams a NAR without storing it. Its last chunk is withheld until the hash matches.
   * @throws {AgentError} `not-found`
   */
  async streamOf(
    digest: Digest,
    hashPart: string,
    signal: AbortSignal,
    mayPush: boolean,
  ): Promise<(until: AbortSignal) => AsyncIterable<Uint8Array>> {
    const found = await this.#find({ hashPart, withLogins: this.#usesLogins(mayPush), signal }, [])
    const narinfo = found?.narinfo
    if (found === undefined || narinfo?.narHash !== digest)
      throw new AgentError('not-found', 'there is no room to store it, and no upstream cache to stream it from')
    // A stalled read would keep the only built-in decoder from everyone else.
    if (!mayPush && narinfo.compression === 'xz' && !(await hasXzProgram()))
      throw new AgentError('not-found', 'there is no room to store it, and streaming it needs the program `xz`')
    return (until) => this.#stream(found, narinfo, until)
  }

  async *#stream(
    { upstream, isPrivate }: Found,
    narinfo: ForeignNarinfo,
    signal: AbortSignal,
  ): AsyncGenerator<Uint8Array> {
    const { narHash, narSize, compression, path } = narinfo
    const read = () =>
      this.#counted(decompressed(upstream.nar(narinfo, signal, isPrivate), compression, signal), narSize)
    try {
      const source = checkedSource(narHash, { sizeBytes: narSize, read })
      // Copied, because the route frees each chunk that it has sent.
      for await (const chunk of source.read(0, narSize, signal)) yield new Uint8Array(chunk)
    } catch (error) {
      signal.throwIfAborted()
      this.#init.log.warn({ url: upstream.url, path, reason: reasonOf(error) }, 'upstream.nar_failed')
      // Nix asks again, and then gets the next cache.
      if (error instanceof AgentError && error.code !== 'failed') this.#noteSpoilt(upstream, narHash, error)
      throw error
    }
  }

  #running(digest: Digest): Job | undefined {
    const job = this.#jobs.get(digest)
    return job?.stop.signal.aborted ? undefined : job
  }

  /** A caller with rights needs none. A download that its client has left gives way to the next. */
  async #takeSlot(hashPart: string, signal: AbortSignal): Promise<Slot | undefined> {
    if (!isWithoutRights(signal)) return undefined
    const { narSize = LARGE_BYTES_MIN, compression } = this.#found.get(hashPart)?.narinfo ?? {}
    const kind = narSize < LARGE_BYTES_MIN || compression === 'none' || compression === 'gzip' ? 'small' : 'large'
    const alike = [...this.#jobs.values()].filter(({ slot }) => slot?.kind === kind)
    const left = alike.find(({ waiting, stop }) => waiting === 0 && !stop.signal.aborted)
    if (left && alike.length >= DOWNLOADS_MAX[kind]) this.#unattended.cancel(left.stop)
    return { kind, free: await this.#slots[kind].take(signal) }
  }

  async #attend(digest: Digest, job: Job, signal: AbortSignal): Promise<void> {
    job.waiting++
    this.#unattended.delete(job.stop)
    try {
      await untilAborted(job.promise, signal)
    } finally {
      if (--job.waiting === 0 && this.#jobs.get(digest) === job) this.#unattended.add(job.stop)
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const upstream of this.#all) upstream[Symbol.dispose]()
    for (const { stop } of this.#jobs.values()) stop.abort(new AgentError('cancelled', 'the agent is stopping'))
    await Promise.allSettled([...this.#jobs.values()].map(({ promise }) => promise))
  }

  #made(urls: readonly string[]): Upstream[] {
    return urls.map((url) => new Upstream(url, { now: this.#now, netrc: this.#init.netrc, ...this.#init.limits }))
  }

  #begin(digest: Digest, hashPart: string, withLogins: boolean): Job {
    const stop = new AbortController()
    const promise = this.#run(digest, { hashPart, withLogins, signal: stop.signal }).finally(() => {
      if (this.#jobs.get(digest)?.stop === stop) this.#jobs.delete(digest)
      // Also ends the queries that slower caches have not answered.
      this.#unattended.cancel(job.stop)
    })
    promise.catch(() => undefined)
    const job: Job = { promise, stop, waiting: 0, withLogins }
    this.#jobs.set(digest, job)
    return job
  }

  /** Tries the caches in turn, as long as they offer this exact NAR. */
  async #run(digest: Digest, query: Query): Promise<void> {
    const { hashPart, signal } = query
    const failures = new Map<Upstream, unknown>()
    for (let tried = 0; tried <= this.#all.length; tried++) {
      const found = await this.#find(query, [])
      if (found?.info.narHash !== digest) break
      const { info, upstream } = found
      try {
        await this.#fetchFrom(found, signal)
        this.#found.delete(hashPart)
        return
      } catch (error) {
        signal.throwIfAborted()
        if (error instanceof AgentError && error.code === 'limit') throw error
        failures.set(upstream, error)
        this.#init.log.warn({ url: upstream.url, path: info.path, reason: reasonOf(error) }, 'upstream.nar_failed')
        this.#found.delete(hashPart)
        // Earlier failures may have expired during this attempt.
        for (const [failed, failure] of failures) this.#noteSpoilt(failed, digest, failure)
      }
    }
    throw new AgentError('not-found', [...failures.values()].map(reasonOf).join('; ') || 'no upstream cache has it')
  }

  async #fetchFrom(found: Found, signal: AbortSignal): Promise<void> {
    const { info, upstream, isPrivate, isUnsigned } = found
    const { narHash, narSize: sizeBytes } = info
    const { networkOf, blobs, shared, held } = this.#init
    const network = isPrivate && upstream.network === undefined ? undefined : networkOf(upstream.network)
    const fetch = () => this.#download(found, network, signal)
    if (isPrivate) this.#arrivingPrivately.add(narHash)
    try {
      // A copy that is here already may be private, and a member's claim to have one too must not end that.
      if (network === undefined || isUnsigned || blobs.has(narHash) || this.isPreferred(narHash)) await fetch()
      else await shared.once(narHash, { network, sizeBytes, isPrivate, signal }, fetch)
      const pushed = held.pushed(info.path)
      if (pushed === undefined || !blobs.has(pushed.narHash)) held.putCached(info, network, isPrivate)
    } finally {
      if (isPrivate) this.#arrivingPrivately.delete(narHash)
    }
  }

  async #download(
    { narinfo, info, upstream, isPrivate, isUnsigned }: Found,
    network: string | undefined,
    signal: AbortSignal,
  ): Promise<void> {
    const { blobs, log } = this.#init
    if (narinfo === undefined)
      throw new AgentError('failed', `${upstream.host} is down, and no member supplied the NAR`)
    const compressed = upstream.nar(narinfo, signal, isPrivate)
    const expand = (chunks: AsyncIterable<Uint8Array>) => decompressed(chunks, narinfo.compression, signal)
    const bytes = isUnsigned ? expandedWithinReason(compressed, expand) : expand(compressed)
    const stop = (reason: Error) => signal.aborted || this.#jobs.get(info.narHash)?.stop.abort(reason)
    const options = { isLate: true, stop, ...(network !== undefined && { network }) }
    using _guard = network === undefined ? undefined : this.#init.guardFile?.(info.narHash, network)
    await blobs.write(info.narHash, narChunks(this.#counted(bytes, info.narSize)), signal, options)
    log.info({ url: upstream.url, path: info.path, sizeBytes: info.narSize }, 'upstream.fetched')
  }

  async *#counted(chunks: AsyncIterable<Uint8Array>, sizeBytes: number): AsyncGenerator<Uint8Array> {
    let doneBytes = 0
    for await (const chunk of chunks) {
      doneBytes += chunk.byteLength
      if (doneBytes > sizeBytes) throw new AgentError('corrupt', `its NAR exceeds the declared ${sizeBytes} bytes`)
      this.#fetchedBytes += chunk.byteLength
      yield chunk
    }
    // The hash does not cover this, and Nix would refuse the stored path from then on.
    if (doneBytes < sizeBytes) throw new AgentError('corrupt', `its NAR has fewer than the declared ${sizeBytes} bytes`)
  }

  /** Never rejects. */
  async #askOne(
    upstream: Upstream,
    { hashPart, withLogins, signal }: Query,
    refusals: string[],
  ): Promise<Found | Miss> {
    const { storeDirectory, trust, log } = this.#init
    const isPrivate = await upstream.hasLogin()
    if (isPrivate && !withLogins) return 'absent'
    try {
      const text = await upstream.narinfo(hashPart, signal, isPrivate)
      if (text === undefined) return 'absent'
      const narinfo = parseNarinfo(text, storeDirectory, trust.list())
      if (hashPartOf(narinfo.path) !== hashPart)
        throw new AgentError('corrupt', `it returned a different path, ${narinfo.path}`)
      const spoilt = this.#whySpoilt(upstream, narinfo.narHash)
      if (spoilt !== undefined) throw new AgentError('failed', `a recent download failed: ${spoilt}`)
      const verdict = trust.judge(narinfo, narinfo.signatures)
      if (!verdict.ok && verdict.fault === 'untrusted') this.#untrusted.set(upstream, narinfo)
      if (verdict.ok && verdict.by === 'signature') this.#untrusted.delete(upstream)
      if (!verdict.ok) throw new AgentError('not-allowed', `${narinfo.path}: ${verdict.reason}`)
      const { path, narHash, narSize, deriver } = narinfo
      const lists = { references: [...narinfo.references], signatures: [...narinfo.signatures] }
      return {
        narinfo,
        upstream,
        isPrivate,
        isUnsigned: verdict.by === 'content',
        info: { path, narHash, narSize, ...lists, deriver, ca: verdict.ca, ultimate: false },
      }
    } catch (error) {
      if (!signal.aborted) {
        // What is quoted from the response may repeat the URL's path.
        const reason =
          new URL(upstream.url).pathname === '/' ? reasonOf(error) : reasonOf(error).replace(/".*"/s, '"..."')
        refusals.push(`${upstream.host}: ${reason}`)
        log.debug({ url: upstream.url, hashPart, reason }, 'upstream.refused')
      }
      const isOutage = !signal.aborted && error instanceof AgentError && error.code === 'failed'
      return isOutage && !isPrivate ? 'down' : 'refused'
    }
  }

  /** A member's answer must be signed, because a content address does not cover the size. Nothing covers the deriver. Never rejects. */
  async #askMembers(upstream: Upstream, hashPart: string, signal: AbortSignal): Promise<Found | 'refused'> {
    const { networkOf, membersOf, paths, trust, storeDirectory } = this.#init
    const network = networkOf(upstream.network)
    if (network === undefined) return 'refused'
    const ask = async (peerId: string): Promise<Found | 'refused'> => {
      const entry = await paths.ask(peerId, network, hashPart, signal)
      if (!entry?.path.startsWith(`${storeDirectory}/${hashPart}-`)) return 'refused'
      const verdict = trust.judge(entry, entry.signatures)
      if (!verdict.ok || verdict.by !== 'signature' || this.#whySpoilt(upstream, entry.narHash) !== undefined)
        return 'refused'
      const lists = { references: [...entry.references], signatures: [...entry.signatures] }
      return {
        upstream,
        isPrivate: false,
        isUnsigned: false,
        info: { ...entry, ...lists, deriver: undefined, ca: verdict.ca, ultimate: false },
      }
    }
    const members = membersOf(network).filter((peerId) => !paths.isShunned(peerId, network))
    return (await firstFound(members.slice(0, MEMBERS_ASKED_MAX).map(ask))) ?? 'refused'
  }

  #remember(found: Found): void {
    this.#found.set(hashPartOf(found.info.path), found)
  }

  #noteAbsent(key: string): void {
    this.#absent.set(key, this.#now() + ABSENT_MS)
  }

  #noteSpoilt({ url }: Upstream, digest: Digest, error: unknown): void {
    const ms = error instanceof AgentError && error.code === 'corrupt' ? SPOILT_MS : FAILED_MS
    this.#spoilt.set(`${url} ${digest}`, { reason: reasonOf(error), untilMs: this.#now() + ms })
  }

  #whySpoilt({ url }: Upstream, digest: Digest): string | undefined {
    const spoilt = this.#spoilt.get(`${url} ${digest}`)
    return spoilt && spoilt.untilMs > this.#now() ? spoilt.reason : undefined
  }
}

function firstFound(answers: readonly Promise<Found | Miss>[]): Promise<Found | undefined> {
  return Promise.any(answers.map(foundOrWait)).catch(() => undefined)
}

/** Nothing vouches for the size in an unsigned narinfo, or for the cache that wrote it. */
async function ifSigned(answer: Promise<Found | Miss>): Promise<Found | Miss> {
  const given = await answer
  return typeof given === 'object' && given.isUnsigned ? 'refused' : given
}

/** Limits what a few bytes can expand to, since that evicts other content before its hash can be checked. */
async function* expandedWithinReason(
  compressed: AsyncIterable<Uint8Array>,
  expand: (chunks: AsyncIterable<Uint8Array>) => AsyncIterable<Uint8Array>,
): AsyncGenerator<Uint8Array> {
  let leftBytes = UNSIGNED_EXPANSION.bytes
  async function* paying() {
    for await (const chunk of compressed) {
      leftBytes += UNSIGNED_EXPANSION.ratio * chunk.byteLength
      yield chunk
    }
  }
  for await (const chunk of expand(paying())) {
    leftBytes -= chunk.byteLength
    if (leftBytes < 0) throw new AgentError('corrupt', 'its NAR is unsigned, and expands too much')
    yield chunk
  }
}

/** Rejects on a miss, so that Promise.any waits for the others. */
async function foundOrWait(answer: Promise<Found | Miss>): Promise<Found> {
  const given = await answer
  if (typeof given === 'string') throw new AgentError('not-found', 'not from this one')
  return given
}
