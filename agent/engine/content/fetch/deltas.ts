/**
 * Fetches a blob from one member as a difference from similar local bytes (protocols/pieces/delta.ts). The result is
 * verified by its digest only, so a mismatch blames nobody: the caller then fetches the blob as usual.
 */
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { WireError } from '../../../../protocols/error.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import { BASE_BYTES_MAX, Base } from '../../../../protocols/pieces/delta.ts'
import { isRefusal, type PieceAsker } from '../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES, pieceCount } from '../../../../protocols/pieces/tree.ts'
import { AgentError } from '../../../base/error.ts'
import type { BlobSource } from '../content.ts'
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
/** A difference cannot be resumed or shared among sources. It is given up once it has these `bytes` and this `share` of its result. */
const TOO_LONG = { bytes: 16 * 1024 * 1024, share: 0.5 }
/** Reading a base that is this many times as large as the blob takes longer than it saves. */
const BASE_TIMES_MAX = 8
const PEERS_MAX = 256

type DeltasInit = {
  blobs: Blobs
  sessions: PieceSessions
  limits: { openMs: number; pieceMs: number }
  /** Whether the peer may fetch the network's files. The checksums of a base tell about its content. */
  couldFetch: (peerId: string, network: string) => boolean
}
type Wanted = SmallBlob &
  Fetching & {
    /** Called for each segment with its size on the wire, and how much of the blob is done. */
    onSegment: (receivedBytes: number, doneBytes: number) => void
  }

export class Deltas {
  readonly #init: DeltasInit
  /** For each peer, the blobs since its last useful difference. */
  readonly #useless = new BoundedMap<string, number>(PEERS_MAX)

  constructor(init: DeltasInit) {
    this.#init = init
  }

  /**
   * @returns false if the blob must be fetched in another way.
   * @throws {WireError} if the peer is unreachable or silent.
   */
  async fetch(blob: Wanted, openBase: () => Promise<BlobSource | undefined>, signal: AbortSignal): Promise<boolean> {
    const { peerId, sizeBytes, network } = blob
    if (network === OPEN_NETWORK_ID || sizeBytes === 0 || this.#init.blobs.index.partial(blob.digest)) return false
    if (!this.#init.couldFetch(peerId, network)) return false
    const useless = this.#useless.get(peerId) ?? 0
    if (useless >= USELESS.inRow && useless % USELESS.oneIn !== 0) {
      this.#useless.set(peerId, useless + 1)
      return false
    }
    let source: BlobSource | undefined
    try {
      source = await openBase()
      if (!source || source.sizeBytes > Math.min(BASE_BYTES_MAX, BASE_TIMES_MAX * sizeBytes + PIECE_BYTES)) return false
      this.#init.blobs.checkRoom(sizeBytes, blob)
      return await this.#fetch(blob, await baseFrom(source, signal), signal)
    } catch (error) {
      // The base may be damaged, or take the room that the blob needs.
      if (signal.aborted || !(isRefusal(error) || error instanceof AgentError)) throw error
      return false
    } finally {
      await source?.close?.()
    }
  }

  async #fetch(blob: Wanted, base: Base, signal: AbortSignal): Promise<boolean> {
    const { blobs, sessions, limits } = this.#init
    const { digest, sizeBytes, network, patienceMs, grace } = blob
    await sessions.use(blob, { openMs: limits.openMs, grace, signal }, async ({ requester }) => {
      using deadline = new Deadline(patienceMs, signal, grace)
      await requester.askDelta(fromHex(digest), pieceCount(sizeBytes), base, deadline.signal)
      deadline.allow(limits.pieceMs)
      await blobs.write(digest, this.#receive(blob, base, requester, deadline), signal, { network, isLate: true })
      return { isOrderly: true }
    })
    return true
  }

  async *#receive(blob: Wanted, base: Base, requester: PieceAsker, deadline: Deadline): AsyncGenerator<Uint8Array> {
    let [receivedBytes, doneBytes] = [0, 0]
    while (doneBytes < blob.sizeBytes) {
      if (receivedBytes > Math.max(TOO_LONG.bytes, TOO_LONG.share * doneBytes))
        throw new WireError('refused', 'the difference is too long')
      const { lengthBytes, sizeBytes } = await requester.readSegment(blob.sizeBytes - doneBytes, deadline.signal)
      const encoded = new Uint8Array(lengthBytes)
      for (let at = 0; at < lengthBytes; at += PIECE_BYTES) {
        await requester.readInto(encoded.subarray(at, at + PIECE_BYTES), deadline.signal)
        deadline.wind()
      }
      yield await deadline.hold(base.apply({ sizeBytes, encoded }))
      deadline.wind()
      receivedBytes += lengthBytes
      doneBytes += sizeBytes
      blob.onSegment(lengthBytes, doneBytes)
    }
    const isUseful = receivedBytes < (1 - USELESS.share) * doneBytes
    this.#useless.set(blob.peerId, isUseful ? 0 : (this.#useless.get(blob.peerId) ?? 0) + 1)
  }
}

function baseFrom(source: BlobSource, signal: AbortSignal): Promise<Base> {
  return Base.of({ sizeBytes: source.sizeBytes, read: (offset, length) => source.read(offset, length, signal) })
}
