/**
 * Serves blobs to peers, from start() until disposed. Wire format and limits: protocols/pieces/spec.md.
 *
 * Every request is authorised separately. A peer gets only blobs that may be served in the network it names; all others
 * are reported absent. Partial blobs are served in the network they are fetched for. Pieces are verified before they
 * are sent on a stream, so disk corruption costs this node the blob but not its reputation (for bulk connections see
 * protocols/lane/spec.md). A peer's fault resets its own stream and is logged at debug; it never reaches the caller of
 * start().
 */

import type { Stream } from '@libp2p/interface'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../../protocols/error.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { answerPieces, type BlobUse, PIECES_PROTOCOL } from '../../../../protocols/pieces/exchange.ts'
import { onAbort } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { closedSignal } from '../../mesh/limits/closed-streams.ts'
import type { OutputLimit } from '../../mesh/limits/output-limit.ts'
import { reportedActivity } from '../../mesh/limits/served-streams.ts'
import type { Streams } from '../../mesh/streams.ts'
import type { BulkFrames } from '../bulk/frames.ts'
import type { BlobHolder, PartSource } from '../content.ts'
import { Deadline } from '../fetch/deadline.ts'
import { markWithoutRights, STRANGER } from '../store/holds.ts'
import type { PieceLists } from '../store/piece-lists.ts'
import { type Outgoing, StreamBlobSource, type StreamBlobSourceInit } from './blob-source.ts'
import type { Recipients } from './recipients.ts'
import { Requesters } from './requesters.ts'
import { SlowLinks } from './slow-links.ts'
import { Uploads } from './uploads.ts'

/** Idle timeout. Requesters keep a stream open between blobs for only a few seconds. */
const QUIET_MS_MAX = 60_000
/** For members and strangers separately. Each stream holds a piece or two in memory if its peer reads slowly. */
const STREAMS_MAX = 128
/** An honest requester has twelve active, four pooled, one for small blobs and briefly a few that are closing. */
const STREAMS_PER_PEER_MAX = 24

export type PieceServerInit = {
  streams: Pick<Streams, 'handle' | 'unhandle'>
  holdings: BlobHolder
  lists: PieceLists
  /**
   * Whether the peer is authorised to fetch the blob in this network (hex id). Without `use`, whether it may know of
   * it.
   */
  mayFetch(peerId: string, network: string, digest: Digest, use?: BlobUse): boolean
  /** The part of a blob fetched so far, which may be served in the same network. */
  arriving?: (digest: Digest, network: string) => PartSource | undefined
  /** An authorised peer asked about a blob. */
  onAsked?: (peerId: string, digest: Digest, network: string) => void
  /** Signs a list that this node advertises. */
  sign?: StreamBlobSourceInit['sign']
  /** Waits for a stranger's turn, and charges it `costMs` on top of the work that follows. Members do not wait. */
  pay?: (peerId: string, costMs: number) => Promise<void> | undefined
  /** Other peers lose their stream when the room of the blob that they read is needed. */
  isMember?: (peerId: string) => boolean
  log: Log
  quietMsMax?: number
  /** Shared with whatever else sends pieces to peers. */
  uploads?: Uploads
  /** Limits the responses that are not pieces. */
  protocolTraffic?: OutputLimit
  recipients?: Recipients
  /** Counts bytes served to a peer; `isBegin` if they include the start of the blob. */
  onServed?: (digest: Digest, bytes: number, isBegin: boolean) => void
}

export class PieceServer implements AsyncDisposable {
  readonly #init: PieceServerInit
  readonly #uploads: Uploads
  readonly #stopping = new AbortController()
  readonly #serving = new Set<Promise<void>>()
  readonly #requesters = new Requesters()
  readonly #links = new SlowLinks()
  #servedBytes = 0

