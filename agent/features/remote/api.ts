/** The local API for reaching other members' APIs, and for managing access tokens. None of these routes is available remotely. */
import { z } from 'zod'
import { NAME_PATTERN } from '../../../protocols/membership/words.ts'
import { type Route, route, type SocketCall } from '../../tools/api/route.ts'
import { networkRef, ref, time } from '../../tools/api/schemas.ts'
import { type ConfinedStatus, confinedStatus } from '../status/api.ts'

const target = z.object({
  peerId: z.string(),
  name: z.string(),
  /** The id of the network through which to reach it. */
  network: z.string(),
  /** It is this node. */
  own: z.boolean(),
})
export type Target = z.infer<typeof target>

const carryRequest = z.strictObject({ peer: ref, network: networkRef })
export type Carried = SocketCall<z.infer<typeof carryRequest>, never, never>

const may = z.enum(['read', 'admin'])
const tokenRequest = z.strictObject({
  name: z.string().regex(NAME_PATTERN, 'is not a valid name: a-z, 0-9 and -, at most 63'),
  may,
})
const token = z.object({ accessToken: z.string(), name: z.string(), may, created: time })
export type TokenView = z.infer<typeof token>

/** null if the endpoint is off. `pin` is null if it has the owner's certificate. */
const endpoint = z.object({ url: z.string(), pin: z.string().nullable() }).nullable()
const tokenList = z.object({ tokens: z.array(token), endpoint })
export type TokenList = z.infer<typeof tokenList>
const newToken = token.extend({ secretKey: z.string(), endpoint })
export type NewToken = z.infer<typeof newToken>

type RemoteApi = {
  find(member: string): Target
  carry(call: Carried): Promise<void>
  status(target: Carried['input'], signal: AbortSignal): Promise<ConfinedStatus>
  tokens(): TokenList
  createToken(request: z.infer<typeof tokenRequest>): NewToken
  removeToken(name: string): TokenView
}

export function remoteRoutes(api: RemoteApi): Route[] {
  return [
    route({
      method: 'GET',
      path: 'on',
      summary: 'Resolve a member’s name or peer id, optionally followed by .NETWORK, for use with on/{peer}',
      input: z.strictObject({ member: ref }),
      reply: target,
      handle: ({ input }) => api.find(input.member),
    }),
    route({
      method: 'GET',
      path: 'on/:peer',
      summary: 'Open an HTTP connection to a member’s API; its bytes travel as binary messages',
      input: carryRequest,
      answers: 'websocket',
      receives: z.never(),
      reply: z.never(),
      handle: (call) => api.carry(call),
    }),
    route({
      method: 'GET',
      path: 'on/:peer/status',
      summary: 'Show the status of another member, which must grant this node api:read',
      input: carryRequest,
      reply: confinedStatus,
      handle: ({ input, signal }) => api.status(input, signal),
    }),
    route({
      method: 'GET',
      path: 'access-tokens',
      summary: 'List the access tokens of the HTTPS endpoint, without their secret keys',
      reply: tokenList,
      handle: () => api.tokens(),
    }),
    route({
      method: 'POST',
      path: 'access-tokens',
      summary: 'Create an access token; only this reply contains its secret key',
      input: tokenRequest,
      reply: newToken,
      handle: ({ input }) => api.createToken(input),
    }),
    route({
      method: 'DELETE',
      path: 'access-tokens/:name',
      summary: 'Remove an access token, and end its requests',
      input: z.strictObject({ name: ref }),
      reply: token,
      handle: ({ input }) => api.removeToken(input.name),
    }),
  ]
}
