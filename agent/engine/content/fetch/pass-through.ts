/**
 * Streams a blob to its reader without storing it, for when the disk is full or pins fill the quota. Small blobs are
 * verified in memory first, large ones as they arrive.
 *
 * A large blob is read from the start, with each piece verified against its source's list. The last piece is withheld
 * until the digest matches, so a complete read is always correct. A failed peer is replaced by the next with the same
 * list. Strangers are asked in the order of a stored fetch (candidates.ts), and a slow one gives way to the others. Such blobs cannot be served to other peers.
 */
import { createHash } from 'node:crypto'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../../protocols/error.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import { isRefusal } from '../../../../protocols/pieces/exchange.ts'
import {
  BLOB_BYTES_MAX,
  isPiece,
  isSameList,
  PIECE_BYTES,
  pieceBytes,
  pieceCount,
  rangeBytes,
} from '../../../../protocols/pieces/tree.ts'
import { untilAborted } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { Slots } from '../../../base/slots.ts'
import type { BlobSource, Fault, FetchOptions, PieceList } from '../content.ts'
import type { BlobDownload, Downloads } from '../downloads.ts'
import { OpenAndClosed, type Side, sideOf } from '../open-and-closed.ts'
import { isWithoutRights } from '../store/holds.ts'
import { Bans } from './bans.ts'
import { Candidates, HASTE_MS, type Source } from './candidates.ts'
import { Deadline, type Grace } from './deadline.ts'
import { Deliveries } from './deliveries.ts'
import { Laggards } from './laggards.ts'
import { type OpenStreams, type PieceSession, PieceSessions } from './piece-sessions.ts'
import { checkEmpty } from './statements.ts'

/** Held in memory until it is read. */
const WHOLE_BYTES_MAX = 8 * 1024 * 1024
/** For the open network. The piece list is held in memory too, and has 4 MiB at this size. */
const OPEN_BYTES_MAX = 2 ** 35
/** Concurrent transfers, for the open network and again for all others; each holds a blob or a window of pieces in memory. */
const AT_ONCE_MAX = 8
/** Pieces per request; two requests are in flight. */
const GET_PIECES = 4
/** Idle timeout before trying the next peer. A member gets longer while its streams together deliver a piece in this time. */
const QUIET_MS_MAX = 20_000
/** The time that each piece earns a stranger while others have yet to be tried: 256 KiB/s. */
const HASTY_PIECE_MS = 1_000
/** The peer may have to read the whole blob to list its pieces. */
const LIST_MS_MAX = 60_000
/** Reasons per error message. */
const REASONS_MAX = 5

export type PassThroughInit = {
  streams: OpenStreams
  downloads?: Downloads
  log: Log
  onFault?: (fault: Fault) => void
  now?: () => number
  /** For tests. */
  hasteMs?: number
}

/** A seeder and its piece list. */
type Listed = { source: Source; askedMs: number; session: PieceSession; list: PieceList; grace: Grace }
type PeersInit = PassThroughInit & { deliveries: Deliveries; bans: Bans; laggards: Laggards }

export class PassThrough implements AsyncDisposable {
  readonly #init: PassThroughInit
  readonly #sessions: PieceSessions
  readonly #deliveries = new Deliveries(QUIET_MS_MAX)
  readonly #bans = new Bans()
  readonly #laggards = new Laggards()
  readonly #slots = new OpenAndClosed(() => new Slots(AT_ONCE_MAX))
  /** Separate, because a stalled read keeps its slot. */
  readonly #slotsWithoutRights = new OpenAndClosed(() => new Slots(AT_ONCE_MAX))
  #count = 0
  #lastBytes = 0
  #lastMs: number | undefined

  constructor(init: PassThroughInit) {
    this.#init = init
    this.#sessions = new PieceSessions(init.streams, undefined, this.#deliveries)
  }

