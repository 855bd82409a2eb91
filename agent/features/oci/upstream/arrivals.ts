/**
 * Sequential blob downloads from an upstream registry, which are stored, read and forwarded to members at the same
 * time. When several members want a blob, one downloads it and the others follow in a tree, each forwarding to at most
 * two. Wire format: protocols/arriving/spec.md; choice of the downloader: protocols/upstream/spec.md.
 *
 * The last byte is withheld until the hash is verified. A mismatch cannot be attributed to a source, so the blob is
 * then fetched only from upstream for a while. So is a blob for which members were too slow (content/fetch/minimum-rate.ts).
 */

import { closeSync, openSync, read } from 'node:fs'
import { promisify } from 'node:util'
import type { Stream } from '@libp2p/interface'
import {
  ARRIVING_PROTOCOL,
  type ArrivingRequest,
  answerArriving,
  askArriving,
  FOLLOWERS_MAX,
} from '../../../../protocols/arriving/exchange.ts'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import type { BlobUse } from '../../../../protocols/pieces/exchange.ts'
import { onAbort, untilAborted } from '../../../base/abort.ts'
import { mergeTail } from '../../../base/chunks.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import type { BlobHolder, BlobSource, BlobStore, FetchOptions } from '../../../engine/content/content.ts'
import { leavingOnFailure, type MinimumRate, type Watch } from '../../../engine/content/fetch/minimum-rate.ts'
import { useOf } from '../../../engine/content/fetch/piece-sessions.ts'
import type { Uploads } from '../../../engine/content/serve/uploads.ts'
import type { Blobs } from '../../../engine/content/store/blobs.ts'
import { isWithoutRights } from '../../../engine/content/store/holds.ts'
import { UnattendedDownloads } from '../../../engine/content/unattended-downloads.ts'
import { peerIdOf, publisherOf } from '../../../engine/credentials/keys/peer-id.ts'
import { exchange } from '../../../engine/mesh/requests.ts'
import type { Streams } from '../../../engine/mesh/streams.ts'
import { resumed } from '../../../tools/http/download.ts'
import { OciError } from '../errors.ts'

/** Followers per blob: a node sends this many copies while receiving one. */
const FOLLOWERS_OF_ONE_MAX = 2
/** Members to try following before giving up. */
const ASKED_MAX = 8
/** Idle timeout when following a member. */
const QUIET_MS_MAX = 20_000
/** After the second failure, only the upstream is tried. The registry client makes its own pauses. */
const RETRIES = { attemptsMax: 4, firstMs: 0, longestMs: 0 }
/** Each stream has up to 256 KiB in flight. */
const STREAMS_MAX = 32
/** How long to use only the upstream after a hash mismatch or a slow member. */
const SPOILT_MS = 10 * 60_000
const SPOILT_MAX = 1_000
const CHUNK_BYTES = 256 * 1024
/** Minimum read size, except at the end: network data arrives in small chunks, and each read costs a turn of the event loop. */
const PART_BYTES_MIN = 128 * 1024
/** The most recent data stays in memory, so only late readers need the file. */
const RECENT_BYTES_MAX = 2 * 1024 * 1024
/** The same for all downloads together. */
const ALL_RECENT_BYTES_MAX = 16 * RECENT_BYTES_MAX
const readAt = promisify(read)

/** The peer to get a blob from, and whether its copy is complete. Without a peer, this node is the downloader until the claim is disposed. */
type Claim = { readonly peerId: string | undefined; readonly isHere: boolean } & Disposable

/** The streams of one network. */
export type ArrivalScope = Pick<Streams, 'openStream' | 'handle' | 'unhandle'>

export type ArrivalsInit = {
  self: string
  blobs: Pick<BlobStore, 'write' | 'open'> & Pick<Blobs, 'hold' | 'expect'>
  holdings: Pick<BlobHolder, 'open' | 'networksOf'>
  shared: {
    claim(digest: Digest, sizeBytes: number, network: string, signal: AbortSignal): Promise<Claim>
    anyHolder(digest: Digest, network: string, signal: AbortSignal): Promise<string | undefined>
    distrust(peerId: string, wastedMs?: number): void
  }
  minimumRate: Pick<MinimumRate, 'watch'>
  /** Whether the peer may fetch this blob from this node. */
  mayFetch: (peerId: string, network: string, digest: Digest, use: BlobUse) => boolean
  uploads: Pick<Uploads, 'paced'>
  log: Log
}

