/** The body of a `cache-key` record, in which a member names the key that signs its Nix builds. See spec.md. */
import { z } from 'zod'
import { safeParseAs } from '../schema.ts'

export const CACHE_KEY = { kind: 'cache-key', name: 'self' } as const
const SIGNER_LENGTH_MAX = 256

/** Unknown fields are ignored: later versions add some. */
const cacheKeyBody = z.object({ v: z.int().min(1), signer: z.string().max(SIGNER_LENGTH_MAX) })
export type CacheKeyBody = z.infer<typeof cacheKeyBody>

/** The key as `name:base64`, not validated; undefined if the body is malformed. */
export function cacheKeyIn(body: unknown): string | undefined {
  return safeParseAs(cacheKeyBody, body).data?.signer
}
