/**
 * Both sides of `/undernet/records/1`, by which two nodes reconcile their records. See spec.md.
 *
 * The dialler sends one request frame at a time, and the stateless responder answers each with one frame. Reconciliation narrows from 256
 * bucket digests to publisher digests, slice digests (for large publishers), record positions and records. Lists are packed as
 * fixed-width entries. An oversized reply is truncated to a non-empty prefix, and the requester asks for the rest.
 */
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import type { Frames } from '../frame.ts'
import { PUBLISHER_RECORDS_MAX, RECORD_BYTES_MAX, TAG_BYTES } from './record.ts'

export const RECORDS_PROTOCOL = '/undernet/records/1'

/** One for each value of the first byte of a publisher's key. */
export const BUCKETS = 256
/** A publisher with more records than fit in one list of positions is compared in slices, by the first ten bits of the tag. */
export const SLICES = 1_024
export const POSITIONS_MAX = PUBLISHER_RECORDS_MAX
/** Digests are compared, never searched for: a collision needs 2^64 work and hides only the colliding publisher's own records. */
export const DIGEST_BYTES = 16
const PUBLISHER_BYTES = 32
const ID_BYTES = 32
const SLICE_BYTES = 2
/** Publishers in one answer, about half of a frame. No store keeps more. */
const PUBLISHERS_MAX = 10_000
/** Publishers in one request for positions, and records in one request for records. */
export const ASKED_MAX = 1_024
/** Values of one message: that many records, and room for fields of later versions. */
const MESSAGE_VALUES_MAX = 2 * ASKED_MAX
/** An answer stops growing here; with one more record of the largest size it still fits a frame. */
const ANSWER_BYTES_MAX = 512 * 1024
/** A long answer is built in turns of this length. */
const TURN_MS = 5

const SUMMARY_ENTRY_BYTES = PUBLISHER_BYTES + 4 + DIGEST_BYTES
const POSITION_BYTES = TAG_BYTES + 8 + ID_BYTES

/** What a node holds of one publisher. */
export type PublisherDigest = { publisher: Uint8Array; count: number; digest: Uint8Array }
/** A record's key and version. */
export type Position = { tag: Uint8Array; seq: number; id: Uint8Array }
export type OfferResult = { accepted: number; refused: number }

/** What the answering side reads and writes. */
export type RecordHoldings = {
  readonly network: Uint8Array
  now(): number
  /** Brings the next two up to date. */
  recount(): Promise<void>
  /** BUCKETS × DIGEST_BYTES. */
  bucketDigests(): Uint8Array
  /** The publishers in these buckets, sorted. */
  publishers(buckets: Uint8Array): PublisherDigest[]
  /** SLICES × DIGEST_BYTES. */
  sliceDigests(publisher: Uint8Array): Uint8Array
  /** At most POSITIONS_MAX, newest first; empty for an unknown publisher or slice. */
  positions(publisher: Uint8Array, slice?: number): Position[]
  /** The record's bytes. */
  fetch(id: Uint8Array): Uint8Array | undefined
  /** @throws {WireError} when one of them is not a record at all: the peer's fault. */
  offer(records: Uint8Array[]): Promise<OfferResult>
  /** Receives the requester's current time. */
  onClock(peerNow: number): void
}

const bytes = z.custom<Uint8Array>((value) => value instanceof Uint8Array, 'not bytes')
const packed = (entryBytes: number, entriesMax: number) =>
  bytes.refine(
    (list) => list.byteLength % entryBytes === 0 && list.byteLength <= entryBytes * entriesMax,
    `not a list of at most ${entriesMax} entries of ${entryBytes} bytes`,
  )
const record = bytes.refine((one) => one.byteLength <= RECORD_BYTES_MAX, 'a record over the limit')
const publisherKey = bytes.refine((one) => one.byteLength === PUBLISHER_BYTES, 'not a key')
const timeMs = z.int().min(0)

const request = z.discriminatedUnion('ask', [
  z.object({ ask: z.literal('summary'), network: packed(32, 1), now: timeMs }),
  z.object({ ask: z.literal('publishers'), buckets: packed(1, BUCKETS) }),
  z.object({ ask: z.literal('positions'), publishers: packed(PUBLISHER_BYTES, ASKED_MAX) }),
  z.object({ ask: z.literal('slices'), publisher: publisherKey }),
  z.object({ ask: z.literal('slice-positions'), publisher: publisherKey, slices: packed(SLICE_BYTES, SLICES) }),
  z.object({ ask: z.literal('records'), ids: packed(ID_BYTES, ASKED_MAX) }),
  z.object({ ask: z.literal('offer'), records: z.array(record).max(ASKED_MAX) }),
])
type Request = z.infer<typeof request>

