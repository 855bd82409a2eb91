/**
 * Supplies one stream of the pieces protocol with complete blobs and the available parts of partial ones.
 *
 * A piece is sent on a stream only if it matches the hash advertised to the peer. For a partial blob that hash comes
 * from the current piece list, which may be replaced at any time.
 *
 * After each wait for the disk, a stranger waits for its turn again, so that what follows is charged to it.
 */

import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../../protocols/error.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import { segmentsOf } from '../../../../protocols/pieces/delta.ts'
import {
  type BlobUse,
  type Bytes,
  type Delta,
  type DeltaRequest,
  getRange,
  type Holding,
  type PieceHashes,
  type PieceHolder,
  type Refused,
} from '../../../../protocols/pieces/exchange.ts'
import { HASH_BYTES, isPiece, isSameList, PIECE_BYTES, pieceBytes } from '../../../../protocols/pieces/tree.ts'
import { AgentError } from '../../../base/error.ts'
import type { BlobHolder, BlobSource, PartSource, PieceList } from '../content.ts'
import type { Deadline } from '../fetch/deadline.ts'
import type { Run } from '../fetch/piece-picker.ts'
import { OPEN_NETWORK_ID } from '../publication-key.ts'
import type { PieceLists, Pieces } from '../store/piece-lists.ts'

/** Lists of partial blobs remembered per stream. A requester continues with the most recent one. */
const STATED_MAX = 16

/** What a stranger is charged for opening a blob that must be read for it (BlobHolder.peek). The limit is for the largest block of a folder. */
const OPENING = { bytesPerMs: 256 * 1024, msMax: 16 }
/** What a stranger is charged for a trip through the thread pool, which cannot be measured in its turn. */
const DISK_MS = 0.1

const NO_HASHES = new Uint8Array(0)

/** As encoded in a request. */
type Network = Uint8Array | undefined

export type StreamBlobSourceInit = {
  holdings: BlobHolder
  lists: PieceLists
  deadline: Deadline
  /** What the peer may fetch: the complete blob, or at most the part being fetched for its network. */
  mayGet: (digest: Digest, network: string, use: BlobUse) => 'whole' | 'part' | undefined
  arriving: (digest: Digest, network: string) => PartSource | undefined
  /** Records that the peer is fetching the blob, and returns the other requesters. */
  asked: (digest: Digest, network: string) => string[]
  /** Signs a list that this node advertises. */
  sign?: ((digest: Digest, network: string, list: PieceList) => Uint8Array | undefined) | undefined
  /** Schedules pieces fairly with those for other peers. */
  give: (outgoing: Outgoing) => AsyncIterable<Uint8Array>
  /** Whether the peer would have to wait too long for its turn. */
  isBusy: () => boolean
  /** Waits for the peer's turn, and charges it for work that is to follow. */
  pay: (costMs: number) => Promise<void> | undefined
  /** Leaves verification to the peer. Used on bulk connections, where the peer requests a bad piece again on a stream. */
  isUnchecked?: boolean
}

/** A run of a blob's pieces, on its way out. */
export type Outgoing = { digest: Digest; network: string; from: number; pieces: AsyncIterable<Uint8Array> }

type IsSound = (piece: Uint8Array, hashes: Uint8Array, index: number) => boolean
type Reader = Pick<StreamBlobSourceInit, 'holdings' | 'pay' | 'deadline'>
type Range = { from: number; count: number; isSound: IsSound }

/** A complete blob. It has no source until its bytes are needed; opening it then costs `openingMs`. */
type Whole = {
  digest: Digest
  sizeBytes: number
  openingMs?: number
  source?: BlobSource | undefined
  list?: Pieces | undefined
}

/** Keeps the last requested blob open, since the next request is probably for it too. */
export class StreamBlobSource implements PieceHolder, AsyncDisposable {
  readonly #init: StreamBlobSourceInit
  #last: Whole | undefined
  /** The list advertised for each partial blob, by digest and network. The peer verifies against it, so only matching pieces are sent. */
  readonly #stated = new Map<string, PieceList>()

  constructor(init: StreamBlobSourceInit) {
    this.#init = init
  }