export type WantedBlob = {
  digest: Digest
  sizeBytes: number
  /** The network that shares the download, if any. */
  network: string | undefined
  /** The repository's name in that network. */
  repository: string
  /** As in FetchOptions. */
  isPrivate?: boolean
  /** Only callers with the same audience read one download: anyone can name any digest. */
  audience: string
  /** Whether the caller may have a copy that is on disk already. */
  mayUseCopy: () => boolean
  /** Called once the sources below have delivered the whole blob, and it is verified and stored. */
  onStored: () => void
  /** Held for the duration of a shared download. */
  guard?: (network: string) => Disposable
  /** Streams the blob from upstream, starting at an offset. */
  fromOutside: (from: number, signal: AbortSignal) => AsyncIterable<Uint8Array>
  /** Opens the blob from a peer with a complete copy. */
  fromHolder: (peerId: string, terms: Required<Pick<FetchOptions, 'signal' | 'hasUpstream'>>) => Promise<BlobSource>
}

type ArrivalInit = {
  blobs: Pick<Blobs, 'hold'>
  digest: Digest
  sizeBytes: number
  audience: string
  registry: string
  hasRights: boolean
  stopping: AbortSignal
  unattended: UnattendedDownloads
}

export class Arrivals implements AsyncDisposable {
  readonly #init: ArrivalsInit
  readonly #arrivals = new Map<string, Arrival>()
  readonly #unattended = new UnattendedDownloads()
  readonly #scopes = new Map<string, ArrivalScope>()
  /** Digest -> expiry. */
  readonly #spoilt = new Map<Digest, number>()
  readonly #stopping = new AbortController()
  #fetchedBytes = 0

  constructor(init: ArrivalsInit) {
    this.#init = init
  }

  /** Bytes downloaded from upstream since startup. */
  get fetchedBytes(): number {
    return this.#fetchedBytes
  }

  /** Runs the protocol in a network until disposed. */
  async serve(network: string, scope: ArrivalScope): Promise<AsyncDisposable> {
    this.#scopes.set(network, scope)
    const handler = (stream: Stream, peerId: string) => this.#answer(stream, peerId, network)
    await scope.handle(ARRIVING_PROTOCOL, handler, { maxInboundStreams: STREAMS_MAX })
    return {
      [Symbol.asyncDispose]: async () => {
        this.#scopes.delete(network)
        await scope.unhandle(ARRIVING_PROTOCOL)
      },
    }
  }

