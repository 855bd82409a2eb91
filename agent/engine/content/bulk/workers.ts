/**
 * The pool of worker threads, and the main thread's handle on each bulk connection. Threads start with the first
 * connection and stop when idle, so an agent that transfers nothing large runs none.
 */
import { availableParallelism } from 'node:os'
import { Worker } from 'node:worker_threads'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../../protocols/error.ts'
import { encodeFrame } from '../../../../protocols/frame.ts'
import { LANE_BYTES_MAX, LANE_GROUP, LANE_SUITES } from '../../../../protocols/lane/lane.ts'
import { decodeGetAnswer, encodeGetAnswer, isRefusal } from '../../../../protocols/pieces/exchange.ts'
import { HASH_BYTES, pieceCount, rangeBytes } from '../../../../protocols/pieces/tree.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import type { PieceList } from '../content.ts'
import type { Run } from '../fetch/piece-picker.ts'
import type { Hasher } from '../store/whole-hash.ts'
import type { BulkEnd, FromBulkWorker, Place, ToBulkWorker } from './bulk-worker.ts'

/** Decryption saturates one core per thread; more than two are no faster. */
const WORKERS_MAX = Math.min(2, availableParallelism())
/** Bridges the gaps between a closure's large blobs. */
const IDLE_MS = 10_000
/** Timeout for connecting and the handshake. */
const OPEN_MS_MAX = 5_000
/** A connection that stays silent this long with requests outstanding is dropped in favour of the stream. */
const QUIET_MS_MAX = 10_000
/** So is one that takes longer than this for a piece (13 KB/s, the same limit as on the stream). */
const PIECE_MS_MAX = 20_000
/** Heap limits per thread, in MiB. Pieces live outside the heap. */
const LIMITS = { maxYoungGenerationSizeMb: 2, maxOldGenerationSizeMb: 32 }

/** More write locks than concurrent fetches. Files that share a lock merely wait for each other. */
const TURNS = 64

/** The source file or, in a bundle, the entry point next to this chunk. */
const WORKER_URL = new URL(import.meta.url.endsWith('.ts') ? './bulk-worker.ts' : './bulk-worker.js', import.meta.url)

export type BulkAddress = { host: string; port: number; identity: string; key: Uint8Array }

/** Callbacks of a connection's user. */
export type BulkUser = {
  onPiece(index: number, bytes: number): void
  /** `missing` are the requested pieces that never arrived. */
  onEnd(end: BulkEnd, missing: Run[]): void
}

/** Each piece is verified against the list before it is written. */
type BulkGet = { run: Run; list: PieceList; fd: number }
type WholeGet = { path: string; digest: Digest; sizeBytes: number }
type HashMessage = Extract<FromBulkWorker, { hash: number }>
type BulkMessage = Exclude<FromBulkWorker, { hash: number }>
type Pending = { resolve: (payload: Uint8Array) => void; reject: (error: Error) => void }
/** A run in flight and its next piece. */
type Asked = Run & {
  next: number
  sizeBytes: number
  user: BulkUser
  onNo?: (error: WireError) => void
}

/** One bulk connection, shared by all fetches from its peer. */
export class BulkConnection {
  readonly #post: (message: ToBulkWorker) => void
  readonly #number: number
  readonly #opened = Promise.withResolvers<void>()
  readonly #ended = Promise.withResolvers<BulkEnd>()
  readonly #asked: Asked[] = []
  readonly #answers: Pending[] = []
  readonly #users = new Set<BulkUser>()
  #end: BulkEnd | undefined
  #wasOpen = false
  #drained: PromiseWithResolvers<void> | undefined
  #askedBytes = 0

  constructor(number: number, tell: (message: ToBulkWorker) => void) {
    this.#number = number
    this.#post = tell
    this.#opened.promise.catch(() => undefined)
  }

  /** Resolves when the handshake has completed. @throws {WireError} `closed` */
  get opened(): Promise<void> {
    return this.#opened.promise
  }

  /** Resolves with the reason for closing. Nothing is written to a file afterwards. */
  get ended(): Promise<BulkEnd> {
    return this.#ended.promise
  }