  async have(digest: Uint8Array, _signal: AbortSignal, network: Network, use: BlobUse = {}): Promise<Holding | null> {
    // The answer has no content that the peer could pass on.
    const found = await this.#take(digest, network, { ...use, private: true })
    if (!found) return null
    if ('part' in found) return { sizeBytes: found.part.list.sizeBytes, pieces: found.part.bitmap() }
    return { sizeBytes: found.whole.sizeBytes, pieces: 'all' }
  }

  async hashes(
    digest: Uint8Array,
    from: number,
    count: number,
    signal: AbortSignal,
    network: Network,
    use: BlobUse = {},
  ): Promise<PieceHashes | Refused> {
    const id = networkId(network)
    const others = this.#init.mayGet(hexOf(digest), id, use) ? this.#init.asked(hexOf(digest), id) : []
    const found = await this.#take(digest, network, use)
    if (!found) return this.#refusal(digest, network, use)
    const list = 'part' in found ? found.part.list : await this.#rootedListOf(found.whole, id, signal)
    if (!list) return { error: 'absent' }
    const { sizeBytes, root, hashes } = list
    const some = { sizeBytes, root, hashes: hashes.subarray(from * HASH_BYTES, (from + count) * HASH_BYTES) }
    const signed = 'part' in found ? found.part.signed : this.#init.sign?.(hexOf(digest), id, list)
    const more = { ...(others.length > 0 && { askers: others }), ...(signed && { signed }) }
    this.#stated.delete(keyOf(digest, network))
    if (!('part' in found)) return { ...some, ...more }
    this.#state(keyOf(digest, network), list)
    return { ...some, ...more, pieces: found.part.bitmap() }
  }

