/**
 * Both sides of `/undernet/pieces/1`: blob availability, piece hashes and pieces. See spec.md.
 *
 * The dialler pipelines requests and the listener answers in order; pieces follow their reply frame as raw bytes. Content is not verified
 * here: the caller must check pieces against the hash list, and the list against the blob's digest.
 */
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import { encodeFrame, FRAME_BYTES_MAX, type Frames } from '../frame.ts'
import { compressPiece, decompressPiece } from './compression.ts'
import { type Base, CHECKSUMS_BYTES_MAX, CHUNK_BITS, encodedBytesMax, SEGMENT_BYTES_MAX } from './delta.ts'
import { LIST_STATEMENT_BYTES_MAX } from './list-statement.ts'
import {
  BLOB_BYTES_MAX,
  HASH_BYTES,
  isSameList,
  type ListId,
  merkleRootInTurns,
  PIECE_BYTES,
  pieceCount,
  rangeBytes,
} from './tree.ts'

export const PIECES_PROTOCOL = '/undernet/pieces/1'
/** Digests in one question: a closure's NARs in a few round trips. */
const HAVE_DIGESTS_MAX = 64
/** Piece hashes in one answer: 256 KiB of them, for 2 GiB of blob. */
export const HASHES_MAX = 8_192
/** 4 MiB per reply, which bounds how long a requester waits after changing its plans. */
export const GET_PIECES_MAX = 16
/** Peers that one answer names. */
export const ASKERS_MAX = 16
/** A peer id as text is shorter. */
const PEER_ID_CHARS_MAX = 128
/** The largest request is 64 digests of 34 bytes, a network and a repository. */
const REQUEST_BYTES_MAX = 4 * 1024

const bytesUpTo = (bytesMax: number) =>
  z.custom<Uint8Array>((value) => value instanceof Uint8Array && value.byteLength <= bytesMax, 'not bytes, or too many')
const bytes32 = z.custom<Uint8Array>(
  (value) => value instanceof Uint8Array && value.byteLength === HASH_BYTES,
  'not 32 bytes',
)
const index = z.int().min(0).max(pieceCount(BLOB_BYTES_MAX))
const sizeBytes = z.int().min(0).max(BLOB_BYTES_MAX)

/** How the requester will keep a blob. See "Authorisation" in spec.md. */
export const blobUse = z.object({
  /** The image repository that it is for; empty for other content. */
  repository: z.string().max(512).exactOptional(),
  /** The requester treats that repository as private or, without one, the blob. */
  private: z.literal(true).exactOptional(),
})
/** The network is the open one by default. */
const scope = { network: bytes32.exactOptional(), ...blobUse.shape }
/** In a request: the pieces may be compressed. In the answer: they are. */
const zstd = z.literal(true).exactOptional()
const run = { digest: bytes32, from: index, count: z.int().min(1).max(GET_PIECES_MAX) }
const requestSchema = z.discriminatedUnion('op', [
  z.object({ op: z.literal('have'), digests: z.array(bytes32).min(1).max(HAVE_DIGESTS_MAX), ...scope }),
  z.object({
    op: z.literal('hashes'),
    digest: bytes32,
    from: index,
    count: z.int().min(0).max(HASHES_MAX),
    ...scope,
  }),
  z.object({ op: z.literal('get'), ...run, zstd, ...scope }),
  z.object({
    op: z.literal('delta'),
    ...run,
    count: index.min(1),
    bits: z.int().min(CHUNK_BITS.min).max(CHUNK_BITS.max),
    ...scope,
  }),
])
/** Any request, known here or not: a later version may ask more. */
const anyRequest = z.looseObject({ op: z.string().max(32) })

