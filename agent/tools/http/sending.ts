/**
 * Sends file contents as a response body with double buffering: one buffer is filled while the other is written. A stream of chunks would cost three
 * times the CPU, mostly for allocation.
 */
import type { FastifyReply } from 'fastify'
import { untilAborted } from '../../base/abort.ts'
import { giveBack } from '../../linux/memory.ts'

/** Small enough for both buffers to stay in a core's cache. */
const BUFFER_BYTES = 256 * 1024

export type Readable = { readInto(buffer: Uint8Array, offset: number): Promise<void> }

/**
 * Resolves once the last byte has been handed to the kernel. The status and headers, including the length, must already be set. `signal` should fire
 * when the client disconnects.
 *
 * @throws read errors and the signal's reason. The connection is then destroyed, so the client cannot mistake a partial body for a complete one.
 */
export async function sendBytes(
  reply: FastifyReply,
  source: Readable,
  { offset, length }: { offset: number; length: number },
  signal: AbortSignal,
): Promise<void> {
  reply.hijack()
  const { raw } = reply
  try {
    signal.throwIfAborted()
    raw.writeHead(reply.statusCode, reply.getHeaders() as Record<string, string | number>)
    const end = offset + length
    const buffers = [length, length - BUFFER_BYTES].map((bytes) =>
      Buffer.allocUnsafeSlow(Math.min(Math.max(0, bytes), BUFFER_BYTES)),
    )
    const filled = async (turn: number) => {
      const from = offset + turn * BUFFER_BYTES
      const buffer = (buffers[turn % 2] as Buffer).subarray(0, Math.max(0, end - from))
      if (buffer.byteLength > 0) await source.readInto(buffer, from)
      return buffer
    }
    for (let turn = 0, next = filled(0); ; turn++) {
      const buffer = await next
      if (buffer.byteLength === 0) break
      next = filled(turn + 1)
      next.catch(() => {})
      await untilAborted(written(raw, buffer), signal)
    }
    raw.end()
    for (const buffer of buffers) giveBack(buffer)
  } catch (error) {
    raw.destroy()
    throw error
  }
}

function written(raw: FastifyReply['raw'], bytes: Uint8Array): Promise<void> {
  return new Promise((resolve, reject) => raw.write(bytes, (error) => (error ? reject(error) : resolve())))
}