  get isOpen(): boolean {
    return this.#end === undefined
  }

  /** Whether the handshake ever completed. */
  get wasOpen(): boolean {
    return this.#wasOpen
  }

  /** Pieces in flight. */
  get load(): number {
    return this.#asked.reduce((sum, { from, count, next }) => sum + from + count - next, 0)
  }

  /** Whether the user has requests in flight. */
  owes(user: BulkUser): boolean {
    return this.#asked.some((run) => run.user === user)
  }

  /** Resolves when nothing is in flight. */
  get drained(): Promise<void> {
    if (this.#asked.length === 0) return Promise.resolve()
    this.#drained ??= Promise.withResolvers()
    return this.#drained.promise
  }

  /** Whether it is close to the data limit for one key. */
  get isSpent(): boolean {
    return this.#askedBytes >= LANE_BYTES_MAX - SPENT_MARGIN_BYTES
  }

  get users(): number {
    return this.#users.size
  }

  join(user: BulkUser): void {
    this.#users.add(user)
  }

  /** Stops notifying the user. Its pieces in flight are still written. */
  leave(user: BulkUser): void {
    this.#users.delete(user)
  }

  /** Asks for pieces, which go into the file. */
  get(user: BulkUser, request: Uint8Array, { run, list, fd }: BulkGet): void {
    const { from, count } = run
    const { sizeBytes, hashes } = list
    // A copy: posting a view, which is what a Buffer's slice is, would clone the whole list.
    const place = { fd, hashes: new Uint8Array(hashes.subarray(from * HASH_BYTES, (from + count) * HASH_BYTES)) }
    this.#get(request, { ...run, next: from, sizeBytes, user }, place)
  }

  /**
   * Fetches a whole blob into a new file. Resolves once its digest is verified.
   *
   * @throws {WireError} the peer's refusal; `closed` if the connection ends, as it does on a digest mismatch.
   * @throws {NodeJS.ErrnoException} on a local failure.
   */
  async take(request: Uint8Array, { path, digest, sizeBytes }: WholeGet): Promise<void> {
    if (this.#end !== undefined) throw new WireError('closed', this.#end.reason)
    const taken = Promise.withResolvers<void>()
    const count = pieceCount(sizeBytes)
    const user: BulkUser = {
      onPiece: (index) => index === count - 1 && taken.resolve(),
      onEnd: ({ why, reason, code }) =>
        taken.reject(why === 'disk' ? Object.assign(new Error(reason), { code }) : new WireError('closed', reason)),
    }
    this.join(user)
    const asked = { from: 0, count, next: 0, sizeBytes, user, onNo: taken.reject }
    this.#get(request, asked, { path, digest })
    await taken.promise.finally(() => this.leave(user))
  }

  /** Sends a request with a single-frame response. @throws {WireError} `closed` */
  ask(request: Uint8Array): Promise<Uint8Array> {
    const answer = Promise.withResolvers<Uint8Array>()
    if (this.#end !== undefined) answer.reject(new WireError('closed', this.#end.reason))
    else {
      this.#answers.push(answer)
      this.#post({ type: 'ask', connection: this.#number, request: encodeFrame(request) })
    }
    return answer.promise
  }

  /** Resolves when nothing is written for it any more. */
  async close(): Promise<void> {
    if (this.#end === undefined) this.#post({ type: 'close', connection: this.#number })
    await this.#ended.promise
  }

  /** Handles a message from the worker. */
  hear(message: BulkMessage): void {
    if (message.type === 'open') {
      this.#wasOpen = true
      this.#opened.resolve()
    } else if (message.type === 'pieces') this.#arrived(message)
    else if (message.type === 'answer') this.#answered(message)
    else this.finish({ why: message.why, reason: message.reason, code: message.code })
  }

  finish(end: BulkEnd): void {
    if (this.#end !== undefined) return
    this.#end = end
    const error = new WireError('closed', end.reason)
    this.#opened.reject(error)
    for (const { reject } of this.#answers.splice(0)) reject(error)
    const asked = this.#asked.splice(0)
    for (const user of this.#users) {
      const runs = asked.filter((run) => run.user === user)
      user.onEnd(
        end,
        runs.map(({ from, count, next }) => ({ from: next, count: from + count - next })),
      )
    }
    this.#drained?.resolve()
    this.#ended.resolve(end)
  }

  #get(request: Uint8Array, asked: Asked, place: Place): void {
    const { from, count, sizeBytes } = asked
    const lengthBytes = rangeBytes(sizeBytes, from, count)
    this.#askedBytes += lengthBytes
    this.#asked.push(asked)
    const answer = encodeGetAnswer(lengthBytes)
    this.#post({
      type: 'get',
      connection: this.#number,
      request: encodeFrame(request),
      answer,
      place,
      sizeBytes,
      from,
      count,
    })
  }

  #arrived({ from, count }: Run): void {
    const [run] = this.#asked
    if (run === undefined || this.#end !== undefined) return
    run.next = from + count
    if (run.next === run.from + run.count) this.#asked.shift()
    if (this.#asked.length === 0) this.#drained?.resolve()
    const { user, sizeBytes } = run
    for (let index = from; index < from + count && this.#users.has(user); index++)
      user.onPiece(index, rangeBytes(sizeBytes, index, 1))
  }

  /** Handles the response to `ask`, or an unexpected response to a run: a refusal, or one with further fields. */
  #answered({ payload, isOfRun }: { payload: Uint8Array; isOfRun: boolean }): void {
    if (!isOfRun) {
      this.#answers.shift()?.resolve(payload)
      return
    }
    const [run] = this.#asked
    if (run === undefined) return
    try {
      const { lengthBytes, zstd: isCompressed = false } = decodeGetAnswer(payload)
      const isRight = lengthBytes === rangeBytes(run.sizeBytes, run.from, run.count)
      this.#post({ connection: this.#number, ...(isRight ? { type: 'go-on', isCompressed } : { type: 'close' }) })
    } catch (error) {
      if (!(error instanceof WireError)) throw error
      if (run.onNo === undefined || !isRefusal(error)) this.#post({ type: 'close', connection: this.#number })
      else {
        // Other requests on this connection are unaffected.
        this.#asked.shift()
        this.#post({ type: 'skip', connection: this.#number })
        run.onNo(error)
      }
    }
  }
}

/** A file that a thread hashes. */
class ThreadHash implements Hasher {
  readonly #number: number
  readonly #fd: number
  readonly #post: (message: ToBulkWorker) => void
  readonly #onEnd: () => void
  #waiting: ((message: HashMessage | undefined) => void) | undefined
  #isOver = false

  constructor(number: number, fd: number, tell: (message: ToBulkWorker) => void, onEnd: () => void) {
    this.#number = number
    this.#fd = fd
    this.#post = tell
    this.#onEnd = onEnd
  }

  async update(offset: number, length: number): Promise<boolean> {
    const answer = await this.#ask({ type: 'hash', hash: this.#number, fd: this.#fd, offset, length })
    return answer?.type === 'hashed' && answer.isDone
  }

  async digest(): Promise<string | undefined> {
    const answer = await this.#ask({ type: 'digest', hash: this.#number })
    if (answer?.type !== 'digest') return undefined
    // The thread has forgotten it.
    this.lose()
    return answer.digest
  }

  end(): void {
    if (!this.#isOver) this.#post({ type: 'drop', hash: this.#number })
    this.#isOver = true
    // Wait for a pending read, since the file may be closed afterwards.
    if (this.#waiting === undefined) this.#onEnd()
  }

  /** Its thread is gone. */
  lose(): void {
    this.#isOver = true
    this.#answered(undefined)
  }

  hear(message: HashMessage): void {
    this.#answered(message)
  }

  #ask(message: ToBulkWorker): Promise<HashMessage | undefined> {
    if (this.#isOver) return Promise.resolve(undefined)
    return new Promise((resolve) => {
      this.#waiting = resolve
      this.#post(message)
    })
  }

  #answered(message: HashMessage | undefined): void {
    const waiting = this.#waiting
    this.#waiting = undefined
    if (this.#isOver) this.#onEnd()
    waiting?.(message)
  }
}

/** More than a fetch has in flight. */
const SPENT_MARGIN_BYTES = 64 * 2 ** 20

type Thread = {
  worker: Worker
  connections: Map<number, BulkConnection>
  hashes: Map<number, ThreadHash>
  idle: NodeJS.Timeout | undefined
}

export class BulkWorkers implements AsyncDisposable {
  readonly #log: Log
  readonly #pieceMs: number
  readonly #threads = new Set<Thread>()
  /** Write locks, indexed by file descriptor modulo TURNS. */
  readonly #turns = new SharedArrayBuffer(TURNS * Int32Array.BYTES_PER_ELEMENT)
  #count = 0

  constructor(log: Log, pieceMs = PIECE_MS_MAX) {
    this.#log = log
    this.#pieceMs = pieceMs
  }

  /** Number of running worker threads. */
  get size(): number {
    return this.#threads.size
  }

  /** Starts the threads early: that takes as long as requesting an offer. */
  start(): void {
    while (this.#threads.size < WORKERS_MAX) this.#add()
  }

  /** Starts opening a connection on the least loaded thread. */
  open(address: BulkAddress): BulkConnection {
    const thread = this.#thread()
    const number = ++this.#count
    const connection = new BulkConnection(number, (message) => thread.worker.postMessage(message))
    thread.connections.set(number, connection)
    clearTimeout(thread.idle)
    thread.worker.postMessage({
      type: 'open',
      connection: number,
      ...address,
      suites: LANE_SUITES,
      group: LANE_GROUP,
      openMs: OPEN_MS_MAX,
      quietMs: QUIET_MS_MAX,
      pieceMs: this.#pieceMs,
    } satisfies ToBulkWorker)
    void connection.ended.then(() => {
      thread.connections.delete(number)
      if (thread.connections.size === 0 && this.#threads.has(thread)) this.#stopLater(thread)
    })
    return connection
  }

  /** Hashes a file on the least loaded thread, if any is running. Keep the file open until the hasher has ended and is idle. */
  hasher(fd: number): Hasher | undefined {
    const [thread] = [...this.#threads].sort((a, b) => a.hashes.size - b.hashes.size)
    if (thread === undefined) return undefined
    const number = ++this.#count
    const hash = new ThreadHash(
      number,
      fd,
      (message) => thread.worker.postMessage(message),
      () => thread.hashes.delete(number),
    )
    thread.hashes.set(number, hash)
    return hash
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.#threads].map((thread) => this.#stop(thread)))
  }

  #thread(): Thread {
    const [least] = [...this.#threads].sort((a, b) => a.connections.size - b.connections.size)
    return least !== undefined && (least.connections.size === 0 || this.#threads.size >= WORKERS_MAX)
      ? least
      : this.#add()
  }

  #add(): Thread {
    const worker = new Worker(WORKER_URL, {
      name: 'bulk',
      workerData: this.#turns,
      resourceLimits: LIMITS,
      execArgv: [],
    })
    const thread: Thread = { worker, connections: new Map(), hashes: new Map(), idle: undefined }
    this.#threads.add(thread)
    this.#stopLater(thread)
    worker.on('message', (message: FromBulkWorker) => {
      if ('hash' in message) thread.hashes.get(message.hash)?.hear(message)
      else thread.connections.get(message.connection)?.hear(message)
    })
    worker.on('error', (error) => this.#log.warn({ reason: reasonOf(error) }, 'bulk.thread_failed'))
    worker.on('exit', () => {
      this.#threads.delete(thread)
      clearTimeout(thread.idle)
      for (const connection of thread.connections.values())
        connection.finish({ why: 'lost', reason: 'its thread ended' })
      for (const hash of thread.hashes.values()) hash.lose()
    })
    return thread
  }

  #stopLater(thread: Thread): void {
    thread.idle = setTimeout(() => void this.#stop(thread), IDLE_MS)
  }

  async #stop(thread: Thread): Promise<void> {
    clearTimeout(thread.idle)
    this.#threads.delete(thread)
    // Terminating a thread while it is in koffi can abort the process.
    const exited = new Promise((resolve) => thread.worker.once('exit', resolve))
    thread.worker.postMessage({ type: 'stop' } satisfies ToBulkWorker)
    await exited
  }
}