  /**
   * Opens a blob for reading while it downloads. The caller closes it.
   * @throws {AgentError} `not-found`, `failed`, `limit`; `cancelled` when the signal fires. Reads may also throw
   * `corrupt`.
   */
  async open(wanted: WantedBlob, signal: AbortSignal): Promise<BlobSource> {
    const { digest, network } = wanted
    for (let tries = 0; ;) {
      const whole = wanted.mayUseCopy() ? await this.#init.blobs.open(digest, signal) : undefined
      if (whole) return whole
      const key = `${network ?? ''} ${digest}`
      const arrival = this.#arrivals.get(key) ?? this.#begin(key, wanted, isWithoutRights(signal))
      // That registry could take forever. On this error, the caller streams the blob without storing it.
      if (arrival.registry !== registryOf(wanted.repository))
        throw new AgentError('limit', `the blob ${digest} is being downloaded from another registry`)
      if (arrival.audience !== wanted.audience || arrival.sizeBytes !== wanted.sizeBytes || arrival.isAbandoned) {
        if (!arrival.hasRights && !arrival.isAbandoned && !isWithoutRights(signal))
          throw new AgentError('limit', `the blob ${digest} is being downloaded for a user without rights`)
        await untilAborted(arrival.ended, signal)
        continue
      }
      const reader = arrival.reader(signal)
      try {
        const holder = await arrival.begun(signal)
        if (holder === undefined) return reader
        await reader.close()
        const source = await this.#fromHolder(holder, wanted, signal)
        if (source !== undefined) return source
      } catch (error) {
        await reader.close()
        signal.throwIfAborted()
        if (tries++ > 0 || !(error instanceof AgentError) || error.code !== 'not-found') throw error
        // The peer that claimed to have the blob did not serve it.
        this.#noteSpoilt(digest)
      }
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    await Promise.all([...this.#arrivals.values()].map((arrival) => arrival.ended))
  }

  #begin(key: string, wanted: WantedBlob, sparesReaders: boolean): Arrival {
    const { digest, sizeBytes, audience } = wanted
    const arrival = new Arrival({
      blobs: this.#init.blobs,
      digest,
      sizeBytes,
      audience,
      registry: registryOf(wanted.repository),
      hasRights: !sparesReaders,
      stopping: this.#stopping.signal,
      unattended: this.#unattended,
    })
    this.#arrivals.set(key, arrival)
    // Unregister before signalling completion, so that later callers find the complete blob or start over.
    void arrival.run(async () => {
      try {
        return await this.#run(arrival, wanted, sparesReaders)
      } finally {
        this.#arrivals.delete(key)
      }
    })
    return arrival
  }

  /** Downloads the blob, or returns a peer that already has a complete copy. */
  async #run(arrival: Arrival, wanted: WantedBlob, sparesReaders: boolean): Promise<string | undefined> {
    const { digest, network } = wanted
    const { blobs, shared, log } = this.#init
    using _guard = network === undefined ? undefined : wanted.guard?.(network)
    const isAlone = network === undefined || this.#isSpoilt(digest)
    using claim = isAlone ? undefined : await shared.claim(digest, wanted.sizeBytes, network, arrival.signal)
    if (claim?.isHere) return claim.peerId
    // Check for space before reading anything, so that callers can still fall back to streaming without storing.
    using _room = blobs.expect(wanted.sizeBytes, { digest, sparesReaders })
    const sinceMs = performance.now()
    try {
      const options = {
        ...(network !== undefined && { network }),
        onFile: (path: string) => arrival.opens(path),
        stop: (reason: Error) => arrival.stop(reason),
      }
      await blobs.write(digest, this.#bytes(arrival, wanted, claim), arrival.signal, options)
      wanted.onStored()
      log.info({ digest, sizeBytes: wanted.sizeBytes, following: arrival.isFollowing }, 'image.blob_fetched')
    } catch (error) {
      if (error instanceof AgentError && error.code === 'corrupt') {
        this.#noteSpoilt(digest)
        for (const peerId of arrival.followed) shared.distrust(peerId, performance.now() - sinceMs)
      }
      throw error
    }
    return undefined
  }

  /** Undefined if the holder has failed and the upstream is to be used. */
  async #fromHolder(peerId: string, wanted: WantedBlob, signal: AbortSignal): Promise<BlobSource | undefined> {
    const hasUpstream = this.#leaving([peerId], wanted)
    try {
      return leavingOnFailure(await wanted.fromHolder(peerId, { signal, hasUpstream }), hasUpstream, () =>
        this.open(wanted, signal),
      )
    } catch (error) {
      const isHolders = error instanceof AgentError && (error.code === 'corrupt' || error.code === 'failed')
      if (isHolders && (await hasUpstream(signal).catch(() => false))) return undefined
      throw error
    }
  }

  /** Returns the function to call when the members are too slow or fail. If the upstream responds, that is used from then on. */
  #leaving(members: Iterable<string>, { digest, fromOutside }: WantedBlob): (signal: AbortSignal) => Promise<boolean> {
    const sinceMs = performance.now()
    return async (signal) => {
      if (this.#isSpoilt(digest)) return true
      for await (const _ of fromOutside(0, signal)) break
      this.#noteSpoilt(digest)
      for (const peerId of members) {
        this.#init.shared.distrust(peerId, performance.now() - sinceMs)
        this.#init.log.info({ peerId, digest }, 'image.member_skipped')
      }
      return true
    }
  }

  /** Streams the whole blob. If the upstream fails, any member that has it will do, however slow. */
  async *#bytes(arrival: Arrival, wanted: WantedBlob, first: Claim | undefined): AsyncGenerator<Uint8Array> {
    const { digest, network } = wanted
    const running = this.#arrivals
    let at = 0
    const counted = async function* (chunks: AsyncIterable<Uint8Array>) {
      for await (const chunk of chunks) {
        at += chunk.byteLength
        yield chunk
        arrival.wrote(chunk, at, Math.min(RECENT_BYTES_MAX, ALL_RECENT_BYTES_MAX / running.size))
      }
    }
    try {
      yield* counted(this.#fromBest(arrival, wanted, first))
    } catch (error) {
      if (network === undefined || arrival.signal.aborted) throw error
      const peerId = await this.#init.shared.anyHolder(digest, network, arrival.signal)
      if (peerId === undefined) throw error
      try {
        yield* counted(this.#follow(arrival, { ...wanted, network }, { peerId, at }))
      } catch {
        throw error
      }
    }
  }

  /** Each source resumes where the previous one failed. */
  async *#fromBest(arrival: Arrival, wanted: WantedBlob, first: Claim | undefined): AsyncGenerator<Uint8Array> {
    const { sizeBytes, digest } = wanted
    // For all sources, or a member could get a new grace period by hanging up.
    using watch = this.#init.minimumRate.watch(
      sizeBytes,
      this.#leaving(arrival.followed, wanted),
      () => !arrival.isFollowing,
    )
    const read = (at: number, failures: number) => {
      const isAlone = failures > 1 || (at === 0 && first === undefined) || this.#isSpoilt(digest)
      return this.#source(arrival, wanted, { at, first: at === 0 ? first : undefined, isAlone, watch })
    }
    yield* resumed(read, {
      retries: RETRIES,
      sizeBytes,
      isFinal,
      onFailure: (error, at) => this.#init.log.debug({ digest, at, reason: reasonOf(error) }, 'image.source_failed'),
      signal: arrival.signal,
    })
  }

