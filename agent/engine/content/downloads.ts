/**
 * Downloads as a user thinks of them: fetches with the same `purpose` are one download, which can be watched, paused and cancelled.
 *
 * A folder, a closure or an image arrives by many requests, so a download stays open for a while after its last fetch. Nothing here has a
 * timer: downloads that have been idle for long enough are ended whenever the list is read or extended.
 */
import { randomBytes } from 'node:crypto'
import type { Digest } from '../../../protocols/artifact/artifact.ts'
import { onAbort, untilAborted } from '../../base/abort.ts'
import { AgentError } from '../../base/error.ts'
import type { FetchOptions, Purpose } from './content.ts'
import { cancelled } from './fetch/outcomes.ts'
import { Meter } from './meter.ts'
import { OpenAndClosed } from './open-and-closed.ts'

/** For the open network and again for closed ones. Further downloads run without being listed. */
const OPEN_MAX = 64
export const ENDED_MAX = 10
/** Further sources count only towards the total. */
const PEERS_MAX = 32
/** More than are fetched at once. */
const UNFINISHED_MAX = 128
/** Between the requests of Nix or Podman. For this long, their retries of a cancelled download are refused too. */
const GAP_MS_MAX = 3_000
/** The same if more is known to come: the client may be writing to a slow disk. */
const PLANNED_GAP_MS_MAX = 30_000

const BY_USER = Symbol('cancelled by a user')

type Outcome = 'done' | 'failed' | 'cancelled'

/** Whether a user cancelled the download, in which case no other source should be tried. */
export function isCancelledByUser(error: unknown): boolean {
  return error instanceof AgentError && error.cause === BY_USER
}

export class Downloads {
  readonly #open = new OpenAndClosed(() => new Map<string, Download>())
  readonly #ended = new OpenAndClosed((): Download[] => [])
  readonly #now: () => number

  constructor(now: () => number = () => performance.now()) {
    this.#now = now
  }

  /** Those that needed the network. */
  list(): Download[] {
    this.#sweep()
    const open = this.#open.both.flatMap((side) => [...side.values()]).filter(({ hasFetched }) => hasFetched)
    return [...open, ...this.#ended.both.flat()]
  }

  /** Makes a fetch part of its download; undefined if it has none. The caller ends the result. */
  enter(digest: Digest, options: FetchOptions): BlobDownload | undefined {
    return options.purpose && this.#of(options.purpose, options.network)?.enter(digest, options)
  }

  /** Counts a blob that did not have to be fetched. */
  skip(purpose: Purpose, network: string, sizeBytes: number): void {
    this.#of(purpose, network)?.skip(sizeBytes)
  }

  #of(purpose: Purpose, network: string): Download | undefined {
    const open = this.#open.of(network)
    const key = `${network} ${purpose.key}`
    const known = open.get(key)
    if (known && !known.isOver) return known
    this.#sweep()
    if (open.size >= OPEN_MAX) return undefined
    const download = new Download(purpose, network, this.#now)
    open.set(key, download)
    return download
  }

  #sweep(): void {
    for (const open of this.#open.both) {
      for (const [key, download] of open) {
        if (!download.isOver) continue
        open.delete(key)
        const ended = this.#ended.of(download.network)
        if (download.hasFetched && ended.push(download) > ENDED_MAX) ended.shift()
      }
    }
  }
}

export class Download {
  readonly id = randomBytes(3).toString('hex')
  readonly name: string | undefined
  /** Hex id. */
  readonly network: string
  /** All times are on the monotonic clock. */
  readonly startedMs: number
  readonly meter = new Meter()
  readonly peers = new Map<string, Meter>()
  readonly #plannedBytes: number | undefined
  readonly #isSingle: boolean
  readonly #now: () => number
  readonly #blobs = new Set<BlobDownload>()
  #finishedBytes = 0
  #queuedBytes = 0
  #activeMs: number
  #hasFetched = false
  #resumed: PromiseWithResolvers<void> | undefined
  #cancellation: AgentError | undefined
  /** Blobs that were given up, unless they are tried again. */
  readonly #unfinished = new Map<Digest, BlobDownload>()

  constructor({ name, totalBytes, isSingle }: Purpose, network: string, now: () => number) {
    this.name = name
    this.network = network
    this.#plannedBytes = totalBytes
    this.#isSingle = isSingle ?? false
    this.#now = now
    this.startedMs = now()
    this.#activeMs = this.startedMs
  }

  get hasFetched(): boolean {
    return this.#hasFetched
  }

