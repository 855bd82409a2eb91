/**
 * Fetches blobs into the blob directory from all peers that have pieces, until the digest matches.
 *
 * Every source advertises its own piece list first, so a wrong piece is that source's fault. The blob digest then decides on the
 * list: on a mismatch everyone who advertised it lied, and on a match everyone who advertised a different one did. Leechers only
 * relay a list and are not blamed for it. Blobs of a few pieces are first tried whole (whole-blobs.ts); after a failure, a fetch
 * by pieces assigns blame. A liar is banned for that blob for a while. Fetches of one digest share a job, which ends when no
 * waiter is left.
 *
 * A job belongs to one network: all its bytes come from there and may be served only there. A caller from another network waits
 * for the job and starts its own if that fails. If it succeeds, or the blob was already here, the caller gets the blob but its
 * network does not. Otherwise any member could name a hash and make this node leak one network's private content into another.
 *
 * Known gap: a hash is fetched for one network at a time, so a publisher that lists another's hash and sends slowly
 * delays that blob.
 */

import { setImmediate as nextTurn } from 'node:timers/promises'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { PIECE_BYTES, pieceBytes } from '../../../../protocols/pieces/tree.ts'
import { onAbort } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { Slots, SlotsByPeer } from '../../../base/slots.ts'
import type { BulkSource } from '../bulk/connections.ts'
import type { BlobFetcher, BlobSource, Fault, FetchOptions } from '../content.ts'
import type { BlobDownload, Downloads } from '../downloads.ts'
import { OpenAndClosed } from '../open-and-closed.ts'
import { OPEN_NETWORK_ID } from '../publication-key.ts'
import type { Blobs } from '../store/blobs.ts'
import { isWithoutRights } from '../store/holds.ts'
import type { PartialBlob } from '../store/partial-blob.ts'
import { Bans } from './bans.ts'
import { HASTE_MS } from './candidates.ts'
import { Deliveries } from './deliveries.ts'
import { Deltas } from './deltas.ts'
import { FetchJob } from './fetch-job.ts'
import type { JobLimits } from './job-init.ts'
import { Laggards } from './laggards.ts'
import type { Lie } from './lies.ts'
import { MinimumRate } from './minimum-rate.ts'
import { cancelled } from './outcomes.ts'
import { type OpenStreams, PieceSessions } from './piece-sessions.ts'
import { WholeBlobs } from './whole-blobs.ts'

/** Concurrent streams per peer (below the server's limit) and in total, for the open network and again for closed ones. Each may have 8 MiB in flight. */
const DOWNLOADS_PER_PEER_MAX = 12
const DOWNLOADS_MAX = 48
/** Streams from strangers other than the publisher. They count separately, since made-up keys can keep them all busy. */
const STRANGERS_DOWNLOADS_MAX = 36
/** Strangers' long piece lists that are read at once. */
const LONG_LISTS_MAX = 2
/** Equivalent to 13 KB/s, for all of a member's streams together. Below that, another source or a later retry serves the user better. */
const PIECE_MS_MAX = 20_000
/** A peer may have to read the whole blob before it can list its pieces; it is given this much longer for each GiB. */
const LIST_MS_PER_GIB = 10_000
const OPEN_MS_MAX = 10_000
/** A restarted agent reconnects to its peers within this time, even on a busy machine. */
const MEETING_MS = 30_000

/** Ends a job whose waiters should try again. */
const YIELDED = new AgentError('cancelled', 'another download of the same content goes first: try again')

export type FetcherInit = {
  blobs: Blobs
  streams: OpenStreams
  /** This node's peer id. */
  self: string
  /** Bulk connections for large blobs, if enabled. */
  bulk?: BulkSource
  downloads?: Downloads
  log: Log
  /** Whether a suggested peer may be asked in a network. Defaults to false. */
  mayAsk?: (peerId: string, network: string) => boolean
  /** Whether a peer may fetch a network's files, which it must for a difference. Defaults to false. */
  couldFetch?: (peerId: string, network: string) => boolean
  /** Connects to a stranger if necessary. */
  reach?: (peerId: string, signal: AbortSignal) => Promise<void>
  /** Held during each fetch that has no `guard` of its own. */
  guardFile?: (digest: Digest, network: string) => Disposable
  onFault?: (fault: Fault) => void
  /** Called with each signed list that proved false. */
  onLie?: (lie: Lie) => void
  limits?: Partial<JobLimits>
  minimumRate?: MinimumRate
  now?: () => number
}