  async *#source(
    arrival: Arrival,
    wanted: WantedBlob,
    { at, first, isAlone, watch }: { at: number; first: Claim | undefined; isAlone: boolean; watch: Watch },
  ): AsyncGenerator<Uint8Array> {
    const { digest, network, fromOutside } = wanted
    const { signal } = arrival
    const isShared = network !== undefined && !isAlone
    using again =
      isShared && first === undefined
        ? await this.#init.shared.claim(digest, wanted.sizeBytes, network, signal)
        : undefined
    const { peerId } = first ?? again ?? {}
    if (isShared && peerId !== undefined)
      return yield* this.#follow(arrival, { ...wanted, network }, { peerId, at, watch })
    arrival.isFollowing = false
    for await (const chunk of fromOutside(at, signal)) {
      this.#fetchedBytes += chunk.byteLength
      yield chunk
    }
  }

  /** Streams from a member that is receiving the blob, or from one of its followers. */
  async *#follow(
    arrival: Arrival,
    wanted: WantedBlob & { network: string },
    { peerId, at, watch }: { peerId: string; at: number; watch?: Watch },
  ): AsyncGenerator<Uint8Array> {
    const { digest, sizeBytes, network, repository, isPrivate } = wanted
    arrival.followed.add(peerId)
    arrival.isFollowing = true
    const scope = this.#scopes.get(network)
    const asked = new Set([this.#init.self])
    const waiting = [peerId]
    for (let next = waiting.shift(); next !== undefined && scope && asked.size <= ASKED_MAX; next = waiting.shift()) {
      // Following one of this node's own followers would form a cycle.
      if (asked.has(next) || arrival.followers.has(next)) continue
      asked.add(next)
      using quiet = new IdleTimeout(arrival.signal, ...(watch ? [watch.signal] : []))
      let frames: Frames | undefined
      try {
        frames = new Frames(await scope.openStream(next, ARRIVING_PROTOCOL, quiet.signal))
        const request = { digest: fromHex(digest), from: at, ...useOf({ repository, isPrivate }) }
        const answer = await askArriving(frames, request, sizeBytes, quiet.signal)
        if ('error' in answer) {
          waiting.push(...answer.followers.map(peerIdOf))
          continue
        }
        for await (const chunk of answer.bytes) {
          quiet.refresh()
          watch?.received(chunk.byteLength)
          yield chunk
          // Time spent writing locally is not the member's fault.
          quiet.refresh()
        }
        return
      } catch (error) {
        // `not-found` would end the whole download.
        throw watch?.signal.aborted ? new AgentError('failed', reasonOf(watch.signal.reason)) : error
      } finally {
        frames?.abort(new Error('done'))
      }
    }
    this.#init.shared.distrust(peerId)
    throw new AgentError('failed', 'no member can forward the download')
  }

  async #answer(stream: Stream, peerId: string, network: string): Promise<void> {
    const { signal } = this.#stopping
    await using kept = new AsyncDisposableStack()
    const give = (request: ArrivingRequest) => this.#give(request, { peerId, network, kept, signal })
    await exchange(stream, signal, (frames) => answerArriving(frames, give, signal))
  }

  async #give(
    { digest: bytes, from, ...use }: ArrivingRequest,
    {
      peerId,
      network,
      kept,
      signal,
    }: { peerId: string; network: string; kept: AsyncDisposableStack; signal: AbortSignal },
  ): Promise<Awaited<ReturnType<Parameters<typeof answerArriving>[1]>>> {
    const digest = hexOf(bytes)
    const { mayFetch, holdings, uploads } = this.#init
    if (!mayFetch(peerId, network, digest, use)) return { error: 'absent' }
    const arrival = this.#arrivals.get(`${network} ${digest}`)
    if (arrival && use.repository && arrival.registry !== registryOf(use.repository)) return { error: 'absent' }
    if (arrival && arrival.followers.size >= FOLLOWERS_OF_ONE_MAX) {
      const followers = [...arrival.followers].flatMap((one) => publisherOf(one) ?? [])
      return { error: 'busy', followers: followers.slice(0, FOLLOWERS_MAX) }
    }
    const isWhole = arrival === undefined && new Set(holdings.networksOf(digest)).has(network)
    const source = isWhole ? await holdings.open(digest, undefined, network) : arrival?.reader(signal)
    if (source === undefined) return { error: 'absent' }
    kept.defer(async () => source.close?.())
    if (arrival) {
      arrival.followers.add(peerId)
      kept.defer(() => void arrival.followers.delete(peerId))
      const holder = await arrival.begun(signal)
      if (holder !== undefined) return { error: 'absent' }
    }
    const { sizeBytes } = source
    if (from > sizeBytes) return { error: 'range' }
    // The upstream's response may show that the blob is private, and a slow reader may lose its grant.
    const chunks = whileAllowed(source.read(from, sizeBytes - from, signal), () =>
      mayFetch(peerId, network, digest, use),
    )
    return { sizeBytes, bytes: uploads.paced(peerId, chunks, (turn) => turn, signal) }
  }

  #noteSpoilt(digest: Digest): void {
    if (this.#spoilt.size >= SPOILT_MAX) this.#spoilt.clear()
    this.#spoilt.set(digest, performance.now() + SPOILT_MS)
  }

  #isSpoilt(digest: Digest): boolean {
    return (this.#spoilt.get(digest) ?? 0) > performance.now()
  }
}