const summaryAnswer = z.object({ buckets: packed(DIGEST_BYTES, BUCKETS), now: timeMs })
const publishersAnswer = z.object({ publishers: packed(SUMMARY_ENTRY_BYTES, PUBLISHERS_MAX) })
const slicesAnswer = z.object({ slices: packed(DIGEST_BYTES, SLICES) })
const positionsAnswer = z.object({ positions: z.array(packed(POSITION_BYTES, POSITIONS_MAX)).max(ASKED_MAX) })
const recordsAnswer = z.object({ records: z.array(record.nullable()).max(ASKED_MAX) })
const offerAnswer = z.object({ accepted: z.int().min(0), refused: z.int().min(0) })
const errorAnswer = z.object({ error: z.string().regex(/^[a-z-]{1,64}$/) })

/** The requester. Each method is one round trip. */
export class RecordsAsker {
  readonly #frames: Frames

  constructor(frames: Frames) {
    this.#frames = frames
  }

  /** @throws {WireError} `refused` when the peer is not in this network. */
  async summary(network: Uint8Array, now: number, signal: AbortSignal): Promise<{ buckets: Uint8Array; now: number }> {
    const answer = await this.#ask({ ask: 'summary', network, now }, summaryAnswer, signal)
    if (answer.buckets.byteLength !== BUCKETS * DIGEST_BYTES) throw new WireError('malformed', 'not 256 digests')
    return answer
  }

  async publishers(buckets: Uint8Array, signal: AbortSignal): Promise<PublisherDigest[]> {
    const answer = await this.#ask({ ask: 'publishers', buckets }, publishersAnswer, signal)
    return split(answer.publishers, SUMMARY_ENTRY_BYTES).map((entry) => ({
      publisher: entry.subarray(0, PUBLISHER_BYTES),
      count: entry.readUInt32BE(PUBLISHER_BYTES),
      digest: entry.subarray(PUBLISHER_BYTES + 4),
    }))
  }

  /** Returns positions for a non-empty prefix of `publishers`. */
  positions(publishers: Uint8Array[], signal: AbortSignal): Promise<Position[][]> {
    return this.#positions({ ask: 'positions', publishers: Buffer.concat(publishers) }, publishers.length, signal)
  }

  /** Only for a peer that reports more than POSITIONS_MAX records of the publisher: others may not know this request. */
  async sliceDigests(publisher: Uint8Array, signal: AbortSignal): Promise<Uint8Array> {
    const { slices } = await this.#ask({ ask: 'slices', publisher }, slicesAnswer, signal)
    if (slices.byteLength !== SLICES * DIGEST_BYTES) throw new WireError('malformed', `not ${SLICES} digests`)
    return slices
  }

  /** Returns positions for a non-empty prefix of `wanted`. */
  slicePositions(publisher: Uint8Array, wanted: number[], signal: AbortSignal): Promise<Position[][]> {
    const slices = Buffer.alloc(wanted.length * SLICE_BYTES)
    for (const [nth, slice] of wanted.entries()) slices.writeUInt16BE(slice, nth * SLICE_BYTES)
    return this.#positions({ ask: 'slice-positions', publisher, slices }, wanted.length, signal)
  }

  async #positions(asked: Request, count: number, signal: AbortSignal): Promise<Position[][]> {
    const { positions } = await this.#ask(asked, positionsAnswer, signal)
    checkPart(positions.length, count)
    return positions.map((list) =>
      split(list, POSITION_BYTES).map((entry) => ({
        tag: entry.subarray(0, TAG_BYTES),
        seq: Number(entry.readBigUInt64BE(TAG_BYTES)),
        id: entry.subarray(TAG_BYTES + 8),
      })),
    )
  }

  /** Returns a non-empty prefix of the requested records, with null for those the peer no longer has. */
  async records(ids: Uint8Array[], signal: AbortSignal): Promise<(Uint8Array | null)[]> {
    const { records } = await this.#ask({ ask: 'records', ids: Buffer.concat(ids) }, recordsAnswer, signal)
    checkPart(records.length, ids.length)
    return records
  }

  /** Sends one page from `offerPages`. */
  offer(records: Uint8Array[], signal: AbortSignal): Promise<OfferResult> {
    return this.#ask({ ask: 'offer', records }, offerAnswer, signal)
  }

  async #ask<T>(question: Request, schema: z.ZodType<T>, signal: AbortSignal): Promise<T> {
    await this.#frames.write(encodeCbor(question), signal)
    const frame = await this.#frames.read(signal)
    if (!frame) throw new WireError('closed', 'the peer closed the stream instead of answering')
    const answer = decodeCbor(frame, z.union([errorAnswer, schema]), MESSAGE_VALUES_MAX)
    if (isError(answer)) throw new WireError('refused', `the peer answered: ${answer.error}`)
    return answer as T
  }
}

/**
 * Answers requests until the peer ends the stream. A request that breaks the rules is answered with its error code, and ends it too.
 *
 * @throws {WireError} if the peer violates the protocol.
 */
