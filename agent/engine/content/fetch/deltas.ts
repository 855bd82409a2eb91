/**
 * Fetches a blob of a few pieces from a member as a difference from similar local bytes (protocols/pieces/delta.ts).
 * The result is verified by its digest only, so a mismatch blames nobody: the caller then fetches the blob as usual.
 */
import { hash } from 'node:crypto'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { WireError } from '../../../../protocols/error.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import { Base, deltaBytesMax } from '../../../../protocols/pieces/delta.ts'
import { GET_PIECES_MAX, isRefusal } from '../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES, pieceCount } from '../../../../protocols/pieces/tree.ts'
import { OPEN_NETWORK_ID } from '../publication-key.ts'
import type { Fetching } from '../store/blob-directory.ts'
import type { Blobs } from '../store/blobs.ts'
import { Deadline } from './deadline.ts'
import type { PieceSessions } from './piece-sessions.ts'
import type { SmallBlob } from './small-blobs.ts'

/**
 * A difference costs more CPU time than a bulk connection. After `inRow` that saved less than this `share`, as for a
 * file that was encrypted anew, only one blob in `oneIn` is tried.
 */
const USELESS = { share: 0.1, inRow: 8, oneIn: 16 }
const PEERS_MAX = 256

type DeltasInit = { blobs: Blobs; sessions: PieceSessions; limits: { openMs: number; pieceMs: number } }
type Wanted = SmallBlob & Fetching

export class Deltas {
  readonly #init: DeltasInit
  /** For each peer, the blobs since its last useful difference. */
  readonly #useless = new BoundedMap<string, number>(PEERS_MAX)

  constructor(init: DeltasInit) {
    this.#init = init
  }

  /**
   * @returns the bytes received, or undefined if the blob must be fetched in another way.
   * @throws {WireError} if the peer is unreachable or silent.
   */
  async fetch(
    blob: Wanted,
    readBase: () => Promise<Uint8Array | undefined>,
    signal: AbortSignal,
  ): Promise<number | undefined> {
    const { peerId, digest, sizeBytes, network } = blob
    if (network === OPEN_NETWORK_ID || sizeBytes === 0 || pieceCount(sizeBytes) > GET_PIECES_MAX) return undefined
    const useless = this.#useless.get(peerId) ?? 0
    if (useless >= USELESS.inRow && useless % USELESS.oneIn !== 0) return void this.#useless.set(peerId, useless + 1)
    const similar = await readBase()
    if (similar === undefined) return undefined
    const base = new Base(similar)
    const delta = await this.#ask(blob, base, signal)
    if (delta === undefined) return undefined
    const isUseful = delta.byteLength < (1 - USELESS.share) * sizeBytes
    this.#useless.set(peerId, isUseful ? 0 : (this.#useless.get(peerId) ?? 0) + 1)
    const bytes = await base.apply(delta, sizeBytes)
    if (hash('sha256', bytes) !== digest) return undefined
    await this.#init.blobs.put(blob, bytes, signal)
    return delta.byteLength
  }

  /** Undefined if the peer refuses. */
  async #ask(blob: Wanted, base: Base, signal: AbortSignal): Promise<Uint8Array | undefined> {
    const { sessions, limits } = this.#init
    const { digest, sizeBytes, patienceMs, grace } = blob
    let delta: Uint8Array | undefined
    await sessions.use(blob, { openMs: limits.openMs, grace, signal }, async ({ requester }) => {
      using deadline = new Deadline(patienceMs, signal, grace)
      await requester.askDelta(fromHex(digest), pieceCount(sizeBytes), base.checksums, deadline.signal)
      const lengthBytes = await requester.readGet(deadline.signal).catch((error: unknown) => {
        if (!isRefusal(error)) throw error
      })
      if (lengthBytes === undefined) return { isOrderly: true }
      if (lengthBytes > deltaBytesMax(sizeBytes)) throw new WireError('malformed', 'a difference that is too long')
      const bytes = new Uint8Array(lengthBytes)
      for (let at = 0; at < lengthBytes; at += PIECE_BYTES) {
        deadline.allow(limits.pieceMs)
        await requester.readInto(bytes.subarray(at, at + PIECE_BYTES), deadline.signal)
      }
      delta = bytes
      return { isOrderly: true }
    })
    return delta
  }
}