function isFinal(error: unknown): boolean {
  // Asking a busy registry again at once would make its overload worse.
  const isBusy = error instanceof OciError && (error.status === 429 || error.status === 503)
  return isBusy || (error instanceof AgentError && (error.code === 'not-found' || error.code === 'not-allowed'))
}

function registryOf(repository: string): string {
  return repository.split('/', 1).join('')
}

async function* whileAllowed(chunks: AsyncIterable<Uint8Array>, isAllowed: () => boolean): AsyncGenerator<Uint8Array> {
  for await (const chunk of chunks) {
    if (!isAllowed()) throw new AgentError('not-allowed', 'the peer may not fetch this blob')
    yield chunk
  }
}

/** A signal that fires after too long without data. */
class IdleTimeout implements Disposable {
  readonly signal: AbortSignal
  readonly #timer: NodeJS.Timeout

  constructor(...signals: AbortSignal[]) {
    const controller = new AbortController()
    const reason = new AgentError('failed', `no data received for ${QUIET_MS_MAX} ms`)
    this.#timer = setTimeout(() => controller.abort(reason), QUIET_MS_MAX)
    this.signal = AbortSignal.any([...signals, controller.signal])
  }

  refresh(): void {
    this.#timer.refresh()
  }

  [Symbol.dispose](): void {
    clearTimeout(this.#timer)
  }
}

/**
 * One download in progress. The writer reports its position, and readers wait for their range. The last byte is
 * readable only after verification. The download is cancelled a while after the last reader closes.
 */
class Arrival {
  readonly digest: Digest
  readonly sizeBytes: number
  readonly audience: string
  readonly registry: string
  /** Whether a caller with rights started it. Such a caller waits for no other kind. */
  readonly hasRights: boolean
  /** Fires when the download is abandoned or the agent stops. */
  readonly signal: AbortSignal
  /** Resolves on success or failure. */
  readonly ended: Promise<void>
  /** Members that this node forwards the blob to. */
  readonly followers = new Set<string>()
  /** Members whose claim this node has followed. */
  readonly followed = new Set<string>()
  /** Whether the source is a member rather than the upstream. */
  isFollowing = false
  readonly #blobs: ArrivalInit['blobs']
  readonly #stop = new AbortController()
  readonly #end: () => void
  readonly #begun = Promise.withResolvers<string | undefined>()
  readonly #unattended: UnattendedDownloads
  /** Waiting readers, and the offset that each needs. */
  readonly #waiting = new Map<() => void, number>()
  /** Consecutive chunks, ending at #writtenBytes. */
  readonly #recent: Uint8Array[] = []
  #recentBytes = 0
  #file: number | undefined
  #writtenBytes = 0
  #isWhole = false
  #failure: Error | undefined
  #readers = 0