  static async start(init: PieceServerInit): Promise<PieceServer> {
    const server = new PieceServer(init)
    await init.streams.handle(PIECES_PROTOCOL, (stream, peerId) => server.#accept(stream, peerId), {
      maxInboundStreams: STREAMS_PER_PEER_MAX,
      maxStreams: STREAMS_MAX,
    })
    return server
  }

  private constructor(init: PieceServerInit) {
    this.#init = init
    this.#uploads = init.uploads ?? new Uploads()
  }

  /** Bytes of pieces sent since the start. */
  get servedBytes(): number {
    return this.#servedBytes
  }

  /** Stops taking streams, then aborts those in flight. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.#init.streams.unhandle(PIECES_PROTOCOL)
    this.#stopping.abort(new WireError('closed', 'this node is stopping'))
    await Promise.all(this.#serving)
  }

  /** Whether any of the blob can be served to the peer. */
  mayGive(peerId: string, digest: Digest, network: string): boolean {
    const mayGet = this.#mayGet(peerId, digest, network)
    return mayGet === 'whole' || (mayGet === 'part' && this.#init.arriving?.(digest, network) !== undefined)
  }

  /** Serves a bulk connection like a stream. Resolves when it ends. */
  async serveBulk(connection: BulkFrames, peerId: string, onSent: (bytes: number) => void): Promise<void> {
    await this.#admit(connection, peerId, onSent, connection.closed)
  }

  async #accept(stream: Stream, peerId: string): Promise<void> {
    // Questions are cheap, so only pieces keep a stream from being evicted.
    const onActive = reportedActivity(stream)
    await this.#admit(
      new Frames(stream),
      peerId,
      (bytes) => {
        if (bytes > 0) onActive()
      },
      closedSignal(stream),
    )
  }

  async #admit(
    frames: Frames | BulkFrames,
    peerId: string,
    onSent: (bytes: number) => void,
    closed: AbortSignal,
  ): Promise<void> {
    if (this.#stopping.signal.aborted) {
      frames.abort(new WireError('closed', 'this node is stopping'))
      return
    }
    const serving = this.#serve(frames, peerId, onSent, closed).finally(() => this.#serving.delete(serving))
    this.#serving.add(serving)
    await serving
  }

  /** Only asks the index, so a blob of another network takes just microseconds longer than an absent one. */
  #mayGet(peerId: string, digest: Digest, network: string, use?: BlobUse): 'whole' | 'part' | undefined {
    if (!this.#init.mayFetch(peerId, network, digest, use)) return undefined
    return new Set(this.#init.holdings.networksOf(digest)).has(network) ? 'whole' : 'part'
  }

  /** An authorised peer has started fetching. */
  #asked(peerId: string, digest: Digest, network: string): string[] {
    this.#init.onAsked?.(peerId, digest, network)
    return this.#requesters.add(peerId, digest, network)
  }

  /** Yields pieces as the upload scheduler allows, and counts them. */
  async *#give(
    peerId: string,
    { digest, network, from, pieces }: Outgoing,
    deadline: Deadline,
  ): AsyncGenerator<Uint8Array> {
    const { onServed, recipients } = this.#init
    let isBegin = from === 0
    const wait = (turn: Promise<() => void>) => deadline.hold(turn)
    for await (const piece of this.#uploads.paced(peerId, pieces, wait, deadline.signal)) {
      await this.#init.pay?.(peerId, 0)
      // Read the length first: sending frees the buffer.
      const { byteLength } = piece
      yield piece
      onServed?.(digest, byteLength, isBegin)
      recipients?.sent({ peerId, network, digest }, byteLength)
      isBegin = false
    }
  }

  #limited(frames: Frames | BulkFrames, peerId: string): Parameters<typeof answerPieces>[0] {
    const { protocolTraffic, isMember } = this.#init
    return {
      read: frames.read.bind(frames),
      // Strangers get no compression, which takes CPU time.
      writeBytes: (bytes, signal) =>
        isMember?.(peerId)
          ? this.#links.measure(peerId, bytes.byteLength, () => frames.writeBytes(bytes, signal))
          : frames.writeBytes(bytes, signal),
      isSlow: () => isMember?.(peerId) === true && this.#links.isSlow(peerId),
      turn: frames.turn.bind(frames),
      async write(bytes, signal) {
        if (protocolTraffic?.appliesTo(peerId)) await protocolTraffic.turn(peerId, bytes.byteLength, signal)
        await frames.write(bytes, signal)
      },
    }
  }

  async #serve(
    frames: Frames | BulkFrames,
    peerId: string,
    onSent: (bytes: number) => void,
    closed: AbortSignal,
  ): Promise<void> {
    const { holdings, lists, arriving = () => undefined, sign, log, quietMsMax = QUIET_MS_MAX } = this.#init
    using deadline = new Deadline(quietMsMax, this.#stopping.signal)
    // Otherwise a request would go on waiting for its turn to upload.
    using _listening = onAbort(closed, () => deadline.abort(new WireError('closed', 'the stream was closed')))
    if (!this.#init.isMember?.(peerId))
      markWithoutRights(
        deadline.signal,
        () => deadline.abort(new WireError('closed', 'the blob was evicted')),
        STRANGER,
      )
    const mayGet: StreamBlobSourceInit['mayGet'] = (...asked) => this.#mayGet(peerId, ...asked)
    const give: StreamBlobSourceInit['give'] = (pieces) => this.#give(peerId, pieces, deadline)
    const isBusy = () => this.#uploads.isBusy(peerId)
    const asked: StreamBlobSourceInit['asked'] = (digest, network) => this.#asked(peerId, digest, network)
    const isUnchecked = !(frames instanceof Frames)
    await using source = new StreamBlobSource({
      holdings,
      lists,
      deadline,
      mayGet,
      arriving,
      asked,
      sign,
      give,
      isBusy,
      pay: (costMs) => this.#init.pay?.(peerId, costMs),
      isUnchecked,
    })
    try {
      await answerPieces(this.#limited(frames, peerId), source, deadline.signal, (writtenBytes) => {
        this.#servedBytes += writtenBytes
        onSent(writtenBytes)
        deadline.wind()
      })
      await frames.close(deadline.signal)
    } catch (error) {
      frames.abort(error instanceof Error ? error : new Error(reasonOf(error)))
      const level = error instanceof AgentError ? 'warn' : 'debug'
      log[level]({ peerId, reason: reasonOf(error) }, 'pieces.answer_failed')
    }
  }
}