export class Fetcher implements BlobFetcher, AsyncDisposable {
  readonly #init: FetcherInit
  readonly #limits: JobLimits
  readonly #jobs = new Map<Digest, FetchJob>()
  readonly #slots = new OpenAndClosed(() => new SlotsByPeer(DOWNLOADS_PER_PEER_MAX, DOWNLOADS_MAX))
  readonly #strangers = {
    byPeer: new SlotsByPeer(DOWNLOADS_PER_PEER_MAX),
    streams: new Slots(STRANGERS_DOWNLOADS_MAX),
    longLists: new Slots(LONG_LISTS_MAX),
  }
  readonly #bans: Bans
  readonly #minimumRate: MinimumRate
  readonly #laggards: Laggards
  readonly #startedMs = performance.now()
  readonly #deliveries: Deliveries
  readonly #sessions: PieceSessions
  readonly #whole: WholeBlobs
  readonly #deltas: Deltas
  #isStopped = false
  #fetchedBytes = 0
  #bulkBytes = 0

  constructor(init: FetcherInit) {
    this.#init = init
    this.#limits = {
      openMs: OPEN_MS_MAX,
      pieceMs: PIECE_MS_MAX,
      hasteMs: HASTE_MS,
      listMsPerGib: LIST_MS_PER_GIB,
      ...init.limits,
    }
    this.#laggards = new Laggards(init.now)
    this.#bans = new Bans(init.now)
    this.#minimumRate = init.minimumRate ?? new MinimumRate()
    this.#deliveries = new Deliveries(this.#limits.pieceMs)
    this.#sessions = new PieceSessions(init.streams, init.bulk, this.#deliveries)
    const { blobs, bulk, couldFetch = () => false } = init
    this.#whole = new WholeBlobs({ blobs, sessions: this.#sessions, bulk, openMs: this.#limits.openMs })
    this.#deltas = new Deltas({ blobs, sessions: this.#sessions, limits: this.#limits, couldFetch })
  }

  /** Bytes of pieces received since the start. */
  get fetchedBytes(): number {
    return this.#fetchedBytes
  }

  /** The part of `fetchedBytes` received over bulk connections. */
  get bulkBytes(): number {
    return this.#bulkBytes
  }

  async fetch(digest: Digest, asked: FetchOptions): Promise<void> {
    const { blobs, downloads } = this.#init
    using blob = downloads?.enter(digest, asked)
    using watched = this.#watched(blob?.options ?? asked, blob)
    const { options } = watched
    if (options.pin !== undefined) blobs.pin(digest, options.pin)
    // A blob from the open network is the first to be evicted, even before its caller has opened it.
    const release = blobs.hold(digest, asked.signal)
    try {
      for (;;) {
        const joined = await this.#join(digest, options, blob, hasRights(asked))
        try {
          await joined?.job.wait(options.signal)
          return blob?.end('done')
        } catch (error) {
          if (error !== YIELDED) throw error
        } finally {
          joined?.leave()
        }
        // Let the other caller start its job first.
        await nextTurn()
      }
    } catch (error) {
      blob?.fail(error)
      if (options.pin !== undefined && !blobs.has(digest)) blobs.unpin(digest, options.pin)
      throw error
    } finally {
      release()
    }
  }

  async open(digest: Digest, options: FetchOptions): Promise<BlobSource> {
    const { blobs } = this.#init
    if (options.pin !== undefined) blobs.pin(digest, options.pin)
    const whole = options.evenIfHere ? undefined : await blobs.open(digest, options.signal)
    if (whole) return whole
    // Pass-through is better than the layers of one pull cutting each other off.
    const arrival = { digest, network: options.network, sparesReaders: isWithoutRights(options.signal) }
    // By the time this returns, the blob is stored or its partial file has a promise.
    using _room = this.#jobs.has(digest) ? undefined : blobs.expect(options.sizeBytes ?? 0, arrival)
    // Only now do the caller's rights count, since pass-through is also better than stopping another user's fetch.
    using _held = { [Symbol.dispose]: blobs.hold(digest, options.signal) }
    using kept = new DisposableStack()
    const blob = kept.use(this.#init.downloads?.enter(digest, options))
    try {
      const source = await this.#open(digest, options, blob, kept)
      if (!(source instanceof ArrivingBlob)) blob?.end('done')
      return source
    } catch (error) {
      blob?.fail(error)
      throw error
    }
  }

  /** An ArrivingBlob takes over `kept`. */
  async #open(
    digest: Digest,
    asked: FetchOptions,
    blob: BlobDownload | undefined,
    kept: DisposableStack,
  ): Promise<BlobSource> {
    const { blobs } = this.#init
    const { options } = kept.use(this.#watched(blob?.options ?? asked, blob))
    const wanted = { ...options }
    for (;;) {
      const whole = wanted.evenIfHere ? undefined : await blobs.open(digest, asked.signal)
      if (whole) return whole
      const joined = await this.#join(digest, wanted, blob, hasRights(asked))
      if (!joined) continue
      try {
        const partial = await joined.job.started(options.signal)
        if (partial === undefined) {
          joined.leave()
          wanted.evenIfHere = false
          continue
        }
        // Once it is whole, the reader is all that keeps it from being evicted.
        const release = partial.hold(asked.signal)
        if (blob) {
          joined.job.wait(options.signal).then(
            () => blob.end('done'),
            (error: unknown) => blob.fail(error),
          )
        }
        const taken = kept.move()
        return new ArrivingBlob(joined.job, partial, options.signal, () => {
          taken.dispose()
          release()
          joined.leave()
        })
      } catch (error) {
        joined.leave()
        if (error !== YIELDED) throw error
        await nextTurn()
      }
    }
  }

  /** The options with a signal that also fires if the peers are too slow and the caller has an upstream. */
  #watched(options: FetchOptions, blob: BlobDownload | undefined): { options: FetchOptions } & Disposable {
    const { hasUpstream, sizeBytes = 0 } = options
    if (hasUpstream === undefined) return { options, [Symbol.dispose]: () => undefined }
    let [lastBytes, isWhole] = [0, false]
    const watch = this.#minimumRate.watch(sizeBytes, hasUpstream, () => isWhole || blob?.isPaused === true)
    const onProgress = (doneBytes: number, totalBytes: number) => {
      watch.received(Math.max(0, doneBytes - lastBytes))
      lastBytes = doneBytes
      isWhole = doneBytes === totalBytes
      options.onProgress?.(doneBytes, totalBytes)
    }
    const signal = AbortSignal.any([options.signal, watch.signal])
    return { options: { ...options, signal, onProgress }, [Symbol.dispose]: watch[Symbol.dispose] }
  }

  /** The part of a blob fetched so far, which may be served in the same network. */
  arriving(digest: Digest, network: string): PartialBlob | undefined {
    const job = this.#jobs.get(digest)
    return job?.network === network ? job.arriving : undefined
  }

  /** An authorised peer asked for the blob, so it is a leecher and may have pieces. */
  heard(peerId: string, digest: Digest, network: string): void {
    const job = this.#jobs.get(digest)
    if (job?.network === network) job.heard(peerId)
  }

  /** Ends the fetches for a network that this node left. Resolves when none runs any more. */
  async forgetNetwork(network: string): Promise<void> {
    const jobs = [...this.#jobs.values()].filter((job) => job.network === network)
    for (const job of jobs) job.cancel(new AgentError('cancelled', 'this node left the network'))
    await Promise.all(jobs.map((job) => job.ended))
  }

  /** Cancels every fetch. Partial blobs are kept for the next start. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#isStopped = true
    const jobs = [...this.#jobs.values()]
    for (const job of jobs) job.cancel(stopping())
    await Promise.all(jobs.map((job) => job.ended))
    await this.#whole[Symbol.asyncDispose]()
    await this.#sessions[Symbol.asyncDispose]()
  }

  /** Joins or starts the job for a digest; undefined if the local copy suffices. */
  async #join(
    digest: Digest,
    options: FetchOptions,
    blob: BlobDownload | undefined,
    withRights: boolean,
  ): Promise<{ job: FetchJob; leave: () => void } | undefined> {
    for (;;) {
      if (blob?.isPaused) await blob.untilResumed()
      if (options.signal.aborted) throw cancelled(options.signal)
      if (!options.evenIfHere && this.#init.blobs.has(digest)) return undefined
      if (this.#isStopped) throw stopping()
      const running = this.#jobs.get(digest)
      const job = running ?? this.#begin(digest, options)
      const isSize = job.sizeBytes === options.sizeBytes && job.sizeBytesMax === options.sizeBytesMax
      const isUse = job.repository === (options.repository ?? '') && job.isPrivate === (options.isPrivate ?? false)
      const isSame = isSize && isUse && job.network === options.network
      if (isSame && job.isUnrequested === (options.isUnrequested ?? false) && !job.isStopping)
        return { job, leave: job.join(options, blob, withRights) }
      // Otherwise a stranger could delay a requested blob by claiming to have it.
      if (job.yieldsTo(options, withRights)) job.cancel(YIELDED)
      // The job is ending, belongs to another network or repository, or expects a different size. Another caller's wrong size must
      // not fail this fetch.
      await job.outlast(options.signal)
    }
  }

  #begin(digest: Digest, terms: FetchOptions): FetchJob {
    const { network } = terms
    const { blobs, self, mayAsk, log } = this.#init
    const guard = terms.guard?.() ?? this.#init.guardFile?.(digest, network)
    const job = new FetchJob({
      digest,
      terms,
      self,
      isResumed: performance.now() - this.#startedMs < MEETING_MS && blobs.index.partial(digest)?.network === network,
      blobs,
      sessions: this.#sessions,
      deliveries: this.#deliveries,
      whole: this.#whole,
      deltas: this.#deltas,
      slots: this.#slots.of(network),
      strangers: this.#strangers,
      reach: this.#init.reach ?? (async () => undefined),
      limits: this.#limits,
      mayAsk: (peerId) => mayAsk?.(peerId, network) ?? false,
      shunned: (peerId) => this.#bans.reasonFor(peerId, digest),
      laggards: this.#laggards,
      onFault: (peerId, reason) => this.#blame({ peerId, digest, reason }, network),
      onLie: (proof) => this.#init.onLie?.({ ...proof, digest, network }),
      onBytes: (bytes, isBulk) => {
        this.#fetchedBytes += bytes
        if (isBulk) this.#bulkBytes += bytes
      },
      log,
    })
    this.#jobs.set(digest, job)
    void job.ended.then(() => {
      this.#jobs.delete(digest)
      guard?.[Symbol.dispose]()
    })
    return job
  }

  #blame(fault: Fault, network: string): void {
    this.#bans.add(fault, network)
    if (network === OPEN_NETWORK_ID) this.#laggards.noteSlow(fault.peerId)
    this.#init.log.warn({ ...fault }, 'blob.fault')
    this.#init.onFault?.(fault)
  }
}