  constructor({ blobs, digest, sizeBytes, audience, registry, hasRights, stopping, unattended }: ArrivalInit) {
    this.#blobs = blobs
    this.digest = digest
    this.sizeBytes = sizeBytes
    this.registry = registry
    this.hasRights = hasRights
    this.audience = audience
    this.#unattended = unattended
    this.signal = AbortSignal.any([stopping, this.#stop.signal])
    const { promise, resolve } = Promise.withResolvers<void>()
    this.ended = promise
    this.#end = resolve
    this.#begun.promise.catch(() => undefined)
  }

  stop(reason: Error): void {
    this.#stop.abort(reason)
  }

  get isAbandoned(): boolean {
    return this.#stop.signal.aborted
  }

  /** Runs the download. `work` may instead return a peer that has the whole blob. Never rejects. */
  async run(work: () => Promise<string | undefined>): Promise<void> {
    try {
      const holder = await work()
      if (holder === undefined) this.#isWhole = true
      else this.#failure = new AgentError('not-found', 'the blob is being fetched from a peer instead')
      this.#begun.resolve(holder)
    } catch (error) {
      this.#failure = error as Error
      this.#begun.reject(error)
    }
    this.#unattended.delete(this.#stop)
    // Only running downloads count towards the limit on these, and a stalled reader may stay for long.
    this.#recent.length = 0
    this.#recentBytes = 0
    this.#wakeReaders()
    this.#close()
    this.#end()
  }

  /** Opens the file being written, so that reading can begin. */
  opens(path: string): void {
    this.#file = openSync(path, 'r')
    // An empty blob has no last byte to withhold.
    if (this.sizeBytes > 0) this.#begun.resolve(undefined)
  }

  /** Reports a written chunk, which must not be modified afterwards. `bytes` is the new file size. */
  wrote(chunk: Uint8Array, bytes: number, recentBytesMax: number): void {
    this.#writtenBytes = bytes
    this.#recent.push(chunk)
    mergeTail(this.#recent)
    this.#recentBytes += chunk.byteLength
    while (this.#recentBytes > recentBytesMax) this.#recentBytes -= this.#recent.shift()?.byteLength ?? 0
    for (const [wake, wanted] of this.#waiting) if (bytes >= wanted) wake()
  }

  /** Resolves when reading can begin, or with a peer that has the whole blob. Rejects if the blob is unavailable. */
  async begun(signal: AbortSignal): Promise<string | undefined> {
    return await untilAborted(this.#begun.promise, signal)
  }

  /** The download continues while any reader is open. Each holds the blob, since evicting an open file would free nothing. */
  reader(request: AbortSignal): BlobSource & { close(): Promise<void> } {
    const release = this.#blobs.hold(this.digest, request, () => this.#file)
    this.#readers++
    this.#unattended.delete(this.#stop)
    let isOpen = true
    const close = async () => {
      if (!isOpen) return
      isOpen = false
      release()
      if (--this.#readers > 0) return
      if (this.#isOver) this.#close()
      else this.#unattended.add(this.#stop)
    }
    return { sizeBytes: this.sizeBytes, read: (offset, length, signal) => this.#read(offset, length, signal), close }
  }

  get #isOver(): boolean {
    return this.#isWhole || this.#failure !== undefined
  }

  async *#read(offset: number, length: number, signal: AbortSignal): AsyncGenerator<Uint8Array> {
    const end = offset + length
    if (end > this.sizeBytes) throw new RangeError('a read beyond the end of the blob')
    using _listening = onAbort(signal, () => this.#wakeReaders())
    for (let at = offset; at < end;) {
      const until = Math.min(await this.#readable(at, end, signal), end)
      const count = Math.min(CHUNK_BYTES, until - at)
      const chunk = this.#remembered(at, count) ?? (await this.#readFile(at, count))
      at += chunk.byteLength
      yield chunk
    }
  }

  /** Undefined if the range is no longer in memory. */
  #remembered(at: number, count: number): Uint8Array | undefined {
    let start = this.#writtenBytes - this.#recentBytes
    if (at < start) return undefined
    const parts: Uint8Array[] = []
    for (const chunk of this.#recent) {
      const part = chunk.subarray(Math.max(0, at - start), Math.max(0, at + count - start))
      if (part.byteLength > 0) parts.push(part)
      start += chunk.byteLength
      if (start >= at + count) break
    }
    return parts.length === 1 ? parts[0] : Buffer.concat(parts)
  }

  async #readFile(at: number, count: number): Promise<Uint8Array> {
    if (this.#file === undefined)
      throw this.#failure ?? new AgentError('failed', 'the partial download is no longer available')
    const chunk = Buffer.allocUnsafeSlow(count)
    const { bytesRead } = await readAt(this.#file, chunk, 0, count, at)
    if (bytesRead === 0) throw new AgentError('corrupt', 'the partial download was truncated on disk')
    return bytesRead === count ? chunk : chunk.subarray(0, bytesRead)
  }

  /** Waits until enough data beyond `at` is readable, and returns where that data ends. */
  async #readable(at: number, end: number, signal: AbortSignal): Promise<number> {
    const wanted = Math.min(at + PART_BYTES_MIN, end, this.sizeBytes - 1)
    for (;;) {
      signal.throwIfAborted()
      if (this.#failure) throw this.#failure
      if (this.#isWhole) return this.sizeBytes
      const bytes = Math.min(this.#writtenBytes, this.sizeBytes - 1)
      if (bytes > at && bytes >= wanted) return bytes
      const { promise, resolve } = Promise.withResolvers<void>()
      // The last byte is withheld until the whole blob is verified.
      this.#waiting.set(resolve, at >= wanted ? Number.POSITIVE_INFINITY : wanted)
      await promise
      this.#waiting.delete(resolve)
    }
  }

  #wakeReaders(): void {
    for (const wake of this.#waiting.keys()) wake()
  }

  /** Releases the file, by now moved or deleted, once the download has ended and no readers remain. */
  #close(): void {
    if (!this.#isOver || this.#readers > 0 || this.#file === undefined) return
    closeSync(this.#file)
    this.#file = undefined
  }
}
