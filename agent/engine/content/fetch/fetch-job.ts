/**
 * One fetch of a blob for one network, shared by all its waiters: which sources to use, how many at once, and when to
 * give up. See fetcher.ts for the rules. Large blobs use several sources in parallel, small ones one at a time.
 * While only strangers run and they are slow, more sources are added, so that no stranger can keep the others waiting.
 * For a manifest, members count as strangers: any member can list its CID, and the caller cannot wait long.
 * A member that is late but still delivering keeps its request, and the next source is asked as well.
 *
 * While all its waiters are paused, a job has no sources running, and so no deadlines.
 */

import { type Digest, MANIFEST_BYTES_MAX } from '../../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../../protocols/error.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import { BLOB_BYTES_MAX } from '../../../../protocols/pieces/tree.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { every } from '../../../base/loop.ts'
import { BULK_BYTES_MIN } from '../bulk/runs.ts'
import type { FetchOptions } from '../content.ts'
import type { BlobDownload } from '../downloads.ts'
import { OPEN_NETWORK_ID } from '../publication-key.ts'
import type { Fetching } from '../store/blob-directory.ts'
import type { PartialBlob } from '../store/partial-blob.ts'
import { Candidates, type Source } from './candidates.ts'
import { Deadline } from './deadline.ts'
import { Feed } from './feed.ts'
import { Filling } from './filling.ts'
import type { FetchJobInit } from './job-init.ts'
import { isSlow } from './laggards.ts'
import { cancelled, Outcomes } from './outcomes.ts'
import type { Done, PieceSession } from './piece-sessions.ts'
import { type Stated, stateList } from './statements.ts'
import type { Swarm } from './swarm.ts'
import { Waiters } from './waiters.ts'
import { WholeBlobs } from './whole-blobs.ts'

/** Below this, the first source finishes before a second one has listed its pieces. */
const SHARED_BYTES_MIN = 4 * 1024 * 1024
/** Concurrent sources per blob. */
const SOURCES_MAX = 8
/** How many of those may be suggested peers not yet reached, which may not exist. */
const HEARD_MAX = 4
/** How long a source gets to prove its speed while others wait for its slot. */
const EXCHANGE_MS = 5_000
/**
 * How long to wait for a busy source, or for one that delivered data and then vanished: it may be restarting or
 * reconnecting.
 */
const COMEBACK_MS_MAX = 20_000
/**
 * Once no other source is left, one gets this many times as long to read the blob for its list: a small machine manages
 * about 30 MB/s.
 */
const SLOW_LISTING = 10

/** From this size, a blob's piece list has a mebibyte or more. It can have 32. */
const LONG_LIST_BYTES_MIN = 2 ** 33

/** Stops a source that will be asked again. */
const PAUSED = new WireError('closed', 'the download was paused')

type Offered = Omit<Stated, 'list'>
/** An active source. */
type Run = {
  source: Source
  /** Wait for it only while there is no alternative. */
  isPatient: boolean
  isUnreachable: boolean
  /** What it is, once its list is in use. */
  role?: 'seeder' | 'leecher'
  gaveBytes: number
  /** When it got its slots. */
  askedMs?: number
  /** Stops it in favour of a better source, or for a pause. */
  stop: AbortController
  /** Fires when it or the job is stopped. */
  signal: AbortSignal
  ended: Promise<void>
}

export class FetchJob {
  readonly digest: Digest
  readonly network: string
  readonly repository: string
  readonly isPrivate: boolean
  readonly isUnrequested: boolean
  readonly sizeBytes: number | undefined
  readonly sizeBytesMax: number | undefined
  /** Resolves when the job has fully stopped, whatever the outcome. */
  readonly ended: Promise<void>
  readonly #init: FetchJobInit
  readonly #stopping = new AbortController()
  readonly #waiters = new Waiters()
  readonly #candidates: Candidates
  readonly #outcomes: Outcomes
  readonly #filling: Filling
  readonly #runs = new Map<string, Run>()
  readonly #result = Promise.withResolvers<void>()
  readonly #started = Promise.withResolvers<PartialBlob | undefined>()
  /** A local failure. */
  #fault: unknown
  /**
   * There was no room for the size that a source stated. This is the job's failure only if no other source succeeds.
   */
  #noRoom: AgentError | undefined
  #isWhole = false
  /**
   * Requests for the whole blob that have not failed. Their success would prove nothing about the partial file, so
   * readers do not get that.
   */
  #askedWhole = 0
  #isDone = false
  #hasReader = false
  /** Sources beyond the usual number, added because strangers were slow. */
  #extraSources = 0
  /** Callers that cannot join, and wait for the job to end. */
  #queued = 0
  readonly #startedMs = performance.now()
  #gaveMs = Number.NEGATIVE_INFINITY
  /** When a source first said that it was busy. */
  #busyMs = Number.NEGATIVE_INFINITY
  #exchangedMs = Number.NEGATIVE_INFINITY
  #changed = Promise.withResolvers<void>()

