/** The local API for reaching other members' APIs, and for managing access tokens. None of these routes is available remotely. */
import { z } from 'zod'
import { NAME_PATTERN } from '../../../protocols/membership/words.ts'
import { type Route, route, type SocketCall } from '../../tools/api/route.ts'
import { networkRef, ref } from '../../tools/api/schemas.ts'
import { type ConfinedStatus, confinedStatus } from '../status/schemas.ts'
import {
  may,
  type NewToken,
  newToken,
  type Target,
  type TokenList,
  type TokenView,
  target,
  token,
  tokenList,
} from './schemas.ts'

const carryRequest = z.strictObject({ peer: ref, network: networkRef })
export type Carried = SocketCall<z.infer<typeof carryRequest>, never, never>
const tokenRequest = z.strictObject({
  name: z.string().regex(NAME_PATTERN, 'is not a valid name: a-z, 0-9 and -, at most 63'),
  may,
})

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
