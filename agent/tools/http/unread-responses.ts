/** Limits the memory that each local user can hold by not reading responses. Streamed ones wait for their reader, and need no limit. */
import type { ServerResponse } from 'node:http'
import type { FastifyInstance } from 'fastify'
import { accountBehind } from './user-turns.ts'

/** The limit on connections is enough for responses up to this size. */
const SMALL_BYTES = 256 * 1024
/** For each user: 32 of the largest manifests. A new response beyond this closes that user's oldest. */
export const UNREAD_BYTES_MAX = 128 * 1024 * 1024

export function limitUnreadResponses(app: FastifyInstance): void {
  /** Oldest first. */
  const unread = new Map<ServerResponse, { account: number; sizeBytes: number }>()
  const add = (response: ServerResponse, account: number, sizeBytes: number) => {
    if (response.destroyed) return
    let totalBytes = sizeBytes
    for (const [older, held] of [...unread].reverse()) {
      if (held.account !== account) continue
      totalBytes += held.sizeBytes
      if (totalBytes > UNREAD_BYTES_MAX) older.destroy()
    }
    unread.set(response, { account, sizeBytes })
    response.once('close', () => unread.delete(response))
  }
  app.addHook('onSend', ({ socket }, { raw }, payload, done) => {
    // Node would keep a string beside its encoded copy.
    const body = typeof payload === 'string' ? Buffer.from(payload) : payload
    const sizeBytes = body instanceof Uint8Array ? body.length : 0
    if (sizeBytes > SMALL_BYTES) void accountBehind(socket).then((account) => add(raw, account, sizeBytes))
    done(null, body)
  })
}