  /** Whether further fetches with its purpose are a new download. */
  get isOver(): boolean {
    if (this.#blobs.size > 0) return false
    if (this.#isSingle || this.#isComplete) return true
    const isAwaited = this.#plannedBytes !== undefined && (this.#cancellation || this.#unfinished.size === 0)
    return this.#now() - this.#activeMs > (isAwaited ? PLANNED_GAP_MS_MAX : GAP_MS_MAX)
  }

  get state(): 'running' | 'paused' | Outcome {
    if (this.#cancellation) return 'cancelled'
    if (!this.isOver) return this.#resumed ? 'paused' : 'running'
    if (this.#isComplete) return 'done'
    if (this.#unfinished.values().some(({ outcome }) => outcome === 'failed')) return 'failed'
    return this.#unfinished.size === 0 && this.#plannedBytes === undefined ? 'done' : 'cancelled'
  }

  get endedMs(): number | undefined {
    return this.#cancellation || this.isOver ? this.#activeMs : undefined
  }

  /** Without a plan, the total is what has been asked for so far. */
  get progress(): { doneBytes: number; totalBytes: number | undefined } {
    // Nix asks for a blob that is being prefetched.
    const blobs = [...new Map([...this.#unfinished.values(), ...this.#blobs].map((one) => [one.digest, one])).values()]
    const doneBytes = blobs.reduce((sum, blob) => sum + blob.doneBytes, this.#finishedBytes)
    if (this.state === 'done') return { doneBytes, totalBytes: doneBytes }
    if (this.#plannedBytes !== undefined) return { doneBytes, totalBytes: Math.max(doneBytes, this.#plannedBytes) }
    if (blobs.some(({ sizeBytes }) => sizeBytes === undefined)) return { doneBytes, totalBytes: undefined }
    const askedBytes = blobs.reduce((sum, { sizeBytes = 0 }) => sum + sizeBytes, this.#finishedBytes)
    return { doneBytes, totalBytes: askedBytes + this.#queuedBytes }
  }

  /** Resolves on resuming; undefined unless it is paused. */
  get resumed(): Promise<void> | undefined {
    return this.#resumed?.promise
  }

  pause(): void {
    this.#resumed ??= Promise.withResolvers()
    for (const blob of this.#blobs) blob.onPauseChange?.()
  }

  resume(): void {
    this.#resumed?.resolve()
    this.#resumed = undefined
    for (const blob of this.#blobs) blob.onPauseChange?.()
  }

  cancel(): void {
    this.#cancellation ??= new AgentError('cancelled', `the download of ${this.name ?? 'this content'} was cancelled`, {
      cause: BY_USER,
      next: 'What has arrived is kept: run the command again to continue.',
    })
    this.#activeMs = this.#now()
    for (const blob of this.#blobs) blob.abort(this.#cancellation)
  }

  /** @throws {AgentError} `cancelled` */
  enter(digest: Digest, options: FetchOptions): BlobDownload {
    if (this.#cancellation) throw this.#cancellation
    this.#unfinished.delete(digest)
    if (options.moreBytes !== undefined) this.#queuedBytes = options.moreBytes
    const blob = new BlobDownload(this, digest, options)
    this.#blobs.add(blob)
    this.#hasFetched = true
    return blob
  }

  skip(sizeBytes: number): void {
    this.#finishedBytes += sizeBytes
    if (!this.#cancellation) this.#activeMs = this.#now()
  }

  received(peerId: string, bytes: number): void {
    const nowMs = this.#now()
    this.meter.add(bytes, nowMs)
    if (!this.peers.has(peerId) && this.peers.size < PEERS_MAX) this.peers.set(peerId, new Meter())
    this.peers.get(peerId)?.add(bytes, nowMs)
  }

  leave(blob: BlobDownload): void {
    this.#blobs.delete(blob)
    const { digest, outcome } = blob
    if (!this.#cancellation) this.#activeMs = this.#now()
    if (this.#plannedBytes === undefined && this.#blobs.values().some((other) => other.digest === digest)) return
    if (outcome === 'done') this.#finishedBytes += blob.sizeBytes ?? blob.doneBytes
    else if (this.#unfinished.size < UNFINISHED_MAX) this.#unfinished.set(digest, blob)
  }

  get #isComplete(): boolean {
    return !this.#cancellation && this.#finishedBytes >= (this.#plannedBytes ?? Infinity)
  }
}

/** One fetch of a download. The fetch must use `options`, whose signal also fires when the download is cancelled. */
export class BlobDownload {
  readonly download: Download
  readonly digest: Digest
  readonly options: FetchOptions
  sizeBytes: number | undefined
  doneBytes = 0
  outcome: Outcome | undefined
  /** Set by whatever moves the bytes. */
  onPauseChange: (() => void) | undefined
  readonly #stopping = new AbortController()
  readonly #listening: Disposable

  constructor(download: Download, digest: Digest, asked: FetchOptions) {
    this.download = download
    this.digest = digest
    this.sizeBytes = asked.sizeBytes
    this.#listening = onAbort(asked.signal, () => this.abort(asked.signal.reason))
    const onProgress = (doneBytes: number, totalBytes: number) => {
      this.doneBytes = doneBytes
      this.sizeBytes = totalBytes
      asked.onProgress?.(doneBytes, totalBytes)
    }
    this.options = { ...asked, signal: this.#stopping.signal, onProgress }
  }

  get isPaused(): boolean {
    return this.download.resumed !== undefined
  }

  /** @throws {AgentError} `cancelled` */
  async untilResumed(): Promise<void> {
    while (this.download.resumed) await untilAborted(this.download.resumed, this.#stopping.signal, cancelled)
  }

  abort(reason: unknown): void {
    this.#stopping.abort(reason)
  }

  /** Only the first call of this or `fail` counts. */
  end(outcome: Outcome): void {
    if (this.outcome !== undefined) return
    this.outcome = outcome
    this.download.leave(this)
  }

  fail(error: unknown): void {
    const isLeft = this.#stopping.signal.aborted || (error instanceof AgentError && error.code === 'cancelled')
    this.end(isLeft ? 'cancelled' : 'failed')
  }

  /** Stops following the caller's signal. A reader needs it for longer than the fetch does. */
  [Symbol.dispose](): void {
    this.end('cancelled')
    this.#listening[Symbol.dispose]()
  }
}