  /** How many blobs were passed through since start, and the time and size of the last one. */
  get stats(): { count: number; lastMs: number | undefined; lastBytes: number } {
    return { count: this.#count, lastMs: this.#lastMs, lastBytes: this.#lastBytes }
  }

  /**
   * Opens the blob for a single read from any offset. The caller closes it.
   *
   * @throws {AgentError} as BlobFetcher.fetch.
   */
  async open(digest: Digest, asked: FetchOptions): Promise<BlobSource> {
    const held = new DisposableStack()
    const free = () => held.dispose()
    const part = held.use(this.#init.downloads?.enter(digest, asked))
    const options = part?.options ?? asked
    const peers = new Peers(digest, options, this.#sessions, {
      ...this.#init,
      deliveries: this.#deliveries,
      bans: this.#bans,
      laggards: this.#laggards,
    })
    try {
      await part?.untilResumed()
      held.defer(await this.#takeSlot(asked.signal, sideOf(options.network), options.signal))
      for (;;) {
        const listed = await peers.next()
        if (listed === undefined) throw peers.failure()
        const blob = new StreamedBlob(digest, listed, peers, free, part)
        const { sizeBytes } = blob
        const source = sizeBytes <= WHOLE_BYTES_MAX ? await inMemory(blob, options.signal, free) : blob
        // A false or slow source of a small blob only costs a retry; a false large blob is detected at its end.
        if (source === undefined) continue
        peers.judge(listed, source === blob ? 0 : sizeBytes)
        this.#note(digest, sizeBytes)
        return source
      }
    } catch (error) {
      part?.fail(error)
      free()
      throw error
    }
  }

  /**
   * Like `open`, for a blob from outside the mesh. `read` yields its bytes from an offset.
   *
   * @throws {AgentError} `cancelled`. Reads throw what `read` throws, or `corrupt` before the last byte on a digest mismatch.
   */
  async openFrom(
    { digest, sizeBytes }: { digest: Digest; sizeBytes: number },
    read: (from: number, signal: AbortSignal) => AsyncIterable<Uint8Array>,
    signal: AbortSignal,
  ): Promise<BlobSource> {
    const free = await this.#takeSlot(signal, 'closed', signal)
    this.#note(digest, sizeBytes)
    return {
      sizeBytes,
      read: (offset, length, until) => verified(read(0, until), { digest, sizeBytes, offset, length }),
      close: async () => free(),
    }
  }

  #takeSlot(reader: AbortSignal, side: Side, signal: AbortSignal): Promise<() => void> {
    const slots = isWithoutRights(reader) ? this.#slotsWithoutRights : this.#slots
    return slots[side].take(signal)
  }

  #note(digest: Digest, sizeBytes: number): void {
    this.#count++
    this.#lastBytes = sizeBytes
    this.#lastMs = (this.#init.now ?? Date.now)()
    this.#init.log.info({ digest, sizeBytes }, 'blob.passed_through')
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#sessions[Symbol.asyncDispose]()
  }
}

/**
 * Yields a range of the chunks while hashing from the start, and withholds the last byte until the digest matches.
 * Ranges that end earlier are not verified: the client that assembles them knows the digest.
 */
async function* verified(
  chunks: AsyncIterable<Uint8Array>,
  { digest, sizeBytes, offset, length }: { digest: Digest; sizeBytes: number; offset: number; length: number },
): AsyncGenerator<Uint8Array> {
  const hash = createHash('sha256')
  const end = offset + length
  let at = 0
  let last: Uint8Array | undefined
  for await (const chunk of chunks) {
    hash.update(chunk)
    const wanted = chunk.subarray(Math.max(0, offset - at), Math.max(0, Math.min(end, sizeBytes - 1) - at))
    if (at + chunk.byteLength >= sizeBytes) last = chunk.subarray(Math.max(0, sizeBytes - 1 - at))
    at += chunk.byteLength
    if (at > sizeBytes) break
    if (wanted.byteLength > 0) yield wanted
    if (at >= end && end < sizeBytes) return
  }
  if (at < sizeBytes) throw new AgentError('failed', `${digest} ended after ${at} of ${sizeBytes} bytes`)
  if (at > sizeBytes || hash.digest('hex') !== digest)
    throw new AgentError('corrupt', `the data received for ${digest} has a different hash`)
  if (last !== undefined && end === sizeBytes) yield last.subarray(0, length)
}

