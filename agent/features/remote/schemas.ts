/** Requests and replies of the local API for reaching other members' APIs, and for managing access tokens. */
import { z } from 'zod'
import { time } from '../../tools/api/schemas.ts'

export const target = z.object({
  peerId: z.string(),
  name: z.string(),
  /** The id of the network through which to reach it. */
  network: z.string(),
  /** It is this node. */
  own: z.boolean(),
})
export type Target = z.infer<typeof target>

export const may = z.enum(['read', 'admin'])
export const token = z.object({ accessToken: z.string(), name: z.string(), may, created: time })
export type TokenView = z.infer<typeof token>

/** null if the endpoint is off. `pin` is null if it has the owner's certificate. */
const endpoint = z.object({ url: z.string(), pin: z.string().nullable() }).nullable()
export const tokenList = z.object({ tokens: z.array(token), endpoint })
export type TokenList = z.infer<typeof tokenList>
export const newToken = token.extend({ secretKey: z.string(), endpoint })
export type NewToken = z.infer<typeof newToken>