/**
 * A blob that is read while it is being fetched: reads wait for their pieces.
 *
 * Only the blob digest proves the piece list, so the last piece is withheld until then. If earlier pieces turn out to
 * be wrong, reads fail and the reader must start over.
 */
class ArrivingBlob implements BlobSource {
  readonly sizeBytes: number
  readonly #job: FetchJob
  readonly #partial: PartialBlob
  readonly #generation: number
  readonly #signal: AbortSignal
  readonly #leave: () => void
  readonly #listening: Disposable
  #closed = false

  /** `signal` ends every read; `leave` is called on closing. */
  constructor(job: FetchJob, partial: PartialBlob, signal: AbortSignal, leave: () => void) {
    partial.retain()
    this.#job = job
    this.#partial = partial
    this.#generation = partial.generation
    this.sizeBytes = partial.list.sizeBytes
    this.#signal = signal
    this.#leave = leave
    this.#listening = onAbort(signal, leave)
  }

  async *read(offset: number, length: number, signal: AbortSignal): AsyncIterable<Uint8Array> {
    const end = offset + length
    if (end > this.sizeBytes) throw new RangeError('a read beyond the end of the blob')
    const both = AbortSignal.any([signal, this.#signal])
    for (let at = offset; at < end;) {
      const index = Math.floor(at / PIECE_BYTES)
      await this.#job.piece(index, both)
      const count = Math.min(end, index * PIECE_BYTES + pieceBytes(this.sizeBytes, index)) - at
      const bytes = await this.#partial.read(at, count)
      // Checked after the read, so that bytes read just before a change are withheld too.
      if (this.#partial.generation !== this.#generation)
        throw new AgentError('corrupt', `the beginning of ${this.#partial.digest} was wrong: ${this.#job.reasons()}`, {
          next: 'Try again: other peers will be used.',
        })
      at += count
      yield bytes
    }
  }

  async close(): Promise<void> {
    if (this.#closed) return
    this.#closed = true
    this.#listening[Symbol.dispose]()
    this.#leave()
    await this.#partial.release()
  }
}

function hasRights({ isUnprivileged, signal }: FetchOptions): boolean {
  return !(isUnprivileged ?? isWithoutRights(signal))
}

function stopping(): AgentError {
  return new AgentError('cancelled', 'the agent is stopping')
}