  constructor(init: FetchJobInit) {
    this.#init = init
    this.digest = init.digest
    this.network = init.terms.network
    this.repository = init.terms.repository ?? ''
    this.isPrivate = init.terms.isPrivate ?? false
    this.isUnrequested = init.terms.isUnrequested ?? false
    this.sizeBytes = init.terms.sizeBytes
    this.sizeBytesMax = init.terms.sizeBytesMax
    if (init.isResumed) this.#gaveMs = performance.now()
    this.#outcomes = new Outcomes(init.digest, init.onFault)
    this.#filling = new Filling({
      fetching: {
        ...this.#fetching,
        stop: () => this.cancel(new AgentError('limit', 'no room: other content needed it')),
      },
      self: init.self,
      blobs: init.blobs,
      // Shorter than the interval of #relieve, so that a list that brings nothing goes at the first check.
      turnMs: init.limits.hasteMs / 2,
      isTrusted: (peerId) => this.#isTrusted(peerId),
      // A reader fails when the list changes, and its next attempt must not begin with the same peer.
      onTooSlow: (peerId) => this.#isTrusted(peerId) || this.#noteSilence(peerId),
      onSwarm: (swarm) => this.#begin(swarm),
      onFault: (peerId, reason) => this.#outcomes.blame(peerId, reason),
      onLie: init.onLie,
      signal: this.#stopping.signal,
    })
    this.#candidates = new Candidates({
      hasteMs: init.terms.hasteMs ?? init.limits.hasteMs,
      patienceMs: init.limits.pieceMs,
      isShunned: (peerId) => peerId === init.self || this.#isShunned(peerId),
      // A further source keeps nobody waiting, so how it did with small blobs does not matter.
      isSilent: (peerId) => init.laggards.isSilent(peerId, this.network, this.#isShared ? 'large' : 'any'),
      slowMs: (peerId) => (this.#isStranger(peerId) ? init.laggards.slowMs(peerId) : undefined),
      isTrusted: (peerId) => this.#isTrusted(peerId),
      isStalled: () => !this.#isRecent(Math.max(this.#startedMs, this.#gaveMs, this.#busyMs)),
      onChange: () => this.#notifyChanged(),
      signal: this.#stopping.signal,
    })
    // Waiters see these rejections; an abandoned job may fail silently.
    this.#result.promise.catch(() => undefined)
    this.#started.promise.catch(() => undefined)
    this.ended = this.#run()
  }

  /** Adds a waiter and its sources. Returns a function that removes it. */
  join(
    { sources, onProgress, onPrivate }: FetchOptions,
    blob: BlobDownload | undefined,
    hasRights: boolean,
  ): () => void {
    const waiter = { onProgress, onPrivate, isTrusted: sources.isTrusted, blob, hasRights }
    if (blob) blob.onPauseChange = () => this.#applyPause()
    this.#waiters.add(waiter)
    this.#candidates.join(waiter, sources)
    return () => {
      if (!this.#waiters.delete(waiter)) return
      this.#candidates.leave(waiter)
      if (this.#waiters.size === 0) this.cancel(cancelled())
      else this.#applyPause()
    }
  }

  /** Resolves when the job has ended. Until then it does not pause, since the caller needs the blob too. */
  async outlast(signal: AbortSignal): Promise<void> {
    this.#queued++
    this.#applyPause()
    try {
      await untilAborted(this.ended, signal, cancelled)
    } finally {
      this.#queued--
      this.#applyPause()
    }
  }

  /** A peer of the network wants the blob, too. */
  heard(peerId: string): void {
    if (!this.#isLarge || peerId === this.#init.self || this.#runs.has(peerId)) return
    if (this.#candidates.heard(peerId)) this.#filling.swarm?.expect(peerId)
  }

  cancel(reason: AgentError): void {
    this.#stopping.abort(reason)
    this.#notifyChanged()
  }

  /**
   * Whether it is stopped for another fetch. Its readers then fail, which only a closed network's fetch is worth, or
   * that of a user with rights.
   */
  yieldsTo({ network, isUnrequested }: FetchOptions, hasRights: boolean): boolean {
    if (hasRights && !isUnrequested && !this.#waiters.haveRights) return true
    if (network !== OPEN_NETWORK_ID) return this.network === OPEN_NETWORK_ID
    return this.isUnrequested && !isUnrequested && !this.#hasReader
  }

  get isStopping(): boolean {
    return this.#stopping.signal.aborted
  }

  /** The part of a blob fetched so far, which may be served in the same network. */
  get arriving(): PartialBlob | undefined {
    return this.#isDone ? undefined : this.#filling.partial
  }

  /** Resolves when the blob is whole. */
  wait(signal: AbortSignal): Promise<void> {
    return untilAborted(this.#result.promise, signal, cancelled)
  }

  /** Resolves when the size is known and pieces are about to arrive; undefined if the blob arrived whole. */
  started(signal: AbortSignal): Promise<PartialBlob | undefined> {
    this.#hasReader = true
    return untilAborted(this.#started.promise, signal, cancelled)
  }

  /** Resolves when the piece is there; for the last piece, when the blob is whole. */
  async piece(index: number, signal: AbortSignal): Promise<void> {
    for (;;) {
      if (this.#isDone) return await this.wait(signal)
      const changed = this.#changed.promise
      const { partial } = this.#filling
      const isLast = partial && index === partial.pieceCount - 1
      if (!isLast && partial?.has(index)) return
      await untilAborted(changed, signal, cancelled)
    }
  }

  /** The known failures by peer, liars first. */
  reasons(): string {
    return this.#outcomes.reasons()
  }

  async #run(): Promise<void> {
    // join() comes right after the constructor.
    await Promise.resolve()
    let failure: { error: unknown } | undefined
    const relieving = every(this.#init.limits.hasteMs, () => this.#relieve())
    try {
      await this.#fetch()
    } catch (error) {
      failure = { error: this.#stopping.signal.aborted ? this.#stopping.signal.reason : error }
    }
    relieving[Symbol.dispose]()
    this.#filling.swarm?.end()
    this.#stopping.abort(new AgentError('cancelled', 'the fetch is over'))
    this.#candidates[Symbol.dispose]()
    await Promise.all([...this.#runs.values()].map(({ ended }) => ended))
    for (const promise of [this.#result, this.#started])
      if (failure) promise.reject(failure.error)
      else promise.resolve(undefined)
    this.#isDone = true
    this.#notifyChanged()
    try {
      const { partial } = this.#filling
      await partial?.leave()
      if (partial && this.#isWhole && this.#askedWhole > 0) this.#init.blobs.dropPartial(partial)
    } catch (error) {
      this.#init.log.warn({ digest: this.digest, reason: reasonOf(error) }, 'blob.save_progress_failed')
    }
  }

  async #fetch(): Promise<void> {
    const { signal } = this.#stopping
    while (!this.#isWhole) {
      const changed = this.#changed.promise
      signal.throwIfAborted()
      if (this.#fault !== undefined) throw this.#fault
      const { swarm } = this.#filling
      if (swarm?.partial.isFull) {
        const verdict = await this.#filling.conclude(swarm)
        this.#isWhole ||= verdict === 'whole'
        if (verdict === 'wrong') this.#candidates.hearDissenters()
        continue
      }
      const isPaused = this.#isPaused
      if (!isPaused && !this.#startSources()) throw this.#noRoom ?? this.#outcomes.failure()
      await changed
      // A source that is reconnecting when the pause ends gets its usual time.
      if (isPaused) this.#gaveMs = performance.now()
    }
  }

  get #isPaused(): boolean {
    return this.#queued === 0 && this.#waiters.areAllPaused
  }

  #applyPause(): void {
    if (this.#isPaused) for (const { stop } of this.#runs.values()) stop.abort(PAUSED)
    this.#notifyChanged()
  }

  #begin({ partial, list }: Swarm): void {
    if (this.#askedWhole === 0) this.#started.resolve(partial)
    if (this.#isShared) this.#candidates.recheckSilent()
    this.#waiters.tellProgress(partial.doneBytes, list.sizeBytes)
    this.#notifyChanged()
  }

  /** Starts as many sources as are useful. @returns false if none is active and none is left. */
  #startSources(): boolean {
    for (;;) {
      const runs = [...this.#runs.values()]
      const busy = runs.filter(({ isPatient }) => !isPatient).length
      const heard = runs.filter(({ source, isUnreachable }) => source.isHeard && isUnreachable).length
      const usual = this.#isShared ? SOURCES_MAX : 1
      const isWanted = busy < usual + this.#extraSources && this.#runs.size < 2 * SOURCES_MAX
      const next = isWanted ? this.#candidates.next(busy === 0, heard < HEARD_MAX) : undefined
      if (next === 'none') return this.#runs.size > 0 || this.#mayComeBack
      if (next === undefined) return true
      this.#start(next)
    }
  }

  #start({ pauses, ...source }: Source & { pauses: number }): void {
    if (this.#runs.has(source.peerId)) return
    const stop = new AbortController()
    const run: Run = {
      source,
      isPatient: source.isPatient,
      isUnreachable: true,
      gaveBytes: 0,
      stop,
      signal: AbortSignal.any([this.#stopping.signal, stop.signal]),
      ended: Promise.resolve(),
    }
    this.#runs.set(source.peerId, run)
    run.ended = this.#try(run, pauses).finally(() => {
      this.#runs.delete(source.peerId)
      if (run.stop.signal.reason === PAUSED) this.#candidates.putBack(source.peerId)
      // A leecher that started with us has nothing at first. Taking over its share would make the seeder send it twice.
      if (!this.#candidates.isComing(source.peerId)) this.#filling.swarm?.giveUp(source.peerId)
      this.#notifyChanged()
    })
  }

  /** Gives waiting peers a chance if strangers are holding up the blob. */
  #relieve(): void {
    if (this.#isPaused || this.#filling.swarm?.partial.isFull || !this.#isHeldUp) return
    for (const source of this.#candidates.relief()) this.#start(source)
    this.#extraSources++
    this.#notifyChanged()
  }

  /** Whether the blob depends on strangers, and they are slow. */
  get #isHeldUp(): boolean {
    const runs = [...this.#runs.values()]
    const trusted = runs.filter(({ source }) => this.#isTrusted(source.peerId))
    return trusted.length < runs.length && !trusted.some(({ role }) => role === 'seeder') && this.#filling.isOverdue
  }

  /**
   * Whether a source that was asked as a last resort may still replace the current list. It may have delayed its
   * answer.
   */
  #isTurnOf({ source }: Run): boolean {
    const isInUse = this.#runs.values().some(({ role, isPatient }) => role !== undefined && !isPatient)
    return source.isLastResort && (!isInUse || this.#isHeldUp)
  }

  #isTrusted(peerId: string): boolean {
    if (this.network !== OPEN_NETWORK_ID) return !this.#isManifest
    return this.#waiters.trust(peerId)
  }

  #isStranger(peerId: string): boolean {
    return this.network === OPEN_NETWORK_ID && !this.#isTrusted(peerId)
  }

  #noteSilence(peerId: string): void {
    this.#init.laggards.noteSilence(peerId, this.network, this.#isLarge)
  }

  /** Small, of unknown size, and without a reader, so a change of list loses little and fails nobody. */
  get #isManifest(): boolean {
    return !this.#hasReader && this.sizeBytesMax !== undefined && this.sizeBytesMax <= MANIFEST_BYTES_MAX
  }

  /** Periodically replaces the slowest source, since a waiting one may be faster. */
  #exchange(): void {
    const now = performance.now()
    if (this.#runs.size < SOURCES_MAX || now - this.#exchangedMs < EXCHANGE_MS || !this.#candidates.hasFound) return
    this.#exchangedMs = now
    const slowest = this.#filling.swarm?.slowest(EXCHANGE_MS)
    const run = slowest === undefined ? undefined : this.#runs.get(slowest)
    run?.stop.abort(new WireError('refused', 'replaced by a faster source'))
  }

  /** Whether an unreachable or busy source is still worth waiting for. */
  get #mayComeBack(): boolean {
    return this.#candidates.hasBackoffs && this.#isRecent(Math.max(this.#gaveMs, this.#busyMs))
  }

  #isRecent(atMs: number): boolean {
    return performance.now() - atMs < (this.#init.limits.comebackMs ?? COMEBACK_MS_MAX)
  }

  get #fetching(): Fetching & { isPrivate: boolean } {
    const { digest, network, repository, isPrivate, isUnrequested } = this
    return { digest, network, repository, isPrivate, isUnrequested, isSizeKnown: this.sizeBytes !== undefined }
  }

  get #isLarge(): boolean {
    return (this.#filling.swarm?.list.sizeBytes ?? this.sizeBytes ?? 0) >= SHARED_BYTES_MIN
  }

  /** Whether several sources can deliver at once. */
  get #isShared(): boolean {
    return this.#filling.swarm !== undefined && this.#isLarge
  }

  #isShunned(peerId: string): boolean {
    const reason = this.#init.shunned(peerId)
    if (reason !== undefined) this.#outcomes.note(peerId, { reason, lied: true })
    return reason !== undefined
  }

  async #try(run: Run, pauses: number): Promise<void> {
    const { signal } = this.#stopping
    using held = new DisposableStack()
    try {
      const isSmall = WholeBlobs.isSmall(this.sizeBytes)
      if (!isSmall || this.#init.terms.base) await this.#takeSlots(run, held)
      run.signal.throwIfAborted()
      const { peerId } = run.source
      const { laggards, limits } = this.#init
      run.askedMs = performance.now()
      if (this.#isStranger(peerId))
        held.adopt(run.askedMs, (sinceMs) => laggards.judge(peerId, sinceMs, run.gaveBytes, limits.hasteMs))
      if (await this.#fetchWhole(run)) return
      if (isSmall) await this.#fetchSmall(run)
      else await this.#fetchFrom(run)
    } catch (error) {
      if (signal.aborted) return
      if (error instanceof AgentError && error.code === 'limit' && this.sizeBytes === undefined) this.#noRoom = error
      else if (!(error instanceof WireError)) this.#fault ??= error
      else if (run.stop.signal.reason !== PAUSED || isLie(error)) this.#note(run, error, pauses)
      else if (run.gaveBytes > 0)
        this.#outcomes.note(run.source.peerId, { reason: PAUSED.message, lied: false, hasGiven: true })
    }
  }

  /** How much longer a late source gets. Meanwhile it does not keep other sources from starting. */
  #grace(run: Run): number {
    const { peerId } = run.source
    const graceMs = this.#init.deliveries.graceMs({ peerId, network: this.network })
    if (graceMs > 0) {
      run.isPatient = true
      this.#noteSilence(peerId)
      this.#notifyChanged()
    }
    return graceMs
  }

  /** A slow member's slots stay taken for long, so waiting for one counts as being late. */
  async #takeSlots(run: Run, held: DisposableStack): Promise<void> {
    const { slots, strangers, limits } = this.#init
    using _late = every(limits.pieceMs, () => this.#grace(run))
    const { peerId } = run.source
    const isStranger = this.#isStranger(peerId)
    held.defer(await (isStranger ? strangers.byPeer : slots).take(peerId, run.signal))
    if (!isStranger) return
    await this.#reach(run)
    held.defer(await strangers.streams.take(run.signal))
  }

  /** Connects first, so that unreachable strangers hold none of the shared slots. @throws {WireError} `closed` */
  async #reach({ source, signal }: Run): Promise<void> {
    try {
      await this.#init.reach(source.peerId, withTimeout(this.#init.limits.openMs, signal))
    } catch (cause) {
      signal.throwIfAborted()
      throw new WireError('closed', `it cannot be reached (${reasonOf(cause)})`, { cause })
    }
  }

  async #fetchSmall(run: Run): Promise<void> {
    const { peerId, patienceMs } = run.source
    const { sizeBytes = 0 } = this
    const blob = { ...this.#fetching, peerId, sizeBytes, patienceMs, grace: () => this.#grace(run) }
    await this.#init.whole.fetchSmall(blob, this.#stopping.signal)
    this.#came(run, sizeBytes, sizeBytes, false)
    this.#isWhole = true
  }

  /** Tries a difference, and then a bulk connection. @returns false if the blob must be fetched on a stream. */
  async #fetchWhole(run: Run): Promise<boolean> {
    if (this.#filling.partial !== undefined) return false
    const { peerId, patienceMs } = run.source
    const { sizeBytes = 0 } = this
    const { whole, deltas, terms } = this.#init
    const { moreBytes = 0, base } = terms
    const blob = { ...this.#fetching, peerId, sizeBytes, moreBytes, patienceMs, grace: () => this.#grace(run) }
    const onSegment = (receivedBytes: number, doneBytes: number) => this.#came(run, receivedBytes, doneBytes, false)
    this.#askedWhole++
    try {
      if (!base || !(await deltas.fetch({ ...blob, onSegment }, base, run.signal))) {
        if (!(await whole.fetchOverBulk(blob, this.#stopping.signal))) return false
        this.#came(run, sizeBytes, sizeBytes, true)
      }
      this.#isWhole = true
      return true
    } finally {
      if (!this.#isWhole) this.#askedWhole--
    }
  }

  /** Bytes of a blob that is not fetched by pieces. */
  #came(run: Run, receivedBytes: number, doneBytes: number, isBulk: boolean): void {
    const { peerId } = run.source
    run.gaveBytes += receivedBytes
    this.#gaveMs = performance.now()
    this.#init.laggards.noteAnswer(peerId, this.network)
    this.#received(peerId, receivedBytes, isBulk)
    this.#waiters.tellProgress(doneBytes, this.sizeBytes ?? 0)
  }

  async #fetchFrom(run: Run): Promise<void> {
    const { network, repository, isPrivate } = this
    const asked = { peerId: run.source.peerId, network, repository, isPrivate }
    const terms = {
      openMs: this.#init.limits.openMs,
      grace: () => this.#grace(run),
      signal: run.signal,
    }
    await this.#init.sessions.use(asked, terms, (session) => this.#fetchOn(session, run))
  }

  async #fetchOn(session: PieceSession, run: Run): Promise<Done> {
    run.isUnreachable = false
    const settled = await this.#settle(session, run)
    if (settled instanceof WireError) return { isOrderly: true, failure: settled }
    const { swarm, stated } = settled
    const { peerId } = run.source
    if (swarm) run.role = stated.pieces === undefined ? 'seeder' : 'leecher'
    const isOrderly = !swarm || (await this.#feed(session, run, swarm, stated))
    // Its list was not adopted, or has been replaced.
    if (!swarm || (this.#filling.swarm ?? swarm) !== swarm) this.#candidates.dissents(peerId)
    return { isOrderly }
  }

  /** Reads the source's list, and keeps it only if it is adopted. Returns the error if the source lacks the blob. */
  async #settle(session: PieceSession, run: Run): Promise<WireError | { swarm: Swarm | undefined; stated: Offered }> {
    const { peerId } = session
    using held = new DisposableStack()
    const admit = async (sizeBytes: number) => {
      this.#init.blobs.checkRoom(sizeBytes, this.#fetching)
      if (sizeBytes < LONG_LIST_BYTES_MIN || this.#isTrusted(peerId)) return
      held.defer(await this.#init.strangers.longLists.take(run.signal))
    }
    const answer = await this.#state(session, run, admit).catch((error: unknown) => {
      if (error instanceof WireError && error.code === 'absent') return error
      throw error
    })
    if (answer instanceof WireError) return answer
    const { list: _list, ...stated } = answer
    return { swarm: await this.#filling.settle(answer, peerId, () => this.#isTurnOf(run)), stated }
  }

  async #state(
    { requester, peerId, bulk }: PieceSession,
    run: Run,
    admit: (sizeBytes: number) => Promise<void>,
  ): Promise<Stated> {
    const { source } = run
    const { limits } = this.#init
    const sizes = { sizeBytes: this.sizeBytes, sizeBytesMax: this.sizeBytesMax ?? BLOB_BYTES_MAX }
    const slowness = source.isPatient && this.sizeBytes !== undefined ? SLOW_LISTING : 1
    const patience = { patienceMs: source.patienceMs, listMsPerGib: slowness * limits.listMsPerGib }
    const known = this.#filling.swarm?.list
    const isListOnly = (this.sizeBytes ?? 0) >= BULK_BYTES_MIN && bulk?.hasOpen(peerId) === true
    const grace = () => this.#grace(run)
    const terms = { ...sizes, ...patience, grace, known, isListOnly, admit, peerId, network: this.network }
    const stated = await stateList(requester, fromHex(this.digest), terms, run.signal)
    this.#init.laggards.noteAnswer(peerId, this.network)
    return stated
  }

  /** @returns whether the stream can be used again. */
  async #feed({ requester, peerId, bulk }: PieceSession, run: Run, swarm: Swarm, stated: Offered): Promise<boolean> {
    const { limits } = this.#init
    using deadline = new Deadline(run.source.patienceMs, AbortSignal.any([run.signal, swarm.over]), () =>
      this.#grace(run),
    )
    let isAnswering = false
    this.#addRequesters(stated.askers)
    return await Feed.run({
      peerId,
      requester,
      digest: fromHex(this.digest),
      swarm,
      offer: stated.pieces ?? 'all',
      first: stated.first,
      deadline,
      bulk,
      onAnswer: () => {
        if (isAnswering) return
        isAnswering = true
        run.isPatient = false
        deadline.allow(limits.pieceMs)
        this.#init.laggards.noteAnswer(peerId, this.network)
      },
      onPiece: (bytes, isBulk) => {
        run.gaveBytes += bytes
        this.#gaveMs = performance.now()
        this.#received(peerId, bytes, isBulk)
        this.#exchange()
        this.#waiters.tellProgress(swarm.partial.doneBytes, swarm.list.sizeBytes)
        this.#notifyChanged()
      },
      onStated: (now) => {
        this.#filling.restated(now, peerId)
        this.#addRequesters(now.askers)
      },
    })
  }

  #addRequesters(peerIds: readonly string[] = []): void {
    for (const peerId of peerIds) if (this.#init.mayAsk(peerId)) this.heard(peerId)
  }

  #note({ source, isUnreachable, gaveBytes, askedMs }: Run, error: WireError, pauses: number): void {
    const { peerId } = source
    const { code, message: reason } = error
    this.#init.log.debug({ digest: this.digest, peerId, code, reason, gaveBytes }, 'blob.source_failed')
    if (isLie(error)) {
      this.#outcomes.blame(peerId, reason)
      return
    }
    const hasGiven = this.#init.isResumed || this.#outcomes.hasGiven(peerId) || gaveBytes > 0
    this.#outcomes.note(peerId, { reason, lied: false, hasGiven, error })
    if (code === 'private') this.#waiters.tellPrivate(peerId)
    // It may have some of it later, or be less busy.
    const isNo = (code === 'absent' || code === 'refused') && this.#isLarge
    if (code === 'busy' && !Number.isFinite(this.#busyMs)) this.#busyMs = performance.now()
    const isOpen = this.network === OPEN_NETWORK_ID
    const isGone = code === 'closed' && isUnreachable
    // A stranger can be slow to say no, for each of a folder's files.
    const isUseless = isOpen && !this.#isLarge && code !== 'busy' && !this.#isTrusted(peerId)
    const isSlowNo = gaveBytes === 0 && askedMs !== undefined && isSlow(askedMs, 0, this.#init.limits.hasteMs)
    if (code === 'timeout' || (isOpen && isGone) || isUseless) this.#noteSilence(peerId)
    // Such a member can still be a further source of a large blob.
    else if (!isOpen && (isGone || isSlowNo)) this.#init.laggards.noteSilence(peerId, this.network, false)
    if (gaveBytes > 0) this.#candidates.failedOnTheWay(peerId)
    else if (code === 'timeout') this.#candidates.keptSilent(source)
    else if ((isUnreachable && hasGiven) || isNo || code === 'busy') this.#candidates.rests(peerId, pauses)
    else if (code === 'closed' && this.#isTrusted(peerId)) this.#candidates.wentAway(peerId)
  }

  #received(peerId: string, bytes: number, isBulk: boolean): void {
    this.#init.onBytes(bytes, isBulk)
    this.#waiters.tellReceived(peerId, bytes)
  }

  #notifyChanged(): void {
    this.#changed.resolve()
    this.#changed = Promise.withResolvers()
  }
}

function isLie({ code }: WireError): boolean {
  return code === 'mismatch' || code === 'malformed' || code === 'too-large'
}