export async function answerRecords(frames: Frames, holdings: RecordHoldings, limits: AnswerLimits): Promise<void> {
  for (let asked = 0; ; asked++) {
    const frame = await frames.read(limits.signal())
    if (!frame) return
    try {
      if (asked >= limits.requestsMax) throw new WireError('too-large', `over ${limits.requestsMax} requests`)
      await limits.turn?.()
      const answer = await answerTo(decodeCbor(frame, request, MESSAGE_VALUES_MAX), holdings, limits)
      await frames.write(encodeCbor(answer), limits.signal())
    } catch (error) {
      if (error instanceof WireError && error.code !== 'closed')
        await frames.write(encodeCbor({ error: error.code }), limits.signal())
      throw error
    }
  }
}

export type AnswerLimits = {
  requestsMax: number
  /** Makes lists of positions and records shorter than usual, for a slow link. */
  answerBytesMax?: number | undefined
  /** The deadline for one wait on the peer. */
  signal(): AbortSignal
  /** Resolves when more work may be done for this peer. */
  turn?(): Promise<void>
}

async function answerTo(asked: Request, holdings: RecordHoldings, limits: AnswerLimits): Promise<unknown> {
  switch (asked.ask) {
    case 'summary':
      if (Buffer.compare(asked.network, holdings.network) !== 0) throw new WireError('refused', 'another network')
      holdings.onClock(asked.now)
      await holdings.recount()
      return { buckets: holdings.bucketDigests(), now: holdings.now() }
    case 'publishers':
      await holdings.recount()
      return { publishers: packPublishers(holdings.publishers(asked.buckets)) }
    case 'positions': {
      const lists = split(asked.publishers, PUBLISHER_BYTES)
        .values()
        .map((one) => packPositions(holdings.positions(one)))
      return { positions: await firstThatFit(lists, limits) }
    }
    case 'slices':
      return { slices: holdings.sliceDigests(asked.publisher) }
    case 'slice-positions': {
      const lists = split(asked.slices, SLICE_BYTES)
        .values()
        .map((slice) => packPositions(holdings.positions(asked.publisher, slice.readUInt16BE())))
      return { positions: await firstThatFit(lists, limits) }
    }
    case 'records': {
      const found = split(asked.ids, ID_BYTES)
        .values()
        .map((id) => holdings.fetch(id) ?? null)
      return { records: await firstThatFit(found, limits) }
    }
    case 'offer':
      return holdings.offer(asked.records)
  }
}

/** The slice of the record with this tag. */
export function sliceOf([first = 0, second = 0]: Uint8Array): number {
  return (first << 2) | (second >> 6)
}

/** Cuts a list of records into offers that fit a frame. */
export function* offerPages(records: Iterable<Uint8Array>): Iterable<Uint8Array[]> {
  let page: Uint8Array[] = []
  let sizeBytes = 0
  for (const one of records) {
    page.push(one)
    sizeBytes += one.byteLength
    if (sizeBytes < ANSWER_BYTES_MAX && page.length < ASKED_MAX) continue
    yield page
    page = []
    sizeBytes = 0
  }
  if (page.length > 0) yield page
}

async function firstThatFit<T extends Uint8Array | null>(list: Iterable<T>, limits: AnswerLimits): Promise<T[]> {
  let startedMs = performance.now()
  const fit: T[] = []
  let sizeBytes = 0
  for (const one of list) {
    fit.push(one)
    sizeBytes += one?.byteLength ?? 0
    if (sizeBytes >= (limits.answerBytesMax ?? ANSWER_BYTES_MAX)) break
    if (performance.now() - startedMs < TURN_MS) continue
    await limits.turn?.()
    startedMs = performance.now()
  }
  return fit
}

function packPublishers(list: PublisherDigest[]): Uint8Array {
  const listed = list.slice(0, PUBLISHERS_MAX)
  const entries = Buffer.alloc(listed.length * SUMMARY_ENTRY_BYTES)
  for (const [nth, { publisher, count, digest }] of listed.entries()) {
    const at = nth * SUMMARY_ENTRY_BYTES
    entries.set(publisher, at)
    entries.writeUInt32BE(count, at + PUBLISHER_BYTES)
    entries.set(digest, at + PUBLISHER_BYTES + 4)
  }
  return entries
}

function packPositions(list: Position[]): Uint8Array {
  const entries = Buffer.alloc(list.length * POSITION_BYTES)
  for (const [nth, { tag, seq, id }] of list.entries()) {
    const at = nth * POSITION_BYTES
    entries.set(tag, at)
    entries.writeBigUInt64BE(BigInt(seq), at + TAG_BYTES)
    entries.set(id, at + TAG_BYTES + 8)
  }
  return entries
}

function split(list: Uint8Array, entryBytes: number): Buffer[] {
  const whole = Buffer.from(list.buffer, list.byteOffset, list.byteLength)
  return Array.from({ length: list.byteLength / entryBytes }, (_, nth) =>
    whole.subarray(nth * entryBytes, (nth + 1) * entryBytes),
  )
}

function checkPart(answered: number, asked: number): void {
  if (answered === 0 || answered > asked) throw new WireError('malformed', 'not an answer to what was asked')
}

function isError(answer: unknown): answer is { error: string } {
  return typeof (answer as { error?: unknown }).error === 'string'
}
