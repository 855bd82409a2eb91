/** The body of a `used-names` record, in which an issuer lists the names of former members. See spec.md. */
import { z } from 'zod'
import { bytes32, memberName } from '../membership/statement.ts'
import { safeParseAs } from '../schema.ts'

export const USED_NAMES = { kind: 'used-names', name: 'self' } as const
/** A pair is three values, and a record holds 1,024. */
export const USED_NAMES_MAX = 320

/** Unknown fields are ignored: later versions add some. */
const usedNamesBody = z.object({
  v: z.int().min(1),
  names: z.array(z.tuple([memberName, bytes32])).max(USED_NAMES_MAX),
})
export type UsedNamesBody = z.infer<typeof usedNamesBody>

/** Each name with a key that had it; none if the body is malformed. */
export function usedNamesIn(body: unknown): UsedNamesBody['names'] {
  return safeParseAs(usedNamesBody, body).data?.names ?? []
}