/** This version's refusal codes, with their error messages. */
const REFUSALS = {
  absent: 'it does not have it',
  range: 'it says that the blob ends before the pieces asked for',
  private: 'its copy is private',
  busy: 'it is busy',
  unknown: 'it does not support the request',
} as const
/** Unknown codes from later versions are passed through. */
const refused = z.object({ error: z.string().regex(/^[a-z-]{1,32}$/) })
const bitmap = bytesUpTo(pieceCount(BLOB_BYTES_MAX) / 8)
const holding = z.object({
  sizeBytes,
  /** All of them, or a bitmap: bit 0x80 of byte 0 is piece 0. */
  pieces: z.union([z.literal('all'), bitmap]),
})
const haveAnswer = z.object({ have: z.array(holding.nullable()).max(HAVE_DIGESTS_MAX) })
const hashesAnswer = z.object({
  sizeBytes,
  root: bytes32,
  hashes: bytesUpTo(HASHES_MAX * HASH_BYTES),
  /** Set by a peer with only these pieces. It uses the hash list but does not vouch for it. */
  pieces: bitmap.exactOptional(),
  /** Peers that recently requested the blob from the responder. */
  askers: z
    .array(
      z
        .string()
        .max(PEER_ID_CHARS_MAX)
        .regex(/^[\w-]+$/),
    )
    .max(ASKERS_MAX)
    .exactOptional(),
  /** The signed list (list-statement.ts). Not verified here. */
  signed: bytesUpTo(LIST_STATEMENT_BYTES_MAX).exactOptional(),
})
const getAnswer = z.object({ lengthBytes: z.int().min(1), zstd })
const deltaAnswer = z.object({ ready: z.literal(true) })
const segmentHead = z.object({ lengthBytes: z.int().min(1), sizeBytes: z.int().min(1).max(SEGMENT_BYTES_MAX) })

export type PieceRequest = z.infer<typeof requestSchema>
export type DeltaRequest = Extract<PieceRequest, { op: 'delta' }>
/** Raw bytes, whose length goes into the frame before them. */
export type Bytes = { lengthBytes: number; zstd?: true; chunks: AsyncIterable<Uint8Array> }
/** Yields the segments of a difference from a base with these checksums. */
export type Delta = (checksums: Uint8Array) => AsyncIterable<Bytes & { sizeBytes: number }>
export type BlobUse = z.infer<typeof blobUse>
export type Refused = { error: keyof typeof REFUSALS }
/** What a peer says it has of a blob. */
export type Holding = z.infer<typeof holding>
/** Size, root and some piece hashes of a blob, as a peer states them. */
export type PieceHashes = z.infer<typeof hashesAnswer>

type ListTerms = {
  sizeBytesMax: number
  /** Awaited with the stated size before a list is read beyond its first answer. Throws to refuse it. */
  admit?: ((sizeBytes: number) => Promise<void>) | undefined
}

/** Exported for the vectors. */
export const encodeRequest = (request: PieceRequest): Uint8Array => encodeCbor(request)

/** @throws {WireError} `malformed` */
export function decodeRequest(bytes: Uint8Array): PieceRequest | 'unknown' {
  const { op } = decodeCbor(bytes, anyRequest)
  if (op !== 'have' && op !== 'hashes' && op !== 'get' && op !== 'delta') return 'unknown'
  return decodeCbor(bytes, requestSchema)
}

export class PieceAsker {
  /** The fields that every request has. */
  readonly scope: Pick<PieceRequest, 'network'> & BlobUse
  readonly #frames: Frames
  /** Whether the pieces of the latest answer are compressed. */
  #isCompressed = false

  /** Asks in a closed network, if one is given. */
  constructor(frames: Frames, network?: Uint8Array, use: BlobUse = {}) {
    this.#frames = frames
    this.scope = network ? { network, ...use } : {}
  }

