/**
 * Fetches blobs whole from one source, verified by digest only and discarded on failure. Blobs smaller than a piece are
 * pipelined on the stream (small-blobs.ts). Blobs of a few pieces use a bulk connection if one is open: a closure has
 * hundreds of them, and requesting lists and tracking pieces would cost more than the data.
 */

import { hash } from 'node:crypto'
import { setTimeout as delay } from 'node:timers/promises'
import { WireError } from '../../../../protocols/error.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import { encodeRequest, GET_PIECES_MAX } from '../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES, pieceCount } from '../../../../protocols/pieces/tree.ts'
import { untilAborted } from '../../../base/abort.ts'
import { writeFault } from '../../state/disk.ts'
import type { BulkSource, BulkWant } from '../bulk/connections.ts'
import type { BulkConnection } from '../bulk/workers.ts'
import { OPEN_NETWORK_ID } from '../publication-key.ts'
import type { Fetching } from '../store/blob-directory.ts'
import type { Blobs } from '../store/blobs.ts'
import { cancelled } from './outcomes.ts'
import { type PieceSessions, useOf } from './piece-sessions.ts'
import { type SmallBlob, SmallBlobs } from './small-blobs.ts'

/** One request: 4 MiB, which is fetched again when the source fails in the middle of it. */
const WHOLE_BYTES_MAX = GET_PIECES_MAX * PIECE_BYTES
/** Enough to open bulk connections on a busy machine, and the longest that a firewall can delay a fetch. */
const OPENING_MS_MAX = 250

export type WholeBlobsInit = { blobs: Blobs; sessions: PieceSessions; bulk: BulkSource | undefined; openMs: number }

/** Bulk connections have their own idle timeout. `moreBytes` is the size of the blobs queued behind this one. */
type BulkBlob = Omit<SmallBlob, 'patienceMs' | 'grace'> & Fetching & { moreBytes: number }

export class WholeBlobs implements AsyncDisposable {
  readonly #blobs: Blobs
  readonly #bulk: BulkSource | undefined
  readonly #small: SmallBlobs
  /** Per peer, kept until opening succeeds or fails. The promise itself may resolve sooner. */
  readonly #opening = new Map<string, Promise<void>>()

  constructor({ blobs, sessions, bulk, openMs }: WholeBlobsInit) {
    this.#blobs = blobs
    this.#bulk = bulk
    this.#small = new SmallBlobs(sessions, openMs)
  }

  /** Strictly less than a piece: a full piece could be the start of a larger blob whose signed size is wrong, through no fault of its holder. */
  static isSmall(sizeBytes: number | undefined): boolean {
    return sizeBytes !== undefined && sizeBytes > 0 && sizeBytes < PIECE_BYTES
  }

  /**
   * Fetches a small blob into the blob directory.
   *
   * @throws {WireError} on a peer failure.
   */
  async fetchSmall(blob: SmallBlob & Fetching, signal: AbortSignal): Promise<void> {
    const { digest, network, isUnrequested = false } = blob
    const bytes = await this.#small.get(blob, signal)
    if (hash('sha256', bytes) !== digest) throw new WireError('mismatch', 'piece 0 does not match its advertised hash')
    await this.#blobs.write(digest, [bytes], signal, { network, isUnrequested, isLate: true })
  }

  /**
   * Fetches a blob of a few pieces over a bulk connection, opening one if the queued blobs justify it.
   *
   * @returns false if it must be fetched by pieces, which also assigns any blame: it is too large or partly here, there
   *   is no connection, the disk is full, or the peer failed.
   * @throws {AgentError} on a local failure.
   */
  async fetchOverBulk(blob: BulkBlob, signal: AbortSignal): Promise<boolean> {
    const { digest, sizeBytes } = blob
    if (sizeBytes < PIECE_BYTES || sizeBytes > WHOLE_BYTES_MAX) return false
    if (this.#blobs.index.partial(digest) !== undefined || !this.#blobs.isDiskFree(sizeBytes)) return false
    const connections = await this.#connectionsFor(blob, signal)
    const [first, ...others] = connections
    if (first === undefined) return false
    const connection = others.reduce((least, one) => (one.load < least.load ? one : least), first)
    const request = requestOf(blob)
    try {
      await this.#blobs.takeIn(blob, signal, (path) => connection.take(request, { path, digest, sizeBytes }))
      return true
    } catch (error) {
      if (error instanceof WireError) return false
      throw writeFault(error, this.#blobs.pathOf(digest))
    } finally {
      for (const one of connections) void this.#bulk?.give(one, undefined)
    }
  }

  async #connectionsFor(
    { peerId, network, digest, sizeBytes, moreBytes }: BulkBlob,
    signal: AbortSignal,
  ): Promise<BulkConnection[]> {
    const bulk = this.#bulk
    if (bulk === undefined) return []
    if (moreBytes > 0 && !bulk.hasOpen(peerId)) {
      const want = { peerId, network, digest, bytes: 0, moreBytes: sizeBytes + moreBytes }
      await untilAborted(this.#opening.get(peerId) ?? this.#open(bulk, want), signal, cancelled)
    }
    return bulk.takeOpen(peerId)
  }

  /** Shared by all blobs wanted from the peer, so that a firewall causes only one wait. */
  #open(bulk: BulkSource, want: BulkWant): Promise<void> {
    const opened = bulk.open(want).finally(() => this.#opening.delete(want.peerId))
    const waiting = Promise.race([opened, delay(OPENING_MS_MAX, undefined, { ref: false })])
    this.#opening.set(want.peerId, waiting)
    return waiting
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#small[Symbol.asyncDispose]()
  }
}

function requestOf({ digest, network, repository = '', isPrivate, sizeBytes }: BulkBlob): Uint8Array {
  const named = network === OPEN_NETWORK_ID ? {} : { network: fromHex(network), ...useOf({ repository, isPrivate }) }
  return encodeRequest({
    op: 'get',
    digest: fromHex(digest),
    from: 0,
    count: pieceCount(sizeBytes),
    zstd: true,
    ...named,
  })
}
