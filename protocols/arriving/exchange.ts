/**
 * Both sides of `/undernet/arriving/1`, which streams a blob in order over a network stream, even while the responder is still downloading
 * it from upstream. See spec.md. The caller handles authorisation and peer selection.
 */
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import type { Frames } from '../frame.ts'
import { blobUse } from '../pieces/exchange.ts'

export const ARRIVING_PROTOCOL = '/undernet/arriving/1'
/** Fits any request or reply, with room for future fields. */
const MESSAGE_BYTES_MAX = 1_024
/** Other receivers that a busy responder can refer the requester to. */
export const FOLLOWERS_MAX = 8
/** Bytes read at once: what the receiver writes in one go. */
const CHUNK_BYTES = 256 * 1024

const bytes32 = z.custom<Uint8Array>((value) => value instanceof Uint8Array && value.byteLength === 32, 'not 32 bytes')
const requestSchema = z.object({
  digest: bytes32,
  from: z.int().min(0).max(Number.MAX_SAFE_INTEGER),
  ...blobUse.shape,
})
const answerSchema = z.union([
  z.object({ sizeBytes: z.int().min(0).max(Number.MAX_SAFE_INTEGER) }),
  z.object({ error: z.string().max(32), followers: z.array(bytes32).max(FOLLOWERS_MAX).optional() }),
])

export type ArrivingRequest = z.infer<typeof requestSchema>
/** `followers` are the node keys of peers already receiving the blob from the busy responder. */
export type ArrivingAnswer = { sizeBytes: number } | { error: string; followers?: Uint8Array[] | undefined }

export const encodeArrivingRequest = (request: ArrivingRequest): Uint8Array => encodeCbor(request)
/** @throws {WireError} `malformed` */
export const decodeArrivingRequest = (bytes: Uint8Array): ArrivingRequest => decodeCbor(bytes, requestSchema)
export const encodeArrivingAnswer = (answer: ArrivingAnswer): Uint8Array => encodeCbor(answer)
/** @throws {WireError} `malformed` */
export const decodeArrivingAnswer = (bytes: Uint8Array): ArrivingAnswer => decodeCbor(bytes, answerSchema)

/**
 * Asks for a blob from an offset on.
 *
 * @throws {WireError} `closed`, `malformed`, `too-large`; `mismatch` for another size than is expected
 */
export async function askArriving(
  frames: Frames,
  request: ArrivingRequest,
  sizeBytes: number,
  signal: AbortSignal,
): Promise<{ bytes: AsyncGenerator<Uint8Array> } | { error: string; followers: Uint8Array[] }> {
  await frames.write(encodeArrivingRequest(request), signal)
  const frame = await frames.read(signal, MESSAGE_BYTES_MAX)
  if (!frame) throw new WireError('closed', 'the peer closed the stream instead of answering')
  const answer = decodeArrivingAnswer(frame)
  if ('error' in answer) return { error: answer.error, followers: answer.followers ?? [] }
  if (answer.sizeBytes !== sizeBytes)
    throw new WireError('mismatch', `a blob of ${answer.sizeBytes} bytes in place of ${sizeBytes}`)
  return { bytes: rawBytes(frames, sizeBytes - request.from, signal) }
}

/**
 * Serves a stream's single request. `give` returns the blob's size and exactly the bytes from the offset to that size.
 *
 * @throws {WireError} `malformed`, `too-large`, `closed`
 */
export async function answerArriving(
  frames: Frames,
  give: (
    request: ArrivingRequest,
  ) => Promise<{ sizeBytes: number; bytes: AsyncIterable<Uint8Array> } | Extract<ArrivingAnswer, { error: string }>>,
  signal: AbortSignal,
): Promise<void> {
  const frame = await frames.read(signal, MESSAGE_BYTES_MAX)
  if (!frame) return
  const given = await give(decodeArrivingRequest(frame))
  if ('error' in given) return await frames.write(encodeArrivingAnswer(given), signal)
  await frames.write(encodeArrivingAnswer({ sizeBytes: given.sizeBytes }), signal)
  for await (const chunk of given.bytes) await frames.writeBytes(chunk, signal)
}

async function* rawBytes(frames: Frames, count: number, signal: AbortSignal): AsyncGenerator<Uint8Array> {
  for (let left = count; left > 0;) {
    const chunk = await frames.readBytes(Math.min(left, CHUNK_BYTES), signal)
    left -= chunk.byteLength
    yield chunk
  }
}
