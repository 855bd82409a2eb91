/**
 * The subset of gRPC framing that xDS streams need: uncompressed, length-prefixed messages and a status in the trailers. See
 * https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md
 */

import type { IncomingHttpHeaders, ServerHttp2Stream } from 'node:http2'
import { UnreadBytes } from '../../../base/unread-bytes.ts'

/** Envoy's first request lists its extensions, which takes about 100 KB. */
const MESSAGE_BYTES_MAX = 1024 * 1024
const PREFIX_BYTES = 5
const CONTENT_TYPE = 'application/grpc'

/** https://grpc.github.io/grpc/core/md_doc_statuscodes.html */
export const STATUS = { ok: 0, invalidArgument: 3, resourceExhausted: 8, unimplemented: 12, unavailable: 14 } as const
export type Status = (typeof STATUS)[keyof typeof STATUS]

export class GrpcFault extends Error {
  override readonly name = 'GrpcFault'
  readonly status: Status

  constructor(status: Status, message: string) {
    super(message)
    this.status = status
  }
}

/** A client can reset a stream at any moment, and Node throws when headers or trailers are sent on it afterwards. */
export function isOpen(stream: ServerHttp2Stream): boolean {
  return !stream.destroyed && !stream.closed
}

export function isGrpc(headers: IncomingHttpHeaders): boolean {
  return headers[':method'] === 'POST' && (headers['content-type'] ?? '').startsWith(CONTENT_TYPE)
}

/** Sends the response headers. `end` sends the status. */
export function begin(stream: ServerHttp2Stream): void {
  stream.respond({ ':status': 200, 'content-type': `${CONTENT_TYPE}+proto` }, { waitForTrailers: true })
}

/** Ends a stream on which `begin` was called. */
export function end(stream: ServerHttp2Stream, status: Status, message = ''): void {
  if (stream.destroyed || stream.writableEnded) return
  const trailers = {
    'grpc-status': String(status),
    ...(message !== '' && { 'grpc-message': encodeURIComponent(message) }),
  }
  stream.once('wantTrailers', () => isOpen(stream) && stream.sendTrailers(trailers))
  stream.end()
}

/** Ends a stream without messages. Node then closes it. A reset from here could overtake the status. */
export function refuse(stream: ServerHttp2Stream, status: Status, message: string): void {
  const trailers = { 'grpc-status': String(status), 'grpc-message': encodeURIComponent(message) }
  stream.respond({ ':status': 200, 'content-type': CONTENT_TYPE, ...trailers }, { endStream: true })
}

export function frame(message: Uint8Array): Uint8Array {
  const prefix = Buffer.alloc(PREFIX_BYTES)
  prefix.writeUInt32BE(message.byteLength, 1)
  return Buffer.concat([prefix, message])
}

/**
 * Yields a stream's messages as they arrive.
 *
 * @throws {GrpcFault} if a message is too large, compressed or truncated.
 */
export async function* messages(stream: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array> {
  const unread = new UnreadBytes()
  for await (const chunk of stream) {
    unread.append(chunk)
    while (unread.bytes.length >= PREFIX_BYTES) {
      const length = unread.bytes.readUInt32BE(1)
      if (unread.bytes[0] !== 0) throw new GrpcFault(STATUS.unimplemented, 'compressed messages are not supported')
      if (length > MESSAGE_BYTES_MAX)
        throw new GrpcFault(STATUS.resourceExhausted, `a message may have at most ${MESSAGE_BYTES_MAX} bytes`)
      if (unread.bytes.length < PREFIX_BYTES + length) break
      yield unread.take(PREFIX_BYTES + length).subarray(PREFIX_BYTES)
    }
  }
  if (unread.bytes.length > 0) throw new GrpcFault(STATUS.invalidArgument, 'truncated message')
}