  /** One entry for each digest: null where the peer has nothing of it. */
  async have(digests: Uint8Array[], signal: AbortSignal): Promise<(Holding | null)[]> {
    await this.#ask({ op: 'have', digests }, signal)
    const { have } = decodeAnswer(await this.#read(signal), haveAnswer)
    if (have.length !== digests.length) throw new WireError('malformed', 'a reply with the wrong number of digests')
    for (const one of have) {
      if (one && one.pieces !== 'all' && one.pieces.byteLength !== Math.ceil(pieceCount(one.sizeBytes) / 8))
        throw new WireError('malformed', 'a bitmap of the wrong length for the blob')
    }
    return have
  }

  /**
   * Fetches a small blob's hash list and first piece in one round trip. The piece is omitted if the peer lacks it or the blob is empty.
   *
   * @throws {WireError} as `hashes`.
   */
  async hashesAndFirst(
    digest: Uint8Array,
    { sizeBytesMax }: { sizeBytesMax: number },
    signal: AbortSignal,
  ): Promise<{ stated: PieceHashes; first: Uint8Array | undefined }> {
    await this.#ask({ op: 'hashes', digest, from: 0, count: HASHES_MAX }, signal)
    await this.#ask({ op: 'get', digest, from: 0, count: 1 }, signal)
    const list = await this.#readSomeHashes(HASHES_MAX, signal).catch((error: unknown) => refusalOr(error))
    const lengthBytes = await this.readGet(signal).catch((error: unknown) => refusalOr(error))
    const expectedBytes = list instanceof WireError ? PIECE_BYTES : rangeBytes(list.sizeBytes, 0, 1)
    let first: Uint8Array | undefined
    if (typeof lengthBytes === 'number') {
      const isExpected = list instanceof WireError ? lengthBytes <= expectedBytes : lengthBytes === expectedBytes
      if (!isExpected) throw new WireError('malformed', `it has ${lengthBytes} bytes in place of ${expectedBytes}`)
      first = new Uint8Array(lengthBytes)
      await this.readInto(first, signal)
    }
    if (list instanceof WireError) throw list
    return { stated: await this.#restOf(list, digest, { sizeBytesMax }, signal), first }
  }

  /** Requests a partial holder's current pieces without waiting. `readPieces` reads the replies in order. */
  async askPieces(digest: Uint8Array, signal: AbortSignal): Promise<void> {
    await this.#ask({ op: 'hashes', digest, from: 0, count: 0 }, signal)
  }

  /** The answer to the oldest `askPieces` not yet answered: size, root and, unless it has all of them, the pieces. */
  readPieces(signal: AbortSignal): Promise<PieceHashes> {
    return this.#readSomeHashes(0, signal)
  }

  /**
   * The whole list of a blob's piece hashes, checked against the root that the peer states; or, when its size and root are `known`, no list.
   *
   * @throws {WireError} `refused` when the blob is larger than `sizeBytesMax`; `mismatch` when list and root don't fit; `absent` when a peer
   *   with part of the blob changes its list meanwhile.
   */
  async hashes(
    digest: Uint8Array,
    { known, ...terms }: ListTerms & { known?: ListId | undefined },
    signal: AbortSignal,
  ): Promise<PieceHashes> {
    const first = await this.#someHashes(digest, 0, known ? 0 : HASHES_MAX, signal)
    if (known && isSameList(known, first) && first.sizeBytes <= terms.sizeBytesMax) return first
    return await this.#restOf(first, digest, terms, signal)
  }

  /** Fetches the rest of a hash list and verifies the whole. */
  async #restOf(
    first: PieceHashes,
    digest: Uint8Array,
    { sizeBytesMax, admit }: ListTerms,
    signal: AbortSignal,
  ): Promise<PieceHashes> {
    if (first.sizeBytes > sizeBytesMax)
      throw new WireError('refused', `it has ${first.sizeBytes} bytes, more than the ${sizeBytesMax} that are wanted`)
    const count = pieceCount(first.sizeBytes)
    if (count > HASHES_MAX) await admit?.(first.sizeBytes)
    const parts = [first.hashes]
    for (let have = first.hashes.byteLength / HASH_BYTES; have < count;) {
      const next = await this.#someHashes(digest, have, Math.min(HASHES_MAX, count - have), signal)
      if (!isSameList(next, first))
        throw new WireError(
          first.pieces || next.pieces ? 'absent' : 'mismatch',
          'a piece list that changed while it was read',
        )
      if (next.hashes.byteLength === 0) throw new WireError('malformed', 'a truncated piece list')
      parts.push(next.hashes)
      have += next.hashes.byteLength / HASH_BYTES
    }
    const hashes = Buffer.concat(parts)
    if (hashes.byteLength !== count * HASH_BYTES) throw new WireError('malformed', 'a piece list of the wrong length')
    const root = await merkleRootInTurns(hashes, () => this.#frames.turn())
    if (Buffer.compare(root, first.root) !== 0)
      throw new WireError('mismatch', 'a piece list whose root is not the one that was stated')
    return { ...first, hashes }
  }

  /** Asks for pieces without waiting; `readGet` then reads the answers in the order of asking. */
  async askGet(digest: Uint8Array, from: number, count: number, signal: AbortSignal): Promise<void> {
    await this.#ask({ op: 'get', digest, from, count, zstd: true }, signal)
  }

  /** Asks for the first `count` pieces as a difference from a base. `readSegment` reads the answer. */
  async askDelta(digest: Uint8Array, count: number, { bits, checksums }: Base, signal: AbortSignal): Promise<void> {
    await this.#ask({ op: 'delta', digest, from: 0, count, bits }, signal)
    decodeAnswer(await this.#read(signal), deltaAnswer)
    await this.#frames.write(checksums, signal)
  }

  /** How many bytes follow, for `readInto` to read, and how many of the `missingBytes` they yield. */
  async readSegment(missingBytes: number, signal: AbortSignal): Promise<z.infer<typeof segmentHead>> {
    const head = decodeCbor(await this.#read(signal), segmentHead)
    // Segments of a few bytes would let a peer take for ever.
    const isSized = head.sizeBytes <= missingBytes && head.sizeBytes >= Math.min(missingBytes, PIECE_BYTES)
    this.#isCompressed = false
    if (isSized && head.lengthBytes <= encodedBytesMax(head.sizeBytes)) return head
    throw new WireError('malformed', 'a segment of the wrong size')
  }

  /** The answer to the oldest `askGet` not yet answered: how many bytes of pieces follow, for `readInto` to read. */
  async readGet(signal: AbortSignal): Promise<number> {
    const answer = decodeGetAnswer(await this.#read(signal))
    this.#isCompressed = answer.zstd === true
    return answer.lengthBytes
  }

  /** After `readGet`, the target must have the length of the next piece. */
  async readInto(target: Uint8Array, signal: AbortSignal): Promise<void> {
    if (!this.#isCompressed) return await this.#frames.readInto(target, signal)
    target.set(decompressPiece(await this.#read(signal, target.byteLength), target.byteLength))
  }

  async #someHashes(digest: Uint8Array, from: number, count: number, signal: AbortSignal): Promise<PieceHashes> {
    await this.#ask({ op: 'hashes', digest, from, count }, signal)
    return await this.#readSomeHashes(count, signal)
  }

  async #readSomeHashes(count: number, signal: AbortSignal): Promise<PieceHashes> {
    return decodeHashesAnswer(await this.#read(signal), count)
  }

  async #ask(request: PieceRequest, signal: AbortSignal): Promise<void> {
    await this.#frames.write(encodeRequest({ ...request, ...this.scope }), signal)
  }

  async #read(signal: AbortSignal, bytesMax = FRAME_BYTES_MAX): Promise<Uint8Array> {
    const bytes = await this.#frames.read(signal, bytesMax)
    if (!bytes) throw new WireError('closed', 'the peer closed the stream before it answered')
    return bytes
  }
}

/** Whether the peer declined but the stream is still usable. */
export function isRefusal(error: unknown): error is WireError {
  return error instanceof WireError && ['absent', 'private', 'refused', 'busy'].includes(error.code)
}

/** The header that precedes the pieces of a `get`. */
export const encodeGetAnswer = (lengthBytes: number): Uint8Array => encodeCbor({ lengthBytes })

/** @throws {WireError} `absent` or `refused` when the peer says no, `malformed` */
export function decodeGetAnswer(bytes: Uint8Array): z.infer<typeof getAnswer> {
  return decodeAnswer(bytes, getAnswer)
}

/** The answer to a question for `count` hashes. @throws {WireError} as `decodeGetAnswer` */
export function decodeHashesAnswer(bytes: Uint8Array, count: number): PieceHashes {
  const answer = decodeAnswer(bytes, hashesAnswer)
  if (answer.pieces && answer.pieces.byteLength !== Math.ceil(pieceCount(answer.sizeBytes) / 8))
    throw new WireError('malformed', 'a bitmap of the wrong length for the blob')
  if (answer.hashes.byteLength % HASH_BYTES !== 0 || answer.hashes.byteLength > count * HASH_BYTES)
    throw new WireError('malformed', 'a piece list of the wrong length')
  return answer
}

function decodeAnswer<T extends object>(bytes: Uint8Array, schema: z.ZodType<T>): T {
  const answer = decodeCbor<T | z.infer<typeof refused>>(bytes, z.union([refused, schema]))
  if (!('error' in answer)) return answer
  const { error } = answer as z.infer<typeof refused>
  const words = Object.hasOwn(REFUSALS, error) ? REFUSALS[error as keyof typeof REFUSALS] : `it refused: ${error}`
  throw new WireError(error === 'absent' || error === 'private' || error === 'busy' ? error : 'refused', words)
}

/** A refusal leaves the stream in order: the next answer can be read. */
function refusalOr(error: unknown): WireError {
  if (isRefusal(error)) return error
  throw error
}

/**
 * The responder's data source. Pieces may come in chunks of any size that total `lengthBytes`. An undefined `network` means the open
 * network.
 */
export type PieceHolder = {
  have(digest: Uint8Array, signal: AbortSignal, network: Uint8Array | undefined, use?: BlobUse): Promise<Holding | null>
  hashes(
    digest: Uint8Array,
    from: number,
    count: number,
    signal: AbortSignal,
    network: Uint8Array | undefined,
    use?: BlobUse,
  ): Promise<PieceHashes | Refused>
  get(
    digest: Uint8Array,
    from: number,
    count: number,
    signal: AbortSignal,
    network: Uint8Array | undefined,
    use?: BlobUse,
  ): Promise<Bytes | Refused>
  delta?(request: DeltaRequest, signal: AbortSignal): Promise<Delta | Refused>
}

/**
 * Answers requests until the peer ends its side. A failure in the middle of pieces is thrown, and the caller resets the stream: short of
 * that there is no way to tell the peer.
 *
 * @param frames if they are slow, pieces are compressed, and the holder must yield each piece as one chunk.
 * @param onProgress called for every request and every chunk written, so that the caller can tell a stream that stands still.
 * @throws {WireError}
 */
export async function answerPieces(
  frames: Pick<Frames, 'read' | 'write' | 'writeBytes' | 'turn'> & { isSlow?(): boolean },
  holder: PieceHolder,
  signal: AbortSignal,
  onProgress: (writtenBytes: number) => void,
): Promise<void> {
  const send = async ({ chunks, ...head }: Bytes) => {
    await frames.write(encodeCbor(head), signal)
    for await (const chunk of chunks) {
      const { byteLength } = chunk
      await frames.writeBytes(head.zstd ? encodeFrame(await compressPiece(chunk)) : chunk, signal)
      onProgress(byteLength)
    }
  }
  for (;;) {
    const bytes = await frames.read(signal, REQUEST_BYTES_MAX)
    if (!bytes) return
    onProgress(0)
    const request = decodeRequest(bytes)
    if (request === 'unknown') {
      await frames.write(encodeCbor({ error: 'unknown' }), signal)
    } else if (request.op === 'have') {
      await frames.write(encodeCbor({ have: await haveAll(request, holder, frames, signal) }), signal)
    } else if (request.op === 'hashes') {
      const { digest, from, count, network, op: _op, ...use } = request
      await frames.write(encodeCbor(await holder.hashes(digest, from, count, signal, network, use)), signal)
    } else if (request.op === 'get') {
      const { digest, from, count, network, zstd: mayCompress, op: _op, ...use } = request
      const answer = await holder.get(digest, from, count, signal, network, use)
      if ('error' in answer) await frames.write(encodeCbor(answer), signal)
      else await send(mayCompress && frames.isSlow?.() ? { ...answer, zstd: true } : answer)
    } else {
      const delta = (await holder.delta?.(request, signal)) ?? { error: 'unknown' }
      await frames.write(encodeCbor('error' in delta ? delta : { ready: true }), signal)
      if ('error' in delta) continue
      const checksums = await frames.read(signal, CHECKSUMS_BYTES_MAX)
      if (!checksums) return
      for await (const segment of delta(checksums)) await send(segment)
    }
  }
}

/** Large bitmaps could overflow the frame. Those that do not fit become null and must be requested individually. */
async function haveAll(
  { digests, network, op: _op, ...use }: Extract<PieceRequest, { op: 'have' }>,
  holder: PieceHolder,
  frames: Pick<Frames, 'turn'>,
  signal: AbortSignal,
): Promise<(Holding | null)[]> {
  const answers: (Holding | null)[] = []
  let roomBytes = FRAME_BYTES_MAX - HAVE_DIGESTS_MAX * 64
  for (const digest of digests) {
    // Each digest costs as much as a request of its own.
    if (answers.length > 0) await frames.turn()
    const one = await holder.have(digest, signal, network, use)
    if (one && one.pieces !== 'all') roomBytes -= one.pieces.byteLength
    answers.push(roomBytes < 0 ? null : one)
  }
  return answers
}

/** The part of a blob that a `get` asks for, in bytes; undefined when it begins or ends behind the blob's end. */
export function getRange(
  blobBytes: number,
  from: number,
  count: number,
): { offset: number; lengthBytes: number } | undefined {
  if (from + count > pieceCount(blobBytes)) return undefined
  return { offset: from * PIECE_BYTES, lengthBytes: rangeBytes(blobBytes, from, count) }
}