/** Returns undefined if its source fails. */
async function inMemory(blob: StreamedBlob, signal: AbortSignal, free: () => void): Promise<BlobSource | undefined> {
  let bytes: Buffer
  try {
    bytes = Buffer.concat(await Array.fromAsync(blob.read(0, blob.sizeBytes, signal)))
  } catch (error) {
    if (error instanceof AgentError && ['corrupt', 'not-found'].includes(error.code) && !signal.aborted)
      return undefined
    throw error
  }
  return {
    sizeBytes: bytes.byteLength,
    async *read(offset, length) {
      for (let at = offset; at < offset + length; at += PIECE_BYTES)
        yield bytes.subarray(at, Math.min(at + PIECE_BYTES, offset + length))
    },
    close: async () => free(),
  }
}

/** The sources, one after the other. */
class Peers {
  readonly #digest: Digest
  readonly #options: FetchOptions
  readonly #sessions: PieceSessions
  readonly #init: PeersInit
  readonly #candidates: Candidates
  #changed = Promise.withResolvers<void>()
  /** Tells callers that the blob may exist after all: see `isTimedOut`. */
  #timeout: WireError | undefined
  readonly #reasons: { peerId: string; reason: string; lied: boolean }[] = []

  constructor(digest: Digest, options: FetchOptions, sessions: PieceSessions, init: PeersInit) {
    this.#digest = digest
    this.#options = options
    this.#sessions = sessions
    this.#init = init
    const { sources, signal } = options
    this.#candidates = new Candidates({
      isStalled: () => false,
      hasteMs: init.hasteMs ?? HASTE_MS,
      patienceMs: LIST_MS_MAX,
      isShunned: (peerId) => this.#isBanned(peerId),
      isSilent: () => false,
      slowMs: (peerId) => init.laggards.slowMs(peerId),
      isTrusted: (peerId) => !this.#isStranger(peerId),
      onChange: () => this.#changed.resolve(),
      signal,
    })
    this.#candidates.join(this, sources)
  }

  /** The next seeder, with the same list if one is given; undefined if none is left. */
  async next(list?: PieceList): Promise<Listed | undefined> {
    const { signal } = this.#options
    let isDisputed = false
    for (let source = await this.#nextSource(); source !== undefined; source = await this.#nextSource()) {
      // The reader is better off starting again with the other list than waiting for a stranger that was slow.
      if (isDisputed && source.isPatient) return undefined
      try {
        const listed = await this.#ask(source)
        if (list === undefined || isSameList(listed.list, list)) return listed
        isDisputed = true
        this.#sessions.give(listed.session)
      } catch (error) {
        if (signal.aborted) throw signal.reason
        this.failed(source, error)
      }
    }
    return undefined
  }

  /** Only strangers are hurried. */
  async #nextSource(): Promise<Source | undefined> {
    const { signal } = this.#options
    for (;;) {
      signal.throwIfAborted()
      this.#changed = Promise.withResolvers()
      const next = this.#candidates.next(true, false)
      if (next === 'none') return undefined
      if (next !== undefined) return this.#isStranger(next.peerId) ? next : { ...next, patienceMs: LIST_MS_MAX }
      await untilAborted(this.#changed.promise, signal)
    }
  }

  #isStranger(peerId: string): boolean {
    const { network, sources } = this.#options
    return sideOf(network) === 'open' && !sources.isTrusted?.(peerId)
  }

  #isBanned(peerId: string): boolean {
    const reason = this.#init.bans.reasonFor(peerId, this.#digest)
    if (reason !== undefined) this.#reasons.push({ peerId, reason, lied: true })
    return reason !== undefined
  }

  async #ask(source: Source, how?: { fresh: boolean }): Promise<Listed> {
    const [{ peerId, patienceMs }, askedMs] = [source, performance.now()]
    const { network, repository = '', isPrivate, sizeBytes, sizeBytesMax = BLOB_BYTES_MAX, signal } = this.#options
    const grace = () => this.#init.deliveries.graceMs({ peerId, network })
    using deadline = new Deadline(patienceMs, signal, grace)
    const session = await this.#sessions.take({ peerId, network, repository, isPrivate }, deadline.signal, how)
    try {
      const bytesMax = sideOf(network) === 'open' ? OPEN_BYTES_MAX : BLOB_BYTES_MAX
      const limit = { sizeBytesMax: Math.min(sizeBytes ?? sizeBytesMax, bytesMax) }
      const list = await session.requester.hashes(fromHex(this.#digest), limit, deadline.signal)
      if (sizeBytes !== undefined && list.sizeBytes !== sizeBytes)
        throw new WireError('refused', `it has ${list.sizeBytes} bytes instead of ${sizeBytes}`)
      // A leecher cannot vouch for its list and may lack the next piece.
      if (list.pieces !== undefined) throw new WireError('absent', 'the peer has only part of the blob')
      checkEmpty(list, fromHex(this.#digest))
      return { source, askedMs, session, list, grace }
    } catch (error) {
      const code = error instanceof WireError ? error.code : undefined
      if (code === 'private') this.#options.onPrivate?.(peerId)
      if (isRefusal(error)) this.#sessions.give(session)
      else session.frames.abort(asError(error))
      // A pooled stream may have been closed since, which is not the peer's fault.
      if (code === 'closed' && session.isUsed && !signal.aborted) return await this.#ask(source, { fresh: true })
      throw error
    }
  }

  failed(source: Source, error: unknown): void {
    const { peerId } = source
    const reason = reasonOf(error)
    const lied = error instanceof WireError && (error.code === 'mismatch' || error.code === 'malformed')
    this.#reasons.push({ peerId, reason, lied })
    if (this.#isStranger(peerId)) this.#init.laggards.noteSlow(peerId)
    if (error instanceof WireError && error.code === 'timeout') {
      this.#timeout = error
      this.#candidates.keptSilent(source)
    }
    if (!lied) return
    const fault = { peerId, digest: this.#digest, reason }
    this.#init.bans.add(fault, this.#options.network)
    this.#init.log.warn(fault, 'blob.fault')
    this.#init.onFault?.(fault)
  }

  judge({ source: { peerId }, askedMs }: Listed, gaveBytes: number): void {
    const { laggards, hasteMs = HASTE_MS } = this.#init
    if (this.#isStranger(peerId)) laggards.judge(peerId, askedMs, gaveBytes, hasteMs)
  }

  failure(): AgentError {
    const code = this.#reasons.some(({ lied }) => lied) ? 'corrupt' : 'not-found'
    const told = this.#reasons.slice(0, REASONS_MAX).map(({ peerId, reason }) => `${peerId}: ${reason}`)
    return new AgentError(
      code,
      `no peer could provide ${this.#digest}: ${told.join('; ') || 'none is known to have it'}`,
      { cause: code === 'not-found' ? this.#timeout : undefined },
    )
  }

  putBack({ peerId, frames }: PieceSession): void {
    frames.abort(new Error('the download was paused'))
    this.#candidates.putBack(peerId)
  }

  give(session: PieceSession): void {
    this.#sessions.give(session)
  }
}

class StreamedBlob implements BlobSource {
  readonly sizeBytes: number
  readonly #digest: Digest
  readonly #list: PieceList
  readonly #peers: Peers
  readonly #free: () => void
  readonly #part: BlobDownload | undefined
  readonly #closing = new AbortController()
  /** The current source; undefined once it has failed or finished. */
  #listed: Listed | undefined
  /** Peers that advertised the list. */
  readonly #claimants = new Map<string, Source>()

  constructor(digest: Digest, listed: Listed, peers: Peers, free: () => void, part: BlobDownload | undefined) {
    this.#part = part
    this.#digest = digest
    this.#listed = listed
    this.#list = listed.list
    this.sizeBytes = listed.list.sizeBytes
    this.#peers = peers
    this.#free = free
  }

  async *read(offset: number, length: number, signal: AbortSignal): AsyncIterable<Uint8Array> {
    const end = offset + length
    if (end > this.sizeBytes) throw new RangeError('a read beyond the end of the blob')
    const hash = createHash('sha256')
    let at = 0
    const part = this.#part
    const signals = [signal, this.#closing.signal, ...(part ? [part.options.signal] : [])]
    for await (const piece of this.#pieces(AbortSignal.any(signals))) {
      hash.update(piece)
      const isLast = at + piece.byteLength === this.sizeBytes
      if (isLast && hash.digest('hex') !== this.#digest) throw this.#refuted()
      part?.options.onProgress?.(at + piece.byteLength, this.sizeBytes)
      if (isLast) part?.end('done')
      const wanted = piece.subarray(Math.max(0, offset - at), Math.max(0, end - at))
      at += piece.byteLength
      if (wanted.byteLength > 0) yield wanted
      // At the end of the blob, let the generator finish so that the stream is reusable.
      if (at >= end && !isLast) break
    }
  }

  async close(): Promise<void> {
    this.#closing.abort(new AgentError('cancelled', 'the reader was closed'))
    this.#listed?.session.frames.abort(new Error('the reader was closed'))
    this.#listed = undefined
    this.#free()
  }

  /** Yields all pieces in order, switching sources as needed. */
  async *#pieces(signal: AbortSignal): AsyncGenerator<Uint8Array> {
    const count = pieceCount(this.sizeBytes)
    for (let next = 0; next < count;) {
      await this.#part?.untilResumed()
      const listed = this.#listed ?? (await this.#peers.next(this.#list))
      this.#listed = listed
      if (listed === undefined) {
        this.#part?.end('failed')
        throw this.#peers.failure()
      }
      const { peerId } = listed.session
      this.#claimants.set(peerId, listed.source)
      try {
        for await (const piece of piecesFrom(listed, fromHex(this.#digest), next, signal)) {
          next++
          this.#part?.download.received(peerId, piece.byteLength)
          // A reader that stops here leaves responses on the stream; close() resets it.
          yield piece
          if (next < count && this.#part?.isPaused) break
        }
        // The peer would time out a stream that stood still.
        if (next < count) this.#peers.putBack(listed.session)
        else this.#peers.give(listed.session)
      } catch (error) {
        listed.session.frames.abort(asError(error))
        if (signal.aborted || !(error instanceof WireError)) throw error
        this.#peers.failed(listed.source, error)
        // Nothing of it has reached the reader, so the next source may have another list.
        if (this.sizeBytes <= WHOLE_BYTES_MAX) throw this.#peers.failure()
      }
      this.#listed = undefined
    }
  }

  #refuted(): AgentError {
    for (const source of this.#claimants.values())
      this.#peers.failed(source, new WireError('mismatch', 'its pieces do not match the blob digest'))
    return this.#peers.failure()
  }
}

/** Yields verified pieces from an index on, with two requests in flight. */
async function* piecesFrom(
  { source: { patienceMs }, session: { requester }, list, grace }: Listed,
  digest: Uint8Array,
  from: number,
  signal: AbortSignal,
): AsyncGenerator<Uint8Array> {
  const count = pieceCount(list.sizeBytes)
  const quietMs = Math.min(patienceMs, QUIET_MS_MAX)
  const pieceMs = patienceMs < LIST_MS_MAX ? HASTY_PIECE_MS : quietMs
  let [leftMs, sinceMs] = [quietMs, performance.now()]
  using deadline = new Deadline(leftMs, signal, grace)
  const runAt = (start: number) => Math.min(GET_PIECES, count - start)
  await requester.askGet(digest, from, runAt(from), deadline.signal)
  for (let start = from; start < count; start += GET_PIECES) {
    const ahead = start + GET_PIECES
    if (ahead < count) await requester.askGet(digest, ahead, runAt(ahead), deadline.signal)
    if ((await requester.readGet(deadline.signal)) !== rangeBytes(list.sizeBytes, start, runAt(start)))
      throw new WireError('malformed', 'the response length does not match the advertised size')
    for (let index = start; index < start + runAt(start); index++) {
      const piece = new Uint8Array(pieceBytes(list.sizeBytes, index))
      await requester.readInto(piece, deadline.signal)
      if (!isPiece(piece, list.hashes, index))
        throw new WireError('mismatch', `piece ${index} does not match its advertised hash`)
      leftMs = Math.min(quietMs, Math.max(0, leftMs - (performance.now() - sinceMs)) + pieceMs)
      // A slow reader is not the peer's fault.
      deadline.allow(2 ** 30)
      yield piece
      sinceMs = performance.now()
      deadline.allow(leftMs)
    }
  }
}

function asError(error: unknown): Error {
  return error instanceof Error ? error : new Error(reasonOf(error))
}