  async get(
    digest: Uint8Array,
    from: number,
    count: number,
    signal: AbortSignal,
    network: Network,
    use: BlobUse = {},
  ): Promise<Bytes | Refused> {
    const found = await this.#take(digest, network, use)
    if (!found) return this.#refusal(digest, network, use)
    const held = 'part' in found ? { part: found.part, list: found.part.list } : found
    const range = getRange(('part' in held ? held.list : held.whole).sizeBytes, from, count)
    if (!range) return { error: 'range' }
    if ('part' in held && !this.#mayGive(held.part, held.list, keyOf(digest, network), { from, count }))
      return { error: 'absent' }
    if ('whole' in held && (await this.#hasOutgrown(held.whole, digest, network, signal))) return { error: 'absent' }
    if (this.#init.isBusy()) return { error: 'busy' }
    const isSound: IsSound = this.#init.isUnchecked ? () => true : isPiece
    const pieces =
      'part' in held
        ? arrivedPieces(held.part, held.list, { from, count, isSound }, this.#init)
        : await this.#piecesOf(held.whole, networkId(network), { from, count, isSound }, signal)
    if (!pieces) return { error: 'absent' }
    const chunks = this.#init.give({ digest: hexOf(digest), network: networkId(network), from, pieces })
    return { lengthBytes: range.lengthBytes, chunks }
  }

  /** Only for members, since it costs more CPU time than `get`. The pieces are not verified: on a mismatch, the peer uses `get`. */
  async delta(request: DeltaRequest, signal: AbortSignal): Promise<Delta | Refused> {
    const { digest, from, count, bits, network, op: _op, ...use } = request
    const id = networkId(network)
    if (id === OPEN_NETWORK_ID || this.#init.isUnchecked) return { error: 'unknown' }
    const found = await this.#take(digest, network, use)
    if (!found || 'part' in found) return this.#refusal(digest, network, use)
    const range = getRange(found.whole.sizeBytes, from, count)
    if (!range) return { error: 'range' }
    if (this.#init.isBusy()) return { error: 'busy' }
    const source = await this.#sourceOf(found.whole, id)
    if (!source) return { error: 'absent' }
    const { give, mayGet } = this.#init
    return async function* (checksums) {
      let index = from
      const pieces = source.read(range.offset, range.lengthBytes, signal)
      for await (const { sizeBytes, encoded } of segmentsOf(pieces, bits, checksums)) {
        // One request can take minutes.
        if (mayGet(hexOf(digest), id, use) !== 'whole') throw new WireError('refused', 'the right to fetch has ended')
        const chunks = give({ digest: hexOf(digest), network: id, from: index++, pieces: copiedPieces(encoded) })
        yield { sizeBytes, lengthBytes: encoded.byteLength, chunks }
      }
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    const last = this.#last
    this.#last = undefined
    await last?.source?.close?.()
  }

  /** Only a peer that may have a private blob learns that it is here. */
  #refusal(digest: Uint8Array, network: Network, use: BlobUse): Refused {
    const mayGet = (as: BlobUse) => this.#init.mayGet(hexOf(digest), networkId(network), as) !== undefined
    return { error: !mayGet(use) && mayGet({ ...use, private: true }) ? 'private' : 'absent' }
  }

  /** Whether these pieces are present and match the advertised list. */
  #mayGive(part: PartSource, list: Pieces, key: string, { from, count }: Run): boolean {
    for (let index = from; index < from + count; index++) if (!part.has(index)) return false
    return this.#stated.get(key) === list && part.list === list
  }

  /** Whether the blob was completed under another list than the advertised one. The peer would take its true pieces for lies. */
  async #hasOutgrown(whole: Whole, digest: Uint8Array, network: Network, signal: AbortSignal): Promise<boolean> {
    const stated = this.#stated.get(keyOf(digest, network))
    if (stated === undefined) return false
    const list = await this.#rootedListOf(whole, networkId(network), signal)
    if (list === undefined || !isSameList(list, stated)) return true
    this.#stated.delete(keyOf(digest, network))
    return false
  }

  #state(key: string, list: PieceList): void {
    this.#stated.set(key, list)
    for (const oldest of this.#stated.keys()) {
      if (this.#stated.size <= STATED_MAX) break
      this.#stated.delete(oldest)
    }
  }

  /** Undefined if the blob turns out to be gone. */
  async #sourceOf(whole: Whole, network: string): Promise<BlobSource | undefined> {
    if (whole.source) return whole.source
    if (whole.openingMs !== undefined) await this.#init.pay(whole.openingMs)
    whole.source = await openCharged(whole.digest, network, this.#init)
    return whole.source
  }

  async #rootedListOf(whole: Whole, network: string, signal: AbortSignal): Promise<PieceList | undefined> {
    const list = await this.#listOf(whole, network, signal)
    return list && (await this.#init.deadline.hold(this.#init.lists.withRoot(whole.digest, list)))
  }

  async #listOf(whole: Whole, network: string, signal: AbortSignal): Promise<Pieces | undefined> {
    const { lists, deadline } = this.#init
    whole.list ??= lists.get(whole.digest, whole.sizeBytes)
    if (whole.list) return whole.list
    const source = await this.#sourceOf(whole, network)
    whole.list = source && (await deadline.hold(lists.of(whole.digest, source, signal, network)))
    // It may have been computed for another peer.
    await this.#init.pay(0)
    return whole.list
  }

  async #piecesOf(whole: Whole, network: string, range: Range, signal: AbortSignal) {
    const source = await this.#sourceOf(whole, network)
    if (!source) return undefined
    const list = this.#init.isUnchecked
      ? { sizeBytes: whole.sizeBytes, hashes: NO_HASHES }
      : await this.#listOf(whole, network, signal)
    const { lists, deadline } = this.#init
    const recheck = () => deadline.hold(lists.recheck(whole.digest, source, signal, network))
    return list && verifiedPieces(source, list, { ...range, recheck }, signal)
  }

  async #take(
    bytes: Uint8Array,
    network: Network,
    use: BlobUse,
  ): Promise<{ whole: Whole } | { part: PartSource } | undefined> {
    const digest = hexOf(bytes)
    const id = networkId(network)
    // Checked before opening anything, so that timing does not reveal whether the blob is here.
    const mayGet = this.#init.mayGet(digest, id, use)
    if (mayGet === 'whole' && this.#last?.digest === digest) return { whole: this.#last }
    await this[Symbol.asyncDispose]()
    if (mayGet === undefined) return undefined
    this.#last = mayGet === 'whole' ? await wholeIn(digest, id, this.#init) : undefined
    if (this.#last) return { whole: this.#last }
    const part = this.#init.arriving(digest, id)
    return part && { part }
  }
}

async function wholeIn(digest: Digest, network: string, reader: Reader): Promise<Whole | undefined> {
  const { holdings, pay } = reader
  const indexedBytes = holdings.sizeOf?.(digest, network)
  if (indexedBytes !== undefined) return { digest, sizeBytes: indexedBytes }
  const sizeBytes = await holdings.peek?.(digest, network)
  await pay(DISK_MS)
  if (sizeBytes !== undefined)
    return { digest, sizeBytes, openingMs: Math.min(OPENING.msMax, sizeBytes / OPENING.bytesPerMs) }
  const source = await openCharged(digest, network, reader)
  return source && { digest, sizeBytes: source.sizeBytes, source }
}

/** Opens a blob. The opening and each chunk that is read are followed by a turn. */
async function openCharged(
  digest: Digest,
  network: string,
  { holdings, pay, deadline }: Reader,
): Promise<BlobSource | undefined> {
  const source = await holdings.open(digest, deadline.signal, network)
  try {
    await pay(DISK_MS)
  } catch (error) {
    await source?.close?.()
    throw error
  }
  if (source === undefined) return undefined
  return {
    sizeBytes: source.sizeBytes,
    async *read(offset, length, signal) {
      for await (const chunk of source.read(offset, length, signal)) {
        await pay(DISK_MS)
        yield chunk
      }
    },
    close: async () => await source.close?.(),
    reportCorrupt: () => source.reportCorrupt?.(),
  }
}

/** Each piece has its own buffer, because sending frees it. */
async function* copiedPieces(bytes: Uint8Array): AsyncIterable<Uint8Array> {
  for (let at = 0; at < bytes.byteLength; at += PIECE_BYTES) yield new Uint8Array(bytes.subarray(at, at + PIECE_BYTES))
}

/** Yields pieces of a partial blob. */
async function* arrivedPieces(
  part: PartSource,
  list: Pieces,
  { from, count, isSound }: Range,
  { pay, deadline }: Reader,
): AsyncIterable<Uint8Array> {
  const release = part.hold(deadline.signal)
  part.retain()
  try {
    for (let index = from; index < from + count; index++) {
      const fresh = part.list === list ? part.fresh(index) : undefined
      if (fresh) {
        yield fresh
        continue
      }
      const piece = await part.read(index * PIECE_BYTES, pieceBytes(list.sizeBytes, index))
      await pay(DISK_MS)
      if (!isSound(piece, list.hashes, index))
        throw new AgentError('corrupt', `piece ${index} of a partial blob is corrupt on disk`)
      yield piece
    }
  } finally {
    release()
    await part.release()
  }
}

/** Yields pieces of a complete blob, each only if its hash matches. */
async function* verifiedPieces(
  source: BlobSource,
  list: Pieces,
  { from, count, isSound, recheck }: Range & { recheck: () => Promise<void> },
  signal: AbortSignal,
): AsyncIterable<Uint8Array> {
  let index = from
  let chunks: Uint8Array[] = []
  let bytes = 0
  const range = getRange(list.sizeBytes, from, count)
  if (!range) return
  for await (const chunk of source.read(range.offset, range.lengthBytes, signal)) {
    for (let rest = chunk; rest.byteLength > 0;) {
      const wanted = pieceBytes(list.sizeBytes, index)
      const part = rest.subarray(0, wanted - bytes)
      rest = rest.subarray(part.byteLength)
      chunks.push(part)
      bytes += part.byteLength
      if (bytes < wanted) continue
      const piece = chunks.length === 1 ? part : Buffer.concat(chunks)
      if (!isSound(piece, list.hashes, index)) {
        await recheck()
        throw new AgentError('corrupt', `piece ${index} no longer matches its listed hash`)
      }
      yield piece
      index++
      chunks = []
      bytes = 0
    }
  }
}

function keyOf(digest: Uint8Array, network: Network): string {
  return `${hexOf(digest)} ${networkId(network)}`
}

function networkId(network: Network): string {
  return network === undefined ? OPEN_NETWORK_ID : hexOf(network)
}
